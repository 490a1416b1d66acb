"""Workers and launchers under the rules of Windows, which ``conftest.py`` imposes on all tests here."""

import os
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.storage.stores import read_tree, write_tree
from support.storage.windows import length_on_windows
from support.workers.virtual_workers import World

from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.store.checkout import checkout
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire.launch import FilesRequest, JobState, Share
from frogzmq.fleet.remote import environments, huggingface
from frogzmq.fleet.remote.dependencies import installer
from frogzmq.fleet.remote.project import select_files
from frogzmq.fleet.remote.worker import checkouts, processes, records

NAME = "black-forest-labs/FLUX.1-schnell"
COMMIT = "c" * 40
MODEL = {
    "refs/main": COMMIT.encode(),
    f"snapshots/{COMMIT}/transformer/diffusion_pytorch_model-00001-of-00003.safetensors": b"weights",
    f"snapshots/{COMMIT}/config.json": b"{}",
}
RESULTS = {f"checkpoint-10000/frogzmq/chunks/{'d' * 64}": b"trained"}
WRITTEN = {f"out/{path}": data for path, data in RESULTS.items()}
TOO_LONG = f"{'d' * 100}/{'f' * 100}"


@pytest.fixture
def world(tmp_path):
    with World(tmp_path, workers=1) as world:
        yield world


@pytest.fixture
def machine(world):
    return world.workers[0]


def shares(world):
    model, data = world.add("model", MODEL), world.add("data", {"train/rows.csv": b"1,2"})
    return {
        "models": [Share(name=NAME, digest=model.content)],
        "shares": [Share(name="data", digest=data.content, attributes=data.attributes)],
    }


def cached_modes(machine):
    paths = machine.directory.glob(f"checkouts/*/content/snapshots/{COMMIT}/config.json")
    return [path.stat().st_mode & stat.S_IWUSR for path in paths]


def test_the_rules_apply_to_frogzmq_only(tmp_path):
    root = write_tree(tmp_path / "state", {"kept": b"", TOO_LONG: b""})
    (root / "kept").chmod(0o444)
    with pytest.raises(PermissionError):
        files.remove_while_open(root / "kept")
    with pytest.raises(FileNotFoundError):
        files.sync_file(root / TOO_LONG)
    with pytest.raises(FileNotFoundError):
        files.make_private_dir(root / ("d" * (247 - length_on_windows(root))))
    files.make_private_dir(root / ("d" * (246 - length_on_windows(root))))
    (root / "kept").unlink()


def test_a_job_with_a_shared_model_survives_a_restart(world, machine, no_symlinks):
    spec = world.launch(machine, world.spec([machine], **shares(world)))
    for _ in range(2):
        machine.settle()
        machine.poller.end({}, world.clock.monotonic())
        machine.settle()
        assert machine.status(spec).state is JobState.RUNNING, machine.status(spec).detail
        [model] = machine.job_dir(spec).glob("hf/models--*")
        assert read_tree(model) == MODEL
        assert max(map(length_on_windows, machine.directory.rglob("*"))) < 260
        assert cached_modes(machine) == [0]
        root = machine.processes.root
        machine.restart()
    write_tree(root, WRITTEN)
    machine.settle()
    machine.poller.end({}, world.clock.monotonic())
    machine.settle()
    machine.processes.exit(0)
    machine.settle()
    assert world.fetch(machine, spec) == RESULTS
    machine.job_dir(spec).joinpath("hf").chmod(0o555)
    machine.worker.storage._prune(0, [spec.id])
    assert not machine.job_dir(spec).exists()
    assert cached_modes(machine) == [0]
    machine.clean()
    assert not any(machine.directory.glob("checkouts/*"))


def test_the_long_names_of_earlier_releases_are_used_and_cleaned(world, machine, monkeypatch):
    data = world.add("data", {"rows.csv": b"1,2"})
    shared = [Share(name="owner/model", digest=data.content)]
    monkeypatch.setattr(huggingface, "prepare_cache", lambda *_: {})
    with monkeypatch.context() as earlier:
        earlier.setattr(checkouts, "KEY_CHARS", 64)
        earlier.setattr(records, "NAME_CHARS", 32)
        earlier.setattr(machine, "job_dir", lambda spec: machine.directory / "jobs" / spec.id)
        old = world.run_job(machine, WRITTEN, models=shared)
    [entry] = machine.directory.glob(f"checkouts/{data.content}-*")
    machine.restart()
    world.run_job(machine, {}, models=shared)
    assert list(machine.directory.glob("checkouts/*")) == [entry]
    assert machine.worker.context.resources.checkouts.size() == 3
    machine.clean()
    assert not entry.exists()
    assert world.fetch(machine, old) == RESULTS
    machine.clean([old.id])
    assert not any(machine.directory.glob("jobs/*"))


def test_jobs_whose_ids_start_alike_have_their_own_directories(world, machine, monkeypatch):
    first = world.run_job(machine, WRITTEN, id="a" * 32)
    monkeypatch.setattr(machine, "job_dir", lambda spec: machine.directory / "jobs" / spec.id)
    second = world.run_job(machine, {"out/other": b"second"}, id="a" * 31 + "b")
    machine.restart()
    assert (world.fetch(machine, first), world.fetch(machine, second)) == (RESULTS, {"other": b"second"})


def test_results_with_too_long_a_path_are_reported_and_can_be_discarded(world, machine):
    spec = world.run_job(machine, {**WRITTEN, f"out/{TOO_LONG}": b"written with the extended prefix"})
    reply = machine.handle(world.launchers[0], FilesRequest(id=spec.id, wait_s=1.0))
    assert world.read(machine, reply) == RESULTS
    assert "too long for Windows" in reply.omitted
    machine.clean([spec.id])
    assert not machine.job_dir(spec).exists()


@pytest.mark.parametrize("path", [TOO_LONG, f"{'d' * 160}/f"], ids=["file", "directory"])
def test_a_job_with_too_long_a_path_fails_with_the_remedy(world, machine, path):

    with pytest.MonkeyPatch.context() as on_linux:
        on_linux.setattr("support.storage.windows._roots", [])
        project = world.add("deep", {"train.py": b"", path: b""})
    spec = world.spec([machine], project=project.content, project_attributes=project.attributes)
    world.launch(machine, spec)
    machine.settle()
    assert "too long for Windows" in machine.status(spec).detail
    assert "LongPathsEnabled" in machine.status(spec).detail


def test_data_that_is_shared_under_too_long_a_name_fails_with_the_remedy(world, machine):
    data = world.add("data", {"f" * 80: b""})
    shared = [Share(name="d" * 100, digest=data.content, attributes=data.attributes)]
    spec = world.launch(machine, world.spec([machine], shares=shared))
    machine.settle()
    assert "LongPathsEnabled" in machine.status(spec).detail


def test_a_users_own_long_path_is_refused_with_the_remedy(world, tmp_path):
    root = write_tree(tmp_path / "deep", {f"{TOO_LONG}/file": b""})
    for action in (
        lambda: add_path(world.store, root),
        lambda: select_files(root),
        lambda: checkout(world.store, world.project.content, root / ("d" * 185)),
    ):
        with pytest.raises(ConfigError, match="too long for Windows.*shorter directory.*LongPathsEnabled"):
            action()


def test_an_environment_with_paths_beyond_the_limit_is_built_and_deleted(tmp_path, monkeypatch):
    """uv ignores the limit, and the licenses of torch are 167 characters deep. Modules must be within it."""
    module = "transformers/models/audio_spectrogram_transformer/__pycache__/".ljust(126, "m")

    def install(self, *_):
        site = write_tree(self.directory / "Lib/site-packages", {module: b"", TOO_LONG: b"license"})
        assert length_on_windows(site / module) < 260
        return []

    monkeypatch.setattr(installer.Installation, "run", install)
    monkeypatch.setattr(installer, "interpreter", Path)
    root = write_tree(tmp_path / "project", {"requirements.txt": b"not-installed"})
    cache = tmp_path / "state/worker/environments"
    environments.prepare(root, None, cache, {}, print, None)
    environments.clean(cache)
    assert os.listdir(cache) == []


def test_the_python_exe_of_a_virtual_environment_lives_to_report_the_exit_code(monkeypatch):
    """On Windows it is the parent of the real interpreter, and has the variable that marks the job."""
    worker, redirector, own, stray = 1, 2, os.getpid(), os.getpid() + 1
    marked = [redirector, own, stray]
    monkeypatch.setattr(os, "getppid", lambda: redirector)
    monkeypatch.setattr(processes, "children", Mock(parent_pid=lambda: worker))
    found = Mock(with_variable=lambda *_: marked, descendants_of=lambda _: [], command_line_of=lambda _: [])
    monkeypatch.setattr(processes, "processes", found)
    monkeypatch.setattr(processes, "signals", Mock(send=lambda pid, _: marked.remove(pid)))
    processes.kill_job_processes(Path("job"))
    assert marked == [redirector, own]
