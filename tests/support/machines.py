"""Peers on machines of a ``Net``, and what jobs do on them."""

from __future__ import annotations

import threading
import time
from typing import Any

import numpy as np
from support.fabrics import ZmqFabric
from support.fleet import Fleet, PeerProcess
from support.nets import Net
from support.reference import reference

from frogzmq.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.wire import local as ranks
from frogzmq.wire.messages import Identity

HASTY = """
import functools, frogzmq.daemon.build as build
build.CoreSettings = functools.partial(build.CoreSettings, reach_timeout_s=6.0)
"""
"""Has a peer give up in 6 s what it gives up in 20: tests of what it says then need not wait so long."""

IMPATIENT = """
import functools, frogzmq.daemon.build as build
build.CoreSettings = functools.partial(build.CoreSettings, slow_after_s=1.5, silent_dead_after_s=3.0)
"""
"""Has a peer take another one for dead after 3 s of silence instead of 12."""


def start(fleet: Fleet, net: Net, machines: dict[str, str], before: str = "") -> list[PeerProcess]:
    """A peer on each machine (name: configuration)."""
    peers = [
        fleet.start(before=net.entering(name) + before, name=name, config=config, ready=False)
        for name, config in machines.items()
    ]
    return [peer.wait_ready() for peer in peers]


def check_sum(peers: list[PeerProcess], count: int) -> list[dict[str, Any]]:
    """All peers form a group and reduce ``count`` floats, exactly; their snapshots while it stands."""
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))
    rng = np.random.default_rng(count)
    data = [rng.standard_normal(count).astype(np.float32).tobytes() for _ in peers]
    want = bytes(reference(descriptor, data, [(rank,) for rank in range(len(peers))], Order.MACHINE))
    fabric = ZmqFabric(list(range(len(peers))), Mode.AUTO, Order.MACHINE, peers)
    try:
        for _ in range(2):
            assert fabric.run([(descriptor, mine) for mine in data]) == [want] * len(peers)
        return [peer.peek() for peer in peers]
    finally:
        fabric.close()


def refusals(peers: list[PeerProcess], seconds: float = 32.0, who: list[Identity] | None = None) -> list[str]:
    """A rank on each peer tries to join; the texts of their failures, which come within ``seconds``."""
    both = [peer.local() for peer in peers]
    for local in both:
        local.sock.settimeout(seconds)
    who = who or [local.welcome.who for local in both]
    started = time.monotonic()
    texts = [""] * len(peers)

    def fail(rank: int) -> None:
        both[rank].join(rank, who)
        texts[rank] = both[rank].expect(ranks.Failed).text

    threads = [threading.Thread(target=fail, args=(rank,), daemon=True) for rank in range(len(peers))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(seconds)
    assert time.monotonic() - started < seconds
    assert all(texts), texts
    return texts


def ways(snapshot: dict[str, Any]) -> dict[str, str]:
    """How each other machine is reached."""
    return {row["name"]: row["way"] for row in snapshot["peers"]}
