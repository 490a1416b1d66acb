"""Connections between peers: unknown peers, garbage, version mismatches, encryption and shutdown."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing

import numpy as np
import pytest
import zmq
from support.networks.machines import NO_SILENCE_TIMEOUT
from support.peers.encrypted import Node
from support.peers.local import Local
from support.peers.processes import NO_ENCRYPTION, Fleet, PeerProcess

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.core.events import LinkFault
from frogzmq.fabric.wire import frames, limits
from frogzmq.fabric.wire import local as ranks
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import NODATA, Identity
from frogzmq.fabric.wire.messages.collectives import Post, Result
from frogzmq.fabric.wire.messages.connections import Hello, Ping, Refuse, Welcome
from frogzmq.fabric.wire.messages.groups import Failed, LocalJoined

pytestmark = pytest.mark.integration

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4,))
ME = Identity(peer="00000000000000aa", instance="1-x", name="tester", endpoints=[])
OTHER_PROTOCOL = PROTOCOL + 1


class RawClients:
    """Creates raw ZeroMQ connections to a peer's listeners, as another peer would."""

    def __init__(self) -> None:
        self.context = zmq.Context()
        self.sockets: list[zmq.Socket] = []

    def dealer(
        self, endpoint: str, route: bytes = b"00000000000000aa:1-x:c", keys: tuple = (), server: str = ""
    ) -> zmq.Socket:
        """Connect to ``endpoint``. If ``keys`` is set, use CURVE with ``server`` as the server's key."""
        socket = self.context.socket(zmq.DEALER)
        self.sockets.append(socket)
        socket.identity = route
        socket.rcvtimeo = 10_000
        if keys:
            socket.curve_publickey, socket.curve_secretkey = keys
            socket.curve_serverkey = server.encode()
        socket.connect(endpoint)
        return socket


@pytest.fixture
def clients() -> Iterator[RawClients]:
    """A factory of raw ZeroMQ connections."""
    clients = RawClients()
    yield clients
    clients.context.destroy(linger=0)


def counters(peer: PeerProcess) -> dict:
    return peer.peek()["counters"]


def form_group(a: PeerProcess, b: PeerProcess, **changes: object) -> tuple[Local, Local]:
    """Form a group with one rank on each peer. ``changes`` overrides fields of both peers' identities."""
    both = a.local(), b.local()
    identities = [local.welcome.who.model_copy(update=changes) for local in both]
    for rank, local in enumerate(both):
        local.join(rank, identities)
    for local in both:
        local.expect(LocalJoined)
    return both


def test_two_peers_all_reduce_and_a_shutdown_fails_the_remote_rank(fleet: Fleet) -> None:
    one = fleet.start()
    two = fleet.start()
    a, b = form_group(one, two)
    for seq in range(1, 4):
        for value, local in ((1, a), (2, b)):
            local.post(seq, SUM, np.full(4, value, np.float32).tobytes())
        for local in (a, b):
            assert bytes(local.expect(Result).payload) == np.full(4, 3, np.float32).tobytes()
    assert two.stop() == 0
    failed = a.expect(Failed)
    assert failed.code == "RankLost"
    assert "machine1" in failed.text


def test_links_between_the_peers_of_one_machine_are_encrypted(fleet: Fleet) -> None:
    one = fleet.start()
    a, b = form_group(one, fleet.start())
    descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 0)
    a.post(1, descriptor, bytes(range(16)))
    b.send(ranks.encode(Post(1, 1, NODATA, 0, 0, 0, 0, descriptor.encoded)))
    assert bytes(b.expect(Result).payload) == bytes(range(16))
    links = one.peek()["fabric"]["links"]
    assert [link["encrypted"] for link in links if link["up"] and link["peers"]] == [True]


@pytest.mark.end_to_end
def test_unknown_key_is_rejected(fleet: Fleet, clients: RawClients) -> None:
    peer = fleet.start()
    snapshot = peer.peek()
    external_endpoint = f"tcp://127.0.0.1:{snapshot['fabric']['port']}"
    socket = clients.dealer(external_endpoint, keys=zmq.curve_keypair(), server=snapshot["me"]["key"])
    socket.send(frames.encode(Hello(who=ME)))
    snapshot = peer.wait_for(lambda status: status["fabric"]["denied_keys"] >= 1)
    assert snapshot["peers"] == []
    peer.wait_for_log("is not allowed here")


def test_authorized_peer_cannot_impersonate_another(fleet: Fleet, clients: RawClients) -> None:
    peer = fleet.start()
    public, secret = zmq.curve_keypair()
    snapshot = peer.peek()
    identity = Identity.model_validate(snapshot["me"])
    remote = ME.model_copy(update={"key": public.decode()})
    rank = peer.local()
    rank.join(0, [identity, remote])  # A local rank's join request authorizes the key.
    rank.peek()
    external_endpoint = f"tcp://127.0.0.1:{snapshot['fabric']['port']}"
    socket = clients.dealer(external_endpoint, b"00000000000000bb:1-x:c", (public, secret), identity.key)
    socket.send(frames.encode(Hello(who=ME.model_copy(update={"peer": "00000000000000bb"}))))
    peer.wait_for(lambda status: status["counters"]["strangers"] >= 1)


def test_messages_before_the_handshake_are_ignored(fleet: Fleet, clients: RawClients) -> None:
    peer = fleet.start(config=NO_ENCRYPTION)
    socket = clients.dealer(peer.peek()["me"]["local_endpoint"])
    ping = frames.encode(Ping(nonce=1, sent=0.0))
    socket.send(ping)
    peer.wait_for(lambda status: status["counters"]["strangers"] == 1)
    socket.send(frames.encode(Hello(who=ME)))
    assert isinstance(frames.decode([socket.recv()]), Welcome)
    socket.send(ping)
    replies = [type(frames.decode([socket.recv()])).__name__ for _ in range(2)]
    # The client advertises no address, so the peer sends its own Hello over the inbound connection.
    assert sorted(replies) == ["Hello", "Pong"]
    assert counters(peer)["strangers"] == 1


def test_messages_from_a_replaced_instance_are_still_processed(fleet: Fleet, clients: RawClients) -> None:
    """The old instance may have been suspended, or may be a clone. It must be told why it has to stop."""
    peer = fleet.start(config=NO_ENCRYPTION)
    endpoint = peer.peek()["me"]["local_endpoint"]
    sockets = []
    for instance in ("1-x", "2-x"):
        socket = clients.dealer(endpoint, f"{ME.peer}:{instance}:c".encode())
        socket.send(frames.encode(Hello(who=ME.model_copy(update={"instance": instance}))))
        while not isinstance(frames.decode([socket.recv()]), Welcome):
            pass
        sockets.append(socket)
    # A truncated message counts as a rejected frame only if the sender is still accepted.
    sockets[0].send(frames.encode(Ping(nonce=1, sent=0.0))[:-1])
    status = peer.wait_for(
        lambda status: status["counters"]["rejected_frames"] + status["counters"]["strangers"]
    )
    assert status["counters"]["strangers"] == 0


def test_garbage_is_counted_against_its_sender_and_does_not_affect_others(
    fleet: Fleet, clients: RawClients
) -> None:
    peer = fleet.start(config=NO_ENCRYPTION)
    socket = clients.dealer(peer.peek()["me"]["local_endpoint"])
    socket.send(frames.encode(Hello(who=ME)))
    assert isinstance(frames.decode([socket.recv()]), Welcome)
    chunk = frames.MAGIC + bytes((PROTOCOL, 32))
    garbage = [
        [b""],
        [b"GET / HTTP/1.1"],
        [frames.MAGIC + bytes((PROTOCOL, 200))],
        [chunk],
        [chunk, b"x" * 100],
        [frames.MAGIC + bytes((PROTOCOL, 4)) + b"{"],
        [b"x"] * 40,
        [os.urandom(90), os.urandom(1000)],
        [frames.MAGIC + bytes((PROTOCOL, 4)) + b"{}" + bytes(limits.CONTROL_BYTES)],
    ]
    for parts in garbage:
        socket.send_multipart(parts)
    snapshot = peer.wait_for(lambda status: status["counters"]["rejected_frames"] >= len(garbage))
    assert snapshot["counters"]["rejected_frames"] == len(garbage)
    assert snapshot["counters"]["rejected_by_peer"] == {ME.peer: len(garbage)}
    a = peer.local()
    a.join(0, [a.welcome.who])
    a.expect(LocalJoined)


def test_another_version_is_refused_with_both_versions(fleet: Fleet, clients: RawClients) -> None:
    peer = fleet.start(config=NO_ENCRYPTION)
    socket = clients.dealer(peer.peek()["me"]["local_endpoint"])
    hello = bytearray(frames.encode(Hello(who=ME)))
    hello[2] = OTHER_PROTOCOL
    socket.send(bytes(hello))
    refuse = frames.decode([socket.recv()])
    assert isinstance(refuse, Refuse)
    assert refuse.code == "VersionMismatch"
    assert f"this side speaks {OTHER_PROTOCOL}" in refuse.text
    assert f"speaks {PROTOCOL}." in refuse.text


def test_protocol_mismatch_is_logged_by_both_peers(fleet: Fleet) -> None:
    old = fleet.start(config=NO_ENCRYPTION)
    local = old.peek()["me"]["local_endpoint"]
    new = fleet.start(
        config=f'{NO_ENCRYPTION}peers = ["{local}"]',
        before=f"import frogzmq.fabric.wire.messages as m; m.PROTOCOL = {OTHER_PROTOCOL}",
    )
    old.wait_for_log(f"protocol version {OTHER_PROTOCOL}, but this peer speaks version {PROTOCOL}")
    new.wait_for_log(f"protocol version {PROTOCOL}, but this peer speaks version {OTHER_PROTOCOL}")


def test_configured_address_that_refuses_connections_is_reported(fleet: Fleet) -> None:
    peer = fleet.start(config=f'{NO_ENCRYPTION}peers = ["tcp://127.0.0.1:9"]')
    row = peer.wait_for(lambda status: bool(status["peers"] and status["peers"][0]["tried"]))["peers"][0]
    assert "connection refused" in row["tried"]["tcp://127.0.0.1:9"]


def test_an_address_without_a_key_is_not_dialed_with_encryption(fleet: Fleet) -> None:
    endpoint = fleet.start(config=NO_ENCRYPTION).peek()["me"]["local_endpoint"]
    peer = fleet.start(config=f'peers = ["{endpoint}"]')
    [row] = peer.wait_for(lambda status: bool(status["peers"] and status["peers"][0]["tried"]))["peers"]
    assert "lacks /KEY" in row["tried"][endpoint]


def test_error_names_the_peer_that_was_killed(fleet: Fleet) -> None:
    one = fleet.start(before=NO_SILENCE_TIMEOUT)
    two = fleet.start(name="beta")
    a, _ = form_group(one, two)
    a.post(1, SUM, bytes(16))
    two.process.kill()
    failed = a.expect(Failed)
    assert failed.code == "RankLost"
    assert "beta" in failed.text


def test_sigterm_under_load_is_clean(fleet: Fleet) -> None:
    one = fleet.start()
    two = fleet.start()
    a, b = form_group(one, two)
    data = np.ones(4, np.float32).tobytes()
    for seq in range(1, 61):
        a.post(seq, SUM, data)
        b.post(seq, SUM, data)
    assert one.stop() == 0
    assert not one.socket_path.exists()
    assert b.expect(Failed).code == "RankLost"


@pytest.mark.linux
@pytest.mark.parametrize(
    ("bind", "host", "is_dialed"),
    [("127.0.0.1", "127.0.0.1", False), ("127.0.0.1", "127.0.0.2", True), ("*", "127.0.0.2", False)],
)
def test_a_local_address_is_dialed_only_if_the_peer_does_not_listen_on_it(tmp_path, bind, host, is_dialed):
    """Another peer may use the same port at another address of the machine."""
    with closing(Node(tmp_path / "one", bind)) as node:
        transport = node.transport
        port = transport.listener.port
        transport.own_endpoints = frozenset({f"tcp://127.0.0.1:{port}", f"tcp://127.0.0.2:{port}"})
        endpoint = f"tcp://{host}:{port}"
        transport.dial(endpoint, node.who.key)
        assert (endpoint in transport.links) == is_dialed
        assert [event.fault for event in node.events] == ([] if is_dialed else [LinkFault.OWN_ADDRESS])
