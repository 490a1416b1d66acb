"""Shared memory in sparse tmpfs files. See ``frogzmq.base.platform.shared_memory`` for the interface."""

from __future__ import annotations

import ctypes
import os
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform.linux.processes import control_group_directories

DIRECTORY: Path | None = Path("/dev/shm")
FIRST_FILE_BYTES = 4 << 30
_KEEP_SIZE_AND_PUNCH = 0x01 | 0x02  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE, linux/falloc.h
_UNLIMITED = 1 << 62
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
    limits = [_UNLIMITED]
    with suppress(OSError, ValueError, IndexError):
        lines = Path("/proc/meminfo").read_text("ascii").splitlines()
        limits += [int(line.split()[1]) << 10 for line in lines if line.startswith("MemAvailable:")]
    for version, directory in control_group_directories("memory"):
        with suppress(OSError, ValueError):
            limits.append(_available_in_group(version, directory))
    return min(limits)


def _available_in_group(version: int, directory: Path) -> int:
    # Like MemAvailable, this counts the page cache as available. A download can fill a limit with it.
    counters = {}
    with suppress(FileNotFoundError):  # a sandbox may provide only the limit and the usage
        lines = (directory / "memory.stat").read_text("ascii").splitlines()
        counters = {name: int(value) for name, value in map(str.split, lines)}
    if version == 2:
        limit = min(_read_limit(directory / "memory.max"), _read_limit(directory / "memory.high"))
        usage_file, prefix = "memory.current", ""
    else:  # This counter includes the limits of ancestors that a container cannot see.
        limit = counters.get("hierarchical_memory_limit") or _read_limit(directory / "memory.limit_in_bytes")
        usage_file, prefix = "memory.usage_in_bytes", "total_"
    cached = counters.get(f"{prefix}active_file", 0) + counters.get(f"{prefix}inactive_file", 0)
    return max(0, limit - int((directory / usage_file).read_text("ascii")) + cached)


def _read_limit(path: Path) -> int:
    try:
        return int(path.read_text("ascii"))
    except (OSError, ValueError):  # It contains "max" if there is no limit.
        return _UNLIMITED
