"""Return links, which send over a remote peer's inbound connections and tag their lanes like other links."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import zmq
from support.peers.encrypted import Node
from support.running.tcp import needs_tcp_statistics
from support.running.waiting import DEADLINE_S

from frogzmq.fabric.addresses import tcp_endpoint
from frogzmq.fabric.daemon.bandwidth.meter import UplinkMeter
from frogzmq.fabric.daemon.transport.link import ReturnLink
from frogzmq.fabric.daemon.transport.sockets import ZmqContext, ZmqSocket

pytestmark = pytest.mark.integration

REMOTE_ROUTE = b"caller:1:7"


@pytest.fixture
def context() -> Iterator[ZmqContext]:
    context: ZmqContext = zmq.Context()
    yield context
    context.destroy(linger=0)


def connect_lane(context: ZmqContext, port: int, lane: bytes) -> ZmqSocket:
    dealer = context.socket(zmq.DEALER)
    dealer.setsockopt(zmq.IDENTITY, REMOTE_ROUTE + b"." + lane)
    dealer.setsockopt(zmq.RCVTIMEO, 20_000)
    dealer.connect(f"tcp://127.0.0.2:{port}")  # This differs from the source address, so it counts as remote.
    dealer.send(b"something")
    return dealer


def register_lanes(link: ReturnLink, messages: int) -> None:
    for _ in range(messages):
        assert link.router.poll(1000 * DEADLINE_S)
        route = link.router.recv()
        link.register_lane(route, link.router.recv(copy=False))


def socket_tags() -> set[int]:
    meter = UplinkMeter()
    meter.start_sampling(time.monotonic())
    return set(meter.fd_by_tag)


@pytest.mark.linux
@needs_tcp_statistics
def test_lane_is_registered_by_its_first_message_and_again_after_a_reconnect(context: ZmqContext) -> None:
    router = context.socket(zmq.ROUTER)
    router.setsockopt(zmq.ROUTER_HANDOVER, 1)
    router.setsockopt(zmq.ROUTER_MANDATORY, 1)
    port = router.bind_to_random_port("tcp://127.0.0.2")
    link = ReturnLink("back:caller", "caller", "1", router, REMOTE_ROUTE + b".c", 2, encrypted=False)
    control = connect_lane(context, port, b"c")
    lanes = {name: connect_lane(context, port, name) for name in (b"b0", b"b1")}
    register_lanes(link, 3)
    assert {lane.route for lane in link.lane_set.lanes} == {REMOTE_ROUTE + b".b0", REMOTE_ROUTE + b".b1"}
    assert socket_tags() == {lane.tag for lane in link.lane_set.lanes}
    assert link.lane_set.host == "127.0.0.1"

    lanes[b"b0"].close(0)
    lanes[b"b0"] = connect_lane(context, port, b"b0")
    register_lanes(link, 1)
    assert socket_tags() == {lane.tag for lane in link.lane_set.lanes}, (
        "the new connection must inherit the tag"
    )

    for number in range(8):
        link.lane_set.put(number, b"head %d" % number, b"payload")
    link.lane_set.refresh(UplinkMeter(), time.monotonic())
    while link.lane_set.has_backlog:
        assert link.lane_set.send_next(time.monotonic())
    received = []
    while len(received) < 8:
        for lane in lanes.values():
            while lane.poll(10):
                received.append(lane.recv_multipart())
    assert sorted(received) == [[b"head %d" % number, b"payload"] for number in range(8)]
    assert not control.poll(0)
    for socket in (control, router, *lanes.values()):
        socket.close(0)


def test_inbound_peer_is_not_matched_to_another_address(tmp_path: Path) -> None:
    """Otherwise, a stall on the path to one machine would be attributed to other machines."""
    with closing(Node(tmp_path / "one")) as one:
        transport = one.transport
        transport.own_endpoints = frozenset({tcp_endpoint("127.0.0.1", transport.listener.port)})
        for peer, host in {"near": "10.0.0.2", "far": "10.0.0.3", "new": "", "relayed": "127.0.0.1"}.items():
            link = ReturnLink(
                f"from://{peer}",
                peer,
                "1",
                transport.listener._router,
                b"r",
                1,
                encrypted=True,
            )
            link.lane_set.host = host
            transport.attached[peer] = link
        assert transport.peers_at(frozenset({"10.0.0.2"})) == ["near", "new", "relayed"]
        transport.attached.clear()
