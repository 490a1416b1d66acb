"""Measurements from ``/proc`` and ``TCP_INFO``. See ``frogzmq.base.platform.probes`` for the interface."""

from __future__ import annotations

import socket
import struct
import time
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform.linux import tcp

# tcpi_bytes_sent and tcpi_bytes_retrans of struct tcp_info (Linux 4.19)
_BYTES_SENT = struct.Struct("=200xQQ")


def cpu_seconds(pid: int) -> float:
    """Read the process's CPU clock, which has nanosecond resolution. /proc/PID/stat counts 10 ms ticks."""
    clock = (~pid << 3) | 2  # The process's CPUCLOCK_SCHED clock id, as computed by clock_getcpuclockid(3).
    try:
        return time.clock_gettime(clock)
    except OSError:
        return 0.0


def private_bytes(pid: int) -> int:
    with suppress(OSError, ValueError, IndexError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) * 1024
    return 0


def tcp_sockets() -> list[tuple[int, int, int]]:
    rows: list[tuple[int, int, int]] = []
    for sock in tcp.tcp_sockets():
        with suppress(OSError, struct.error):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_SENT.size)
            sent, retransmitted = _BYTES_SENT.unpack(info)
            rows.append((sock.getsockname()[1], sock.getpeername()[1], sent - retransmitted))
    return rows
