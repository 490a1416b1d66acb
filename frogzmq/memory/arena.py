"""The arena: shared memory that the peer owns, backed by files that local ranks also map.

The arena consists of *segments*, which are sparse files of a fixed size. It leases out *extents*, which are
byte ranges in a segment. An extent is leased only after the file system has allocated its bytes. A full
``/dev/shm`` therefore raises ``StoreFull`` here instead of causing SIGBUS in the process that writes.
(``StoreFull`` means "out of storage space", and is unrelated to PyTorch's key-value ``Store``.) Segments are
kept in a shared-memory directory while it has space. After that they go to a fallback directory on disk, with
a single warning.

A directory belongs to one live arena at a time. The arena holds an advisory lock on it, which the kernel
releases no matter how the peer exits. Any process that acquires the lock may therefore delete the directory's
contents. If a peer is killed, its ranks clean up its directories. At startup, every peer also cleans up the
directories that other dead peers of the same user have left. Existing mappings of a deleted file stay valid.
"""

from __future__ import annotations

import ctypes
import errno
import hashlib
import mmap
import os
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from frogzmq.errors import DuplicateIdentity, StoreFull, WireError
from frogzmq.memory.allocator import Allocator, Extent, round_up
from frogzmq.platform.files import lock

if TYPE_CHECKING:
    import numpy as np  # Imported lazily, so that a peer that leases nothing never loads numpy.
    import numpy.typing as npt

    Bytes: TypeAlias = npt.NDArray[np.uint8]

PREFIX = "arena."  # Segment ``n`` is the file ``arena.<n>`` in one of the arena's directories.
SHARED_MEMORY = Path("/dev/shm")
# A segment uses no memory until its extents are leased. An extent larger than this gets a segment sized to
# fit.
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
_OPEN_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_KEEP_SIZE_AND_PUNCH = 0x01 | 0x02  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE, linux/falloc.h
_DIRECTORY_PREFIX = f"frogzmq-{os.getuid()}-"  # The name prefix of this user's arena directories.
_libc = ctypes.CDLL(None)
allocate = os.posix_fallocate  # Fails with ``OSError`` up front, instead of SIGBUS on a later write.


def arena_directory(runtime_dir: Path, shared_memory: Path) -> Path:
    """Return the primary segment directory of the peer at ``runtime_dir``. It is stable across restarts."""
    digest = hashlib.sha256(os.fsencode(runtime_dir.resolve())).hexdigest()[:12]
    return shared_memory / f"{_DIRECTORY_PREFIX}{digest}"


def remove_stale_arena(directory: Path, lock_timeout_s: float = 0.0) -> bool:
    """Remove the arena directory of a dead peer.

    Returns False if the peer is alive, or the directory is missing, belongs to another user or cannot be
    removed. ``lock_timeout_s`` is how long to wait for the lock, because the kernel releases a dead peer's
    lock slightly after it closes the peer's connections.
    """
    try:
        fd = os.open(directory, _OPEN_DIRECTORY_FLAGS)
    except OSError:
        return False
    try:
        if (
            os.fstat(fd).st_uid != os.getuid()
            or not lock(fd, lock_timeout_s)
            or not _is_same_file(directory, fd)
        ):
            return False  # If the path is no longer the same file, a new arena has replaced the directory.
        _remove_segments(fd)
        directory.rmdir()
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


def _is_same_file(path: Path, fd: int) -> bool:
    """Return whether ``path`` still refers to the file that is open as ``fd``."""
    try:
        return os.stat(path).st_ino == os.fstat(fd).st_ino
    except FileNotFoundError:
        return False


def _remove_segments(fd: int) -> None:
    for name in os.listdir(fd):
        if name.startswith(PREFIX):
            # If a file cannot be removed, creating the segment with its number fails later.
            with suppress(OSError):
                os.unlink(name, dir_fd=fd)


def is_memory_backed(path: Path) -> bool:
    """Return whether ``path`` is on a memory-backed file system. Returns False if that is unknown."""
    try:
        device = os.stat(path).st_dev
        device_id = f"{os.major(device)}:{os.minor(device)}"
        for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
            mount_fields, _, fs_fields = line.partition(" - ")
            if mount_fields.split()[2] == device_id:
                return fs_fields.split()[0] in ("tmpfs", "ramfs", "hugetlbfs")
    except (OSError, IndexError):
        pass
    return False


def available_memory() -> int:
    """Return the bytes of memory available: the kernel's estimate, capped by the container's limit."""
    limits = [1 << 62]
    with suppress(OSError, ValueError, IndexError):
        lines = Path("/proc/meminfo").read_text().splitlines()
        limits += [int(line.split()[1]) << 10 for line in lines if line.startswith("MemAvailable:")]
    with suppress(OSError, ValueError):  # cgroup v2. The file contains "max" if there is no limit.
        cgroup = Path("/sys/fs/cgroup")
        limit = int((cgroup / "memory.max").read_text())
        limits.append(max(0, limit - int((cgroup / "memory.current").read_text())))
    return min(limits)


def punch_hole(fd: int, off: int, size: int) -> bool:
    """Deallocate a file range, which then reads as zeros. Return False if the file system cannot do so."""
    fallocate = _libc.fallocate  # The standard library offers only posix_fallocate.
    return bool(fallocate(fd, _KEEP_SIZE_AND_PUNCH, ctypes.c_longlong(off), ctypes.c_longlong(size)) == 0)


class ArenaDirectory:
    """A directory for segments, locked from ``open`` to ``close``. ``limit`` caps the bytes allocated."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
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
                time.sleep(0.005)  # Another process's cleanup has just removed the directory.
        except OSError as error:
            self.unusable_reason = f"{self.directory} cannot hold shared memory: {error.strerror or error}"
            return
        self.limit = int(self.free_bytes() * FREE_SPACE_FRACTION)
        remove_stale_arenas(self.directory.parent)

    def _try_lock(self, lock_timeout_s: float) -> bool:
        """Create and lock the directory. Return False if another process removed it in the meantime."""
        try:
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            fd = os.open(self.directory, _OPEN_DIRECTORY_FLAGS)
        except FileNotFoundError:
            if lock_timeout_s:
                return False
            raise OSError("it keeps being deleted") from None
        try:
            info = os.fstat(fd)
            if info.st_uid != os.getuid() or stat.S_IMODE(info.st_mode) & 0o077:
                raise OSError(
                    f"it must be owned by user ID {os.getuid()} with mode 0700, but it is owned by user ID "
                    f"{info.st_uid} with mode {stat.S_IMODE(info.st_mode):04o}"
                )
            if not lock(fd, lock_timeout_s):
                raise DuplicateIdentity(
                    f"{self.directory} is in use by another running peer. Stop that peer, or set a "
                    "different FROGZMQ_RUNTIME_DIR for this one."
                )
            if _is_same_file(self.directory, fd):
                _remove_segments(fd)
                self._fd = fd
        finally:
            if self._fd != fd:
                os.close(fd)
        return self.is_open

    def free_bytes(self) -> int:
        """Return the free bytes. On a memory-backed file system, this is capped by the available memory."""
        try:
            fs_stats = os.statvfs(self.directory)
        except OSError:
            return 0
        free = fs_stats.f_bavail * fs_stats.f_frsize
        return min(free, available_memory()) if is_memory_backed(self.directory) else free

    def close(self) -> None:
        """Unlock the directory, and remove it if it is empty. Unlink the segments before calling this."""
        if self.is_open:
            with suppress(OSError):
                self.directory.rmdir()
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

    The arena has exclusive use of its two directories. It creates them with mode 0700 if necessary, deletes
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
        self._directories = [ArenaDirectory(path) for path in dict.fromkeys((directory, fallback))]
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

    def reclaim(self, owner: str) -> int:
        """End all leases of ``owner`` and return the bytes freed.

        An extent that ``pin`` protects is freed later, by ``unpin``.
        """
        freed = self._allocator.reclaim(owner)
        self._trim_excess()
        return freed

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

    def trim(self, keep_bytes: int = 0) -> int:
        """Deallocate idle bytes beyond ``keep_bytes``, least recently used first, and return how many."""
        return self._deallocate(self._allocator.oldest_idle(keep_bytes))

    def close(self) -> None:
        """Unlink all segments and remove the directories. Existing views stay valid."""
        for segment in self._segments:
            segment.path.unlink(missing_ok=True)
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
            self._deallocate(self._allocator.oldest_idle(max(0, idle - size), arena_dir.segments))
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
                allocate(fd, off, size)
            except OSError as error:
                if error.errno not in OUT_OF_SPACE_ERRNOS:
                    raise StoreFull(
                        f"Cannot allocate shared memory in {self._segments[extent.seg].path}: "
                        f"{error.strerror}."
                    ) from error
                # Some file systems keep a partial allocation after running out of space.
                for start, length in self._allocator.cold_ranges(extent):
                    punch_hole(fd, start, length)
                return False
        return True

    def _add_segment(self, arena_dir: ArenaDirectory, size: int) -> bool:
        import numpy as np

        path = arena_dir.directory / f"{PREFIX}{len(self._segments)}"
        segment_bytes = max(SEGMENT_BYTES, size)
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            try:
                os.ftruncate(fd, segment_bytes)
                mapped = mmap.mmap(fd, segment_bytes)
            except BaseException:
                os.close(fd)
                path.unlink(missing_ok=True)
                raise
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

    def _deallocate(self, extents: list[Extent]) -> int:
        freed = 0
        for extent in extents:
            if punch_hole(self._segments[extent.seg].fd, extent.off, extent.size):
                self._allocator.mark_cold(extent)
                freed += extent.size
        return freed

    def _warn_fallback(self, arena_dir: ArenaDirectory, size: int) -> None:
        self._warned = True
        primary = self._directories[0]
        reason = primary.unusable_reason or (
            f"{primary.directory} has {primary.free_bytes()} bytes free and this arena may use "
            f"{primary.limit} bytes there in total, but {size} more are needed"
        )
        self._warn(
            f"Shared memory is falling back to {arena_dir.directory}, which may be slower. The preferred "
            f"directory cannot be used: {reason}. To avoid this, enlarge /dev/shm. Use --shm-size=2g for a "
            "container, or run `mount -o remount,size=2g /dev/shm` on a host."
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
        return (
            f"The shared memory arena has no space for a tensor of {size} bytes. {allocator.leased} of "
            f"{allocator.limit} bytes are leased ({details}). Free up space there, raise arena_bytes in the "
            "peer's configuration, enlarge /dev/shm (--shm-size for a container), or use smaller tensors."
        )
