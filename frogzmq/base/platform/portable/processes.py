"""Processes as psutil shows them. See ``frogzmq.base.platform.processes`` for the interface."""

from __future__ import annotations

import hashlib
import socket
import sys
import time
from functools import cache

import psutil

TICKS_PER_S = 1000


def shares_network_namespace(pid: int) -> bool:
    return start_ticks(pid) > 0  # there is only one


@cache
def kernel_id() -> str:
    """Combine the host name, the hardware addresses and the boot time, none of which is unique by itself.

    If one of them changes, processes on this machine take each other for remote ones, which is safe.
    """
    try:
        # Windows computes its boot time from the uptime, so the result varies by a second.
        boot = psutil.boot_time() // 600 if sys.platform == "win32" else psutil.Process(1).create_time()
        addresses = [address for interface in psutil.net_if_addrs().values() for address in interface]
    except (psutil.Error, OSError):
        return ""
    hardware = sorted(address.address for address in addresses if address.family == psutil.AF_LINK)
    return hashlib.sha256(repr((socket.gethostname(), hardware, boot)).encode()).hexdigest()[:32]


def kernel_clock() -> float:
    return time.time()


def start_ticks(pid: int) -> int:
    try:
        process = psutil.Process(pid)
        # Windows has no zombies, and lists all of its processes to find the status of one.
        exists = (
            psutil.pid_exists(pid) if sys.platform == "win32" else process.status() != psutil.STATUS_ZOMBIE
        )
        return int(process.create_time() * TICKS_PER_S) if exists else 0
    except psutil.AccessDenied:
        return -1
    except (psutil.Error, OSError):
        return 0
