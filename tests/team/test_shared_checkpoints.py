"""Several machines save checkpoints to one directory."""

from __future__ import annotations

import errno
import itertools
import os
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch
from support.storage.faulty_disk import FaultyDisk, crashes
from support.storage.hosts import on_host

from frogzmq import Checkpoint
from frogzmq.base.platform import files
from frogzmq.fabric.store import checkpoints
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.team import Position
from frogzmq.team.state.content import Content

pytestmark = pytest.mark.torch


@pytest.fixture(params=["refused", "local"])
def no_shared_locks(request, monkeypatch):
    """Locks fail, or succeed without excluding other machines, as on NFS with ``nolock``."""
    refusal = OSError(errno.ENOLCK, "No locks available") if request.param == "refused" else None
    monkeypatch.setattr(files, "lock_for_process", Mock(return_value=True, side_effect=refusal))
    monkeypatch.setattr(checkpoints, "CONCURRENT_WRITES", 1)
    monkeypatch.setattr(os, "fsync", lambda fd: None)


def save(host: str, checkpoint: Checkpoint, step: int, *values: int) -> None:
    """Save one chunk for each value. Machines do not share the lock between threads."""
    with on_host(host), patch.object(checkpoints, "_thread_locks", {}):
        checkpoint.save(Content.copy_of(Position(step=step), [torch.tensor(each) for each in values]))


def assert_intact(directory: Path) -> None:
    found = CheckpointFiles(directory)
    for path, manifest, _ in found.saved():
        assert all(found.chunk_path(each.chunks[0]).exists() for each in manifest.tensors), path.name


@pytest.mark.parametrize("is_saved_again", [False, True])
def test_a_checkpoint_that_is_pruned_meanwhile_causes_no_warning(
    tmp_path, monkeypatch, caplog, is_saved_again
):
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(tmp_path / "a"))
    a, b = Checkpoint(tmp_path / "shared"), Checkpoint(tmp_path / "shared")
    a.serve_as("job")
    save("b", b, 1, 1)
    add_references, calls = Store.add_references, itertools.count()
    os.utime(b.folder / "step-000000000001.json", (0, 0))

    def add_after_a_save(store, rows):
        call = next(calls)
        if call == 0:
            save("b", b, 3, 3)
        add_references(store, rows)
        if call == 1 and is_saved_again:  # by a slower machine
            save("c", Checkpoint(b.folder), 1, 1)

    monkeypatch.setattr(Store, "add_references", add_after_a_save)
    save("a", a, 2, 2)
    assert caplog.messages == []
    with Store.of_peer() as store:
        assert [Path(entry.name).name for entry in store.entries()] == ["step-000000000002.json"]


def test_a_checkpoint_that_really_lacks_a_chunk_causes_a_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(tmp_path / "a"))
    a = Checkpoint(tmp_path / "shared")
    save("a", a, 1, 1)
    next((a.folder / "chunks").iterdir()).unlink()
    a.serve_as("job")
    save("a", a, 2, 2)
    assert "lacks 1 chunks" in caplog.text


def interleave(directory: Path, outer: tuple[int, ...], inner: tuple[int, ...], at: int) -> bool:
    """Let one save happen before change number ``at`` of another. Return whether there is such a change."""
    a, b = Checkpoint(directory), Checkpoint(directory)
    save("a", a, 1, 1)
    save("a", a, 2, 2)
    disk, counter = FaultyDisk(), itertools.count()
    disk.before_change = lambda *_: next(counter) == at and save("b", b, *inner)
    with disk.active():
        save("a", a, *outer)
    return next(counter) > at


@pytest.mark.usefixtures("no_shared_locks")
@pytest.mark.parametrize(("outer", "inner"), [((3, 3), (4, 1, 4, 5)), ((4, 1, 4, 5), (3, 3))])
def test_pruning_never_damages_the_save_of_another_machine(tmp_path, outer, inner):
    """Step 4 has new chunks, and one that it shares with step 1, which step 3 prunes."""
    for at in itertools.count():
        if not interleave(tmp_path / str(at), outer, inner, at):
            break
        assert_intact(tmp_path / str(at))
    assert at > 5


@pytest.mark.usefixtures("no_shared_locks")
def test_the_leftovers_of_a_crash_are_deleted(tmp_path):
    for after in itertools.count():
        checkpoint = Checkpoint(tmp_path / str(after))
        for step in (1, 2):
            save("a", checkpoint, step, step)
        if not crashes(lambda: save("b", checkpoint, 3, 3), after):  # noqa: B023
            break
        assert_intact(checkpoint.folder)
        for path in checkpoint.folder.rglob("*"):
            os.utime(path, (0, 0))
        for step in (4, 5):
            save("a", checkpoint, step, step)
        assert len(os.listdir(checkpoint.folder / "chunks")) == 2
        assert not list(checkpoint.folder.glob("*.pending"))
    assert after > 5


def test_a_machine_deletes_its_own_unfinished_save_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "CONCURRENT_WRITES", 1)
    for after in itertools.count():
        checkpoint = Checkpoint(tmp_path / str(after))
        if not crashes(lambda: save("a", checkpoint, 1, 1, 2), after):  # noqa: B023
            break
        save("a", checkpoint, 1, 3)
        assert len(os.listdir(checkpoint.folder / "chunks")) == 1


def test_a_chunk_that_another_machine_has_pruned_is_written_again(tmp_path, monkeypatch):
    a, b = Checkpoint(tmp_path), Checkpoint(tmp_path)
    save("a", a, 1, 1)
    for step in (2, 3):
        save("b", b, step, step)
    with monkeypatch.context() as stale:
        stale.setattr(Path, "exists", lambda path: True)  # an NFS client caches this for up to a minute
        save("a", a, 4, 1)
    assert_intact(tmp_path)


def test_a_checkpoint_loads_if_a_machine_died_before_it_restored_a_renamed_chunk(tmp_path):
    save("a", Checkpoint(tmp_path), 1, 7)
    (chunk,) = (tmp_path / "chunks").iterdir()
    chunk.rename(chunk.with_suffix(".0123abcd"))
    assert Checkpoint(tmp_path).load().value == [torch.tensor(7)]
