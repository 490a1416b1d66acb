"""Sending on the connections that a caller has opened: they are told apart like our own."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import zmq
from support.encrypted import End

from frogzmq.addresses import tcp_endpoint
from frogzmq.daemon.bandwidth.meter import UplinkMeter
from frogzmq.daemon.transport.link import ReturnLink
from frogzmq.daemon.transport.sockets import ZmqContext, ZmqSocket

CALLER = b"caller:1:7"


@pytest.fixture
def context() -> Iterator[ZmqContext]:
    context: ZmqContext = zmq.Context()
    yield context
    context.destroy(linger=0)


def call(context: ZmqContext, port: int, lane: bytes) -> ZmqSocket:
    dealer = context.socket(zmq.DEALER)
    dealer.setsockopt(zmq.IDENTITY, CALLER + b"." + lane)
    dealer.setsockopt(zmq.RCVTIMEO, 20_000)
    dealer.connect(f"tcp://127.0.0.2:{port}")  # another machine's address, to the kernel
    dealer.send(b"something")
    return dealer


def hear(back: ReturnLink, messages: int) -> None:
    for _ in range(messages):
        assert back.router.poll(20_000)
        route = back.router.recv()
        back.register_lane(route, back.router.recv(copy=False))


def marks() -> set[int]:
    meter = UplinkMeter()
    meter.start_sampling(time.monotonic())
    return set(meter.fd_by_tag)


def test_a_lane_is_known_once_something_has_come_by_it_also_when_it_is_new(context: ZmqContext) -> None:
    router = context.socket(zmq.ROUTER)
    router.setsockopt(zmq.ROUTER_HANDOVER, 1)
    router.setsockopt(zmq.ROUTER_MANDATORY, 1)
    port = router.bind_to_random_port("tcp://127.0.0.2")
    back = ReturnLink("back:caller", "caller", "1", router, CALLER + b".c", 2, encrypted=False)
    control = call(context, port, b"c")
    lanes = {name: call(context, port, name) for name in (b"b0", b"b1")}
    hear(back, 3)
    assert {lane.route for lane in back.bulk.lanes} == {CALLER + b".b0", CALLER + b".b1"}
    assert marks() == {lane.tag for lane in back.bulk.lanes}
    assert back.bulk.host == "127.0.0.1"

    lanes[b"b0"].close(0)
    lanes[b"b0"] = call(context, port, b"b0")
    hear(back, 1)
    assert marks() == {lane.tag for lane in back.bulk.lanes}, "the new connection has its predecessor's mark"

    for number in range(8):
        back.bulk.put(number, b"head %d" % number, b"payload")
    back.bulk.refresh({}, time.monotonic())
    while back.bulk.has_backlog:
        assert back.bulk.send_next(time.monotonic())
    got = []
    while len(got) < 8:
        for lane in lanes.values():
            while lane.poll(10):
                got.append(lane.recv_multipart())
    assert sorted(got) == [[b"head %d" % number, b"payload"] for number in range(8)]
    assert not control.poll(0)
    for socket in (control, router, *lanes.values()):
        socket.close(0)


def test_a_caller_is_not_taken_for_a_machine_at_another_address(tmp_path: Path) -> None:
    """Else a path that swallows large packets would be blamed for what others wait for."""
    with closing(End(tmp_path / "one")) as one:
        fabric = one.fabric
        fabric.own_endpoints = frozenset({tcp_endpoint("127.0.0.1", fabric.listener.port)})
        for peer, host in {"near": "10.0.0.2", "far": "10.0.0.3", "new": "", "relayed": "127.0.0.1"}.items():
            back = ReturnLink(
                f"from://{peer}", peer, "1", fabric.listener._external_router.socket, b"r", 1, encrypted=True
            )
            back.bulk.host = host
            fabric.attached[peer] = back
        assert fabric.peers_at(frozenset({"10.0.0.2"})) == ["near", "new", "relayed"]
        fabric.attached.clear()
