"""An outbound link and its lanes, tested against a plain ROUTER socket."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import zmq
from support.running.ports import free_port
from support.running.waiting import wait_until

from frogzmq.fabric.daemon.transport.link import LOSSY_PATH_LANE_FACTOR, Credentials, Link
from frogzmq.fabric.daemon.transport.sockets import ZmqContext, ZmqSocket

pytestmark = pytest.mark.integration

LANES = 2


@pytest.fixture
def router() -> Iterator[tuple[ZmqContext, ZmqSocket]]:
    context: ZmqContext = zmq.Context()
    socket = context.socket(zmq.ROUTER)
    yield context, socket
    context.destroy(linger=0)


def wait_up(link: Link) -> None:
    wait_until(lambda: None in link.poll_state_changes(), "the link to connect")


@pytest.mark.parametrize("first", ["open_lanes", "share"])
def test_shared_link_receives_on_every_lane(router: tuple[ZmqContext, ZmqSocket], first: str) -> None:
    """This holds whether the lanes are opened before or after the link is shared, and after a reconnect."""
    context, listener = router
    port = free_port()
    listener.bind(f"tcp://127.0.0.1:{port}")
    link = Link(context, Credentials("a", "1", b"", b""), f"tcp://127.0.0.1:{port}", "", LANES)
    watched: list[ZmqSocket] = []
    link.watch_lane = watched.append
    link.on_drop = lambda lane: watched.remove(lane) if lane in watched else None
    wait_up(link)
    if first == "open_lanes":
        link.open_lanes()
        assert not watched, "a send-only lane must not be watched"
        link.make_bidirectional()
    else:
        link.make_bidirectional()
        link.open_lanes()
    link.make_bidirectional()
    assert watched == [lane.socket for lane in link.lane_set.lanes]
    assert len(watched) == LANES

    listener.close(0)
    wait_until(
        lambda: not link.up,
        "the link to detect the disconnect",
        pause=lambda: list(link.poll_state_changes()),
    )
    assert not watched
    new_listener = context.socket(zmq.ROUTER)
    new_listener.bind(f"tcp://127.0.0.1:{port}")
    wait_up(link)
    assert watched == [lane.socket for lane in link.lane_set.lanes]
    assert len(watched) == LANES
    link.close()
    new_listener.close(0)


def test_lossy_path_gets_more_lanes_only_once(router: tuple[ZmqContext, ZmqSocket]) -> None:
    context, listener = router
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    listener.bind(endpoint)
    link = Link(context, Credentials("a", "1", b"", b""), endpoint, "", LANES)
    wait_up(link)
    link.open_lanes()
    for _ in range(2):
        link.add_lanes()
        assert len(link.lane_set.lanes) == LANES * LOSSY_PATH_LANE_FACTOR
    link.close()
