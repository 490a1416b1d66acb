"""The peer's status snapshot: the core's state, plus process, transport and machine statistics.

The snapshot is a JSON object. Its key ``fabric`` describes the transport, ``bulk`` the AES port for large
chunks, and ``plane`` the buffers of collective operations.
"""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from typing import Any

from frogzmq.base.platform import processes, tcp
from frogzmq.base.platform.gpus import GpuReader
from frogzmq.fabric.core.collectives.status import receipts_of
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.driver import Driver
from frogzmq.fabric.daemon.monitoring.subscriber import describe_stream
from frogzmq.fabric.daemon.ranks.server import RankServer
from frogzmq.fabric.daemon.transport.network import PeerNetwork
from frogzmq.fabric.daemon.transport.transport import Transport
from frogzmq.fabric.wire.blocks import BLOCK_BYTES
from frogzmq.fabric.wire.messages import PROTOCOL


def process_stats() -> dict[str, Any]:
    usage = processes.own_usage()
    return {
        "pid": os.getpid(),
        "rss_bytes": usage.rss_bytes,
        "shared_bytes": usage.shared_bytes,
        "cpu_s": usage.cpu_s,
        "threads": threading.active_count(),
        "descriptors": usage.descriptors,
        "python": sys.version.split()[0],
    }


def transport_stats(transport: Transport) -> dict[str, Any]:
    return {
        "bind": transport.settings.bind,
        "port": transport.listener.port,
        "pub_port": transport.listener.pub_port,
        "encrypted": transport.settings.encrypted,
        "lanes": transport.settings.lanes,
        "bulk_port": transport.aes_port.port,
        "bulk": transport.aes_port.snapshot(),
        "relayed_bytes": transport.relay.forwarded_bytes,
        "allowed_keys": len(transport.allow_list.authorization.grants),
        "denied_keys": transport.allow_list.num_rejected,
        "links": [
            {
                "endpoint": link.endpoint,
                "encrypted": link.encrypted,
                "up": bool(link.up),
                "peers": [peer for peer, other in transport.attached.items() if other is link],
                "bytes_sent": link.bytes_out - link.lane_set.saved_bytes,
                **(
                    {"bulk": transport.aes_sender.link_status(link.endpoint)}
                    if transport.aes_port.port
                    else {}
                ),
            }
            for link in transport.links.values()
        ],
    }


PLANE_USAGE_KEYS = ("ops", "heap_bytes", "reserved_bytes", "early_bytes", "max_bytes")
"""The keys of ``DataPlane.usage``. All values are reported as zero until the first rank connects."""
MAX_RECEIPT_BYTES = 8 << 20  # approximate limit on the JSON in one answer; the oldest receipts are omitted


def receipts_snapshot(core: PeerCore, gid: str) -> dict[str, Any]:
    """Return the receipts of the group ``gid`` (in hex), or of all groups if it is empty, as JSON values.

    Receipts are ordered oldest first. ``left_off`` is the number omitted because of the size limit.
    """
    receipts: list[dict[str, Any]] = []
    budget = MAX_RECEIPT_BYTES
    num_omitted = 0
    for group in reversed(core.groups_with_receipts()):
        if gid in ("", group.gid_hex):
            rows = receipts_of(group)
            while rows and budget > 0:
                receipts.append(rows.pop())
                # estimated JSON size: a fixed amount, plus an amount for each listed digest
                budget -= 600 + 80 * (len(receipts[-1]["parts"]) + len(receipts[-1]["got"]))
            num_omitted += len(rows)
    return {"me": core.me.model_dump(), "receipts": receipts[::-1], "left_off": num_omitted}


def _gather_cache(driver: Driver) -> dict[str, int]:
    if "reference_receiver" not in vars(driver):
        return {"used_bytes": 0, "max_bytes": driver.gather_cache_bytes or 0}
    cache = driver.reference_receiver.cache
    return {"used_bytes": cache.used_bytes, "max_bytes": cache.max_slots * BLOCK_BYTES}


def snapshot(
    network: PeerNetwork, ranks: RankServer, traffic: UplinkTraffic, started_at: float
) -> dict[str, Any]:
    """Return the snapshot that ``frogzmq peek`` shows. ``started_at`` is on the driver's clock."""
    driver = network.driver
    transport = network.transport
    workers = network.workers
    now = driver.clock()
    network.count_sent(now)
    core = driver.core.snapshot(now)
    core["counters"]["ops_done"] += sum(map(ranks.buffers.add_op_counts, core["groups"]))
    for row in core["peers"]:
        clock = row.pop("clock", None)  # (the peer's wall-clock time, our monotonic time when it arrived)
        row["skew_s"] = clock[0] - (time.time() - (now - clock[1])) if clock else None
        # ``way`` is the type of route. "called" means that the other peer opened the connection.
        if row.get("way") == "called" and row["peer"] in transport.relay.inbound_peers():
            row["way"] = "relayed"
        link = transport.attached.get(row["peer"])
        if transport.aes_port.port and link is not None and row["state"] in ("up", "slow"):
            row["bulk"] = transport.aes_sender.link_status(link.endpoint)
    return {
        "protocol": PROTOCOL,
        "me": driver.core.me.model_dump(),
        "uptime_s": now - started_at,
        "publishes": describe_stream(transport.relay.directory),
        "process": process_stats(),
        **core,
        "fabric": transport_stats(transport),
        "traffic": traffic.read(now, core["peers"], driver.core.stats),
        "arena": ranks.arena.usage(),
        "processes": ranks.snapshot(),
        "workers": {"threads": workers.size, "waiting": workers.num_queued, "tasks": workers.submitted},
        "plane": driver.plane.usage() if "plane" in vars(driver) else dict.fromkeys(PLANE_USAGE_KEYS, 0),
        "gather_cache": _gather_cache(driver),
        "open_ops": len(driver.ops),
    }


# ----------------------------------------------------------------------------------------------------
# Network, CPU, GPU and memory usage of this machine. These are read only on request.

RATE_WINDOW_S = 5.0  # rates are averaged over this many seconds
CACHE_TTL_S = 0.4  # how long a reading is cached


class UplinkTraffic:
    """Measures the peer's network traffic from the kernel's TCP counters.

    The peer's own counters do not account for headers or for data that is still queued. They are used only
    on systems without TCP statistics.
    """

    def __init__(self) -> None:
        self._counts: dict[object, tuple[int, int]] = {}
        self._totals = deque([(-math.inf, 0, 0)])  # (time, total bytes sent, total bytes received)

    def read(self, now: float, links: list[dict[str, Any]], stats: Counters) -> dict[str, float]:
        """Return total bytes and rates. Without two recent readings, the rates come from ``links``."""
        totals = self._totals
        if now >= totals[-1][0] + CACHE_TTL_S:
            if tcp.HAS_STATISTICS:
                self._sample(now)
            else:
                sent = stats.chunk_bytes_sent + stats.store_bytes_sent - stats.bytes_saved
                totals.append((now, sent, stats.chunk_bytes_received + stats.store_bytes_received))
        while len(totals) > 2 and totals[0][0] < now - RATE_WINDOW_S - CACHE_TTL_S:
            totals.popleft()
        start_time, *before = totals[0]
        end_time, *after = totals[-1]
        result: dict[str, float] = {}
        recent = end_time - start_time < 2 * RATE_WINDOW_S
        for name, old, new in zip(("sent_bytes", "received_bytes"), before, after, strict=True):
            link_rate = sum(row.get(f"{name}_per_s", 0.0) for row in links)
            result |= {
                name: new,
                f"{name}_per_s": (new - old) / (end_time - start_time) if recent else link_rate,
            }
        return result

    def _sample(self, now: float) -> None:
        by_is_remote: dict[bool, dict[object, tuple[int, int]]] = {True: {}, False: {}}
        for sock, address, is_remote in tcp.connections():
            counts = tcp.traffic(sock)
            if counts is not None:
                with suppress(OSError):
                    by_is_remote[is_remote][sock.getsockname()[1], address] = counts
        _, sent, received = self._totals[-1]
        # If there are no remote connections, the other peers are on this machine, so count the local ones.
        for key, (conn_sent, conn_received) in (by_is_remote[True] or by_is_remote[False]).items():
            previous = self._counts.get(key, (0, 0))
            sent = sent + max(conn_sent - previous[0], 0)
            received = received + max(conn_received - previous[1], 0)
        self._counts = by_is_remote[True] | by_is_remote[False]
        self._totals.append((now, sent, received))


class ComputeLoad:
    """Reads CPU, memory and GPU usage.

    The NVIDIA driver may take seconds to answer, so a thread queries it and GPU values lag by one reading.
    """

    def __init__(self) -> None:
        self._read_at = -math.inf
        self._gpus: list[dict[str, Any]] = []
        # Stays locked if there is no NVIDIA driver, which disables further queries.
        self._query_lock = threading.Lock()
        self._reader = GpuReader()

    def read(self, now: float) -> dict[str, Any]:
        import psutil

        if self._query_lock.acquire(blocking=False):
            threading.Thread(target=self._query_gpus, name="frogzmq-gpus", daemon=True).start()
        memory = psutil.virtual_memory()
        cpu_usage = psutil.cpu_percent() / 100
        recent = now - self._read_at < RATE_WINDOW_S
        self._read_at = now
        return {
            "cpu": cpu_usage if recent else None,
            "gpus": self._gpus if recent else [],
            "memory_bytes": memory.total - memory.available,
            "memory_total_bytes": memory.total,
        }

    def _query_gpus(self) -> None:
        gpus = self._reader.read()
        if gpus is None:
            return
        self._gpus = [
            {
                "name": gpu.name,
                "busy": gpu.busy,
                "memory_bytes": gpu.used_bytes,
                "memory_total_bytes": gpu.total_bytes,
            }
            for gpu in gpus
            if gpu.busy is not None
        ]
        self._query_lock.release()
