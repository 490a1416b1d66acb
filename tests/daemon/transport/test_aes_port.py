"""The AES port, which carries chunks outside the CURVE connection: what it accepts and when it is used."""

from __future__ import annotations

import socket
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import zmq
from support.ports import free_port
from support.tcp import needs_tcp_statistics
from support.waiting import DEADLINE_S, wait_until
from support.wire_samples import CHUNK, IDENTITY, PAYLOAD
from zmq.auth.thread import ThreadAuthenticator

from frogzmq.core.settings import CoreSettings
from frogzmq.daemon.chunk_receiver import EncodedChunk
from frogzmq.daemon.transport import aes_port, aes_sender
from frogzmq.daemon.transport.aes_chunks import AesChunk, decrypt_chunk, encrypt_chunk
from frogzmq.daemon.transport.aes_port import RECV_HWM, AesPort
from frogzmq.daemon.transport.aes_sender import BASE_ALLOWED_RETRANSMITS, AesSender
from frogzmq.daemon.transport.settings import TransportSettings
from frogzmq.errors import VersionMismatch, WireError
from frogzmq.platform.linux.tcp import tcp_sockets
from frogzmq.wire import frames
from frogzmq.wire.floats import compress_floats
from frogzmq.wire.frames import ChunkHeader, announce, announce_encrypted, decode_announcement
from frogzmq.wire.messages import PROTOCOL

HEAD = frames.encode_chunk(CHUNK)
ONE = "00000000000000aa"
TWO = "00000000000000bb"
NAME = bytes(range(16))
KEY = bytes(range(32))
ENCRYPTED = (bytes(encrypt_chunk(PAYLOAD, KEY, HEAD)), announce_encrypted(NAME, KEY, HEAD))
plaintext_and_encrypted = pytest.mark.parametrize("clear", [True, False])
"""Runs a test with both plaintext and encrypted chunks."""


class Receiver:
    """An ``AesPort`` with a fake clock. Records the chunks that it delivers."""

    def __init__(self, *, clear: bool = True) -> None:
        self.now = 100.0
        self.port = AesPort(lambda: self.now, allow_plaintext=clear)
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


@plaintext_and_encrypted
@pytest.mark.parametrize("early", [False, True])
def test_chunk_is_delivered_once_per_announcement_in_either_arrival_order(early: bool, clear: bool) -> None:
    receiver = Receiver(clear=clear)
    chunk_frames, announcement_frame = (
        ((HEAD, PAYLOAD), announce(HEAD)) if clear else ((NAME, ENCRYPTED[0]), ENCRYPTED[1])
    )
    for _ in range(3):  # A chunk that is captured and replayed is not delivered again.
        if early:
            receiver.receive(*chunk_frames)
    receiver.port.on_announcement(ONE, announcement_frame)
    for _ in range(3):
        if not early:
            receiver.receive(*chunk_frames)
    assert receiver.delivered == [(ONE, CHUNK, PAYLOAD)]
    # Two machines may hold the same bytes. Each one is credited.
    receiver.port.on_announcement(TWO, announcement_frame)
    assert receiver.delivered == [(ONE, CHUNK, PAYLOAD), (TWO, CHUNK, PAYLOAD)]
    assert receiver.authenticated == [not clear] * 2


def test_chunk_whose_header_differs_from_the_announcement_is_not_delivered() -> None:
    receiver = Receiver()
    receiver.port.on_announcement(ONE, announce(HEAD))
    others = [
        CHUNK._replace(index=4),
        CHUNK._replace(seq=8),
        CHUNK._replace(done=7),
        CHUNK._replace(gid=bytes(16)),
        CHUNK._replace(digest=bytes(32)),
        CHUNK._replace(descriptor=bytes(8)),
    ]
    for other in others:
        receiver.receive(frames.encode_chunk(other), PAYLOAD)
    assert receiver.delivered == []
    receiver.port.run(receiver.now + aes_port.EARLY_TIMEOUT_S)
    assert receiver.port.snapshot() == {
        "vouches": 1,
        "early": 0,
        "early_bytes": 0,
        "garbage": 0,
        "unvouched": len(others),
    }


@pytest.mark.parametrize("early", [False, True])
def test_tampered_encrypted_chunk_is_rejected_and_the_genuine_one_is_delivered(early: bool) -> None:
    receiver = Receiver(clear=False)
    payload, announcement_frame = ENCRYPTED
    header = CHUNK._replace(index=4)
    tampered = [
        payload[:-1] + bytes((payload[-1] ^ 1,)),
        bytes((payload[0] ^ 1,)) + payload[1:],
        b"",
        payload[:-1],
        encrypt_chunk(PAYLOAD, KEY, frames.encode_chunk(header)),
        encrypt_chunk(PAYLOAD, bytes(32), HEAD),
        encrypt_chunk(PAYLOAD + b"x", KEY, HEAD),
    ]
    for number, wrong in enumerate(tampered, 1):
        if early:
            receiver.receive(NAME, wrong)
            receiver.port.on_announcement(ONE, announcement_frame)
        else:
            receiver.port.on_announcement(ONE, announcement_frame)
            receiver.receive(NAME, wrong)
        assert receiver.port.snapshot()["garbage"] == number
        assert receiver.delivered == []
        receiver.receive(NAME, payload)
        assert receiver.delivered == [(ONE, CHUNK, PAYLOAD)]
        receiver.delivered.clear()
        assert receiver.port.snapshot()["vouches"] == 0


def test_genuine_chunk_that_arrives_while_a_forged_one_is_being_decrypted_is_delivered_once() -> None:
    receiver = Receiver(clear=False)
    receiver.held = []
    payload, announcement_frame = ENCRYPTED
    receiver.port.on_announcement(ONE, announcement_frame)
    for copy in (bytes(len(payload)), payload, payload):
        receiver.receive(NAME, copy)
    while receiver.held:
        assert len(receiver.held) == 1, "an announcement admits one payload at a time"
        receiver.decode(*receiver.held.pop())
    assert receiver.delivered == [(ONE, CHUNK, PAYLOAD)]
    assert receiver.port.snapshot()["garbage"] == 1


def test_genuine_chunk_is_found_behind_a_full_buffer_of_invalid_early_ones() -> None:
    receiver = Receiver(clear=False)
    depths = set()

    def decode_and_record_depth(peer, chunk):
        depths.add(len(list(traceback.walk_stack(None))))
        receiver.decode(peer, chunk)

    receiver.port.deliver = decode_and_record_depth
    for payload in [bytes(32)] * (aes_port.MAX_EARLY_CHUNKS - 1) + [ENCRYPTED[0]]:
        receiver.receive(NAME, payload)
    receiver.port.on_announcement(ONE, ENCRYPTED[1])
    assert receiver.delivered == [(ONE, CHUNK, PAYLOAD)]
    assert len(depths) <= 2, "the stack must not grow with the number of invalid chunks"


def test_encrypted_chunk_may_be_compressed() -> None:
    receiver = Receiver(clear=False)
    plain = bytes(400)
    head = frames.encode_chunk(CHUNK._replace(size=400), 4)
    payload = compress_floats(plain, 4)
    assert payload is not None
    receiver.port.on_announcement(ONE, announce_encrypted(NAME, KEY, head))
    receiver.receive(NAME, encrypt_chunk(payload, KEY, head))
    assert receiver.delivered == [(ONE, CHUNK._replace(size=400), plain)]


def test_plaintext_chunks_are_rejected_unless_enabled() -> None:
    receiver = Receiver(clear=False)
    receiver.receive(HEAD, PAYLOAD)
    with pytest.raises(WireError, match="plaintext chunk was announced"):
        receiver.port.on_announcement(ONE, announce(HEAD))
    assert receiver.delivered == []
    assert receiver.port.snapshot() == {
        "vouches": 0,
        "early": 0,
        "early_bytes": 0,
        "garbage": 1,
        "unvouched": 0,
    }


def test_messages_other_than_chunks_are_counted_as_garbage() -> None:
    receiver = Receiver()
    hello = frames.MAGIC + bytes((PROTOCOL, 1)) + b"{}"
    newer_version = HEAD[:2] + bytes((PROTOCOL + 1,)) + HEAD[3:]
    garbage = [
        (b"",),
        (hello,),
        (hello, b"x"),
        (HEAD,),
        (HEAD, PAYLOAD, b""),
        (HEAD, PAYLOAD + b"x"),
        (HEAD[:50], b""),
        (newer_version, PAYLOAD),
        (announce(HEAD),),
        (announce(HEAD), PAYLOAD),
        # A compressed plaintext chunk could expand to many bytes before it has been authenticated.
        (frames.encode_chunk(CHUNK._replace(size=400), 4), compress_floats(bytes(400), 4) or b""),
    ]
    for parts in garbage:
        receiver.receive(*parts)
    assert receiver.port.snapshot()["garbage"] == len(garbage)
    assert receiver.port.snapshot()["early"] == 0
    for frame in (announce(HEAD), ENCRYPTED[1]):
        for wrong in (frame[:-1], frame + b"x", b"XX" + frame[2:], frame[:4], b""):
            with pytest.raises(WireError):
                receiver.port.on_announcement(ONE, wrong)
    with pytest.raises(WireError, match="role 7"):
        receiver.port.on_announcement(ONE, announce(frames.encode_chunk(CHUNK._replace(role=7))))
    with pytest.raises(VersionMismatch):
        receiver.port.on_announcement(ONE, announce(newer_version))


def test_unmatched_chunks_and_announcements_are_bounded_and_early_chunks_expire() -> None:
    receiver = Receiver()
    big = bytes(1 << 20)
    for number in range(600):
        payload = big if number < 100 else PAYLOAD
        header = CHUNK._replace(index=number, size=len(payload))
        receiver.receive(frames.encode_chunk(header), payload)
        snapshot = receiver.port.snapshot()
        assert snapshot["early"] <= aes_port.MAX_EARLY_CHUNKS
        assert snapshot["early_bytes"] <= aes_port.MAX_EARLY_BYTES
    for number in range(aes_port.MAX_ANNOUNCED + 100):
        receiver.port.on_announcement(ONE, announce(frames.encode_chunk(CHUNK._replace(index=1000 + number))))
    assert receiver.port.snapshot()["vouches"] == aes_port.MAX_ANNOUNCED
    assert receiver.port.deadline == receiver.now + aes_port.EARLY_TIMEOUT_S
    receiver.port.run(receiver.port.deadline)
    assert receiver.port.snapshot()["early_bytes"] == 0
    assert receiver.port.snapshot()["unvouched"] == 600
    assert receiver.port.deadline == float("inf")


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
        self.announcements: list[bytes] = []
        self.lost: list[str] = []
        self.lanes.on_lost = self.lost.append

    def send(self, index: int, payload: bytes = PAYLOAD) -> bool:
        header = CHUNK._replace(index=index, size=len(payload))
        head = frames.encode_chunk(header)
        plaintext = self.lanes.link_status("link")["clear"]
        chunk = (AesChunk.plaintext if plaintext else AesChunk.encrypted)(head, payload)
        is_sent = self.lanes.admit("link", head, plaintext=plaintext) and self.lanes.send("link", chunk)
        self.announcements += [chunk.announcement] * is_sent
        return is_sent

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
    sender.lanes.add_link(
        "link",
        "tcp://127.0.0.1:1",
        IDENTITY.model_copy(update={"netns": "", "bulk_port": number, **identity_fields}),
    )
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
    sender.lanes.add_link(
        "link",
        "tcp://127.0.0.1:1",
        IDENTITY.model_copy(update={"netns": "", "bulk_port": number, modes: True}),
    )
    assert not sender.send(0), "nothing is listening on the port yet"
    port.bind(f"tcp://127.0.0.1:{number}")
    sender.poll_until(lambda: sender.send(1))
    assert sender.lanes.is_encrypting("link") == (modes == "sealed")
    name, payload = port.recv_multipart()
    expected = frames.encode_chunk(CHUNK._replace(index=1))
    announcement = decode_announcement(sender.announcements[0])
    assert (name, announcement.head) == (announcement.name, expected)
    if modes == "clear":
        assert (name, payload) == (expected, PAYLOAD)
    else:
        assert len(payload) == len(PAYLOAD) + 16
        assert decrypt_chunk(payload, announcement.key, expected) == PAYLOAD
    sender.lanes.add_link(
        "link",
        "tcp://127.0.0.1:1",
        IDENTITY.model_copy(update={"netns": "", "bulk_port": number, modes: True}),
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
    for index in range(5):
        sender.poll_until(lambda index=index: sender.send(index))
        assert not sender.lanes.admit("link", frames.encode_chunk(CHUNK._replace(index=9)), plaintext=True)
        assert all(PAYLOAD not in frame and HEAD[8:40] not in frame for frame in port.recv_multipart())
    keys = {decode_announcement(announcement_frame).key for announcement_frame in sender.announcements}
    assert len(keys) == 5, "a key must never be reused"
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
    sender.lanes.add_link(endpoint, address, IDENTITY.model_copy(update={"bulk_port": port}))
    assert not sender.lanes.admit(endpoint, HEAD, plaintext=False)
    assert reason in sender.lanes.link_status(endpoint)["why"]
    assert sender.lanes.link_status(endpoint)["at"] == ""
    assert not sender.drains, "no socket must be created"
