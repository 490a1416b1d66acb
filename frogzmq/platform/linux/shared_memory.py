"""Shared memory in sparse tmpfs files. See ``frogzmq.platform.shared_memory`` for the interface."""

from __future__ import annotations

import ctypes
import os
from contextlib import suppress
from pathlib import Path

DIRECTORY: Path | None = Path("/dev/shm")
FIRST_FILE_BYTES = 4 << 30
_KEEP_SIZE_AND_PUNCH = 0x01 | 0x02  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE, linux/falloc.h
_libc = ctypes.CDLL(None)

allocate = os.posix_fallocate


def deallocate(fd: int, offset: int, size: int) -> bool:
    fallocate = _libc.fallocate  # The standard library offers only posix_fallocate.
    return bool(fallocate(fd, _KEEP_SIZE_AND_PUNCH, ctypes.c_longlong(offset), ctypes.c_longlong(size)) == 0)


def is_memory_backed(path: Path) -> bool:
    try:
        device = os.stat(path).st_dev
        device_id = f"{os.major(device)}:{os.minor(device)}"
        for line in Path("/proc/self/mountinfo").read_text("utf-8", "replace").splitlines():
            mount_fields, _, fs_fields = line.partition(" - ")
            if mount_fields.split()[2] == device_id:
                return fs_fields.split()[0] in ("tmpfs", "ramfs", "hugetlbfs")
    except (OSError, IndexError):
        pass
    return False


def available_memory() -> int:
    limits = [1 << 62]
    with suppress(OSError, ValueError, IndexError):
        lines = Path("/proc/meminfo").read_text("ascii").splitlines()
        limits += [int(line.split()[1]) << 10 for line in lines if line.startswith("MemAvailable:")]
    with suppress(OSError, ValueError):  # cgroup v2. The file contains "max" if there is no limit.
        cgroup = Path("/sys/fs/cgroup")
        limit = int((cgroup / "memory.max").read_text("ascii"))
        used = int((cgroup / "memory.current").read_text("ascii"))
        # Like MemAvailable, this counts the page cache as available. A download can fill the limit with it.
        counters = dict(line.split() for line in (cgroup / "memory.stat").read_text("ascii").splitlines())
        cached = int(counters.get("active_file", 0)) + int(counters.get("inactive_file", 0))
        limits.append(max(0, limit - used + cached))
    return min(limits)
