"""Outgoing chunks are encoded by workers, while their operation or their connection may go away."""

from __future__ import annotations

import random
import time
from contextlib import closing, contextmanager
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
from support.peers.encrypted import Node, connect_nodes, poll_until
from support.peers.held_workers import HeldWorkers
from support.wire.wire_samples import CHUNK

from frogzmq.base.digests import NO_DIGEST, digest_chunk
from frogzmq.base.types import Role
from frogzmq.fabric.core.events import MessageKey
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.daemon.driver import Driver
from frogzmq.fabric.daemon.transport import aes_chunks
from frogzmq.fabric.daemon.transport.chunk_sender import ChunkSender
from frogzmq.fabric.wire.floats import compress_floats
from frogzmq.fabric.wire.frames import message_seq

SIZE = 100_000


def floats(index):
    return np.random.default_rng(index).standard_normal(SIZE // 4).astype("<f4").tobytes()


class Link:
    """A ``ChunkSender`` whose connection to another transport's AES port is open."""

    def __init__(self, one, two):
        self.one, self.two = one, two
        self.peer = two.who.peer
        self.workers = HeldWorkers()
        self.compresses = False
        core = PeerCore(one.who, CoreSettings(), random.Random(1))
        self.stats = core.stats
        self.refunds = []
        core.refund_credit = lambda peer, cost: self.refunds.append((peer, cost)) or []
        self.driver = Driver(core, self.workers, lambda: 0.0, None)
        self.open_op(CHUNK.seq)
        self.sender = ChunkSender(self.driver, one.transport, lambda *_: self.compresses, lambda *_: None)
        connect_nodes(one, two)
        probes = count(1000)

        def uses_aes_port():
            self.send(next(probes))
            self.workers.finish()
            return one.transport.authenticates_chunks(self.peer, SIZE)

        poll_until(uses_aes_port, one, two)
        self.receive(next(probes) - 1000)

    def open_op(self, seq):
        local_plan = SimpleNamespace(has_one_receiver=lambda role: True)
        self.driver.ops[CHUNK.gid, seq] = SimpleNamespace(local_plan=local_plan)

    def send(self, index, **fields):
        header = CHUNK._replace(index=index, size=SIZE, digest=NO_DIGEST, **fields)
        self.sender.send(self.peer, header, floats(index), "float32")

    def receive(self, number):
        """Return the next ``number`` chunks as {index: (digest, payload)}."""
        poll_until(lambda: len(self.two.chunks) >= number, self.one, self.two)
        chunks, self.two.chunks = self.two.chunks, []
        assert len(chunks) == number
        return {header.index: (header.digest, payload) for header, payload in chunks}


@pytest.fixture
def link(tmp_path):
    one, two = Node(tmp_path / "one", aes=True), Node(tmp_path / "two", aes=True)
    yield Link(one, two)
    one.close()
    two.close()


@pytest.fixture
def keys(link, monkeypatch):
    """The key of each encryption, from the moment that the link is open."""
    keys = []
    encrypt_chunk = aes_chunks.encrypt_chunk

    def record_key(payload, key):
        keys.append(key)
        return encrypt_chunk(payload, key)

    monkeypatch.setattr(aes_chunks, "encrypt_chunk", record_key)
    return keys


@pytest.mark.parametrize("compresses", [False, True])
def test_each_chunk_needs_one_task_and_a_new_key_in_any_order(link, compresses, keys):
    link.compresses = compresses
    for index in range(8):
        link.send(index)
    assert len(link.workers.held) == 8
    link.workers.finish_in_reverse()
    assert link.receive(8) == {index: (NO_DIGEST, floats(index)) for index in range(8)}
    assert len(set(keys)) == 8
    assert (link.stats.bytes_saved > 8 * SIZE // 10) == compresses


@pytest.mark.parametrize("compresses", [False, True])
@pytest.mark.parametrize("has_digest", [False, True])
def test_receivers_share_one_encryption_only_if_a_digest_protects_it(
    link, keys, tmp_path, has_digest, compresses
):
    with closing(Node(tmp_path / "three", aes=True)) as three:
        link.one.events.clear()
        other = Link(link.one, three)
        keys.clear()
        link.compresses = compresses
        link.driver.ops[CHUNK.gid, CHUNK.seq].local_plan.has_one_receiver = lambda role: False
        for index in range(2):
            digest = digest_chunk(floats(index)) if has_digest else NO_DIGEST
            for done, peer in enumerate((link.peer, other.peer)):
                header = CHUNK._replace(index=index, size=SIZE, digest=digest, done=done)
                link.sender.send(peer, header, floats(index), "float32")
        link.workers.finish_in_reverse()
        for receiver in (link, other):
            payloads = {index: payload for index, (_, payload) in receiver.receive(2).items()}
            assert payloads == {0: floats(0), 1: floats(1)}
    assert len(set(keys)) == len(keys) == (2 if has_digest else 4)


def test_machine_that_is_denied_cannot_use_its_link_key(link):
    link.two.transport.allow_list.authorization.denied.add(link.one.who.peer)
    link.send(0)
    link.workers.finish()
    poll_until(lambda: link.two.transport.aes_port.num_unauthorized, link.one, link.two)
    assert link.two.chunks == []


def test_chunk_whose_buffer_was_released_is_not_sent_and_its_credit_is_refunded(link):
    for seq in (100, 101):
        link.open_op(seq)
    for source in (0, 1):
        link.driver.messages.put(MessageKey(CHUNK.gid, source, 2, 1), b"")
    link.send(0, seq=100)
    link.send(1, seq=message_seq(2, 1), role=Role.MESSAGE, part=0)
    link.send(2, seq=101)
    link.send(3, seq=message_seq(2, 1), role=Role.MESSAGE, part=1)
    link.send(4, seq=100, role=Role.STORE)
    del link.driver.ops[CHUNK.gid, 100]
    link.driver.messages.close(MessageKey(CHUNK.gid, 0, 2, 1))
    sent_before = link.one.transport.attached[link.peer].bytes_out
    link.workers.finish()
    link.workers.finish()
    assert link.one.transport.attached[link.peer].bytes_out == sent_before
    link.workers.finish_in_reverse()
    assert link.receive(3) == {index: (NO_DIGEST, floats(index)) for index in (2, 3, 4)}
    assert link.refunds == [(link.peer, SIZE)] * 2


@pytest.mark.parametrize("compresses", [False, True])
def test_chunk_takes_a_lane_with_its_digest_if_the_port_fails_during_encryption(link, compresses):
    link.compresses = compresses
    link.send(0)
    link.one.transport.aes_sender.drop(link.two.endpoint)
    link.workers.finish()
    assert len(link.workers.held) == 1, "a worker computes the digest too"
    link.workers.finish()
    assert link.receive(1) == {0: (digest_chunk(floats(0)), floats(0))}
    assert link.stats.bytes_saved == compresses * (SIZE - len(compress_floats(floats(0), 4)))


def test_retransmission_takes_a_lane_with_its_digest(link):
    for digest in (NO_DIGEST, digest_chunk(floats(0))):
        link.send(0)
        link.workers.finish()
        assert link.receive(1) == {0: (digest, floats(0))}


@contextmanager
def queueing(link):
    """Keep the chunks that are sent in the scheduler's queue, as a slow uplink does."""
    transport = link.one.transport
    transport.attached[link.peer].open_lanes()
    with patch.multiple(transport.scheduler, paces=lambda lanes: True, dispatch=lambda now: None):
        yield transport


@pytest.mark.parametrize("proves_slow", [False, True])
def test_queued_chunk_is_compressed_if_the_link_proves_slow_meanwhile(link, proves_slow):
    with queueing(link) as transport:
        link.send(0)
        link.workers.finish()
    link.compresses = proves_slow
    transport.scheduler.dispatch(time.monotonic())
    assert link.receive(1) == {0: (digest_chunk(floats(0)), floats(0))}
    assert (link.stats.bytes_saved > 0) == proves_slow


def test_cost_of_a_dropped_chunk_is_reported_once(link):
    with queueing(link) as transport:
        for seq in (100, 101):
            link.open_op(seq)
            link.send(0, seq=seq)
            link.workers.finish()
    assert transport.scheduler.drop_chunks(CHUNK.gid, 100)
    assert transport.pop_dropped_costs() == [(link.peer, SIZE)]
    assert transport.pop_dropped_costs() == []
