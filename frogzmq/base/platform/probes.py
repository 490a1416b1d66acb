"""The measurements that ``frogzmq bench`` takes of running processes: CPU time, memory and bytes sent."""

from __future__ import annotations

import socket
import struct
import sys
import time
from contextlib import suppress

import psutil

from frogzmq.base.platform import IS_LINUX, PORTABLE, tcp

GLOO_ON_LOOPBACK = {} if sys.platform == "win32" else {"GLOO_SOCKET_IFNAME": "lo" if IS_LINUX else "lo0"}
"""The variables that make Gloo use the loopback interface. On Windows, it uses the host name's address."""

# tcpi_bytes_sent and tcpi_bytes_retrans of struct tcp_info (Linux 4.19)
_BYTES_SENT = struct.Struct("=200xQQ")


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, including its finished threads, or 0.0 if it no longer exists."""
    try:
        if PORTABLE:
            times = psutil.Process(pid).cpu_times()
            return float(times.user + times.system)
        # psutil counts 10 ms ticks on Linux, whereas the process's CPU clock counts nanoseconds.
        return time.clock_gettime((~pid << 3) | 2)  # CPUCLOCK_SCHED, as computed by clock_getcpuclockid(3)
    except (OSError, psutil.Error):
        return 0.0


def private_bytes(pid: int) -> int:
    """Return the memory of a process without mapped files such as the arena, or 0 if it no longer exists."""
    try:
        memory = psutil.Process(pid).memory_info()
    except psutil.Error:
        return 0
    # On Windows, ``vms`` is the private memory. macOS does not report ``shared``, so it includes the arena.
    return int(memory.vms if sys.platform == "win32" else memory.rss - getattr(memory, "shared", 0))


def tcp_sockets() -> list[tuple[int, int, int]]:
    """Return (local port, remote port, bytes sent) for each connected TCP socket of this process.

    Retransmitted bytes are not counted. The list is empty unless ``tcp.HAS_STATISTICS``.
    """
    rows: list[tuple[int, int, int]] = []
    for sock in tcp.tcp_sockets():
        with suppress(OSError, struct.error):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_SENT.size)
            sent, retransmitted = _BYTES_SENT.unpack(info)
            rows.append((sock.getsockname()[1], sock.getpeername()[1], sent - retransmitted))
    return rows
