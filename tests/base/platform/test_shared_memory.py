"""The arena on each implementation of shared memory."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from frogzmq.base.platform import NAME, shared_memory
from frogzmq.errors import StoreFull
from frogzmq.fabric.memory.arena import Arena, arena_directories
from frogzmq.fabric.memory.client import ArenaMap

MIB = 1 << 20
only_portable = pytest.mark.parametrize("implementation", ["portable"], indirect=True)


@pytest.fixture(params=sorted({NAME, "portable"}))
def implementation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "portable":
        monkeypatch.setattr(shared_memory, "PORTABLE", True)
        monkeypatch.setattr(shared_memory, "DIRECTORY", None)
    monkeypatch.setattr(shared_memory, "FIRST_FILE_BYTES", 2 * MIB)


def create_arena(runtime_dir: Path, warnings: list[str], max_bytes: int = 32 * MIB) -> Arena:
    return Arena(
        runtime_dir / "shm", fallback=runtime_dir / "arena", warn=warnings.append, max_bytes=max_bytes
    )


@pytest.fixture
def arena(tmp_path: Path, implementation: None) -> Iterator[Arena]:
    created = create_arena(tmp_path, [])
    yield created
    created.close()


def test_allocating_a_range_leaves_its_neighbors_intact(arena: Arena) -> None:
    before, middle, after = (arena.lease("rank", size) for size in (4096, MIB + 4096, 4096))
    for extent in (before, middle, after):
        arena.view(*extent)[:] = 7
    arena.release(middle)
    assert arena.usage()["idle_bytes"] == middle.size
    arena.trim()
    assert arena.usage()["idle_bytes"] == 0
    assert arena.lease("rank", middle.size) == middle
    assert (arena.view(*before) == 7).all()
    assert (arena.view(*after) == 7).all()


def test_growing_leases_can_use_the_whole_limit_in_few_files(arena: Arena) -> None:
    for size in range(MIB, 33 * MIB, MIB):
        arena.release(arena.lease("rank", size))
    assert sum(os.path.getsize(path) for path in arena.paths if os.path.isfile(path)) <= 4 * 32 * MIB


def test_new_arena_starts_while_a_rank_still_maps_the_old_one(arena: Arena, tmp_path: Path) -> None:
    extent = arena.lease("rank", MIB)
    old_view = ArenaMap(arena.paths).view(*extent)
    old_view[:] = 1
    arena.close()
    warnings: list[str] = []
    new = create_arena(tmp_path, warnings)
    new.view(*new.lease("rank", MIB))[:] = 2
    new.close()
    assert not warnings
    assert (old_view == 1).all()
    del old_view
    assert os.listdir(tmp_path) == []


@only_portable
def test_leases_beyond_the_available_memory_cause_one_warning(
    tmp_path: Path, implementation: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_memory, "available_memory", lambda: 4 * MIB)
    warnings: list[str] = []
    arena = create_arena(tmp_path, warnings)
    extents = [arena.lease("rank", MIB) for _ in range(5)]
    preferred, fallback = arena_directories(tmp_path)
    assert [Path(arena.paths[extent.seg]).parent for extent in extents] == [preferred] * 3 + [fallback] * 2
    (warning,) = warnings
    assert "free up memory" in warning
    arena.close()


@only_portable
def test_full_disk_raises_before_any_page_is_touched(arena: Arena, monkeypatch: pytest.MonkeyPatch) -> None:
    def write_to_full_disk(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(shared_memory, "write_at", write_to_full_disk)
    with pytest.raises(StoreFull, match="no space for a tensor") as caught:
        arena.lease("rank", MIB)
    assert "/dev/shm" not in str(caught.value)
