"""What a peer says about itself when asked: the core's state, and what only the process knows."""

from __future__ import annotations

import math
import os
import resource
import socket
import struct
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from typing import Any

from frogzmq.core.collectives.status import receipts_of
from frogzmq.core.peer import PeerCore
from frogzmq.daemon.ranks.server import RankServer
from frogzmq.daemon.transport.sockets import connections
from frogzmq.daemon.transport.transport import PeerNetwork, Transport
from frogzmq.daemon.watch.subscriber import PUB_SOCKET
from frogzmq.wire.messages import PROTOCOL

_PAGE = os.sysconf("SC_PAGE_SIZE")


def process_facts() -> dict[str, Any]:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    try:
        with open("/proc/self/statm") as statm:
            fields = statm.read().split()
        descriptors = len(os.listdir("/proc/self/fd"))
    except OSError:  # no descriptor is left to look with
        fields = ["0", str(usage.ru_maxrss * 1024 // _PAGE), "0"]
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return {
        "pid": os.getpid(),
        "rss_bytes": int(fields[1]) * _PAGE,
        "shared_bytes": int(fields[2]) * _PAGE,
        "cpu_s": usage.ru_utime + usage.ru_stime,
        "threads": threading.active_count(),
        "descriptors": descriptors,
        "python": sys.version.split()[0],
    }


def transport_facts(transport: Transport) -> dict[str, Any]:
    return {
        "bind": transport.settings.bind,
        "port": transport.listener.port,
        "local_port": transport.listener.local_port,
        "pub_port": transport.listener.pub_port,
        "encrypted": transport.settings.encrypted,
        "lanes": transport.settings.lanes,
        "bulk_port": transport.aes_port.port,
        "bulk": transport.aes_port.snapshot(),
        "relayed_bytes": transport.relay.passed,
        "allowed_keys": len(transport.allow_list.allowed),
        "denied_keys": transport.allow_list.denied,
        "links": [
            {
                "endpoint": link.endpoint,
                "encrypted": link.encrypted,
                "up": bool(link.up),
                "peers": [peer for peer, other in transport.attached.items() if other is link],
                "messages_sent": link.messages_out,
                "bytes_sent": link.bytes_out - link.bulk.saved,
                **({"bulk": transport.aes_sender.row(link.endpoint)} if transport.aes_port.port else {}),
            }
            for link in transport.links.values()
        ],
    }


PLANE = ("ops", "heap_bytes", "reserved_bytes", "early_bytes", "max_bytes")
"""What ``DataPlane.usage`` tells; all zero before the first rank has come."""
MAX_RECEIPT_BYTES = 8 << 20  # about how much JSON one answer has; the oldest receipts are left off


def receipts_snapshot(core: PeerCore, gid: str) -> dict[str, Any]:
    """The receipts of one group (``gid`` in hex) or of all, oldest first; plain JSON values."""
    found: list[dict[str, Any]] = []
    left = MAX_RECEIPT_BYTES
    left_off = 0
    for group in reversed(core.groups_with_receipts()):
        if gid in ("", group.hex):
            rows = receipts_of(group)
            while rows and left > 0:
                found.append(rows.pop())
                left -= 600 + 80 * (len(found[-1]["parts"]) + len(found[-1]["got"]))
            left_off += len(rows)
    return {"me": core.me.model_dump(), "receipts": found[::-1], "left_off": left_off}


def snapshot(
    network: PeerNetwork, ranks: RankServer, traffic: UplinkTraffic, started_at: float
) -> dict[str, Any]:
    """Plain JSON values; ``started_at`` on the driver's clock."""
    driver = network.driver
    transport = network.transport
    workers = network.workers
    now = driver.clock()
    network.count_sent(now)
    core = driver.core.snapshot(now)
    core["counters"]["ops_done"] += sum(map(ranks.buffers.count, core["groups"]))
    for row in core["peers"]:
        clock = row.pop("clock", None)  # what theirs said, and when it was heard
        row["skew_s"] = clock[0] - (time.time() - (now - clock[1])) if clock else None
        if row.get("way") == "called" and row["peer"] in transport.relay.callers():
            row["way"] = "relayed"
        link = transport.attached.get(row["peer"])
        if transport.aes_port.port and link is not None and row["state"] in ("up", "slow"):
            row["bulk"] = transport.aes_sender.row(link.endpoint)
    return {
        "protocol": PROTOCOL,
        "me": driver.core.me.model_dump(),
        "uptime_s": now - started_at,
        "publishes": f"ipc://{ranks.path.with_name(PUB_SOCKET)}",
        "process": process_facts(),
        **core,
        "fabric": transport_facts(transport),
        "traffic": traffic.read(now, core["peers"]),
        "arena": ranks.arena.usage(),
        "processes": ranks.snapshot(),
        "workers": {"threads": workers.size, "waiting": workers.waiting, "tasks": workers.submitted},
        "plane": driver.plane.usage() if "plane" in vars(driver) else dict.fromkeys(PLANE, 0),
        "open_ops": len(driver.ops),
    }


# ----------------------------------------------------------------------------------------------------
# What this machine's line, processors and memory do. They are read only when somebody asks.

RATE_S = 5.0  # rates are of so many seconds
FRESH_S = 0.4  # a reading serves all who ask for so long
HEADER_BYTES = 52  # of a packet: IPv4, and TCP with timestamps
_COUNTS = struct.Struct("=120xQQII")  # of ``tcp_info``: bytes acknowledged and received, packets out and in


class UplinkTraffic:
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
            sent = sent + max(out - before[0], 0)
            received = received + max(back - before[1], 0)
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
        memory = psutil.virtual_memory()
        since_last = psutil.cpu_percent() / 100
        recent = now - self._read_at < RATE_S
        self._read_at = now
        return {
            "cpu": since_last if recent else None,
            "gpus": self._gpus if recent else [],
            "memory_bytes": memory.total - memory.available,
            "memory_total_bytes": memory.total,
        }

    def _ask_gpus(self) -> None:
        import pynvml

        found = []
        with suppress(pynvml.NVMLError):
            if not self._begun:
                pynvml.nvmlInit()
                self._begun = True
            for gpu in map(pynvml.nvmlDeviceGetHandleByIndex, range(pynvml.nvmlDeviceGetCount())):
                with suppress(pynvml.NVMLError):  # not every one tells
                    memory = pynvml.nvmlDeviceGetMemoryInfo(gpu)
                    name = pynvml.nvmlDeviceGetName(gpu)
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
