"""The arena: shared memory that the peer owns, backed by files that local ranks also map.

The arena consists of *segments*, which are files of a fixed size. It leases out *extents*, which are
byte ranges in a segment. An extent is leased only after the file system has allocated its bytes. A full
``/dev/shm`` therefore raises ``StoreFull`` here instead of causing SIGBUS in the process that writes.
(``StoreFull`` means "out of storage space", and is unrelated to PyTorch's key-value ``Store``.) Segments are
kept in a shared-memory directory while it has space. After that they go to a fallback directory on disk, with
a single warning. The portable platform has no memory-backed directory. There, the first directory holds as
much as fits into the available memory.

A directory belongs to one live arena at a time. The arena holds an advisory lock on it, which the kernel
releases no matter how the peer exits. Any process that acquires the lock may therefore delete the directory's
contents. If a peer is killed, its ranks clean up its directories. At startup, every peer also cleans up the
directories that other dead peers of the same user have left. Existing mappings of a deleted file stay valid.
"""

from __future__ import annotations

import errno
import hashlib
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from frogzmq.base.platform import files, shared_memory
from frogzmq.errors import DuplicateIdentity, StoreFull, WireError
from frogzmq.fabric.memory.allocator import Allocator, Extent, round_up

if TYPE_CHECKING:
    import numpy as np  # Imported lazily, so that a peer that leases nothing never loads numpy.
    import numpy.typing as npt

    Bytes: TypeAlias = npt.NDArray[np.uint8]

PREFIX = "arena."  # Segment ``n`` is the file ``arena.<n>`` in one of the arena's directories.
# Each new segment doubles the capacity of its directory, until segments reach this size. A larger extent gets
# a segment sized to fit. A segment uses no memory until its extents are leased.
SEGMENT_BYTES = 4 << 30
# The fraction of a directory's free space to use. The rest is left for other programs.
FREE_SPACE_FRACTION = 0.75
IDLE_FRACTION = 0.25
MIN_IDLE_BYTES = 64 << 20
"""The arena keeps up to ``max(MIN_IDLE_BYTES, IDLE_FRACTION * limit)`` freed (*idle*) bytes allocated for
reuse.

Allocating a page again after releasing it takes about 0.3 us, which is longer than copying into it.
"""
OUT_OF_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EFBIG)
# How long to wait for a directory's lock, which another process may hold to clean it up.
LOCK_TIMEOUT_S = 1.0
_DIRECTORY_PREFIX = f"frogzmq-{files.current_user()}-"  # The name prefix of this user's arena directories.


def arena_directories(runtime_dir: Path, base: Path | None = None) -> tuple[Path, Path]:
    """Return the preferred and the fallback directory of the peer at ``runtime_dir``.

    Both are stable across restarts. ``base`` is the peer's ``arena_dir`` setting, and need not exist yet.
    """
    fallback = runtime_dir / "arena"
    if base is None:
        base = shared_memory.DIRECTORY
        if base is None:
            return runtime_dir / "shm", fallback
        if not base.is_dir():
            return fallback, fallback
    digest = hashlib.sha256(os.fsencode(runtime_dir.resolve())).hexdigest()[:12]
    return base / f"{_DIRECTORY_PREFIX}{digest}", fallback


def remove_stale_arena(directory: Path, lock_timeout_s: float = 0.0) -> bool:
    """Remove the arena directory of a dead peer.

    Returns False if the peer is alive, or the directory is missing, belongs to another user or cannot be
    removed. ``lock_timeout_s`` is how long to wait for the lock, because the kernel releases a dead peer's
    lock slightly after it closes the peer's connections.
    """
    try:
        if not files.access_of(directory, follow_symlinks=False).is_own:
            return False
        fd = files.open_directory_lock(directory, follow_symlinks=False)
    except OSError:
        return False
    try:
        if not files.lock(fd, lock_timeout_s) or not files.is_directory_lock(directory, fd):
            return False  # If the lock is no longer the directory's, a new arena has replaced the directory.
        _remove_segments(directory)
        files.remove_locked_directory(directory)
        return True
    except OSError:  # The directory contains files that frogzmq did not create.
        return False
    finally:
        os.close(fd)


def remove_stale_arenas(base: Path) -> None:
    """Remove the arenas in ``base`` of all dead peers of this user, whatever their runtime directories."""
    with suppress(OSError):
        for directory in base.glob(f"{_DIRECTORY_PREFIX}*"):
            remove_stale_arena(directory)


def _remove_segments(directory: Path) -> None:
    for name in os.listdir(directory):
        if name.startswith(PREFIX):
            # If a file cannot be removed, creating the segment with its number fails later.
            with suppress(OSError):
                files.remove_while_open(directory / name)


class ArenaDirectory:
    """A directory for segments, locked from ``open`` to ``close``. ``limit`` caps the bytes allocated.

    With ``within_memory``, the limit fits into the available memory even if the directory is on a disk.
    """

    def __init__(self, directory: Path, *, within_memory: bool = False) -> None:
        self.directory = directory
        self._within_memory = within_memory
        self.segments: list[int] = []
        self.limit = 0
        # Why the directory cannot be used, as a sentence fragment. Empty if it can.
        self.unusable_reason = ""
        self._fd = -1  # Holds the lock. -1 while the directory is not open.

    @property
    def is_open(self) -> bool:
        return self._fd >= 0

    def open(self) -> None:
        """Create or adopt the directory, lock it, and set ``limit``.

        This also removes the segments of dead peers, both here and in sibling directories. If the directory
        is unusable (it cannot be created, belongs to another user or is accessible to others), it stays
        closed and ``unusable_reason`` says why.

        Raises:
            DuplicateIdentity: If a live arena holds the directory.
        """
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        try:
            while not self._try_lock(max(0.0, deadline - time.monotonic())):
                if time.monotonic() > deadline + LOCK_TIMEOUT_S:
                    raise OSError("it keeps being deleted")
                time.sleep(0.005)  # Another process's cleanup has just removed the directory.
        except OSError as error:
            self.unusable_reason = f"{self.directory} cannot hold shared memory: {error.strerror or error}"
            return
        self.limit = int(self.free_bytes() * FREE_SPACE_FRACTION)
        remove_stale_arenas(self.directory.parent)

    def _try_lock(self, lock_timeout_s: float) -> bool:
        """Create and lock the directory. Return False if another process removed it in the meantime."""
        try:
            files.make_private_dir(self.directory)
            access = files.access_of(self.directory, follow_symlinks=False)
            if access.is_directory and not (access.is_own and access.is_private):
                raise OSError(
                    f"it must be private to user {files.current_user()}, but it belongs to user "
                    f"{access.owner} ({access.permissions})"
                )
            fd = files.open_directory_lock(self.directory, follow_symlinks=False)
        except FileNotFoundError:
            return False
        try:
            if not files.lock(fd, lock_timeout_s):
                raise DuplicateIdentity(
                    f"{self.directory} is in use by another running peer. Stop that peer, or set a "
                    "different FROGZMQ_RUNTIME_DIR for this one."
                )
            # The directory may have been replaced after its permissions were checked.
            if files.is_directory_lock(self.directory, fd) and files.access_of(fd).is_own:
                _remove_segments(self.directory)
                self._fd = fd
        finally:
            if self._fd != fd:
                os.close(fd)
        return self.is_open

    def free_bytes(self) -> int:
        """Return the free bytes. On a memory-backed file system, this is capped by the available memory."""
        try:
            free = files.disk_usage(self.directory).free
        except OSError:
            return 0
        if self._within_memory or shared_memory.is_memory_backed(self.directory):
            return min(free, shared_memory.available_memory())
        return free

    def close(self) -> None:
        """Unlock the directory, and remove it if it is empty. Unlink the segments before calling this."""
        if self.is_open:
            with suppress(OSError):
                files.remove_locked_directory(self.directory)
            os.close(self._fd)
            self._fd = -1


@dataclass(slots=True)
class _SegmentFile:
    path: Path
    fd: int
    data: Bytes  # The mapping of the entire file.
    address: int  # The address at which the mapping starts.


class Arena:
    """Leases extents of shared memory to owners, which are rank connections or the peer itself.

    The arena has exclusive use of its two directories. It creates them if necessary, deletes
    any segments that a dead peer left, and removes them in ``close``. In each one it uses at most 75% of the
    space that was free at startup.

    Args:
        directory: The preferred directory for segments, normally in ``/dev/shm``.
        max_bytes: A limit on the total size. If None, only the per-directory limits apply.
        fallback: The directory to use if ``directory`` is full or unusable.
        warn: Called once with a warning, the first time that the fallback directory is used.

    Raises:
        DuplicateIdentity: If a live arena holds one of the directories.
    """

    def __init__(
        self, directory: Path, *, max_bytes: int | None = None, fallback: Path, warn: Callable[[str], None]
    ) -> None:
        self._directories = [ArenaDirectory(directory, within_memory=shared_memory.DIRECTORY is None)]
        if fallback != directory:
            self._directories.append(ArenaDirectory(fallback))
        self._warn = warn
        self._warned = False
        self._segments: list[_SegmentFile] = []
        try:
            for arena_dir in self._directories:
                arena_dir.open()
        except BaseException:
            self.close()
            raise
        capacity = sum(arena_dir.limit for arena_dir in self._directories)
        self._allocator = Allocator(capacity if max_bytes is None else min(capacity, max_bytes))
        self._max_idle_bytes = max(MIN_IDLE_BYTES, int(self._allocator.limit * IDLE_FRACTION))

    # ----------------------------------------------------------------- leases
    def lease(self, owner: str, size: int) -> Extent:
        """Lease ``size`` uninitialized bytes, rounded up to pages. Raises ``StoreFull`` if out of space."""
        if size < 0:
            raise WireError(f"Cannot lease {size} bytes. The size must not be negative.")
        for arena_dir in self._directories:
            extent = self._lease_in(arena_dir, round_up(size))
            if extent is not None:
                if arena_dir is not self._directories[0] and not self._warned:
                    self._warn_fallback(arena_dir, size)
                self._allocator.take(owner, extent)
                return extent
        raise StoreFull(self._out_of_space_message(size))

    def release(self, extent: Extent) -> None:
        """End a lease and keep its pages for reuse. Raises ``ValueError`` if the extent is not leased."""
        self._allocator.release(extent)
        self._trim_excess()

    def reclaim(self, owner: str) -> None:
        """End all leases of ``owner``. An extent that ``pin`` protects is freed later, by ``unpin``."""
        self._allocator.reclaim(owner)
        self._trim_excess()

    def pin(self, seg: int, off: int) -> Extent:
        """Keep the extent that contains ``off`` from being reused until ``unpin``, even if its lease ends.

        The peer pins a rank's input so that it stays valid if the rank dies. This is unrelated to CUDA's
        pinned memory. Raises ``ValueError`` if no lease contains ``off``.
        """
        return self._allocator.pin(seg, off)

    def unpin(self, extent: Extent) -> None:
        if self._allocator.unpin(extent):
            self._trim_excess()

    def view(self, seg: int, off: int, size: int, owner: str | None = None) -> Bytes:
        """Return a zero-copy view of a leased range.

        Raises ``WireError`` unless a single lease contains the range and, if given, ``owner`` holds it.
        """
        holder = self._allocator.owner_of(seg, off, size)
        # Bytes outside a lease may not be allocated, so accessing them could cause SIGBUS.
        if holder is None or (owner is not None and holder != owner):
            problem = "leased to the peer or another rank" if holder is not None else "not within one lease"
            raise WireError(f"The {size} bytes at segment {seg}, offset {off} are {problem}.")
        return self._segments[seg].data[off : off + size]

    def locate(self, array: Bytes) -> tuple[int, int] | None:
        """Return (segment, offset) of an array from ``view`` or a slice of one, or None for other memory."""
        address = array.__array_interface__["data"][0]  # Twice as fast as ``array.ctypes.data``.
        for seg, segment in enumerate(self._segments):
            if segment.address <= address < segment.address + len(segment.data):
                return seg, address - segment.address
        return None

    @property
    def paths(self) -> list[str]:
        """The paths that ``ArenaMap`` needs: the segment files, and the directories where more may appear."""
        files = [str(segment.path) for segment in self._segments]
        return files + [str(arena_dir.directory) for arena_dir in self._directories if arena_dir.is_open]

    @property
    def directory(self) -> Path | None:
        """A directory for small shared files, or None if neither of the arena's directories is usable."""
        return next((arena_dir.directory for arena_dir in self._directories if arena_dir.is_open), None)

    def usage(self) -> dict[str, object]:
        """Return the arena's usage for the status snapshot.

        ``places`` has one entry per open directory, and ``fallback`` says whether the fallback directory has
        been used.
        """
        return {
            "max_bytes": self._allocator.limit,
            "leased_bytes": self._allocator.leased,
            "idle_bytes": self._allocator.idle,
            "owners": self._allocator.by_owner(),
            "places": [
                {
                    "directory": str(arena_dir.directory),
                    "limit_bytes": arena_dir.limit,
                    "used_bytes": self._allocator.committed_in(arena_dir.segments),
                    "segments": len(arena_dir.segments),
                }
                for arena_dir in self._directories
                if arena_dir.is_open
            ],
            "fallback": self._warned,
        }

    def trim(self, keep_bytes: int = 0, segments: list[int] | None = None) -> None:
        """Deallocate the idle bytes of all or some segments beyond ``keep_bytes``, oldest first."""
        for extent in self._allocator.oldest_idle(keep_bytes, segments):
            if shared_memory.deallocate(self._segments[extent.seg].fd, extent.off, extent.size):
                self._allocator.mark_cold(extent)

    def close(self) -> None:
        """Unlink all segments and remove the directories. Existing views stay valid."""
        for segment in self._segments:
            with suppress(OSError):  # The next peer removes it.
                files.remove_while_open(segment.path)
            os.close(segment.fd)
        self._segments.clear()
        for arena_dir in self._directories:
            arena_dir.close()

    def _lease_in(self, arena_dir: ArenaDirectory, size: int) -> Extent | None:
        """Find and allocate an extent. If that fails, deallocate ``size`` idle bytes and retry once."""
        if (extent := self._try_lease(arena_dir, size)) is not None:
            return extent
        leased = sum(self._allocator.leased_in(seg) for seg in arena_dir.segments)
        if size <= min(arena_dir.limit - leased, self._allocator.limit - self._allocator.leased):
            idle = self._allocator.committed_in(arena_dir.segments) - leased
            self.trim(max(0, idle - size), arena_dir.segments)
            if self._allocator.limit - self._allocator.committed < size:
                self.trim(max(0, self._allocator.idle - size))
            return self._try_lease(arena_dir, size)
        return None

    def _try_lease(self, arena_dir: ArenaDirectory, size: int) -> Extent | None:
        budget = arena_dir.limit - self._allocator.committed_in(arena_dir.segments)
        extent = self._allocator.find(size, arena_dir.segments, budget)
        needs_segment = extent is None and size <= min(
            budget, self._allocator.limit - self._allocator.committed
        )
        if needs_segment and self._add_segment(arena_dir, size):
            extent = self._allocator.find(size, arena_dir.segments, budget)
        return extent if extent is not None and self._allocate(extent) else None

    def _allocate(self, extent: Extent) -> bool:
        """Allocate the bytes of ``extent`` that the file system has not allocated yet (its *cold ranges*).

        Return False if the file system is out of space.
        """
        fd = self._segments[extent.seg].fd
        for off, size in self._allocator.cold_ranges(extent):
            try:
                shared_memory.allocate(fd, off, size)
            except OSError as error:
                if error.errno not in OUT_OF_SPACE_ERRNOS:
                    raise StoreFull(
                        f"Cannot allocate shared memory in {self._segments[extent.seg].path}: "
                        f"{error.strerror}."
                    ) from error
                # Some file systems keep a partial allocation after running out of space.
                for start, length in self._allocator.cold_ranges(extent):
                    shared_memory.deallocate(fd, start, length)
                return False
        return True

    def _add_segment(self, arena_dir: ArenaDirectory, size: int) -> bool:
        import numpy as np

        path = arena_dir.directory / f"{PREFIX}{len(self._segments)}"
        capacity = sum(len(self._segments[seg].data) for seg in arena_dir.segments)
        segment_bytes = max(size, min(SEGMENT_BYTES, max(shared_memory.FIRST_FILE_BYTES, capacity)))
        try:
            try:
                fd, mapped = shared_memory.create_mapped(path, segment_bytes)
            except OSError:  # Without sparse files, the disk may have space only for the extent itself.
                segment_bytes = size
                fd, mapped = shared_memory.create_mapped(path, segment_bytes)
        except OSError as error:
            arena_dir.unusable_reason = f"{path} cannot be created: {error.strerror}"
            return False
        data = np.frombuffer(mapped, np.uint8)
        self._segments.append(_SegmentFile(path, fd, data, data.ctypes.data))
        arena_dir.segments.append(self._allocator.add_segment(segment_bytes))
        return True

    def _trim_excess(self) -> None:
        if self._allocator.idle > self._max_idle_bytes:
            self.trim(self._max_idle_bytes)

    def _warn_fallback(self, arena_dir: ArenaDirectory, size: int) -> None:
        self._warned = True
        primary = self._directories[0]
        reason = primary.unusable_reason or (
            f"{primary.directory} has {primary.free_bytes()} bytes free and this arena may use "
            f"{primary.limit} bytes there in total, but {size} more are needed"
        )
        fix = (
            "enlarge /dev/shm. Use --shm-size=2g for a container, or run `mount -o remount,size=2g /dev/shm` "
            "on a host"
            if shared_memory.DIRECTORY
            else "free up memory and disk space, and restart the peer"
        )
        self._warn(
            f"Shared memory is falling back to {arena_dir.directory}, which may be slower. The preferred "
            f"directory cannot be used: {reason}. To avoid this, {fix}."
        )

    def _out_of_space_message(self, size: int) -> str:
        """Return the ``StoreFull`` message for a failed lease of ``size`` bytes."""
        allocator = self._allocator
        details = "; ".join(
            f"{arena_dir.directory}: {arena_dir.free_bytes()} bytes free, "
            f"{allocator.committed_in(arena_dir.segments)} of {arena_dir.limit} used"
            if arena_dir.is_open
            else arena_dir.unusable_reason
            for arena_dir in self._directories
        )
        enlarge = "enlarge /dev/shm (--shm-size for a container), " if shared_memory.DIRECTORY else ""
        return (
            f"The shared memory arena has no space for a tensor of {size} bytes. {allocator.leased} of "
            f"{allocator.limit} bytes are leased ({details}). Free up space there, raise arena_bytes in the "
            f"peer's configuration, {enlarge}or use smaller tensors."
        )
