"""`frogzmq run` takes torchrun's command lines. The oracle is torchrun's own parser."""

from __future__ import annotations

import pytest
import typer
from torch.distributed import run as torchrun

from frogzmq.cli.jobs import launch as remote
from frogzmq.cli.main import app
from frogzmq.errors import ConfigError
from frogzmq.fleet.local import launcher

RUN = typer.main.get_command(app).commands["run"]
PARSER = torchrun.get_args_parser()
LAUNCH_OPTIONS = [action for action in PARSER._actions if action.dest not in ("help", "print_completion")]
FLAGS = {flag: action for action in LAUNCH_OPTIONS for flag in action.option_strings}
HONORED = {"nnodes", "nproc_per_node", "node_rank", "module", "standalone", "rdzv_id"}
REFUSED = {"no_python", "virtual_local_rank", "shutdown_timeout", "max_restarts"}
SCRIPT = ["train.py", "--nproc_per_node", "gpu", "--standalone", "-t", "--", "--master_port=1"]


@pytest.fixture
def run(monkeypatch):
    """Return a function that returns what a command line would launch."""
    launches = []
    monkeypatch.setattr(launcher, "launch", lambda spec: launches.append(spec) or 0)
    monkeypatch.setattr(remote, "launch", lambda _, options: launches.append(options) or 0)

    def run(options):
        with pytest.raises(typer.Exit):
            RUN.invoke(RUN.make_context("run", [*options.split(), *SCRIPT]))
        return launches.pop()

    return run


def test_every_option_is_honored_or_noted_or_refused_with_a_remedy(run, capsys):
    for flag, action in FLAGS.items():
        value = action.choices[0] if action.choices else "1"
        for options in [flag] if action.nargs == 0 else [f"{flag} {value}", f"{flag}={value}"]:
            assert PARSER.parse_args([*options.split(), *SCRIPT]).training_script_args == SCRIPT[1:]
            if action.dest in REFUSED:
                with pytest.raises(ConfigError, match="[Ll]eave it out"):
                    run(options)
                continue
            assert run(options).command[-len(SCRIPT) :] == SCRIPT, options
            assert len(capsys.readouterr().err.splitlines()) == (action.dest not in HONORED), options


@pytest.mark.parametrize(
    "options",
    [
        "--nnodes=2 --node_rank=1 --nproc_per_node=4 --master_addr=10.0.0.1 --master_port=1234 --rdzv_id=a",
        "--nnode 3 --nproc-per 2 --node-rank 2 --rdzv-id 7 --max_restarts=0 -m",
        "--standalone --nnodes 1 --nproc-per-node 8 --node_rank 0 --rdzv-id job_1 --tee 3 --role rank",
    ],
)
def test_the_job_has_the_shape_that_torchrun_gives_it(run, options):
    spec, expected = run(options), PARSER.parse_args([*options.split(), *SCRIPT])
    assert (spec.nnodes, spec.nproc) == (int(expected.nnodes), int(expected.nproc_per_node))
    assert (spec.node_rank, spec.job) == (expected.node_rank, expected.rdzv_id)
    assert ("-m" in spec.command) == expected.module


def test_our_own_options_are_no_abbreviations_of_torchruns():
    for flag in {flag for param in RUN.params for flag in param.opts} - FLAGS.keys():
        assert not any(known.startswith(flag) for known in FLAGS), flag


def test_jobs_with_different_masters_stay_apart(run):
    masters = ["--master_addr a", "--master_addr b", "--master_addr a --master_port 1", "--rdzv_endpoint c:1"]
    names = [{run(f"--nnodes 2 --node_rank {rank} {master}").job for rank in (0, 1)} for master in masters]
    assert [len(name) for name in names] == [1] * len(masters)
    assert len(set.union(*names)) == len(masters)
    assert run("--master_port 29501").job != run("--master_port 29502").job
    for options in ("--standalone", "--team --standalone", "--rdzv-endpoint localhost:0"):
        assert run(options).job != run(options).job


def test_equal_bounds_are_a_fixed_size_only_in_a_command_for_torchrun(run):
    assert run("--nnodes 2:2 --rdzv-id 7") == run("--nnodes 2 --job 7")
    assert run("--nnodes 2:2 --job 7") != run("--nnodes 2 --job 7")


def test_standalone_means_one_machine(run):
    assert run("--team --standalone").max_nodes == 1
    assert run("--on all --standalone").nnodes == "1"
    with pytest.raises(ConfigError, match="leave out --nnodes"):
        run("--standalone --nnodes 2")


def test_workers_count_their_own_gpus(run):
    for kind in ("gpu", "xpu", "auto"):
        assert run(f"--on all --nproc-per-node {kind}") == run("--on all")
    with pytest.raises(ConfigError, match="give a number"):
        run("--on all --nproc-per-node cpu")


@pytest.mark.integration
def test_this_machine_counts_as_torchrun_does(run):
    assert run("--nproc-per-node auto").nproc == torchrun.determine_local_world_size("auto")
