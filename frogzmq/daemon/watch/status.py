"""What a peer says about itself when asked: the core's state, and what only the process knows."""

from __future__ import annotations

import os
import resource
import sys
import threading
import time
from typing import Any

from frogzmq.core.collectives.status import receipts_of
from frogzmq.core.peer import PeerCore
from frogzmq.daemon.rank_server import RankServer
from frogzmq.daemon.transport.transport import PeerNetwork, Transport
from frogzmq.daemon.watch.load import LineTraffic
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
        "port": transport.listener.port, "local_port": transport.listener.local_port,
        "pub_port": transport.listener.pub_port,
        "encrypted": transport.settings.encrypted, "lanes": transport.settings.lanes,
        "bulk_port": transport.aes_port.port, "bulk": transport.aes_port.snapshot(),
        "relayed_bytes": transport.relay.passed,
        "allowed_keys": len(transport.allow_list.allowed), "denied_keys": transport.allow_list.denied,
        "links": [
            {
                "endpoint": link.endpoint, "encrypted": link.encrypted, "up": bool(link.up),
                "peers": [peer for peer, other in transport.attached.items() if other is link],
                "messages_sent": link.messages_out, "bytes_sent": link.bytes_out - link.bulk.saved,
                **({"bulk": transport.aes_sender.row(link.endpoint)} if transport.aes_port.port else {}),
            }
            for link in transport.links.values()
        ],
    }  # fmt: skip


PLANE = ("ops", "heap_bytes", "reserved_bytes", "early_bytes", "max_bytes")
"""What ``DataPlane.usage`` tells; all zero before the first rank has come."""
MAX_RECEIPT_BYTES = 8 << 20  # about how much JSON one answer has; the oldest receipts are left off


def receipts_snapshot(core: PeerCore, gid: str) -> dict[str, Any]:
    """The receipts of one group (``gid`` in hex) or of all, oldest first; plain JSON values."""
    found: list[dict[str, Any]] = []
    left, left_off = MAX_RECEIPT_BYTES, 0
    for group in reversed(core.groups_with_receipts()):
        if gid in ("", group.hex):
            rows = receipts_of(group)
            while rows and left > 0:
                found.append(rows.pop())
                left -= 600 + 80 * (len(found[-1]["parts"]) + len(found[-1]["got"]))
            left_off += len(rows)
    return {"me": core.me.model_dump(), "receipts": found[::-1], "left_off": left_off}


def snapshot(
    network: PeerNetwork, ranks: RankServer, traffic: LineTraffic, started_at: float
) -> dict[str, Any]:
    """Plain JSON values; ``started_at`` on the driver's clock."""
    driver, transport, workers = network.driver, network.transport, network.workers
    now = driver.clock()
    network.count_sent(now)
    core = driver.core.snapshot(now)
    core["counters"]["ops_done"] += sum(map(ranks.boards.count, core["groups"]))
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
