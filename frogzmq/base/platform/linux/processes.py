"""Processes as ``/proc`` shows them. See ``frogzmq.base.platform.processes`` for the interface."""

from __future__ import annotations

import ctypes
import math
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
CGROUP_ROOT = Path("/sys/fs/cgroup")

# from malloc.h of glibc
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
TRIM_THRESHOLD_BYTES = 256 << 20  # free heap beyond this is returned to the kernel immediately
MMAP_THRESHOLD_BYTES = 32 << 20  # buffers up to this size (glibc's largest threshold) come from the heap

_libc = ctypes.CDLL(None)
_IS_GLIBC = hasattr(_libc, "mallopt") and hasattr(_libc, "malloc_trim")


def control_groups_of(pid: int) -> list[str]:
    try:
        return os.fsdecode(Path(f"/proc/{pid}/cgroup").read_bytes()).splitlines()
    except OSError:
        return []


def shares_network_namespace(pid: int) -> bool:
    try:
        return os.readlink(f"/proc/{pid}/ns/net") == os.readlink("/proc/self/ns/net")
    except OSError:
        return False


def open_exit_descriptor(pid: int) -> int:
    try:
        return os.pidfd_open(pid)
    except (OSError, AttributeError):  # an old kernel, or a Python built without it (conda-forge's)
        return -1


@cache
def kernel_id() -> str:
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return f"{file.read().strip()} {os.stat('/proc/self/ns/pid').st_ino}"
    except OSError:
        return ""


def kernel_clock() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def start_ticks(pid: int) -> int:
    try:
        # qemu-user emulates a process's own /proc/PID/stat, with a start time that differs for each thread.
        with open(f"/proc/{pid}/task/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()  # The process name may contain any character.
        # Field 0 is the state, where Z and X mean that the process has exited. Field 19 is the start time.
        return 0 if fields[0] in (b"Z", b"X") else max(1, int(fields[19]))
    except FileNotFoundError:
        pass
    except (OSError, IndexError, ValueError):
        return 0  # The process exited during the read.
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, OverflowError):
        return 0
    except OSError:
        pass
    return -1


def usable_cpus() -> set[int]:
    return os.sched_getaffinity(0)


def control_group_directories(controller: str) -> Iterator[tuple[int, Path]]:
    """Yield the cgroup version and the directory of this process's cgroup, and of each of its ancestors.

    Some may not exist: a container can see the host's path of its cgroup, which is mounted as the root.
    """
    for line in control_groups_of(os.getpid()):
        _, controllers, path = line.split(":", 2)
        if not controllers:
            version, root = 2, CGROUP_ROOT
        elif controller in controllers.split(","):
            version, root = 1, CGROUP_ROOT / controller
        else:
            continue
        group = Path(path.lstrip("/"))
        for directory in (group, *group.parents):
            yield version, root / directory


def cpu_quota() -> float:
    """Return the lowest quota, in CPUs, of this process's cgroup and its ancestors, or infinity."""
    quotas = [math.inf]
    for version, directory in control_group_directories("cpu"):
        names = ["cpu.max"] if version == 2 else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        with suppress(OSError, ValueError):  # Without a limit, the quota is "max" or -1.
            text = " ".join((directory / name).read_text("ascii") for name in names)
            quota, period = map(int, text.split())
            if quota > 0:
                quotas.append(quota / period)
    return min(quotas)


def keep_freed_buffers() -> None:
    if _IS_GLIBC:
        _libc.mallopt(M_ARENA_MAX, 1)  # one heap, shared by the threads that allocate and that free buffers
        _libc.mallopt(M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        _libc.mallopt(M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)


def trim_heap() -> None:
    if _IS_GLIBC:
        _libc.malloc_trim(0)
