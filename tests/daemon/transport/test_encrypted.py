"""What the limits allow, through a real encrypted connection: ZeroMQ counts its own bytes, too."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.encrypted import End, join, until
from support.wire_samples import CHUNK, GID

from frogzmq.core.events import LinkDown
from frogzmq.types import Digest
from frogzmq.wire import limits
from frogzmq.wire.frames import encode
from frogzmq.wire.messages import Bye, Control, Have


@pytest.fixture
def ends(tmp_path: Path) -> Iterator[tuple[End, End]]:
    """Two machines; the first has dialled the second."""
    one = End(tmp_path / "one")
    two = End(tmp_path / "two")
    join(one, two)
    yield one, two
    one.close()
    two.close()


def padded(message: Control) -> bytes:
    """The largest frame that is still this message: JSON may end in blanks."""
    return encode(message).ljust(limits.CONTROL_BYTES)


def test_the_largest_chunk_arrives_whichever_side_has_dialled(ends: tuple[End, End]) -> None:
    one, two = ends
    payload = os.urandom(limits.CHUNK_BYTES)
    header = CHUNK._replace(size=len(payload), digest=Digest(bytes(32)))
    two.fabric.dial(f"from://{one.who.peer}", "")
    two.fabric.attach(one.who.peer, f"from://{one.who.peer}", "")
    for sender, receiver in ((one, two), (two, one)):
        assert sender.fabric.send_chunk(receiver.who.peer, header, payload)
        until(lambda receiver=receiver: receiver.chunks, one, two)
        assert receiver.chunks == [(header, payload)]


def test_the_largest_message_and_announcement_arrive(ends: tuple[End, End]) -> None:
    one, two = ends
    bye = Bye(reason="enough")
    have = Have(peer=two.who.peer, gid=GID, seq=1, parts=[0])
    one.fabric.attached[two.who.peer].control.send(padded(bye))
    until(lambda: bye in two.heard, one, two)

    def announced() -> bool:
        time.sleep(0.05)  # the subscription comes meanwhile, and sending takes the word of it
        two.fabric.sockets.publish(two.fabric.listener.pub, padded(have))
        return have in one.heard

    until(announced, one, two)


def test_a_caller_that_tried_another_connection_is_reached_by_the_one_that_it_kept(
    ends: tuple[End, End],
) -> None:
    one, two = ends
    back, more = f"from://{one.who.peer}", f"{two.at}#1"
    two.fabric.dial(back, "")
    one.fabric.dial(more, two.who.key)
    until(lambda: len(one.welcomed()) == 2, one, two)  # and so it is the latest that the other side knows
    two.fabric.attach(one.who.peer, back, "")
    one.fabric.hangup(more)
    enough = Bye(reason="enough")

    def arrived() -> bool:
        two.fabric.send(one.who.peer, enough)
        return enough in one.heard

    until(arrived, one, two)
    assert not any(isinstance(event, LinkDown) for event in two.events)
    one.fabric.hangup(two.at)
    until(lambda: two.fabric.send(one.who.peer, enough) or LinkDown in map(type, two.events), one, two)
