"""The per-peer traffic that ``peek`` reports matches the bytes that were sent and received."""

from __future__ import annotations

import numpy as np
import pytest
from support.peers.local import Local
from support.peers.processes import Fleet

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.memory.client import ArenaMap
from frogzmq.fabric.wire import local as ranks
from frogzmq.fabric.wire.messages.base import FINAL
from frogzmq.fabric.wire.messages.collectives import Consumed, Post, Result
from frogzmq.fabric.wire.messages.groups import LocalJoined
from frogzmq.fabric.wire.messages.session import Lease, LeaseReply

pytestmark = pytest.mark.integration

OPS = 6
COUNT = 1 << 20
SIZE = 4 * COUNT
SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (COUNT,))


def post(local: Local, seq: int) -> None:
    """Post an operation with random bytes, which are incompressible."""
    local.send(ranks.encode(Lease(seq, SIZE)))
    lease = local.expect(LeaseReply)
    arena = ArenaMap(local.welcome.arena)
    arena.view(lease.seg, lease.off, SIZE)[:] = np.random.default_rng(seq).integers(0, 256, SIZE, np.uint8)
    local.send(ranks.encode(Post(1, seq, 0, lease.seg, lease.off, SIZE, SIZE, SUM.encoded)))


def finish(local: Local, seq: int) -> None:
    """Wait for the complete result and release it without reading it."""
    while not local.expect(Result).flags & FINAL:
        pass
    local.send(ranks.encode(Consumed(1, seq)))


def test_peek_reports_rates_and_totals_for_each_peer(fleet: Fleet) -> None:
    peers = [fleet.start() for _ in range(2)]
    both = [peer.local() for peer in peers]
    for rank, local in enumerate(both):
        local.join(rank, [other.welcome.who for other in both])
    for local in both:
        local.expect(LocalJoined)
    for seq in range(1, OPS + 1):
        for local in both:
            post(local, seq)
        for local in both:
            finish(local, seq)
    for peer in peers:
        row = peer.wait_for(lambda status: status["peers"][0]["sent_bytes"] >= OPS * SIZE)["peers"][0]
        for direction in ("sent", "received"):
            assert row[f"{direction}_bytes_per_s"] > 0
            assert OPS * SIZE <= row[f"{direction}_bytes"] <= 1.2 * OPS * SIZE
