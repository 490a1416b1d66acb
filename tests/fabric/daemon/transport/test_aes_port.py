"""The AES port, which carries chunks outside the CURVE connection: what it accepts and when it is used."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import zmq
from support.running.ports import free_port
from support.running.tcp import needs_tcp_statistics
from support.running.waiting import DEADLINE_S, wait_until
from support.wire.wire_samples import CHUNK, IDENTITY, PAYLOAD
from zmq.auth.thread import ThreadAuthenticator

from frogzmq.base.platform.tcp import tcp_sockets
from frogzmq.errors import WireError
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.daemon.chunk_receiver import EncodedChunk
from frogzmq.fabric.daemon.transport import aes_sender
from frogzmq.fabric.daemon.transport.aes_chunks import (
    AesChunk,
    Encryption,
    LinkKey,
    decrypt_chunk,
    encrypt_chunk,
)
from frogzmq.fabric.daemon.transport.aes_port import (
    KEEPALIVE_INTERVAL_S,
    MAX_KEYS_PER_PEER,
    RECV_HWM,
    REPLAY_WINDOW,
    AesPort,
)
from frogzmq.fabric.daemon.transport.aes_sender import BASE_ALLOWED_RETRANSMITS, AesSender
from frogzmq.fabric.daemon.transport.settings import TransportSettings
from frogzmq.fabric.wire import frames
from frogzmq.fabric.wire.floats import compress_floats
from frogzmq.fabric.wire.frames import SEALED_PREFIX, ChunkHeader
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.connections import Welcome

HEAD = frames.encode_chunk(CHUNK)
ONE = "00000000000000aa"
TWO = "00000000000000bb"
LINK_KEY = LinkKey.random()
PLAINTEXT = AesChunk(HEAD, PAYLOAD)
ENCRYPTED = Encryption().run(HEAD, PAYLOAD)
plaintext_and_encrypted = pytest.mark.parametrize("clear", [True, False])
"""Runs a test with both plaintext and encrypted chunks."""


class Receiver:
    """An ``AesPort`` that has issued keys to ``ONE`` and ``TWO``. Records the chunks that it delivers."""

    def __init__(self, *, clear: bool = True) -> None:
        self.authorized = {(ONE, "first"), (TWO, "first")}
        self.port = AesPort(lambda *sender: sender in self.authorized, allow_plaintext=clear)
        self.keys = {peer: LinkKey(self.port.link_key(peer, "first")) for peer in (ONE, TWO)}
        self.delivered: list[tuple[str, ChunkHeader, bytes]] = []
        self.authenticated: list[bool] = []
        self.held = None  # If this is a list, chunks wait in it until the test decodes them.
        self.port.deliver = self._deliver

    def _deliver(self, peer: str, chunk: EncodedChunk) -> None:
        if self.held is None:
            self.decode(peer, chunk)
        else:
            self.held.append((peer, chunk))

    def decode(self, peer: str, chunk: EncodedChunk) -> None:
        try:
            self.delivered.append((peer, chunk.header, bytes(chunk.decode())))
            self.authenticated.append(chunk.is_authenticated)
        except WireError as error:
            chunk.on_invalid(error)

    def receive(self, *parts: bytes) -> None:
        self.port.on_message([zmq.Frame(part) for part in parts])

    def send(self, number: int, chunk: AesChunk = ENCRYPTED, peer: str = ONE) -> None:
        self.receive(self.keys[peer].seal(number, chunk), chunk.payload)


@plaintext_and_encrypted
def test_replayed_chunk_is_delivered_once(clear: bool) -> None:
    receiver = Receiver(clear=clear)
    for _ in range(3):
        for peer in (ONE, TWO):  # Two machines may hold the same bytes. Each one is credited.
            receiver.send(0, PLAINTEXT if clear else ENCRYPTED, peer)
    assert receiver.delivered == [(ONE, CHUNK, PAYLOAD), (TWO, CHUNK, PAYLOAD)]
    assert receiver.authenticated == [not clear] * 2
    assert (receiver.port.num_invalid, receiver.port.num_unauthorized) == (0, 4)


def test_chunks_may_overtake_each_other_but_none_can_be_replayed_later() -> None:
    receiver = Receiver()
    windows = [reversed(range(start, start + REPLAY_WINDOW)) for start in (0, REPLAY_WINDOW)]
    numbers = [3 * number for window in windows for number in window]  # Other receivers get the rest.
    for number in numbers * 2:
        receiver.send(number)
    assert len(receiver.delivered) == len(numbers)
    assert all(len(sender.recent) <= REPLAY_WINDOW for sender in receiver.port._senders.values())


@plaintext_and_encrypted
def test_any_change_to_a_header_is_rejected_and_does_not_use_up_its_number(clear: bool) -> None:
    receiver = Receiver(clear=clear)
    chunk = PLAINTEXT if clear else ENCRYPTED
    frame = receiver.keys[ONE].seal(5, chunk)
    for index in range(len(frame)):
        receiver.receive(frame[:index] + bytes((frame[index] ^ 1,)) + frame[index + 1 :], chunk.payload)
        receiver.receive(frame[:index], chunk.payload)
    receiver.receive(receiver.keys[TWO].id + frame[len(receiver.keys[TWO].id) :], chunk.payload)
    assert receiver.delivered == []
    assert sum(receiver.port.snapshot().values()) == 2 * len(frame) + 1
    receiver.receive(frame, chunk.payload)
    assert receiver.delivered == [(ONE, CHUNK, PAYLOAD)]


def test_tampered_payload_is_rejected_and_the_genuine_one_is_delivered() -> None:
    receiver = Receiver(clear=False)
    payload = bytes(ENCRYPTED.payload)
    tampered = [
        payload[:-1] + bytes((payload[-1] ^ 1,)),
        bytes((payload[0] ^ 1,)) + payload[1:],
        b"",
        payload[:-1],
        Encryption().run(HEAD, PAYLOAD).payload,
        encrypt_chunk(PAYLOAD + b"x", ENCRYPTED.key),
    ]
    for number, wrong in enumerate(tampered, 1):
        receiver.send(number, ENCRYPTED._replace(payload=wrong))
        assert receiver.port.snapshot()["garbage"] == number
        assert receiver.delivered == []
        receiver.send(number)
        assert receiver.delivered == [(ONE, CHUNK, PAYLOAD)]
        receiver.delivered.clear()


def test_header_admits_one_payload_at_a_time() -> None:
    receiver = Receiver(clear=False)
    receiver.held = []
    for _ in range(3):
        receiver.send(0, ENCRYPTED._replace(payload=bytes(len(ENCRYPTED.payload))))
    assert len(receiver.held) == 1


def test_key_is_valid_only_while_its_process_is_authorized() -> None:
    receiver = Receiver()
    receiver.authorized.remove((ONE, "first"))
    receiver.port.link_key(TWO, "first")
    receiver.send(0)
    assert receiver.delivered == []
    receiver.authorized.add((ONE, "first"))
    receiver.send(1)
    assert receiver.delivered == [(ONE, CHUNK, PAYLOAD)]


def test_no_key_is_sent_twice_and_only_unused_ones_are_deleted() -> None:
    """An attacker with a machine's long-term key can repeat its handshake."""
    receiver = Receiver()
    keys = {receiver.keys[ONE].text}
    for number in range(3 * MAX_KEYS_PER_PEER):
        keys.add(receiver.port.link_key(ONE, "first"))
        receiver.send(number)
    receiver.send(0, peer=TWO)
    assert len(keys) == len(receiver.delivered) == 3 * MAX_KEYS_PER_PEER + 1
    assert len(receiver.port._senders) == MAX_KEYS_PER_PEER + 1


@pytest.mark.parametrize(("machines", "senders"), [(3, [ONE, TWO]), (4, [TWO])])
def test_oldest_key_is_deleted_if_too_many_machines_have_one(
    machines: int, senders: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("frogzmq.fabric.daemon.transport.aes_port.MAX_KEYS", 3)
    receiver = Receiver()
    for number in range(machines - 2):
        receiver.port.link_key(f"{number:016x}", "first")
    for peer in (ONE, TWO):
        receiver.send(0, peer=peer)
    assert [peer for peer, _, _ in receiver.delivered] == senders


def test_link_key_is_not_logged() -> None:
    assert LINK_KEY.text not in repr(welcome())


def test_encrypted_chunk_may_be_compressed() -> None:
    receiver = Receiver(clear=False)
    plain = bytes(400)
    head = frames.encode_chunk(CHUNK._replace(size=400), 4)
    receiver.send(0, Encryption().run(head, compress_floats(plain, 4)))
    assert receiver.delivered == [(ONE, CHUNK._replace(size=400), plain)]


def test_plaintext_chunks_are_rejected_unless_enabled() -> None:
    receiver = Receiver(clear=False)
    receiver.send(0, PLAINTEXT)
    assert receiver.delivered == []
    assert (receiver.port.num_invalid, receiver.port.num_unauthorized) == (1, 0)


def test_messages_other_than_chunks_are_counted_as_garbage() -> None:
    receiver = Receiver()
    frame = receiver.keys[ONE].seal(0, PLAINTEXT)
    messages = [(b"",), (b"x", b"x"), (frame,), (frame, PAYLOAD, b""), (frame, PAYLOAD + b"x")]
    for parts in messages:
        receiver.receive(*parts)
    chunks = [
        AesChunk(HEAD[:50], b""),
        AesChunk(HEAD, PAYLOAD, bytes(16)),
        AesChunk(HEAD[:2] + bytes((PROTOCOL + 1,)) + HEAD[3:], PAYLOAD),
        AesChunk(frames.encode_chunk(CHUNK._replace(role=7)), PAYLOAD),
        # A compressed plaintext chunk could expand to many bytes before it has been authenticated.
        AesChunk(frames.encode_chunk(CHUNK._replace(size=400), 4), compress_floats(bytes(400), 4)),
    ]
    for number, chunk in enumerate(chunks, 1):
        receiver.send(number, chunk)
    assert receiver.delivered == []
    assert receiver.port.snapshot()["garbage"] == len(messages) + len(chunks)


def welcome(**identity_fields: object) -> Welcome:
    """Return the sample peer's reply, which has a key if that peer has an AES port."""
    who = IDENTITY.model_copy(update=identity_fields)
    return Welcome(who=who, link_key=LINK_KEY.text if who.bulk_port else "")


def open_message(first: bytes, payload: bytes) -> AesChunk:
    return LINK_KEY.open(SEALED_PREFIX.unpack_from(first)[1], first, payload)


class Sender:
    """An ``AesSender`` without an event loop. ``poll_until`` reads its socket monitors.

    ``modes`` are the enabled modes, by their wire names: "sealed" (encrypted) and "clear" (plaintext).
    """

    def __init__(self, context: zmq.Context, *modes: str) -> None:
        self.drains: dict[zmq.Socket, Callable[[], bool]] = {}
        settings = TransportSettings(aes_chunks="sealed" in modes, plaintext_chunks="clear" in modes)
        sockets: Any = SimpleNamespace(
            context=context, watch=self.drains.__setitem__, unwatch=self.drains.__delitem__
        )
        self.lanes = AesSender(sockets, settings)
        self.lost: list[str] = []
        self.lanes.on_lost = self.lost.append

    def send(self, index: int, payload: bytes = PAYLOAD) -> bool:
        header = CHUNK._replace(index=index, size=len(payload))
        head = frames.encode_chunk(header)
        plaintext = self.lanes.link_status("link")["clear"]
        chunk = AesChunk(head, payload) if plaintext else Encryption().run(head, payload)
        return self.lanes.admit("link", head, plaintext=plaintext) and self.lanes.send("link", chunk)

    def poll_until(self, condition: Callable[[], bool]) -> None:
        def drain_all() -> None:
            time.sleep(0.01)
            for drain in list(self.drains.values()):
                drain()

        wait_until(condition, lambda: f"a change from {self.lanes.link_status('link')}", pause=drain_all)


@pytest.fixture
def context() -> Iterator[zmq.Context]:
    """A ZeroMQ context that accepts only connections addressed to the sample peer."""
    context = zmq.Context()
    authenticator = ThreadAuthenticator(context)
    authenticator.start()
    authenticator.configure_plain(passwords={IDENTITY.peer: "-"})
    yield context
    authenticator.stop()
    context.destroy(linger=0)


def listener(context: zmq.Context) -> zmq.Socket:
    socket = context.socket(zmq.PULL)
    socket.plain_server = True
    socket.rcvhwm = RECV_HWM
    return socket


def linked_sender(
    context: zmq.Context, modes: Sequence[str], **identity_fields: object
) -> tuple[Sender, zmq.Socket]:
    """Return a sender that has completed a handshake with a peer, and that peer's AES port."""
    sender = Sender(context, *modes)
    port = listener(context)
    number = port.bind_to_random_port("tcp://127.0.0.1")
    sender.lanes.add_link("link", "tcp://127.0.0.1:1", welcome(netns="", bulk_port=number, **identity_fields))
    return sender, port


@pytest.mark.integration
@pytest.mark.parametrize("modes", ["clear", "sealed"])
def test_port_is_not_used_before_it_connects_or_after_it_disconnects(
    context: zmq.Context, modes: str
) -> None:
    sender = Sender(context, modes)
    port = listener(context)
    assert not sender.send(0), "the port's address is not known yet"
    number = free_port()
    sender.lanes.add_link("link", "tcp://127.0.0.1:1", welcome(netns="", bulk_port=number, **{modes: True}))
    assert not sender.send(0), "nothing is listening on the port yet"
    port.bind(f"tcp://127.0.0.1:{number}")
    sender.poll_until(lambda: sender.send(1))
    assert sender.lanes.is_encrypting("link") == (modes == "sealed")
    chunk = open_message(*port.recv_multipart())
    assert chunk.head == frames.encode_chunk(CHUNK._replace(index=1))
    assert (chunk.payload if modes == "clear" else decrypt_chunk(chunk.payload, chunk.key)) == PAYLOAD
    sender.lanes.add_link(
        "link", "tcp://127.0.0.1:1", welcome(netns="", bulk_port=number, **{modes: True})
    )  # A repeated handshake changes nothing.
    assert sender.lanes.link_status("link") == {
        "at": f"tcp://127.0.0.1:{number}",
        "clear": modes == "clear",
        "why": "",
        "failed": False,
    }
    port.close(0)
    sender.poll_until(lambda: bool(sender.lost))
    assert not sender.lanes.is_encrypting("link")
    for _ in range(BASE_ALLOWED_RETRANSMITS + 2):  # Retransmitting lost chunks is not a second failure.
        assert not sender.send(1)
    assert sender.lost == [IDENTITY.peer]
    assert "connection to its AES port was lost" in sender.lanes.link_status("link")["why"]
    assert not sender.drains


@pytest.mark.parametrize(
    ("mine", "theirs"),
    [(("clear", "sealed"), ["sealed"]), (("sealed",), ["clear", "sealed"]), (("sealed",), ["sealed"])],
)
def test_plaintext_is_used_only_if_both_machines_enable_it(
    context: zmq.Context, mine: tuple[str, ...], theirs: list[str]
) -> None:
    sender, port = linked_sender(context, mine, **dict.fromkeys(theirs, True))
    keys = set()
    for index in range(5):
        sender.poll_until(lambda index=index: sender.send(index))
        assert not sender.lanes.admit("link", frames.encode_chunk(CHUNK._replace(index=9)), plaintext=True)
        message = port.recv_multipart()
        assert all(PAYLOAD not in frame and HEAD[8:40] not in frame for frame in message)
        keys.add(open_message(*message).key)
    assert len(keys) == 5, "a key must never be reused"
    port.close(0)


def test_new_link_with_the_same_key_repeats_no_nonce(context: zmq.Context) -> None:
    sender, port = linked_sender(context, ["sealed"], sealed=True)
    number = int(sender.lanes.link_status("link")["at"].rpartition(":")[2])
    prefixes = set()
    for _ in range(3):
        sender.poll_until(lambda: sender.send(0))
        prefixes.add(SEALED_PREFIX.unpack_from(port.recv_multipart()[0]))
        sender.lanes.drop("link")
        sender.lanes.add_link("link", "tcp://127.0.0.1:1", welcome(netns="", bulk_port=number, sealed=True))
    assert len(prefixes) == 3
    port.close(0)


@pytest.mark.parametrize("instance", [IDENTITY.instance, "2-other"])
def test_link_adopts_the_latest_key_of_the_same_process(context: zmq.Context, instance: str) -> None:
    sender, port = linked_sender(context, ["sealed"], sealed=True)
    latest = LinkKey.random()
    trial = Welcome(who=IDENTITY.model_copy(update={"instance": instance}), link_key=latest.text)
    sender.lanes.add_link("trial", "tcp://127.0.0.1:2", trial)
    sender.poll_until(lambda: sender.send(0))
    assert port.recv_multipart()[0].startswith(latest.id if instance == IDENTITY.instance else LINK_KEY.id)
    port.close(0)


def test_retransmits_avoid_the_port_and_too_many_disable_it(context: zmq.Context) -> None:
    sender, port = linked_sender(context, ["clear"], clear=True)
    for index in range(BASE_ALLOWED_RETRANSMITS + 1):
        sender.poll_until(lambda index=index: sender.send(index))
    for index in range(BASE_ALLOWED_RETRANSMITS + 1):
        assert not sender.lost
        assert not sender.send(index)
    assert sender.lost == [IDENTITY.peer]
    assert not sender.send(99)
    port.close(0)


def test_old_successes_do_not_raise_the_retransmit_limit_indefinitely(context: zmq.Context) -> None:
    sender, port = linked_sender(context, ["clear"], clear=True)
    for index in range(3000):
        sender.poll_until(lambda index=index: sender.send(index))
        port.recv_multipart()
    retransmits = 0
    while not sender.lost:
        assert not sender.send(2999 - retransmits)
        retransmits += 1
    assert (
        retransmits
        <= BASE_ALLOWED_RETRANSMITS
        + aes_sender.DECAY_AFTER_CHUNKS // aes_sender.CHUNKS_PER_ALLOWED_RETRANSMIT
        + 1
    )
    port.close(0)


def test_port_of_a_different_peer_rejects_the_connection(context: zmq.Context) -> None:
    sender, port = linked_sender(context, ["sealed"], peer="00000000000000aa", sealed=True)
    assert not sender.send(1)
    sender.poll_until(lambda: "rejected this machine" in str(sender.lanes.link_status("link")["why"]))
    assert not sender.send(1), "the port must not be retried immediately"
    assert not port.poll(0)
    port.close(0)


@needs_tcp_statistics
def test_tcp_timeout_exceeds_the_failure_detection_timeout(context: zmq.Context) -> None:
    """``TCP_USER_TIMEOUT`` also closes the connection if the receiver is alive but its buffers stay full."""
    sender, port = linked_sender(context, ["clear"], clear=True)
    sender.poll_until(lambda: sender.send(0))
    limits = {sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) / 1000 for sock in tcp_sockets()}
    failure_timeout_s = CoreSettings().silent_dead_after_s
    assert min(limits - {0.0}) > failure_timeout_s
    port.close(0)


@pytest.mark.soak
def test_connection_survives_a_receiver_that_does_not_read_for_ten_seconds(context: zmq.Context) -> None:
    sender, port = linked_sender(context, ["clear"], clear=True)
    sender.poll_until(lambda: sender.send(0))
    sent = 1
    chunk = bytes(1 << 20)
    full_at = time.monotonic()

    def stalls() -> bool:
        nonlocal sent, full_at
        if sender.send(sent, chunk):  # This succeeds until all queues along the path are full.
            sent = sent + 1
            full_at = time.monotonic()
        return time.monotonic() > full_at + 10

    sender.poll_until(stalls)
    assert not sender.lost
    for _ in range(sent):
        assert port.poll(1000 * DEADLINE_S)
        port.recv_multipart()
    port.close(0)


@pytest.mark.parametrize(
    ("address", "port", "reason"),
    [
        ("tcp://10.0.0.1:29650", 0, "node-a and this machine do not both support the AES port"),
        ("ipc:///run/v1", 7, "the connection is relayed"),
        ("socks://127.0.0.1:40000/secret", 7, "the connection is relayed"),
        ("tcp://127.0.0.1:40001", 7, "is tunneled"),
        ("tcp://8.8.8.8:29650", 7, "is not a LAN address"),
        ("tcp://[2001:4860:4860::8888]:29650", 7, "is not a LAN address"),
    ],
)
def test_fallback_reason_if_the_port_cannot_be_used(
    context: zmq.Context, address: str, port: int, reason: str
) -> None:
    sender = Sender(context, "sealed")
    endpoint = "via://relay/peer" if "relayed" in reason else "link"
    sender.lanes.add_link(endpoint, address, welcome(bulk_port=port))
    assert not sender.lanes.admit(endpoint, HEAD, plaintext=False)
    assert reason in sender.lanes.link_status(endpoint)["why"]
    assert sender.lanes.link_status(endpoint)["at"] == ""
    assert not sender.drains, "no socket must be created"


@needs_tcp_statistics
def test_port_finds_dead_clients_without_the_heartbeats_that_can_abort_libzmq(context: zmq.Context) -> None:
    watched: dict[zmq.Socket, object] = {}
    sockets: Any = SimpleNamespace(context=context, watch=watched.__setitem__)
    port = Receiver().port
    port.listen(sockets, TransportSettings(bind="127.0.0.1", bulk_port=0))
    (pull,) = watched

    def keepalive_times() -> list[int]:
        return [
            sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
            for sock in tcp_sockets()
            if sock.getsockname()[1] == port.port and sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        ]

    with pull, socket.create_connection(("127.0.0.1", port.port)):
        wait_until(lambda: keepalive_times() == [KEEPALIVE_INTERVAL_S], "keepalive on the connection")
        assert pull.getsockopt(zmq.HEARTBEAT_IVL) == 0
