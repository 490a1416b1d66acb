"""Messages of maximum size pass through a real encrypted connection, despite ZeroMQ's own overhead."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.peers.encrypted import Node, connect_nodes, poll_until
from support.wire.wire_samples import CHUNK, GID

from frogzmq.base.types import Digest
from frogzmq.fabric.core.events import LinkDown
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import encode
from frogzmq.fabric.wire.messages.base import Control
from frogzmq.fabric.wire.messages.collectives import Have
from frogzmq.fabric.wire.messages.connections import Bye

pytestmark = pytest.mark.integration


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[tuple[Node, Node]]:
    """Two nodes. The first has connected to the second."""
    one = Node(tmp_path / "one")
    two = Node(tmp_path / "two")
    connect_nodes(one, two)
    yield one, two
    one.close()
    two.close()


def padded(message: Control) -> bytes:
    """Encode ``message`` and pad it to the maximum frame size. JSON allows trailing spaces."""
    return encode(message).ljust(limits.CONTROL_BYTES)


def test_largest_chunk_arrives_in_both_directions(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    payload = os.urandom(limits.CHUNK_BYTES)
    header = CHUNK._replace(size=len(payload), digest=Digest(bytes(32)))
    two.transport.dial(f"from://{one.who.peer}", "")
    two.transport.attach(one.who.peer, f"from://{one.who.peer}", 0)
    for sender, receiver in ((one, two), (two, one)):
        assert sender.transport.send_chunk(receiver.who.peer, header, payload)
        poll_until(lambda receiver=receiver: receiver.chunks, one, two)
        assert receiver.chunks == [(header, payload)]


def test_the_largest_message_and_announcement_arrive(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    bye = Bye(reason="enough")
    have = Have(peer=two.who.peer, gid=GID, seq=1, parts=[0])
    one.transport.attached[two.who.peer].control.send(padded(bye))
    poll_until(lambda: bye in two.received, one, two)

    def announced() -> bool:
        # The subscription arrives during the sleep, and sending consumes its edge-triggered notification.
        time.sleep(0.05)
        two.transport.sockets.publish(two.transport.listener.pub, padded(have))
        return have in one.received

    poll_until(announced, one, two)


def test_peer_is_reached_over_its_first_connection_after_closing_a_second_one(
    nodes: tuple[Node, Node],
) -> None:
    one, two = nodes
    return_endpoint, second_endpoint = f"from://{one.who.peer}", f"{two.endpoint}#1"
    two.transport.dial(return_endpoint, "")
    one.transport.dial(second_endpoint, two.who.key)
    poll_until(lambda: len(one.welcomed()) == 2, one, two)  # The second connection is now the most recent.
    two.transport.attach(one.who.peer, return_endpoint, 0)
    one.transport.hangup(second_endpoint)
    bye = Bye(reason="enough")

    def arrived() -> bool:
        two.transport.send(one.who.peer, bye)
        return bye in one.received

    poll_until(arrived, one, two)
    assert not any(isinstance(event, LinkDown) for event in two.events)
    one.transport.hangup(two.endpoint)
    poll_until(lambda: two.transport.send(one.who.peer, bye) or LinkDown in map(type, two.events), one, two)
