"""What this machine's line, processors and memory do. They are read only when somebody asks."""

from __future__ import annotations

import math
import socket
import struct
import threading
from collections import deque
from contextlib import suppress
from typing import Any

from frogzmq.daemon.transport.sockets import connections

RATE_S = 5.0  # rates are of so many seconds
FRESH_S = 0.4  # a reading serves all who ask for so long
HEADER_BYTES = 52  # of a packet: IPv4, and TCP with timestamps
_COUNTS = struct.Struct("=120xQQII")  # of ``tcp_info``: bytes acknowledged and received, packets out and in


class LineTraffic:
    """By the kernel's count of the peer's connections: the peer's own knows neither packing nor queues."""

    def __init__(self) -> None:
        self._counts: dict[object, tuple[int, int]] = {}
        self._totals = deque([(-math.inf, 0, 0)])

    def read(self, now: float, links: list[dict[str, Any]]) -> dict[str, float]:
        """Rates are those of ``links`` until there are two readings."""
        totals = self._totals
        if now >= totals[-1][0] + FRESH_S:
            self._count(now)
        while len(totals) > 2 and totals[0][0] < now - RATE_S - FRESH_S:
            totals.popleft()
        (then, *before), (at, *after) = totals[0], totals[-1]
        found: dict[str, float] = {}
        recent = at - then < 2 * RATE_S
        for name, old, new in zip(("sent_bytes", "received_bytes"), before, after, strict=True):
            own = sum(row.get(f"{name}_per_s", 0.0) for row in links)
            found |= {name: new, f"{name}_per_s": (new - old) / (at - then) if recent else own}
        return found

    def _count(self, now: float) -> None:
        found: dict[bool, dict[object, tuple[int, int]]] = {True: {}, False: {}}
        for sock, name, leaves in connections():
            with suppress(OSError, struct.error):
                info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _COUNTS.size)
                acked, came, packets_out, packets_in = _COUNTS.unpack(info)
                counts = acked + HEADER_BYTES * packets_out, came + HEADER_BYTES * packets_in
                found[leaves][sock.getsockname()[1], name] = counts
        _, sent, received = self._totals[-1]
        for key, (out, back) in (found[True] or found[False]).items():  # else its others are on this machine
            before = self._counts.get(key, (0, 0))
            sent, received = sent + max(out - before[0], 0), received + max(back - before[1], 0)
        self._counts = found[True] | found[False]
        self._totals.append((now, sent, received))


class ComputeLoad:
    """NVIDIA's driver may take seconds to answer, so a thread asks it, and GPUs are one look behind."""

    def __init__(self) -> None:
        self._read_at = -math.inf
        self._gpus: list[dict[str, Any]] = []
        self._asking = threading.Lock()  # held for good where there is no driver
        self._begun = False

    def read(self, now: float) -> dict[str, Any]:
        import psutil

        if self._asking.acquire(blocking=False):
            threading.Thread(target=self._ask_gpus, name="frogzmq-gpus", daemon=True).start()
        memory, since_last = psutil.virtual_memory(), psutil.cpu_percent() / 100
        recent, self._read_at = now - self._read_at < RATE_S, now
        return {
            "cpu": since_last if recent else None, "gpus": self._gpus if recent else [],
            "memory_bytes": memory.total - memory.available, "memory_total_bytes": memory.total,
        }  # fmt: skip

    def _ask_gpus(self) -> None:
        import pynvml

        found = []
        with suppress(pynvml.NVMLError):
            if not self._begun:
                pynvml.nvmlInit()
                self._begun = True
            for gpu in map(pynvml.nvmlDeviceGetHandleByIndex, range(pynvml.nvmlDeviceGetCount())):
                with suppress(pynvml.NVMLError):  # not every one tells
                    memory, name = pynvml.nvmlDeviceGetMemoryInfo(gpu), pynvml.nvmlDeviceGetName(gpu)
                    sizes = {"memory_bytes": memory.used, "memory_total_bytes": memory.total}
                    busy = pynvml.nvmlDeviceGetUtilizationRates(gpu).gpu / 100
                    found.append({"name": name, "busy": busy, **sizes})
        self._gpus = found
        if self._begun:
            self._asking.release()


def is_stopped(pid: int) -> bool:
    """By Ctrl-Z, SIGSTOP or a debugger."""
    import psutil

    with suppress(psutil.Error):
        return psutil.Process(pid).status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
    return False
