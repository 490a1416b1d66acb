"""A dialled connection and its lanes for chunks, against a plain ROUTER."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
import zmq

from frogzmq.daemon.transport.link import Credentials, Link
from frogzmq.daemon.transport.sockets import ZmqContext, ZmqSocket

LANES = 2


@pytest.fixture
def router() -> Iterator[tuple[ZmqContext, ZmqSocket]]:
    context: ZmqContext = zmq.Context()
    socket = context.socket(zmq.ROUTER)
    yield context, socket
    context.destroy(linger=0)


def wait_up(link: Link) -> None:
    until = time.monotonic() + 20
    while not any(up for up, _ in link.poll_state_changes()):
        assert time.monotonic() < until, "never connected"
        link.monitor.poll(100)


@pytest.mark.parametrize("first", ["the lanes", "the other side"])
def test_the_other_side_is_heard_on_every_lane(router: tuple[ZmqContext, ZmqSocket], first: str) -> None:
    """Whichever comes first, the lanes or the other side's wish to use them; and after a lost connection."""
    context, listener = router
    port = listener.bind_to_random_port("tcp://127.0.0.1")
    link = Link(context, Credentials("a", "1", b"", b""), f"tcp://127.0.0.1:{port}", "", LANES)
    heard: list[ZmqSocket] = []
    link.on_shared = heard.append
    link.on_drop = lambda lane: heard.remove(lane) if lane in heard else None
    wait_up(link)
    if first == "the lanes":
        link.open_bulk()
        assert not heard, "a lane by which nothing comes needs no reader"
        link.share()
    else:
        link.share()
        link.open_bulk()
    link.share()
    assert heard == [lane.socket for lane in link.bulk.lanes]
    assert len(heard) == LANES

    listener.close(0)
    until = time.monotonic() + 20
    while link.up:
        assert time.monotonic() < until, "the loss was never noticed"
        link.poll_state_changes()
    assert not heard
    again = context.socket(zmq.ROUTER)
    again.bind(f"tcp://127.0.0.1:{port}")
    wait_up(link)
    assert heard == [lane.socket for lane in link.bulk.lanes]
    assert len(heard) == LANES
    link.close()
    again.close(0)
