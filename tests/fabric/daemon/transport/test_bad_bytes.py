"""Jobs produce exact results despite malformed traffic, and a machine that sends corrupt chunks is named."""

from __future__ import annotations

import random
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import numpy as np
import pytest
import zmq
from support.peers.fabrics import ZmqFabric
from support.peers.processes import NO_ENCRYPTION, Fleet, PeerProcess
from support.running.waiting import DEADLINE_S

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.errors import IntegrityError
from frogzmq.fabric.wire import frames, limits
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import Hello, Refuse, Welcome
from frogzmq.fabric.wire.messages.groups import Failed, LocalJoined

pytestmark = pytest.mark.integration

ME = Identity(peer="00000000000000aa", instance="1-x", name="tester", endpoints=[])

FLIP_A_BIT = """
import frogzmq.fabric.daemon.transport.transport as transport
real = transport.Transport.send_chunk
def send_chunk(self, peer, header, payload, width=0, build_frames=None):
    if peer in {victims!r} or not {victims!r}:
        payload = bytearray(payload)
        payload[len(payload) // 2] ^= 1
    return real(self, peer, header, payload)
transport.Transport.send_chunk = send_chunk
transport.AesSender.add_link = lambda *_: None  # chunks for the AES port do not pass send_chunk
"""


@pytest.fixture
def context() -> Iterator[zmq.Context]:
    """A ZeroMQ context whose sockets are closed after the test."""
    context = zmq.Context()
    yield context
    context.destroy(linger=0)


def all_reduce(fabric: ZmqFabric, count: int) -> list:
    """Run an all-reduce and return each rank's result. Integer values make the sum exact in any order."""
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))
    data = [np.arange(count, dtype=np.float32) + rank for rank in range(len(fabric.placement))]
    return fabric.run([(descriptor, contribution.tobytes()) for contribution in data])


def expected_sums(world: int, count: int) -> list[bytes]:
    """Return the expected results of ``all_reduce``."""
    total = sum((np.arange(count, dtype=np.float32) + rank for rank in range(world)), np.float32(0))
    return [np.asarray(total, np.float32).tobytes()] * world


@pytest.mark.parametrize("count", [100, 700_000])
def test_corrupt_chunk_is_dropped_counted_and_fetched_from_another_peer(fleet: Fleet, count: int) -> None:
    a = fleet.start(name="alpha")
    b = fleet.start(name="beta")
    victim = a.peek()["me"]["peer"]
    c = fleet.start(name="gamma", before=FLIP_A_BIT.format(victims=[victim]))
    fabric = ZmqFabric([0, 1, 2], Mode.FAITHFUL, Order.MACHINE, [a, b, c])
    try:
        assert all_reduce(fabric, count) == expected_sums(3, count)
    finally:
        fabric.close()
    bad = c.peek()["me"]["peer"]
    counters = a.peek()["counters"]
    assert counters["rejected_by_peer"] == {bad: counters["rejected_chunks"]}
    assert counters["rejected_chunks"] >= 1
    assert b.peek()["counters"]["rejected_chunks"] == 0
    assert b.peek()["counters"]["repairs_answered"] >= 1
    assert f"from {bad} because it does not match its digest" in a.text()


@pytest.mark.end_to_end
@pytest.mark.parametrize("mode", [Mode.FAITHFUL, Mode.SHARD])
def test_error_names_the_machine_if_no_intact_copy_exists(fleet: Fleet, mode: Mode) -> None:
    peers = [fleet.start(name="alpha"), fleet.start(name="beta")]
    peers.append(fleet.start(name="gamma", before=FLIP_A_BIT.format(victims=[])))
    fabric = ZmqFabric([0, 1, 2], mode, Order.MACHINE, peers)
    try:
        # In faithful mode, the faulty machine succeeds, because it receives intact parts from the others.
        for error in all_reduce(fabric, 300_000)[: 2 if mode == Mode.FAITHFUL else 3]:
            assert isinstance(error, IntegrityError)
            assert "machine gamma (rank 2)" in str(error)
            assert "corrupted" in str(error)
    finally:
        fabric.close()
    healthy = ZmqFabric([0, 1], mode, Order.MACHINE, peers)  # A group without the faulty machine still works.
    try:
        assert all_reduce(healthy, 300_000) == expected_sums(2, 300_000)
    finally:
        healthy.close()


class GarbageSender:
    """Sends garbage to all ports of a peer until stopped."""

    def __init__(self, peer: PeerProcess) -> None:
        snapshot = peer.peek()
        self.port = snapshot["fabric"]["port"]
        self.local_endpoint = snapshot["me"]["local_endpoint"]
        self.peer = peer
        self.rounds = 0
        self._stop = threading.Event()
        self._random = random.Random(7)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        greeting = b"\xff" + bytes(8) + b"\x7f\x03\x00NULL" + bytes(16) + b"\x00" + bytes(31)
        with zmq.Context() as context:
            while not self._stop.is_set():
                noise = self._random.randbytes(self._random.randrange(1, 3000))
                frame = b"\x02" + (1 << 62).to_bytes(8, "big") + noise  # declares a frame of four exabytes
                for data in (noise, greeting + noise, greeting + frame, b"GET / HTTP/1.1\r\n\r\n", b""):
                    self._tcp(self.port, data)
                self._unix(noise)
                self._unix(b"\x01" + noise)
                self._zmq(context, noise)
                self.rounds += 1
                time.sleep(0.02)

    @staticmethod
    def _tcp(port: int, data: bytes) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=5) as sock:
            sock.sendall(data)

    def _unix(self, data: bytes) -> None:
        with suppress(OSError), self.peer.local(hello=self._random.random() < 0.5) as local:
            local.sock.settimeout(5)
            local.send(data)
            local.read_until_closed()

    def _zmq(self, context: zmq.Context, noise: bytes) -> None:
        for route in (b"00000000000000aa:1-x:c", b"", noise[:200].replace(b"\0", b"x") or b"x"):
            with context.socket(zmq.DEALER) as sock:
                sock.linger = 50
                if route:
                    sock.identity = route
                sock.connect(self.local_endpoint)
                sock.send(frames.encode(Hello(who=ME)))
                sock.send_multipart([frames.MAGIC + bytes((PROTOCOL, 32)) + noise, noise])
                sock.send_multipart([noise] * self._random.randrange(1, 20))
                sock.send(frames.MAGIC + bytes((PROTOCOL, self._random.randrange(0, 40))) + noise)
                sock.poll(20)

    def stop(self) -> int:
        """Stop sending and return the number of completed rounds."""
        self._stop.set()
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive()
        return self.rounds


@pytest.mark.cold_start  # because the test measures memory
def test_job_is_unaffected_by_garbage_on_every_port(fleet: Fleet) -> None:
    peers = [fleet.start(config=NO_ENCRYPTION, ready=False) for _ in range(2)]
    peers = [peer.wait_ready() for peer in peers]
    fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)
    before = peers[0].peek()["process"]
    garbage_sender = GarbageSender(peers[0])
    try:
        deadline = time.monotonic() + 4
        jobs = 0
        while time.monotonic() < deadline or garbage_sender.rounds < 3:
            for count in (100, 300_000):
                assert all_reduce(fabric, count) == expected_sums(2, count)
            jobs += 1
            assert time.monotonic() < deadline + 60
    finally:
        rounds = garbage_sender.stop()
        fabric.close()
    after = peers[0].peek()
    print(f"{jobs} rounds of the job in {rounds} rounds of garbage: {after['counters']}")
    assert after["counters"]["rejected_frames"] > 0
    assert after["counters"]["strangers"] > 0
    assert after["counters"]["rejected_chunks"] == 0
    assert after["process"]["rss_bytes"] - before["rss_bytes"] < 100 << 20
    assert "Traceback" not in peers[0].text()


@pytest.mark.cold_start  # because the test measures memory
def test_oversized_message_closes_the_connection(fleet: Fleet, context: zmq.Context) -> None:
    peer = fleet.start(config=NO_ENCRYPTION)
    before = peer.peek()
    with context.socket(zmq.DEALER) as sock:
        sock.identity = b"00000000000000aa:1-x:c"
        sock.linger = 0
        sock.rcvtimeo = 10_000
        with sock.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
            sock.connect(before["me"]["local_endpoint"])
            sock.send(frames.encode(Hello(who=ME)))
            assert isinstance(frames.decode([sock.recv()]), Welcome)
            sock.send(bytes(64 << 20))
            assert monitor.poll(1000 * DEADLINE_S), "the connection must be closed"
            sock.disable_monitor()
    after = peer.peek()
    assert after["process"]["rss_bytes"] - before["process"]["rss_bytes"] < 4 * limits.FRAME_BYTES
    a = peer.local()
    a.join(0, [a.welcome.who])
    a.expect(LocalJoined)


def test_protocol_mismatch_fails_the_job_and_reports_both_versions(
    fleet: Fleet, context: zmq.Context
) -> None:
    peer = fleet.start(config=NO_ENCRYPTION)
    with context.socket(zmq.ROUTER) as router:
        router.linger = 0
        port = router.bind_to_random_port("tcp://127.0.0.1")
        local = peer.local()
        me = local.welcome.who
        endpoint = f"tcp://127.0.0.1:{port}"
        remote = ME.model_copy(update={"name": "delta", "netns": me.netns, "local_endpoint": endpoint})
        local.join(0, [me, remote])
        assert router.poll(1000 * DEADLINE_S), "the peer must connect to the job's other machine"
        route, hello = router.recv_multipart()
        assert isinstance(frames.decode([hello]), Hello)
        refuse = bytearray(frames.encode(Refuse(code="VersionMismatch", text="no")))
        refuse[2] = PROTOCOL + 1
        router.send_multipart([route, bytes(refuse)])
        failed = local.expect(Failed)
    assert failed.code == "PeerUnreachable"
    assert "delta" in failed.text
    assert f"speaks {PROTOCOL + 1}." in failed.text
    assert f"this side speaks {PROTOCOL}," in failed.text
    assert f"version {PROTOCOL + 1}, but this peer speaks version {PROTOCOL}" in peer.text()
