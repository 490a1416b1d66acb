"""Starts peers on the machines of a ``Net`` and runs collectives on them."""

from __future__ import annotations

import threading
from typing import Any

import numpy as np
from support.networks.nets import Net
from support.peers.fabrics import ZmqFabric
from support.peers.processes import Fleet, PeerProcess
from support.ranks.reference import reference
from support.running.waiting import DEADLINE_S, HOUR_S

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import Failed

SHORT_REACH_TIMEOUT = """
import functools, frogzmq.fabric.daemon.build as build
build.CoreSettings = functools.partial(build.CoreSettings, reach_timeout_s=6.0)
"""
"""Makes a peer give up connecting after 6 s instead of 20 s, so that tests of the error finish sooner."""

SHORT_FAILURE_TIMEOUT = """
import functools, frogzmq.fabric.daemon.build as build
build.CoreSettings = functools.partial(build.CoreSettings, slow_after_s=1.5, silent_dead_after_s=3.0)
"""
"""Makes a peer declare another one failed after 3 s of silence instead of 15 s."""

NO_SILENCE_TIMEOUT = f"""
import functools, frogzmq.fabric.daemon.build as build
build.CoreSettings = functools.partial(build.CoreSettings, silent_dead_after_s={HOUR_S})
"""
"""Keeps a peer from declaring another one failed only because it is silent."""


def start_peers(fleet: Fleet, net: Net, machines: dict[str, str], before: str = "") -> list[PeerProcess]:
    """Start a peer on each machine. ``machines`` maps each name to its TOML configuration."""
    peers = [
        fleet.start(before=net.setns_code(name) + before, name=name, config=config, ready=False)
        for name, config in machines.items()
    ]
    return [peer.wait_ready() for peer in peers]


def check_all_reduce(peers: list[PeerProcess], count: int) -> list[dict[str, Any]]:
    """Form a group of all peers and check that an all-reduce of ``count`` floats is exact.

    Returns each peer's snapshot, taken while the group still exists.
    """
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))
    rng = np.random.default_rng(count)
    data = [rng.standard_normal(count).astype(np.float32).tobytes() for _ in peers]
    expected = bytes(reference(descriptor, data, [(rank,) for rank in range(len(peers))], Order.MACHINE))
    fabric = ZmqFabric(list(range(len(peers))), Mode.AUTO, Order.MACHINE, peers)
    try:
        for _ in range(2):
            assert fabric.run([(descriptor, contribution) for contribution in data]) == [expected] * len(
                peers
            )
        return [peer.peek() for peer in peers]
    finally:
        fabric.close()


def join_errors(peers: list[PeerProcess], identities: list[Identity] | None = None) -> list[str]:
    """Join a group from one rank per peer, expect all to fail, and return the errors."""
    connections = [peer.local() for peer in peers]
    identities = identities or [local.welcome.who for local in connections]
    errors = [""] * len(peers)

    def join_and_record_error(rank: int) -> None:
        connections[rank].join(rank, identities)
        errors[rank] = connections[rank].expect(Failed).text

    threads = [
        threading.Thread(target=join_and_record_error, args=(rank,), daemon=True)
        for rank in range(len(peers))
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    assert all(errors), errors
    return errors


def route_types(snapshot: dict[str, Any]) -> dict[str, str]:
    """Return the route type to each other machine: "direct", "called" (inbound connection) or "relayed"."""
    return {row["name"]: row["way"] for row in snapshot["peers"]}
