"""With synchronization, the machines' directories equal a shared one after each barrier."""

import errno
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest
from support.running.waiting import DEADLINE_S, wait_until
from support.workers.launches import A
from support.workers.synced_jobs import FixedJob, read, write

from frogzmq.base.platform import files
from frogzmq.errors import FrogError
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire.content import CUT_BYTES
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.outputs import OutputEntry
from frogzmq.integrations.programs.output_sync import directory, exchange
from frogzmq.integrations.programs.output_sync.merging import merge


@pytest.fixture
def job(tmp_path):
    with FixedJob(tmp_path.resolve()) as job:
        yield job


def directories(job):
    return [read(host.out) for host in job.hosts.values()]


def append(path, text):
    with path.open("a", encoding="utf-8") as file:
        file.write(text)


def change(path, kind, text):
    """Make ``path`` one of the things that a program could make it."""
    path.parent.mkdir(exist_ok=True)
    is_directory = path.is_dir() and not path.is_symlink()
    is_file = path.is_file() and not path.is_symlink()
    if is_directory and kind != "child":
        shutil.rmtree(path)
    elif not is_directory and not (is_file and kind in ("write", "append")):
        path.unlink(missing_ok=True)
    actions = {
        "write": lambda: path.write_text(text),
        "append": lambda: append(path, text),
        "child": lambda: write(path, {f"{text[:1]}x/y": text}),
        "directory": path.mkdir,
        "link": lambda: path.symlink_to("kept"),
        "delete": lambda: None,
    }
    actions[kind]()


@pytest.mark.parametrize("seed", range(6))
def test_random_changes_give_what_a_shared_directory_has(job, tmp_path, seed):
    rng, shared, shipped = random.Random(seed), tmp_path / "shared", {"kept": "k", "p": "1", "q/r": "2"}
    write(shared, shipped)
    job.launch(shipped)
    for _ in range(8):
        for name, host in zip(rng.sample("pqrs", 3), job.hosts.values(), strict=True):
            kind = rng.choice(["write", "append", "child", "directory", "link", "delete"])
            text = rng.choice(["", "a", "b", "ab"])
            change(host.out / name, kind, text)
            change(shared / name, kind, text)
        job.barrier()
        assert directories(job) == [read(shared)] * 3
        if rng.random() < 0.2:
            job.start_ranks()  # a program that runs one script after another
    job.fetch(JobState.FINISHED)
    assert read(job.out) == read(shared)


def test_the_directory_itself_is_created_and_deleted(job):
    job.launch()
    job.barrier()
    job.a.out.mkdir()
    job.barrier()
    job.b.out.rmdir()
    job.barrier()
    assert not job.c.out.exists()


def test_times_and_modes_arrive(job):
    job.launch()
    write(job.a.out, {"run.sh": "x"})
    for mode, time in ((0o750, 1000), (0o400, 2000), (0o600, 3000)):
        (job.a.out / "run.sh").chmod(mode)
        os.utime(job.a.out / "run.sh", (time, time))
        job.barrier()
        info = (job.b.out / "run.sh").stat()
        assert (info.st_mode & 0o777, info.st_mtime, info.st_size) == (mode, time, 1)


def test_a_barrier_without_changes_reads_no_file_and_has_one_exchange(job, monkeypatch):
    job.launch({"old": "1"})
    write(job.a.out, {"d/new": "2"})
    job.barrier()
    monkeypatch.setattr(directory, "_read_chunk", None)
    job.barrier()
    assert job.exchanges == 1


@pytest.mark.parametrize("kind", ["write", "append", "child", "directory", "link", "delete"])
def test_a_change_is_found_after_barriers_that_have_listed_nothing(job, monkeypatch, kind):
    job.launch({"kept": "k", "d/x": "1"})
    with monkeypatch.context() as patch:
        wait_until(lambda: job.barrier() or all(rank._directory._unchanged[0] for rank in job.ranks[2:]))
        job.barrier()
        patch.setattr(directory, "scan", None)
        job.barrier()
    change(job.b.out / "d" / "x", kind, "2")
    job.barrier()
    assert read(job.a.out) == read(job.b.out)


def test_only_changed_chunks_travel_and_old_ones_are_deleted(job):
    frozen = random.Random(0).randbytes(2 * CUT_BYTES).hex()
    job.launch()
    write(job.a.out, {"step-0": frozen + "0" * CUT_BYTES})
    job.barrier()
    job.b.received_bytes = 0
    for step in (1, 2, 3):
        (job.a.out / f"step-{step - 1}").unlink()
        write(job.a.out, {f"step-{step}": frozen + str(step) * CUT_BYTES})
        job.barrier()
    job.barrier()
    assert read(job.b.out) == read(job.a.out)
    assert job.b.received_bytes // CUT_BYTES == 3
    assert [host.store.used_bytes() // CUT_BYTES for host in job.hosts.values()] == [5] * 3


def test_files_are_assembled_from_chunks_that_arrive_in_any_order(job):
    job.launch()
    parts = [str(digit) * CUT_BYTES for digit in range(6)]
    saved = {"model": "".join(parts) + "end", "repeats": parts[4] + parts[1] + parts[4], "empty": ""}
    write(job.a.out, saved)
    job.barrier()
    assert directories(job) == [saved] * 3


def test_a_chunk_is_fetched_if_the_store_refers_to_a_deleted_file(job, tmp_path):
    job.launch()
    write(tmp_path, {"earlier": "weights"})
    add_path(job.b.store, tmp_path / "earlier")
    (tmp_path / "earlier").unlink()
    write(job.a.out, {"model": "weights"})
    job.barrier()
    assert read(job.b.out) == {"model": "weights"}


def test_a_log_stays_local_and_is_named_once_until_one_machine_replaces_it(job, caplog):
    job.launch({"log": ""})
    for writers in ("ab", "ab", "a", "b"):
        for name in writers:
            append(getattr(job, name).out / "log", name)
            write(getattr(job, name).out, {"config": "same"})
        job.barrier()
    assert directories(job) == [{"log": text, "config": "same"} for text in ("aaa", "bbb", "")]
    [message] = caplog.messages
    assert "own version: log." in message
    write(job.b.out, {"log": "new"})
    job.barrier()
    assert directories(job) == [{"log": "new", "config": "same"}] * 3


def test_a_log_that_is_open_keeps_its_later_lines(job):
    job.launch({"log": "0"})
    with (job.b.out / "log").open("a") as file:
        append(job.a.out / "log", "a")
        job.barrier()
        file.write("b")
    job.barrier()
    assert directories(job) == [{"log": "0ab"}] * 3


def test_a_file_that_grows_while_it_is_read_is_completed_by_the_next_barrier(job, monkeypatch):
    job.launch()
    write(job.a.out, {"events": "1"})
    with monkeypatch.context() as patch:
        patch.setattr(directory, "let_timestamps_settle", lambda _: append(job.a.out / "events", "2"))
        job.barrier()
    assert read(job.b.out) == {"events": "1"}
    job.barrier()
    assert read(job.b.out) == {"events": "12"}


def test_a_write_beats_a_deletion(job):
    job.launch({"d/e/rewritten": "1", "d/e/other": "1"})
    shutil.rmtree(job.a.out)
    write(job.b.out, {"d/e/rewritten": "2", "d/new": "2"})
    job.barrier()
    assert directories(job) == [{"d/e/rewritten": "2", "d/new": "2"}] * 3


def assert_fails_without_changes(job, text):
    before = directories(job)
    assert all(text in str(error) for error in job.try_barrier())
    assert directories(job) == before


@pytest.mark.parametrize("cause", ["It is offline", "store_bytes", "No space left on device"])
def test_a_failed_download_fails_every_rank_and_replaces_nothing(job, monkeypatch, cause):
    def open_on_full_disk(path, *args, stock=Path.open, **options):
        if path.parent == job.c.directory / "sync-staging":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return stock(path, *args, **options)

    job.launch({"0": "old", "1": "old"})
    new = {"0": "new", "1": "n" * 5000}
    write(job.a.out, {"0": new["0"]})
    write(job.b.out, {"1": new["1"]})
    faults = {
        "It is offline": (job.b, "is_serving", False),
        "store_bytes": (job.c.store, "max_bytes", 4000),
        "No space left on device": (Path, "open", open_on_full_disk),
    }
    with monkeypatch.context() as patch:
        patch.setattr(*faults[cause])
        assert_fails_without_changes(job, cause)
    job.barrier()
    assert directories(job) == [new] * 3


def test_a_name_cannot_be_both_a_file_and_a_directory(job):
    job.launch()
    write(job.a.out, {"x": ""})
    write(job.b.out, {"x/y": ""})
    assert_fails_without_changes(job, "x is a directory on only some machines")


@pytest.mark.parametrize("action", ["write", "delete", "child"])
def test_nothing_is_changed_through_a_link_that_leads_outside(job, tmp_path, action):
    job.launch({"kept": ""})
    write(tmp_path / "data", {"rows": "mine"})
    (job.b.out / "data").symlink_to(tmp_path / "data")
    job.barrier()
    change(job.a.out / "data" / "rows", action, "theirs")
    assert_fails_without_changes(job, "behind a symbolic link")
    assert read(tmp_path / "data") == {"rows": "mine"}


@pytest.mark.parametrize(
    ("path", "target"), [("../x", ""), ("/x", ""), ("..\\x", ""), ("link/x", ""), ("x", "../y"), ("", "y")]
)
def test_no_received_path_leaves_the_directory(path, target):
    own = {"": OutputEntry(kind="directory"), "link": OutputEntry(kind="link", target=".")}
    with pytest.raises(FrogError):
        merge(own, [{path: OutputEntry(kind="link" if target else "file", target=target)}])


def test_shipped_files_are_neither_read_nor_stored(job, monkeypatch):
    monkeypatch.setattr(directory, "_read_chunk", None)
    job.launch({"d/model": "weights" * 1000})
    job.barrier()
    assert job.b.store.used_bytes() == 0


def test_an_output_that_is_a_file_is_synchronized(job):
    job.launch()
    for text in ("first", "second"):
        job.a.out.write_text(text)
        job.barrier()
        assert job.b.out.read_text() == text


def test_a_long_phase_takes_many_short_exchanges(job, monkeypatch):
    def fetch_slowly(*args, stock=job.b.fetch, **options):
        assert has_waited.wait(DEADLINE_S)
        stock(*args, **options)

    def observe(rank, number):
        if number == 50:
            has_waited.set()

    has_waited = threading.Event()
    monkeypatch.setattr(exchange, "ROUND_S", 0.001)
    monkeypatch.setattr(job.b, "fetch", fetch_slowly)
    job.launch()
    write(job.a.out, {"model": "1"})
    assert not any(job.try_barrier(observe))
    assert directories(job) == [{"model": "1"}] * 3


@pytest.mark.linux
@pytest.mark.integration
@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_a_database_keeps_its_locks_and_arrives_once_it_is_closed(job, journal):
    job.launch({"kept": ""})
    with closing(sqlite3.connect(job.a.out / "log.db", isolation_level=None)) as db:
        db.executescript(f"PRAGMA journal_mode={journal}; CREATE TABLE log(step); BEGIN IMMEDIATE")
        job.barrier()
        code = "import sqlite3; sqlite3.connect('log.db', timeout=0).execute('BEGIN IMMEDIATE')"
        other = subprocess.run([sys.executable, "-Ic", code], cwd=job.a.out, capture_output=True, check=False)
        assert b"database is locked" in other.stderr
        db.executescript("INSERT INTO log VALUES (1)")
    job.barrier()
    with closing(sqlite3.connect(job.b.out / "log.db")) as db:
        assert db.execute("SELECT step FROM log").fetchall() == [(1,)]


@pytest.mark.linux
def test_a_locked_file_is_neither_read_nor_replaced(job):
    job.launch({"lock": "0"})
    with (job.b.out / "lock").open("w") as file:
        os.lockf(file.fileno(), os.F_LOCK, 0)
        write(job.a.out, {"lock": "a"})
        job.barrier()
        assert "POSIX" in Path(f"/proc/self/fdinfo/{file.fileno()}").read_text("utf-8")
        assert os.path.samestat(os.fstat(file.fileno()), (job.b.out / "lock").stat())


def test_files_that_nfs_cannot_delete_are_ignored(job, monkeypatch):
    monkeypatch.setattr(files, "remove_tree", lambda path, check=False: None)
    job.launch({"old/model": "0"})
    write(job.b.out, {"old/.nfs000000000123456700000001": "0"})
    shutil.rmtree(job.a.out / "old")
    for step in "12":
        write(job.a.out, {"model": step})
        job.barrier()
    assert directories(job) == [{"model": "2"}] * 3


@pytest.mark.parametrize(
    "cause", ["--retries", "store_bytes", "It is offline", "Rename or move", "Permission"]
)
def test_optional_synchronization_gives_way_to_removing_outdated_copies(job, monkeypatch, caplog, cause):
    def replace(source, target, stock=files.replace):
        if target == job.b.out / "model":
            raise OSError(errno.EACCES, "Permission denied")
        stock(source, target)

    shipped = {"model": "0", "old/model": "0", "same": "0", "kept": "0", "own": "0"}
    job.launch(shipped, is_sync_optional=True, retries=int(cause == "--retries"))
    changes = {"model": "1" * 5000, "same": "0"}
    write(job.a.out, changes)
    shutil.rmtree(job.a.out / "old")
    write(job.b.out, {"own": "b"})
    job.a.is_serving = cause != "It is offline"
    with monkeypatch.context() as patch:
        if cause == "store_bytes":
            patch.setattr(job.a.store, "max_bytes", 4000)
        elif cause == "Rename or move":
            write(job.c.out, {"..\\x": ""})
        elif cause == "Permission":
            patch.setattr(files, "replace", replace)
        job.barrier()
    assert read(job.b.out) == {"kept": "0", "own": "b"}
    [message] = caplog.messages
    assert cause in message
    job.start_ranks()
    job.barrier()
    assert read(job.a.out).items() >= changes.items()
    job.a.is_serving = True
    job.fetch(JobState.FINISHED)
    assert read(job.out) == changes | {"kept": "0", "own": "b"}


def test_a_removed_copy_is_no_deletion_if_its_writer_is_lost(job):
    job.launch({"model": "0"}, is_sync_optional=True)
    write(job.a.out, {"model": "1"})
    job.barrier()
    write(job.a.out, {"model": "2"})
    write(job.b.out, {"other": "2"})
    job.a.is_serving = False
    job.barrier()
    assert read(job.b.out) == {"other": "2"}
    job.fetch(offline=[A])
    assert read(job.out) == {"model": "1", "other": "2"}


@pytest.mark.linux
def test_an_outdated_log_stays_while_a_rank_has_it_open(job):
    job.launch({"log": "0"}, is_sync_optional=True, retries=1)
    with (job.b.out / "log").open("a") as file:
        append(job.a.out / "log", "a")
        job.barrier()
        file.write("b")
    assert directories(job) == [{"log": "0a"}, {"log": "0b"}, {}]


def test_a_barrier_does_not_move_the_position_of_an_open_file(job):
    job.launch({"log": ""})
    with (job.a.out / "log").open("wb", buffering=0) as file:
        file.write(b"first ")
        job.barrier()
        file.write(b"second")
    assert read(job.a.out) == {"log": "first second"}
