"""Outgoing chunks are encoded by workers, while their operation or their connection may go away."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest
from support.encrypted import Node, connect_nodes, poll_until
from support.held_workers import HeldWorkers
from support.wire_samples import CHUNK

from frogzmq.core.settings import Counters
from frogzmq.daemon.transport.chunk_sender import ChunkSender
from frogzmq.digests import NO_DIGEST, digest_chunk
from frogzmq.types import Role
from frogzmq.wire.frames import decode_announcement

SIZE = 100_000


def floats(index):
    return np.random.default_rng(index).standard_normal(SIZE // 4).astype("<f4").tobytes()


class Link:
    """A ``ChunkSender`` whose connection to another transport's AES port is open."""

    def __init__(self, one, two):
        self.one, self.two = one, two
        self.peer = two.who.peer
        self.workers = HeldWorkers()
        self.stats = Counters()
        self.compresses = False
        driver = SimpleNamespace(workers=self.workers, ops={}, core=SimpleNamespace(stats=self.stats))
        self.sender = ChunkSender(driver, one.transport, lambda peer, header: self.compresses)
        connect_nodes(one, two)
        probes = count(1000)

        def uses_aes_port():
            self.send(next(probes))
            self.workers.finish()
            return one.transport.authenticates_chunks(self.peer, SIZE)

        poll_until(uses_aes_port, one, two)
        self.receive(next(probes) - 1000)

    def send(self, index, payload=None, **fields):
        header = CHUNK._replace(index=index, size=SIZE, digest=NO_DIGEST, **fields)
        self.sender.send(self.peer, header, floats(index) if payload is None else payload, "float32")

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


@pytest.mark.parametrize("compresses", [False, True])
def test_each_chunk_needs_one_task_and_a_new_key_in_any_order(link, compresses, monkeypatch):
    link.compresses = compresses
    keys = []
    on_announcement = link.two.transport.aes_port.on_announcement

    def record_key(peer, frame):
        keys.append(decode_announcement(frame).key)
        on_announcement(peer, frame)

    monkeypatch.setattr(link.two.transport.aes_port, "on_announcement", record_key)
    for index in range(8):
        link.send(index)
    assert len(link.workers.held) == 8
    link.workers.finish_in_reverse()
    assert link.receive(8) == {index: (NO_DIGEST, floats(index)) for index in range(8)}
    assert len(set(keys)) == 8
    assert (link.stats.bytes_saved > 8 * SIZE // 10) == compresses


def test_chunk_of_a_closed_operation_is_not_sent_and_its_credit_is_refunded(link):
    buffer = bytearray(floats(0))
    link.send(0, buffer, seq=5)
    link.send(1, seq=5, role=Role.STORE)  # not covered by flow control
    link.send(2, seq=6)
    assert link.sender.drop(CHUNK.gid, 5) == [(link.peer, SIZE)]
    buffer[:] = bytes(SIZE)  # The next operation reuses the buffer.
    sent_before = link.one.transport.attached[link.peer].bytes_out
    link.workers.finish()
    link.workers.finish()
    assert link.one.transport.attached[link.peer].bytes_out == sent_before
    link.workers.finish()
    assert link.receive(1) == {2: (NO_DIGEST, floats(2))}
    assert link.sender.drop(CHUNK.gid, None) == []


@pytest.mark.parametrize("compresses", [False, True])
def test_chunk_takes_a_lane_with_its_digest_if_the_port_fails_during_encryption(link, compresses):
    link.compresses = compresses
    link.send(0)
    link.one.transport.aes_sender.drop(link.two.endpoint)
    link.workers.finish()
    assert len(link.workers.held) == 1, "a worker computes the digest too"
    link.workers.finish()
    assert link.receive(1) == {0: (digest_chunk(floats(0)), floats(0))}
    assert link.stats.bytes_saved < SIZE // 5


def test_retransmission_takes_a_lane_with_its_digest(link):
    for digest in (NO_DIGEST, digest_chunk(floats(0))):
        link.send(0)
        link.workers.finish()
        assert link.receive(1) == {0: (digest, floats(0))}
