"""The ranks of a killed peer free its shared memory, so that it does not leak until the next peer starts."""

from __future__ import annotations

import numpy as np
import pytest
from support.peers.fabrics import ZmqFabric
from support.peers.processes import Fleet
from support.running.leftovers import shared_memory
from support.running.waiting import wait_until

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.errors import PeerUnreachable

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("calls_again", [True, False])
def test_the_ranks_of_a_killed_peer_remove_its_arena(fleet: Fleet, calls_again: bool) -> None:
    """They do so when their next call fails or, if they make no further call, when they close."""
    peer = fleet.start()
    fabric = ZmqFabric([0, 0], Mode.AUTO, Order.MACHINE, [peer])
    data = np.ones(1 << 18, np.float32)
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (len(data),))
    assert fabric.run([(descriptor, data.tobytes())] * 2) == [(2 * data).tobytes()] * 2
    arena = shared_memory(peer.runtime_dir)
    assert list(arena.glob("arena.*"))
    peer.process.kill()
    peer.process.wait()
    if calls_again:
        errors = fabric.run([(descriptor, data.tobytes())] * 2)
        assert [type(error) for error in errors] == [PeerUnreachable] * 2
        # The thread that detects the loss fails the calls first, and removes the arena afterward.
        wait_until(lambda: not arena.exists(), "the arena to be removed")
    else:
        fabric.close()
    assert not arena.exists()
    fabric.close()
