"""Processes as ``/proc`` shows them. See ``frogzmq.base.platform.processes`` for the interface."""

from __future__ import annotations

import os
import time
from functools import cache

TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def shares_network_namespace(pid: int) -> bool:
    try:
        return os.readlink(f"/proc/{pid}/ns/net") == os.readlink("/proc/self/ns/net")
    except OSError:
        return False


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
