"""A project's jobs run at one path, start with exactly the shipped files, and cost only the difference."""

import itertools
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.storage.stores import read_tree, write_tree
from support.workers.virtual_workers import World

from frogzmq.base.platform import files
from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.store.scanning import Scope, scan
from frogzmq.fabric.wire.content import CUT_BYTES
from frogzmq.fabric.wire.launch import Device, FilesRequest, JobState, Share, SweepLine
from frogzmq.fleet.remote.snapshots import add_snapshot
from frogzmq.fleet.remote.worker import cache
from frogzmq.fleet.remote.worker.downloads import Downloader

DATA = {"a.txt": b"first", "part/b.txt": b"second"}
TIME_NS = 1_600_000_000_123_456_789


class Project:
    """A directory on the launching machine, and its jobs on one worker."""

    def __init__(self, world, name="local"):
        self.world = world
        [self.machine] = world.workers
        self.root = write_tree(world.directory.resolve() / name, {"train.py": b"pass"})
        self.data = write_tree(self.root / "data", DATA)
        (self.data / "link").symlink_to("a.txt")
        (self.data / "empty").mkdir()
        (self.data / "a.txt").chmod(0o600)
        for path in DATA:
            os.utime(self.data / path, ns=(TIME_NS, TIME_NS))

    def add(self, name, apart=()):
        scope = Scope(
            os.path.realpath(self.root / name), excludes=lambda path, _: path in apart, keeps_links=True
        )
        snapshot = add_snapshot(self.world.store, scan(scope, (), print), name, copy=True)
        return Share(name=name, digest=snapshot.content, attributes=snapshot.attributes)

    def spec(self, shares=("data",), ignored=(), output="out", **fields):
        names = [*shares, *ignored, output]
        project = self.add(
            "", [(self.root / name).resolve().relative_to(self.root).as_posix() for name in names]
        )
        return self.world.spec(
            [self.machine],
            project_id=self.root.name.encode().hex(),
            project=project.digest,
            project_attributes=project.attributes,
            shares=[self.add(name) for name in shares],
            output=output,
            shipped_output=self.add(output) if (self.root / output).exists() else None,
            **fields,
        )

    def start(self, *arguments, **fields):
        spec = self.world.launch(self.machine, self.spec(*arguments, **fields))
        self.machine.settle()
        assert spec.id in self.machine.live, self.machine.status(spec).detail
        return self.machine.live[spec.id]

    def end(self, job):
        job.exit(0)
        self.machine.settle()
        return job.spec

    def fetch(self, spec):
        """Store a job's results, as its launcher does."""
        self.world.fetch(self.machine, spec)
        shutil.copytree(self.world.directory / "fetched", self.root / spec.output, dirs_exist_ok=True)
        self.world.confirm(self.machine, spec)


@pytest.fixture
def project(tmp_path):
    with World(tmp_path, workers=1) as world:
        yield Project(world)


@pytest.fixture
def written(project, monkeypatch):
    """The sizes of the worker's writes into its homes."""
    counts = []

    def write_at(fd, data, offset, real=files.write_at):
        counts.append(len(data))
        real(fd, data, offset)

    monkeypatch.setattr("frogzmq.fleet.remote.worker.updating.files", Mock(wraps=files, write_at=write_at))
    return counts


def describe(root):
    """Return everything that a script can see."""
    rows = {}
    for path in [root, *root.rglob("*")]:
        info = path.lstat()
        content = os.readlink(path) if path.is_symlink() else path.is_file() and path.read_bytes()
        rows[path.relative_to(root)] = (
            content,
            None if path.is_symlink() else (info.st_mode, info.st_mtime_ns),
        )
    return rows


def let_the_file_clock_tick(directory):
    """A real job starts long after it has got its files."""
    probe, after_ns = directory / "probe", time.time_ns()
    probe.touch()
    while probe.stat().st_ctime_ns <= after_ns:
        probe.touch()


def overwrite_unnoticed(path):
    path.write_bytes(b"FIRST")
    os.utime(path, ns=(TIME_NS, TIME_NS))


def replace_by_link(path, target):
    path.unlink() if not path.is_dir() else shutil.rmtree(path)
    path.symlink_to(target)


EDITS = {  # and the files that remain with the job
    "add": (lambda data: write_tree(data, {"part/c": b"c", "new/d": b"d"}), {"part/c": b"c", "new/d": b"d"}),
    "change": (lambda data: write_tree(data, {"part/b.txt": b"SECOND"}), {"part/b.txt": b"SECOND"}),
    "change unnoticed": (lambda data: overwrite_unnoticed(data / "a.txt"), {}),
    "delete": (lambda data: (data / "part/b.txt").unlink(), {}),
    "delete directory": (lambda data: (data / "empty").rmdir(), {}),
    "delete link": (lambda data: (data / "link").unlink(), {}),
    "delete all": (shutil.rmtree, {}),
    "add link": (lambda data: (data / "new").symlink_to("../own/x"), {"new": b"x"}),
    "change link": (lambda data: replace_by_link(data / "link", "../own/x"), {"link": b"x"}),
    "link directory": (lambda data: replace_by_link(data / "part", "../own"), {}),
    "replace file": (lambda data: ((data / "a.txt").unlink(), (data / "a.txt").mkdir()), {}),
    "link all": (lambda data: replace_by_link(data, "own"), {"x": b"x"}),
    "chmod": (lambda data: (data / "a.txt").chmod(0o777), {}),
    "chmod directory": (lambda data: (data / "part").chmod(0o700), {}),
}


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("shares", [["data"], []], ids=["shared", "in the project"])
def test_what_a_job_does_to_its_files_stays_with_it(project, tmp_path, edit, shares):
    action, remaining = EDITS[edit]
    job = project.start(shares)
    write_tree(job.root, {"own/x": b"x", "__pycache__/a.pyc": b"", "out/model": b"1"})
    let_the_file_clock_tick(tmp_path)
    action(job.root / "data")
    kept = project.machine.job_dir(project.end(job)) / "work"
    later = project.start(shares)
    assert later.root == job.root
    assert describe(later.root) == describe(project.root)
    assert (read_tree(kept / "data"), read_tree(kept / "own")) == (remaining, {"x": b"x"})
    assert project.world.fetch(project.machine, job.spec) == {"model": b"1"}


LOCAL_EDITS = {
    name: action for name, (action, _) in EDITS.items() if "link" not in name and name != "delete all"
}
LOCAL_EDITS |= {
    "shorten": lambda data: write_tree(data, {"a.txt": b"f"}),
    "empty": lambda data: write_tree(data, {"a.txt": b""}),
    "lengthen": lambda data: write_tree(data, {"a.txt": b"first and more"}),
    "swap": lambda data: write_tree(data, {"a.txt": b"second", "part/b.txt": b"first"}),
    "rename link": lambda data: (data / "link").rename(data / "renamed"),
    "directory to file": lambda data: (shutil.rmtree(data / "part"), (data / "part").write_bytes(b"file")),
    "all to file": lambda data: (shutil.rmtree(data), data.write_bytes(b"file")),
    "read-only": lambda data: (write_tree(data, {"a.txt": b"other"}), (data / "a.txt").chmod(0o400)),
}


@pytest.mark.parametrize("edit", LOCAL_EDITS)
def test_a_job_gets_the_users_edit_and_the_next_one_its_reversal(project, tmp_path, edit):
    original = shutil.copytree(project.data, tmp_path / "original", symlinks=True)
    project.end(project.start())
    let_the_file_clock_tick(tmp_path)
    LOCAL_EDITS[edit](project.data)
    for _ in range(2):
        job = project.start()
        assert describe(job.root) == describe(project.root)
        assert project.machine.status(project.end(job)).other_files == ""
        files.remove_tree(project.data)
        shutil.copytree(original, project.data, symlinks=True)


def test_an_edit_costs_one_chunk_and_a_renamed_file_no_download(project, written, monkeypatch):
    content = bytearray(os.urandom(3 * CUT_BYTES))
    write_tree(project.data, {"large": content})
    project.end(project.start())
    content[CUT_BYTES] ^= 1
    write_tree(project.data, {"large": content})
    written.clear()
    project.end(project.start())
    assert written == [CUT_BYTES]
    assert project.machine.store.used_bytes() < CUT_BYTES

    (project.data / "large").rename(project.data / "renamed")
    received = Mock(wraps=project.world.store.read_chunk)
    spec = project.spec()
    monkeypatch.setattr(project.world.store, "read_chunk", received)
    project.world.launch(project.machine, spec)
    project.machine.settle()
    assert describe(project.machine.processes.root) == describe(project.root)
    large = {
        ref.digest
        for ref in project.world.store.require_manifest(spec.shares[0].digest).data
        if ref.size == CUT_BYTES
    }
    assert large.isdisjoint(call.args[0] for call in received.call_args_list)


@pytest.mark.parametrize("name", ["data", "data/a.txt"])
def test_data_outlasts_a_job_without_it_and_serves_another_project(project, written, name):
    project.end(project.start([name]))
    job = project.start([], ignored=["data"])
    assert os.listdir(job.root) == ["train.py"]
    project.end(job)
    other = Project(project.world, "other")
    other.end(other.start([], ignored=["data"]))
    written.clear()
    for user in (project, other, project):
        job = user.start([name], ignored=["data"] if name != "data" else [])
        assert describe(job.root / name) == describe(user.root / name)
        assert (job.root / "data/part").exists() == (name == "data")
        user.end(job)
    assert written == []


def test_fetched_results_are_taken_over_and_can_still_be_fetched(project, written):
    first = project.start()
    write_tree(first.root, {"out/model": b"first", "out/log": b"log"})
    project.fetch(project.end(first))
    written.clear()
    second = project.start()
    assert (written, describe(second.root / "out")) == ([], describe(project.root / "out"))
    write_tree(second.root, {"out/model": b"later"})
    project.end(second)
    assert project.world.fetch(project.machine, first.spec) == {"model": b"first", "log": b"log"}
    third = project.start()  # the second job's results have not been fetched
    assert describe(third.root / "out") == describe(project.root / "out")
    assert project.world.fetch(project.machine, second.spec) == {"model": b"later", "log": b"log"}


def test_each_line_of_a_sweep_takes_over_only_its_own_results(project, written):
    def start(line):
        return project.start(
            output=f"runs/{line}", ignored=["runs"], sweep=SweepLine(id="1" * 32, name="s", line=line)
        )

    for line in (1, 2):
        job = start(line)
        write_tree(job.root, {f"runs/{line}/model": b"%d" % line})
        project.fetch(project.end(job))
    written.clear()
    for line in (1, 2):
        job = start(line)
        assert read_tree(job.root / "runs") == {f"{line}/model": b"%d" % line}
        project.end(job)
    assert written == []


def test_an_output_behind_a_link_of_the_project_is_where_the_link_leads(project):
    write_tree(project.root, {"disk/runs/a/model": b"1"})
    (project.root / "runs").symlink_to("disk/runs")
    for content in (b"2", b"3"):
        job = project.start(output="runs/a")
        assert describe(job.root) == describe(project.root)
        write_tree(job.root, {"runs/a/model": content})
        project.fetch(project.end(job))
        assert read_tree(project.root / "disk") == {"runs/a/model": content}
        assert project.machine.status(job.spec).other_files == ""


def test_what_a_job_writes_to_its_parent_directory_is_among_its_other_files(project):
    job = project.start()
    write_tree(job.root.parent, {"checkpoints/model": b"1"})
    project.end(job)
    assert not (project.start().root.parent / "checkpoints").exists()
    others = project.world.fetch(project.machine, job.spec, other_files=True)
    assert others == {".parent-directory/checkpoints/model": b"1"}


def test_a_result_that_is_a_hard_link_to_shared_data_is_safe_from_the_next_job(project):
    job = project.start()
    (job.root / "out").mkdir()
    os.link(job.root / "data/a.txt", job.root / "out/a.txt")
    project.end(job)
    (project.start().root / "data/a.txt").write_bytes(b"overwritten")
    assert project.world.fetch(project.machine, job.spec) == {"a.txt": b"first"}


def test_simultaneous_jobs_get_separate_homes_from_one_download(project, monkeypatch):
    project.machine.devices = [Device(name="gpu")] * 2
    monkeypatch.setattr("frogzmq.fleet.remote.worker.workspace._limit_to_devices", lambda env, *_: env)
    monkeypatch.setattr("frogzmq.fleet.remote.worker.workspace.Workspace._wait_for", Mock())
    project.machine.worker.context.resources.accelerators = Mock()
    first = project.start(gpus=1)
    monkeypatch.setattr(Downloader, "_fetch", Mock(side_effect=AssertionError))
    second = project.start(gpus=1)
    write_tree(first.root, {"data/a.txt": b"changed"})
    assert describe(second.root) == describe(project.root)
    project.end(first)
    project.machine.clean()
    assert describe(second.root) == describe(project.root)


def test_a_job_keeps_its_home_and_its_changes_across_a_restart(project):
    job = project.start()
    write_tree(job.root, {"data/a.txt": b"changed"})
    before = describe(job.root)
    project.machine.kill()
    project.machine.clean()
    project.machine.start()
    project.machine.settle()
    project.world.clock.now += 60
    project.machine.settle()
    assert describe(project.machine.processes.root) == before


@pytest.mark.integration
def test_a_crash_while_a_job_leaves_its_home_loses_nothing(project):
    machine, others = project.machine, {"data/part/b.txt": b"changed", "data/c": b"c", "new/d": b"d"}
    for count in itertools.count():
        job = project.start()
        assert describe(job.root) == describe(project.root)
        write_tree(job.root, others | {"out/model": b"1"})
        job.exit(0)
        machine.step()  # the outcome is recorded
        machine.disk.crash_after = count
        with suppress(PeerUnreachable):
            machine.settle()
            break
        machine.start()
        machine.settle()
        assert project.world.fetch(machine, job.spec) == {"model": b"1"}
        assert project.world.fetch(machine, job.spec, other_files=True) == others
    assert count > 5


@pytest.mark.integration
def test_a_crash_during_an_update_is_repaired_by_the_next_job(project):
    machine = project.machine
    for count in itertools.count():
        project.end(project.start())
        write_tree(project.data, {"a.txt": b"%d" % count, f"new-{count % 2}": b"new"})
        files.remove(project.data / f"new-{(count + 1) % 2}")
        project.world.launch(machine, project.spec(elastic=False))
        machine.disk.crash_after = count
        with suppress(PeerUnreachable):
            machine.settle()
            break
        machine.start()
        machine.settle()
        job = machine.processes or project.start()
        assert describe(job.root) == describe(project.root)
        project.end(job)
    assert count > 5


def test_the_least_recently_used_home_is_evicted(project, monkeypatch):
    monkeypatch.setattr(cache, "MAX_CACHED", 2)
    projects = [Project(project.world, name) for name in ("p", "q", "r")]
    roots = []
    for user in (projects[0], projects[1], projects[0], projects[2]):
        job = user.start([])
        roots.append(job.root)
        user.end(job)
        let_the_file_clock_tick(project.world.directory)
    assert [root.exists() for root in roots] == [True, False, True, True]


def test_a_shipped_file_is_not_replaced_by_shared_data(project):
    spec = project.spec([]).model_copy(update={"shares": [project.add("data")]})
    project.world.launch(project.machine, spec)
    project.machine.settle()
    status = project.machine.status(spec)
    assert (status.state, "also part of the working directory" in status.detail) == (JobState.FAILED, True)


def test_a_running_jobs_files_are_copied_as_they_are(project, monkeypatch):
    world, machine = project.world, project.machine
    job = project.start()
    request = FilesRequest(id=job.spec.id, wait_s=1.0)
    assert machine.handle(world.launchers[0], request).is_empty
    results = {"best": os.urandom(CUT_BYTES + 5), "log": b"1", "empty": b"", "more/a": b"a"}
    write_tree(job.root / "out", results)
    write_tree(job.root, {"notes": b"notes"})
    open_files = {os.path.realpath(job.root / "out/log")}
    monkeypatch.setattr("frogzmq.fleet.remote.worker.outputs.files_being_written", lambda _: open_files)
    reply = machine.handle(world.launchers[0], request)
    write_tree(job.root / "out", {"best": b"overwritten"})
    assert (reply.is_live, reply.unfinished, world.read(machine, reply)) == (True, ["log"], results)
    assert world.fetch(machine, job.spec, other_files=True) == {"notes": b"notes"}
    project.end(job)
    assert world.fetch(machine, job.spec) == results | {"best": b"overwritten"}


def test_an_outdated_model_is_kept_while_another_job_reads_it(project):
    resources, digest = project.machine.worker.context.resources, project.add("data").digest
    downloader = Downloader(resources.store, Path(), {}, "", [], Mock(is_set=lambda: False), Mock(), Mock())
    with resources.checkouts.reserve([digest]):
        old = resources.checkouts.get(digest, "model", downloader)
        assert resources.checkouts.get(digest, "model", downloader) == old
        os.utime(old / "a.txt", (1, 1))
        with resources.checkouts.reserve([digest]):
            assert resources.checkouts.get(digest, "model", downloader) != old
        assert read_tree(old) == DATA


def test_a_job_that_an_earlier_release_ran_in_its_own_directory_keeps_its_files(project):
    world, machine = project.world, project.machine
    write_tree(project.root, {"out/shipped": b"old"})
    whole = project.add("", apart=["data"])  # the output was part of the project
    fields = {"project": whole.digest, "project_attributes": whole.attributes}
    spec = world.launch(machine, world.spec([machine], shares=[project.add("data")], **fields))
    machine.settle()
    others = {"model.pt": b"weights", "data/cache": b"cache"}
    home = write_tree(machine.processes.root, others | {"out/new": b"new"})
    machine.kill()
    home.rename(machine.job_dir(spec) / "work")
    (machine.job_dir(spec) / "home").unlink()
    machine.start()
    machine.settle()
    world.clock.now += 60
    machine.settle()
    project.end(machine.processes)
    assert world.fetch(machine, spec, other_files=True) == others
    machine.restart()
    machine.clean()
    assert world.fetch(machine, spec) == {"shipped": b"old", "new": b"new"}
    assert others.items() <= world.fetch(machine, spec, other_files=True).items()
