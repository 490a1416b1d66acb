"""The arena's shared memory files: leases, errors, the fallback directory and cleanup."""

from __future__ import annotations

import errno
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

from frogzmq.base.platform import PORTABLE, files, shared_memory
from frogzmq.errors import DuplicateIdentity, PeerUnreachable, StoreFull, WireError
from frogzmq.fabric.memory import arena as arena_module
from frogzmq.fabric.memory.allocator import PAGE_BYTES, Extent
from frogzmq.fabric.memory.arena import Arena, arena_directories, remove_stale_arena
from frogzmq.fabric.memory.client import ArenaMap

MIB = 1 << 20


class ArenaSetup:
    """An arena with a primary and a fallback directory in ``tmp_path``, and the warnings that it issued."""

    def __init__(self, tmp_path: Path, **options: int) -> None:
        self.warnings: list[str] = []
        self.first = tmp_path / "first"
        self.second = tmp_path / "second"
        self.arena = Arena(self.first, fallback=self.second, warn=self.warnings.append, **options)


@pytest.fixture
def small(tmp_path: Path):
    setup = ArenaSetup(tmp_path, max_bytes=8 * MIB)
    yield setup
    setup.arena.close()


def test_rank_and_peer_see_each_others_writes(small: ArenaSetup) -> None:
    extent = small.arena.lease("rank", 100_000)
    peer_view = small.arena.view(extent.seg, extent.off, 100_000, owner="rank")
    rank = ArenaMap(small.arena.paths)
    rank_view = rank.view(extent.seg, extent.off, 100_000)
    rank_view[:] = np.arange(100_000, dtype=np.uint32).astype(np.uint8)
    assert np.array_equal(peer_view, rank_view)
    peer_view[7] = 99
    assert rank_view[7] == 99


def test_rank_finds_segments_that_are_created_later(small: ArenaSetup) -> None:
    rank = ArenaMap(small.arena.paths)  # before the first segment exists
    extent = small.arena.lease("rank", 10)
    small.arena.view(*extent)[0] = 5
    assert rank.view(extent.seg, extent.off, 1)[0] == 5
    with pytest.raises(PeerUnreachable, match=r"Cannot find .* segment 9 .*first.*second"):
        rank.view(9, 0, 1)
    with pytest.raises(WireError, match="out of range"):
        rank.view(extent.seg, arena_module.SEGMENT_BYTES, 1)


def test_only_leased_bytes_can_be_viewed(small: ArenaSetup) -> None:
    extent = small.arena.lease("rank", PAGE_BYTES)
    for seg, off, size in (
        (0, 0, PAGE_BYTES + 1),
        (0, PAGE_BYTES, 1),
        (7, 0, 1),
        (0, 1 << 50, 1),
        (0, -8, 4),
    ):
        with pytest.raises(WireError, match="not within one lease"):
            small.arena.view(seg, off, size)
    with pytest.raises(WireError, match="the peer or another rank"):
        small.arena.view(*extent, owner="other")
    assert small.arena.locate(small.arena.view(0, 64, 8)) == (0, 64)
    assert small.arena.locate(np.zeros(8, np.uint8)) is None


def test_out_of_space_error_reports_sizes_and_directory(small: ArenaSetup) -> None:
    small.arena.lease("a", 6 * MIB)
    with pytest.raises(StoreFull) as caught:
        small.arena.lease("b", 3 * MIB)
    text = str(caught.value)
    for part in (str(3 * MIB), str(6 * MIB), str(8 * MIB), str(small.first), "bytes free", "arena_bytes"):
        assert part in text
    assert small.warnings == []
    assert small.arena.lease("b", 2 * MIB).size == 2 * MIB, "a failed lease must not use up space"


def test_idle_space_is_reused_for_leases_of_other_sizes(small: ArenaSetup) -> None:
    for _ in range(3):
        for size in (3 * MIB, 5 * MIB, 8 * MIB, 100_000):
            extents = [
                small.arena.lease("a", size)
                for _ in range(8 * MIB // -(-size // PAGE_BYTES * PAGE_BYTES) or 1)
            ]
            assert len({(e.seg, e.off) for e in extents}) == len(extents)
            assert small.arena.usage()["leased_bytes"] == sum(e.size for e in extents)
            small.arena.reclaim("a")
    assert small.arena.usage()["leased_bytes"] == 0


def test_reclaim_frees_all_leases_of_an_owner_except_pinned_ones(small: ArenaSetup) -> None:
    kept = small.arena.lease("rank", MIB)
    small.arena.lease("rank", MIB)
    pinned = small.arena.pin(kept.seg, kept.off + 5)
    assert pinned == kept
    small.arena.reclaim("rank")
    assert small.arena.usage()["leased_bytes"] == MIB
    assert small.arena.lease("other", MIB) != kept
    assert small.arena.lease("other", MIB) != kept
    small.arena.unpin(kept)
    assert small.arena.lease("other", MIB) == kept


@pytest.mark.skipif(PORTABLE, reason="only the Linux implementation punches holes in files")
def test_idle_bytes_over_the_limit_are_returned_to_the_os(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(arena_module, "MIN_IDLE_BYTES", 2 * MIB)
    setup = ArenaSetup(tmp_path, max_bytes=8 * MIB)
    extents = [setup.arena.lease("a", MIB) for _ in range(8)]
    for extent in extents:
        setup.arena.view(*extent)[:] = 1
    path = Path(setup.arena.paths[0])
    assert path.stat().st_blocks * 512 >= 8 * MIB
    for extent in extents:
        setup.arena.release(extent)
    assert setup.arena.usage()["idle_bytes"] == 2 * MIB
    assert path.stat().st_blocks * 512 < 4 * MIB
    again = [setup.arena.lease("a", MIB) for _ in range(2)]
    assert again == [extents[7], extents[6]], "the most recently used blocks are kept and leased first"
    setup.arena.reclaim("a")
    assert setup.arena.usage()["idle_bytes"] == 2 * MIB
    setup.arena.trim()
    assert setup.arena.usage()["idle_bytes"] == 0
    assert path.stat().st_blocks * 512 < MIB
    setup.arena.close()


def test_files_are_private_and_removed_on_close(small: ArenaSetup) -> None:
    extent = small.arena.lease("a", MIB)
    view = small.arena.view(*extent)
    assert files.access_of(small.first).is_private
    assert files.access_of(Path(small.arena.paths[0])).is_private
    small.arena.close()
    assert not small.first.exists()
    assert not small.second.exists()
    view[:] = 3  # The memory is still mapped, so this causes neither SIGBUS nor SIGSEGV.
    assert view.sum() == 3 * MIB
    small.arena.close()


CRASH_SCRIPT = """
import os, sys
from pathlib import Path
from frogzmq.fabric.memory.arena import Arena
arena = Arena(Path(sys.argv[1]), fallback=Path(sys.argv[2]), warn=print)
arena.lease("rank", 1 << 20)
print(arena.paths[0], flush=True)
assert "torch" not in sys.modules
os._exit(9)
"""


@pytest.mark.integration
def test_segments_of_a_crashed_peer_are_removed_at_the_next_start(tmp_path: Path) -> None:
    first = tmp_path / "first"
    second = tmp_path / "second"
    process = subprocess.run(
        [sys.executable, "-c", CRASH_SCRIPT, first, second],
        check=False,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert process.returncode == 9, process.stderr
    stale_segment = Path(process.stdout.strip())
    assert stale_segment.exists()
    (second / "arena.4").write_bytes(b"x")
    unrelated = first / "something-else"
    unrelated.write_text("not ours")
    setup = ArenaSetup(tmp_path)
    assert not stale_segment.exists()
    assert not (second / "arena.4").exists()
    assert unrelated.exists()
    setup.arena.close()


@pytest.mark.integration
def test_startup_removes_stale_arenas_of_other_runtime_directories(tmp_path: Path) -> None:
    """This includes arenas of earlier releases, but not arenas in use or unrelated directories."""
    base = tmp_path / "shm"
    prefix = f"frogzmq-{files.current_user()}-"
    stale_dir, active_dir, unrelated_dir = (
        base / f"{prefix}{name}" for name in ("0123456789ab", "ba9876543210", "with-more")
    )
    process = subprocess.run(
        [sys.executable, "-c", CRASH_SCRIPT, stale_dir, tmp_path / "no"], check=False, timeout=60
    )
    assert process.returncode == 9
    unrelated_dir.mkdir(0o700)
    (unrelated_dir / "notes").write_text("not ours")
    active = Arena(active_dir, fallback=tmp_path / "second", warn=print)
    kept = active.lease("a", 10)
    new = Arena(base / f"{prefix}new", fallback=tmp_path / "third", warn=print)
    assert not stale_dir.exists()
    assert (unrelated_dir / "notes").exists()
    assert Path(active.paths[kept.seg]).exists()
    assert not remove_stale_arena(active_dir)
    new.close()
    active.close()


@pytest.mark.integration
def test_concurrent_cleanup_does_not_prevent_an_arena_from_starting(tmp_path: Path) -> None:
    stop = threading.Event()

    def clean_up() -> None:
        while not stop.is_set():
            remove_stale_arena(tmp_path / "first")

    threads = [threading.Thread(target=clean_up) for _ in range(2)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(100):
            setup = ArenaSetup(tmp_path)
            extent = setup.arena.lease("a", 10)
            assert Path(setup.arena.paths[extent.seg]).exists()
            setup.arena.close()
    finally:
        stop.set()
        for thread in threads:
            thread.join()


@pytest.mark.integration
def test_two_open_arenas_cannot_share_a_directory(small: ArenaSetup, tmp_path: Path) -> None:
    extent = small.arena.lease("a", 10)
    with pytest.raises(DuplicateIdentity, match="in use by another running peer"):
        Arena(small.first, fallback=tmp_path / "third", warn=print)
    assert Path(small.arena.paths[extent.seg]).exists()
    assert not (tmp_path / "third").exists()


def test_directory_accessible_to_other_users_is_not_used(tmp_path: Path) -> None:
    (tmp_path / "first").mkdir(mode=0o755)
    setup = ArenaSetup(tmp_path)
    extent = setup.arena.lease("a", 10)
    assert Path(setup.arena.paths[extent.seg]).parent == setup.second
    assert len(setup.warnings) == 1
    assert files.access_of(setup.first).permissions in setup.warnings[0]
    setup.arena.close()


def test_error_names_both_directories_if_neither_is_usable(tmp_path: Path) -> None:
    for name in ("first", "second"):
        (tmp_path / name).write_text("a file")
    setup = ArenaSetup(tmp_path)
    with pytest.raises(StoreFull, match=r"first.*second"):
        setup.arena.lease("a", 10)
    setup.arena.close()


def test_full_file_system_causes_a_fallback_and_one_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Space that was free at startup may be gone by the time it is needed."""
    setup = ArenaSetup(tmp_path)
    descriptors: list[int] = []

    def fail_in_first_directory(fd: int, off: int, size: int) -> None:
        descriptors.append(fd)
        if fd == descriptors[0]:  # the first segment is created in the first directory
            raise OSError(errno.ENOSPC, "No space left on device")
        allocate(fd, off, size)

    allocate = shared_memory.allocate
    monkeypatch.setattr(shared_memory, "allocate", fail_in_first_directory)
    extents = [setup.arena.lease("a", MIB) for _ in range(3)]
    assert {Path(setup.arena.paths[e.seg]).parent for e in extents} == {setup.second}
    assert len(setup.warnings) == 1
    assert str(setup.second) in setup.warnings[0]
    assert ("free up memory" if PORTABLE else "--shm-size") in setup.warnings[0]
    setup.arena.close()


def test_arena_directory_is_derived_from_the_runtime_directory(tmp_path: Path) -> None:
    one = arena_directories(tmp_path / "a", tmp_path)[0]
    two = arena_directories(tmp_path / "b", tmp_path)[0]
    assert one == arena_directories(tmp_path / "a", tmp_path)[0]
    assert one != two
    assert one.parent == tmp_path
    assert files.current_user() in one.name


def test_extent_larger_than_the_segment_size_gets_its_own_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(arena_module, "SEGMENT_BYTES", MIB)
    setup = ArenaSetup(tmp_path, max_bytes=16 * MIB)
    extents = [setup.arena.lease("a", size) for size in (MIB // 2, 5 * MIB, MIB // 2, MIB)]
    assert [e.seg for e in extents] == [0, 1, 0, 2]
    rank = ArenaMap(setup.arena.paths[:1])  # It is given only segment 0, and finds the others next to it.
    setup.arena.view(*extents[3])[-1] = 77
    assert rank.view(*extents[3])[-1] == 77
    assert isinstance(extents[0], Extent)
    setup.arena.close()


@pytest.mark.parametrize(("free_bytes", "used"), [(PAGE_BYTES, "first"), (0, "second")])
def test_disk_without_sparse_files_is_used_if_the_lease_itself_fits(small, monkeypatch, free_bytes, used):
    def create_mapped(path, size, real=shared_memory.create_mapped):
        if path.parent == small.first and size > free_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(path, size)

    monkeypatch.setattr(shared_memory, "create_mapped", create_mapped)
    extent = small.arena.lease("rank", PAGE_BYTES)
    assert (getattr(small, used) / f"{arena_module.PREFIX}{extent.seg}").exists()
    small.arena.view(*extent)[0] = 5
    assert ArenaMap(small.arena.paths).view(*extent)[0] == 5
