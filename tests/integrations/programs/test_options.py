"""The options of ``frogzmq run`` for unedited programs, and the names that follow from them."""

from __future__ import annotations

import ast
import inspect
import re
from dataclasses import replace
from typing import get_type_hints

import pytest
from typer.testing import CliRunner

from frogzmq.base import advice
from frogzmq.cli.main import app
from frogzmq.cli.run import run as run_command
from frogzmq.fabric import config
from frogzmq.fabric.client.script import main_script_digest
from frogzmq.fabric.store.runs import StoredRun
from frogzmq.fabric.wire.runs import CheckpointRecord
from frogzmq.fabric.wire.team import Position, Setup
from frogzmq.fleet.local import launcher
from frogzmq.integrations.programs.hooks import HOOKS_VARIABLE, Hooks
from frogzmq.team.state.checkpoint.decision import Request, Resume, has_command


@pytest.fixture
def launched(monkeypatch, tmp_path):
    """Return a function that returns what ``frogzmq run`` would launch."""
    monkeypatch.chdir(tmp_path)

    def run(line):
        specs = []
        monkeypatch.setattr(launcher, "launch", lambda spec: specs.append(spec) or 0)
        result = CliRunner().invoke(app, ["run", *line.split()])
        assert result.exit_code == 0, result.output
        return specs[0]

    return run


def test_an_option_that_is_named_like_its_group_has_its_own_type():
    """Typer 0.37 prefers the type hints to the signature."""
    hints = get_type_hints(run_command, include_extras=True)
    params = inspect.signature(run_command).parameters
    assert hints == {name: param.annotation for name, param in params.items()}
    assert hints["team"].__origin__ is bool


def test_a_team_is_elastic_and_named_after_the_program_and_its_arguments(launched):
    spec = launched("--team trl sft --config a.yaml")
    assert (spec.nnodes, spec.max_nodes) == (1, 256)
    assert re.fullmatch(r"trl-[0-9a-f]{6}", spec.job)
    assert launched("--team --exchange int8 trl sft --config a.yaml").job == spec.job
    assert launched("--team trl sft --config b.yaml").job != spec.job
    assert launched("--team --job mine trl sft").job == "mine"
    assert launched("--team --nnodes 3 trl sft").max_nodes == 3


def test_the_flags_reach_the_program(launched):
    line = "--team --exchange diloco --sync-every 9 --split-batches --alone wait --no-follow --checkpoint out"
    hooks = Hooks.decode(launched(f"{line} train.py").hooks)
    assert hooks == Hooks("team", "out", "diloco", 9, whole_batches=False, alone="wait", follow=False)
    hooks = Hooks.decode(launched("--team --exchange bf16 --checkpoint-interval 10min train.py").hooks)
    assert hooks == Hooks("team", exchange="bf16", checkpoint_interval=600)


@pytest.mark.parametrize("flag", ["", "--broadcast-buffers"])
def test_broadcast_buffers_becomes_the_option_of_the_team(launched, tmp_path, flag):
    from frogzmq.integrations.programs.training_runs import next_options

    hooks = Hooks.decode(launched(f"--team {flag} --checkpoint {tmp_path.name} train.py").hooks)
    assert next_options(hooks, None, "out").values["broadcast_buffers"] is bool(flag)


def test_without_the_options_there_are_no_hooks(launched):
    spec = launched("train.py --team")
    assert (spec.hooks, spec.job, spec.max_nodes) == ("", "train.py", None)
    assert HOOKS_VARIABLE == config.HOOKS_VARIABLE
    assert HOOKS_VARIABLE not in launcher._rank_environment(spec)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--team --as-backend", "Choose one"),
        ("--exchange int8", "--exchange requires --team"),
        ("--as-backend --split-batches", "--split-batches requires --team"),
        ("--checkpoint-interval 5s", "--checkpoint-interval requires --team"),
        ("--team --checkpoint-interval 500", "--checkpoint-interval 500: Give a duration"),
        ("--seed 0", "--seed requires --team"),
        ("--team --seed 4294967296", "Invalid value for '--seed'"),
        ("--team --batches-per-step 0", "Invalid value for '--batches-per-step'"),
        ("--broadcast-buffers", "--broadcast-buffers requires --team"),
        ("--no-follow", "--no-follow requires --team"),
        ("--team --sync-every 5", "requires --exchange diloco"),
        ("--on all --team --checkpoint saved", "must be an absolute path on the workers"),
        ("--as-backend --nnodes 1:4", "a fixed number of machines"),
    ],
)
def test_options_that_do_not_fit_together_are_refused(options, message):
    result = CliRunner().invoke(app, ["run", *options.split(), "train.py"])
    assert result.exit_code == 2
    assert message in " ".join(result.output.split())


def test_an_edited_configuration_file_is_another_command(launched, tmp_path, monkeypatch):
    monkeypatch.setenv(HOOKS_VARIABLE, Hooks("team").encode())
    monkeypatch.setattr("sys.argv", ["trl", "--config=a.yaml"])
    digests = []
    for rate in (1, 2, 1):
        (tmp_path / "a.yaml").write_text(f"learning_rate: {rate}")
        hooks = Hooks.decode(launcher._complete_hooks(launched("--team trl sft --config=a.yaml")))
        digests.append((hooks.command, main_script_digest()))
    assert digests[0] == digests[2]
    assert not set(digests[0]) & set(digests[1])


def test_all_advice_names_flags_that_exist(request, monkeypatch):
    monkeypatch.setattr(advice, "_uses_flags", True)
    texts = [advice.option(f"exchange=QuantizedState(bits={bits})") for bits in (8, 4)]
    for path in (request.config.rootpath / "frogzmq").rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if "from frogzmq.base.advice import option" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            is_advice = isinstance(node, ast.Call) and getattr(node.func, "id", "") == "option"
            if is_advice and all(isinstance(argument, ast.Constant) for argument in node.args):
                texts.append(advice.option(*(argument.value for argument in node.args)))
    named = set(re.findall(r"--[a-z-]+", " ".join(texts)))
    help_text = CliRunner().invoke(app, ["run", "--help"], env={"COLUMNS": "250"}).output
    assert {"--exchange", "--split-batches"} <= named <= set(re.findall(r"--[a-z-]+", help_text))


def completed(spec):
    return replace(spec, hooks=launcher._complete_hooks(spec))


@pytest.mark.parametrize(
    ("options", "own", "expected"),
    [("", "", "0"), ("--as-backend", "", "0"), ("--team --seed 7", "", "7"), ("", "random", "random")],
)
def test_every_job_has_one_hash_seed_unless_the_user_sets_it(launched, monkeypatch, options, own, expected):
    monkeypatch.setenv("PYTHONHASHSEED", own)
    spec = completed(launched(f"{options} train.py"))
    assert launcher._rank_environment(spec)["PYTHONHASHSEED"] == expected


@pytest.mark.parametrize(
    ("options", "is_same"),
    [("--seed 0 --batches-per-step 1", True), ("--seed 1", False), ("--batches-per-step 2", False)],
)
def test_another_seed_or_batch_is_another_team(launched, options, is_same):
    first, second = (launched(f"--team {flags} train.py") for flags in ("", options))
    assert (first.job == second.job) == is_same


@pytest.mark.parametrize(("options", "is_same"), [("--seed 0", True), ("--seed 1", False)])
def test_another_seed_is_another_command(launched, tmp_path, options, is_same):
    specs = [completed(launched(f"--team {flags} train.py")) for flags in ("", options)]
    first, second = map(launcher.describe_launch, specs)
    record = CheckpointRecord(command=first.command, commands=[first.command], seed=first.seed)
    run = StoredRun(tmp_path, [], Position(step=5, record=record))
    assert has_command(run, Request(second, Resume.DEFAULT, Setup(command=second.command), "")) == is_same
