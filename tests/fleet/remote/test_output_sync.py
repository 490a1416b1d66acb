"""With ``--sync-output``, the machines' directories equal a shared one after each barrier."""

import errno
import os
import random
import shutil
from pathlib import Path

import pytest
from support.workers.synced_jobs import FixedJob, read, write

from frogzmq.errors import FrogError
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire.content import CUT_BYTES
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.outputs import OutputEntry
from frogzmq.integrations.programs.output_sync import directory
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


def test_only_changed_chunks_travel_and_old_ones_are_deleted(job):
    frozen = random.Random(0).randbytes(2 * CUT_BYTES).hex()
    job.launch({"step-0": frozen + "0" * CUT_BYTES})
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
