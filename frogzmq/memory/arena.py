"""The arena: shared memory that the peer owns, in files that local ranks map too.

Segments are sparse files of a fixed size. Bytes are handed out only after the file system has given them, so
that a full ``/dev/shm`` is a ``StoreFull`` here and never a bus error in whoever writes. Segments stand in a
directory on shared memory while there is room, else in a fallback directory on disk, with one warning.

A directory belongs to one living arena at a time: an advisory lock on it says so, which the kernel gives
back however the peer ends. So whoever gets the lock may remove what is in there: the ranks of a killed peer
do, and every peer that starts does for all directories of its user. Who still has such a file mapped
keeps its bytes.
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
from frogzmq.files import lock
from frogzmq.memory.allocator import Allocator, Extent, round_up

if TYPE_CHECKING:
    import numpy as np  # where no rank leases anything, a peer does without
    import numpy.typing as npt

    Bytes: TypeAlias = npt.NDArray[np.uint8]

PREFIX = "arena."  # segment ``n`` is the file ``arena.<n>`` in one of the arena's directories
SHARED_MEMORY = Path("/dev/shm")
SEGMENT_BYTES = 4 << 30  # address space, free until used; larger extents get a segment of their own size
ROOM_SHARE = 0.75  # of a directory's free room may be used: the rest is for whoever else lives there
IDLE_SHARE = 0.25
IDLE_FLOOR_BYTES = 64 << 20
"""Freed bytes kept for reuse: this share of ``max_bytes``, but no less than the floor. A page that is given
back costs about 0.3 us to get again, more than copying into it does."""
NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EFBIG)
LOCK_S = 1.0  # how long to try for the lock of a directory: somebody may be clearing it
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_KEEP_SIZE_AND_PUNCH = 0x01 | 0x02  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE, linux/falloc.h
_OURS = f"frogzmq-{os.getuid()}-"  # so begin the directories of this user
_libc = ctypes.CDLL(None)
allocate = os.posix_fallocate  # ``OSError`` now instead of a bus error at a later write


def arena_directory(runtime_dir: Path, shared_memory: Path) -> Path:
    """Where the peer of ``runtime_dir`` keeps its first segments: the same on each start of it."""
    digest = hashlib.sha256(os.fsencode(runtime_dir.resolve())).hexdigest()[:12]
    return shared_memory / f"{_OURS}{digest}"


def clear(directory: Path, patience_s: float = 0.0) -> bool:
    """Remove an arena whose peer is dead; False: it lives, is not ours, or there is none.

    ``patience_s``: the kernel gives a dead peer's lock back a little after its connections.
    """
    try:
        fd = os.open(directory, _DIRECTORY)
    except OSError:
        return False
    try:
        if os.fstat(fd).st_uid != os.getuid() or not lock(fd, patience_s) or not _is_at(directory, fd):
            return False  # the last: another one has taken its place, which is not ours to clear
        _remove_segments(fd)
        directory.rmdir()
        return True
    except OSError:  # something else stands in it, which is none of ours
        return False
    finally:
        os.close(fd)


def clear_all(base: Path) -> None:
    """Remove what dead peers of this user have left in ``base``, whatever their runtime folders were."""
    with suppress(OSError):
        for directory in base.glob(f"{_OURS}*"):
            clear(directory)


def _is_at(path: Path, fd: int) -> bool:
    """Whether ``path`` still names what is open."""
    try:
        return os.stat(path).st_ino == os.fstat(fd).st_ino
    except FileNotFoundError:
        return False


def _remove_segments(fd: int) -> None:
    for name in os.listdir(fd):
        if name.startswith(PREFIX):
            with suppress(OSError):  # what cannot be removed is refused when its number is needed
                os.unlink(name, dir_fd=fd)


def in_memory(path: Path) -> bool:
    """Whether ``path`` is on a file system that lives in memory; False where that cannot be told."""
    try:
        device = os.stat(path).st_dev
        number = f"{os.major(device)}:{os.minor(device)}"
        for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
            left, _, right = line.partition(" - ")
            if left.split()[2] == number:
                return right.split()[0] in ("tmpfs", "ramfs", "hugetlbfs")
    except (OSError, IndexError):
        pass
    return False


def available_memory() -> int:
    """Bytes that processes here can still allocate: the kernel's estimate, or the container's limit."""
    found = [1 << 62]
    with suppress(OSError, ValueError, IndexError):
        lines = Path("/proc/meminfo").read_text().splitlines()
        found += [int(line.split()[1]) << 10 for line in lines if line.startswith("MemAvailable:")]
    with suppress(OSError, ValueError):  # cgroup v2; the file says "max" where there is no limit
        group = Path("/sys/fs/cgroup")
        limit = int((group / "memory.max").read_text())
        found.append(max(0, limit - int((group / "memory.current").read_text())))
    return min(found)


def give_back(fd: int, off: int, size: int) -> bool:
    """Punch a hole: the bytes read as zeros and cost nothing. False where the file system cannot."""
    punch = _libc.fallocate  # the standard library has posix_fallocate only
    return bool(punch(fd, _KEEP_SIZE_AND_PUNCH, ctypes.c_longlong(off), ctypes.c_longlong(size)) == 0)


class ArenaFolder:
    """A directory for segments, held until ``close``; ``limit`` bounds what may be allocated in it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.segments: list[int] = []
        self.limit = 0
        self.refusal = ""  # why it cannot be used
        self._fd = -1

    @property
    def is_open(self) -> bool:
        return self._fd >= 0

    def open(self) -> None:
        """Make or adopt the directory, lock it, remove dead segments here and beside it, set ``limit``.

        Where it cannot be used (missing parent, not ours, open to others) ``refusal`` says why;
        ``DuplicateIdentity`` where a living arena holds it.
        """
        until = time.monotonic() + LOCK_S
        try:
            while not self._take(max(0.0, until - time.monotonic())):
                time.sleep(0.005)  # somebody has cleared it meanwhile, which takes the directory as well
        except OSError as error:
            self.refusal = f"{self.directory} cannot hold shared memory: {error.strerror or error}"
            return
        self.limit = int(self.free() * ROOM_SHARE)
        clear_all(self.directory.parent)

    def _take(self, patience_s: float) -> bool:
        """False: the directory has gone since it was made."""
        try:
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            fd = os.open(self.directory, _DIRECTORY)
        except FileNotFoundError:
            if patience_s:
                return False
            raise OSError("it is removed again and again") from None
        try:
            info = os.fstat(fd)
            if info.st_uid != os.getuid() or stat.S_IMODE(info.st_mode) & 0o077:
                raise OSError(
                    f"it must belong to user id {os.getuid()} with mode 0700, but belongs to {info.st_uid} "
                    f"with mode {stat.S_IMODE(info.st_mode):04o}"
                )
            if not lock(fd, patience_s):
                raise DuplicateIdentity(
                    f"{self.directory} is in use by another living peer; stop it, or give this one "
                    "another FROGZMQ_RUNTIME_DIR"
                )
            if _is_at(self.directory, fd):
                _remove_segments(fd)
                self._fd = fd
        finally:
            if self._fd != fd:
                os.close(fd)
        return self.is_open

    def free(self) -> int:
        """Bytes free there now; in memory file systems no more than the memory that is available."""
        try:
            room = os.statvfs(self.directory)
        except OSError:
            return 0
        free = room.f_bavail * room.f_frsize
        return min(free, available_memory()) if in_memory(self.directory) else free

    def close(self) -> None:
        """Give the directory up and remove it when it is empty; segments have been unlinked before."""
        if self.is_open:
            with suppress(OSError):
                self.directory.rmdir()
            os.close(self._fd)
            self._fd = -1


@dataclass(slots=True)
class _SegmentFile:
    path: Path
    fd: int
    whole: Bytes
    address: int


class Arena:
    """Leases extents of shared memory to owners (rank connections, the peer itself).

    ``directory`` and ``fallback`` are for this arena alone: made (0700) when absent, cleared of segments
    that a dead peer left, removed at ``close``. ``max_bytes`` bounds all of it (None: no bound but the
    next); in each at most 75 % of the room that is free at the start is used. ``warn`` gets one line, once,
    when bytes first go to the fallback. ``DuplicateIdentity`` where a living arena is there.
    """

    def __init__(
        self, directory: Path, *, max_bytes: int | None = None, fallback: Path, warn: Callable[[str], None]
    ) -> None:
        self._folders = [ArenaFolder(path) for path in dict.fromkeys((directory, fallback))]
        self._warn = warn
        self._warned = False
        self._segments: list[_SegmentFile] = []
        try:
            for folder in self._folders:
                folder.open()
        except BaseException:
            self.close()
            raise
        room = sum(folder.limit for folder in self._folders)
        self._allocator = Allocator(room if max_bytes is None else min(room, max_bytes))
        self._idle_bytes = max(IDLE_FLOOR_BYTES, int(self._allocator.limit * IDLE_SHARE))

    # ----------------------------------------------------------------- leases
    def lease(self, owner: str, size: int) -> Extent:
        """At least ``size`` bytes (whole pages), of any content; ``StoreFull`` where there is no room."""
        if size < 0:
            raise WireError(f"a lease of {size} bytes was asked for")
        for folder in self._folders:
            extent = self._lease_in(folder, round_up(size))
            if extent is not None:
                if folder is not self._folders[0] and not self._warned:
                    self._warn_of(folder, size)
                self._allocator.take(owner, extent)
                return extent
        raise StoreFull(self._full(size))

    def release(self, extent: Extent) -> None:
        """End a lease (its bytes are kept for reuse); ``ValueError`` where it is not leased."""
        self._allocator.release(extent)
        self._trim_excess()

    def reclaim(self, owner: str) -> int:
        freed = self._allocator.reclaim(owner)
        self._trim_excess()
        return freed

    def pin(self, seg: int, off: int) -> Extent:
        """Keep the leased extent around ``off`` from reuse until ``unpin``; ``ValueError``: no lease."""
        return self._allocator.pin(seg, off)

    def unpin(self, extent: Extent) -> None:
        if self._allocator.unpin(extent):
            self._trim_excess()

    def view(self, seg: int, off: int, size: int, owner: str | None = None) -> Bytes:
        """These bytes, shared. ``WireError`` unless one lease (of ``owner``, if given) holds them all."""
        holder = self._allocator.holder(seg, off, size)
        if holder is None or (owner is not None and holder != owner):  # what is not leased may not exist
            whose = "the peer or another rank" if holder is not None else "nobody"
            raise WireError(f"{size} bytes at segment {seg}, offset {off} are leased to {whose}")
        return self._segments[seg].whole[off : off + size]

    def locate(self, array: Bytes) -> tuple[int, int] | None:
        """Segment and offset of an array that ``view`` made (or a slice of one); None for other memory."""
        address = array.__array_interface__["data"][0]  # half the price of ``array.ctypes.data``
        for seg, segment in enumerate(self._segments):
            if segment.address <= address < segment.address + len(segment.whole):
                return seg, address - segment.address
        return None

    @property
    def paths(self) -> list[str]:
        """What ``ArenaMap`` needs: segment files, and the directories in which more may appear."""
        files = [str(segment.path) for segment in self._segments]
        return files + [str(folder.directory) for folder in self._folders if folder.is_open]

    @property
    def directory(self) -> Path | None:
        """Where small shared files may stand; None where there is no such folder."""
        return next((folder.directory for folder in self._folders if folder.is_open), None)

    def usage(self) -> dict[str, object]:
        return {
            "max_bytes": self._allocator.limit,
            "leased_bytes": self._allocator.leased,
            "idle_bytes": self._allocator.idle,
            "owners": self._allocator.by_owner(),
            "places": [
                {
                    "directory": str(folder.directory),
                    "limit_bytes": folder.limit,
                    "used_bytes": self._allocator.committed_in(folder.segments),
                    "segments": len(folder.segments),
                }
                for folder in self._folders
                if folder.is_open
            ],
            "fallback": self._warned,
        }

    def trim(self, keep_bytes: int = 0) -> int:
        """Give idle bytes beyond ``keep_bytes`` back, longest unused first; returns how many."""
        return self._give_back(self._allocator.oldest(keep_bytes))

    def close(self) -> None:
        """Unlink all segments and the directories; arrays that are still around stay valid."""
        for segment in self._segments:
            segment.path.unlink(missing_ok=True)
            os.close(segment.fd)
        self._segments.clear()
        for folder in self._folders:
            folder.close()

    def _lease_in(self, folder: ArenaFolder, size: int) -> Extent | None:
        """Find and allocate; when refused, give as many idle bytes back and try once more."""
        if (extent := self._try_lease(folder, size)) is not None:
            return extent
        leased = sum(self._allocator.leased_in(seg) for seg in folder.segments)
        if size <= min(folder.limit - leased, self._allocator.limit - self._allocator.leased):
            idle = self._allocator.committed_in(folder.segments) - leased
            self._give_back(self._allocator.oldest(max(0, idle - size), folder.segments))
            if self._allocator.limit - self._allocator.committed < size:
                self.trim(max(0, self._allocator.idle - size))
            return self._try_lease(folder, size)
        return None

    def _try_lease(self, folder: ArenaFolder, size: int) -> Extent | None:
        room = folder.limit - self._allocator.committed_in(folder.segments)
        extent = self._allocator.find(size, folder.segments, room)
        grows = extent is None and size <= min(room, self._allocator.limit - self._allocator.committed)
        if grows and self._add_segment(folder, size):
            extent = self._allocator.find(size, folder.segments, room)
        return extent if extent is not None and self._allocate(extent) else None

    def _allocate(self, extent: Extent) -> bool:
        fd = self._segments[extent.seg].fd
        for off, size in self._allocator.cold_ranges(extent):
            try:
                allocate(fd, off, size)
            except OSError as error:
                if error.errno not in NO_ROOM:
                    raise StoreFull(f"{self._segments[extent.seg].path}: {error.strerror}") from error
                # Some file systems keep what they had allocated before they ran out.
                for start, length in self._allocator.cold_ranges(extent):
                    give_back(fd, start, length)
                return False
        return True

    def _add_segment(self, folder: ArenaFolder, size: int) -> bool:
        import numpy as np

        path = folder.directory / f"{PREFIX}{len(self._segments)}"
        virtual = max(SEGMENT_BYTES, size)
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            try:
                os.ftruncate(fd, virtual)
                mapped = mmap.mmap(fd, virtual)
            except BaseException:
                os.close(fd)
                path.unlink(missing_ok=True)
                raise
        except OSError as error:
            folder.refusal = f"{path} cannot be made: {error.strerror}"
            return False
        whole = np.frombuffer(mapped, np.uint8)
        self._segments.append(_SegmentFile(path, fd, whole, whole.ctypes.data))
        folder.segments.append(self._allocator.add_segment(virtual))
        return True

    def _trim_excess(self) -> None:
        if self._allocator.idle > self._idle_bytes:
            self.trim(self._idle_bytes)

    def _give_back(self, extents: list[Extent]) -> int:
        given = 0
        for extent in extents:
            if give_back(self._segments[extent.seg].fd, extent.off, extent.size):
                self._allocator.chill(extent)
                given += extent.size
        return given

    def _warn_of(self, folder: ArenaFolder, size: int) -> None:
        self._warned = True
        first = self._folders[0]
        why = first.refusal or (
            f"{first.directory} has {first.free()} bytes free, of which this arena may use {first.limit} "
            f"in all; {size} are needed"
        )
        self._warn(
            f"shared memory goes to {folder.directory}, which may be slower: {why}. To avoid it make "
            "/dev/shm larger (containers: --shm-size=2g; hosts: mount -o remount,size=2g /dev/shm)"
        )

    def _full(self, size: int) -> str:
        allocator = self._allocator
        places = "; ".join(
            f"{folder.directory}: {folder.free()} bytes free, {allocator.committed_in(folder.segments)} of "
            f"{folder.limit} used"
            if folder.is_open
            else folder.refusal
            for folder in self._folders
        )
        return (
            f"no room for a tensor of {size} bytes in the arena: {allocator.leased} of {allocator.limit} "
            f"bytes leased ({places}). Free room there, raise arena_bytes in the peer's configuration, make "
            "/dev/shm larger (containers: --shm-size), or reduce smaller tensors"
        )
