"""A barrier completes only after the operations that were started before it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing

import numpy as np
import pytest
from support.peers.fakepeer import FakePeer, join_request
from support.ranks.spawned import machine_dirs
from support.running.waiting import DEADLINE_S, HOUR_S

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.client.client import Client

ALL_REDUCE = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "uint8", (4,))
BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))


@pytest.fixture
def peer() -> Iterator[FakePeer]:
    (directory,) = machine_dirs(1)
    with FakePeer(directory) as peer:
        yield peer
    shutil.rmtree(directory, ignore_errors=True)


@pytest.mark.parametrize("slow", [0, 1])
def test_barrier_waits_for_every_earlier_operation(peer, slow):
    inputs = np.arange(1, 9, dtype=np.uint8).reshape(2, 4)
    outputs = np.zeros_like(inputs)
    peer.hold_seqs = {slow + 1}  # Sequence numbers start at 1.
    with closing(Client(peer.directory)) as client:
        group = client.join(join_request(0, 1, timeout_s=HOUR_S))
        earlier = [group.post(ALL_REDUCE, inputs[index], [outputs[index]]) for index in range(2)]
        barrier = group.post(BARRIER, fence=True)
        earlier[1 - slow].wait(DEADLINE_S)
        client.peek()  # The peer replies in order, so it has now answered everything that it was sent.
        assert not earlier[slow].is_done()
        assert not barrier.is_done()

        peer.release()
        barrier.wait(DEADLINE_S)
        assert outputs.tolist() == inputs.tolist()
