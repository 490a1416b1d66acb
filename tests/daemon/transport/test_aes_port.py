"""Chunks beside the encrypted connection: what the port for them takes, and when a sender uses it."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import zmq
from support.wire_samples import CHUNK, PAYLOAD, WHO
from zmq.auth.thread import ThreadAuthenticator

from frogzmq.core.settings import CoreSettings
from frogzmq.daemon.transport import aes_port
from frogzmq.daemon.transport.aes_port import (
    BASE_ALLOWED_RETRANSMITS,
    RECV_HWM,
    AesPort,
    AesSender,
    decrypt_chunk,
    encrypt_chunk,
)
from frogzmq.daemon.transport.sockets import TransportSettings, tcp_sockets
from frogzmq.errors import VersionMismatch, WireError
from frogzmq.wire import frames
from frogzmq.wire.frames import announce, announce_encrypted, compress_floats, decode_announcement
from frogzmq.wire.messages import PROTOCOL, ChunkHeader

HEAD = frames.encode_chunk(CHUNK)
ONE = "00000000000000aa"
TWO = "00000000000000bb"
NAME = bytes(range(16))
KEY = bytes(range(32))
SEALED = (bytes(encrypt_chunk(PAYLOAD, KEY, HEAD)), announce_encrypted(NAME, KEY, HEAD))
both = pytest.mark.parametrize("clear", [True, False])
"""In the clear, and sealed."""


class Port:
    """A port on a clock of its own, and what it delivered."""

    def __init__(self, *, clear: bool = True) -> None:
        self.now = 100.0
        self.port = AesPort(lambda: self.now, allow_plaintext=clear)
        self.got: list[tuple[str, ChunkHeader, bytes]] = []
        self.port.deliver = lambda peer, header, payload: self.got.append((peer, header, bytes(payload)))

    def arrives(self, *parts: bytes) -> None:
        self.port.on_message([zmq.Frame(part) for part in parts])


@both
@pytest.mark.parametrize("early", [False, True])
def test_a_chunk_counts_once_for_each_vouch_whichever_comes_first(early: bool, clear: bool) -> None:
    here = Port(clear=clear)
    comes, word = ((HEAD, PAYLOAD), announce(HEAD)) if clear else ((NAME, SEALED[0]), SEALED[1])
    for _ in range(3):  # whoever has heard it on the way and repeats it gets nothing from it
        if early:
            here.arrives(*comes)
    here.port.on_announcement(ONE, word)
    for _ in range(3):
        if not early:
            here.arrives(*comes)
    assert here.got == [(ONE, CHUNK, PAYLOAD)]
    here.port.on_announcement(TWO, word)  # two machines may hold the same bytes: each is credited for its own
    assert here.got == [(ONE, CHUNK, PAYLOAD), (TWO, CHUNK, PAYLOAD)]


def test_a_header_that_differs_in_anything_is_not_vouched_for() -> None:
    here = Port()
    here.port.on_announcement(ONE, announce(HEAD))
    others = [
        CHUNK._replace(index=4),
        CHUNK._replace(seq=8),
        CHUNK._replace(done=7),
        CHUNK._replace(gid=bytes(16)),
        CHUNK._replace(digest=bytes(32)),
        CHUNK._replace(descriptor=bytes(8)),
    ]
    for other in others:
        here.arrives(frames.encode_chunk(other), PAYLOAD)
    assert here.got == []
    here.port.run(here.now + aes_port.EARLY_TIMEOUT_S)
    assert here.port.snapshot() == {
        "vouches": 1,
        "early": 0,
        "early_bytes": 0,
        "garbage": 0,
        "unvouched": len(others),
    }


@pytest.mark.parametrize("early", [False, True])
def test_a_sealed_chunk_that_was_changed_is_not_used_and_the_true_one_is(early: bool) -> None:
    here = Port(clear=False)
    payload, word = SEALED
    header = CHUNK._replace(index=4)
    made_up = [
        payload[:-1] + bytes((payload[-1] ^ 1,)),
        bytes((payload[0] ^ 1,)) + payload[1:],
        b"",
        payload[:-1],
        encrypt_chunk(PAYLOAD, KEY, frames.encode_chunk(header)),
        encrypt_chunk(PAYLOAD, bytes(32), HEAD),
        encrypt_chunk(PAYLOAD + b"x", KEY, HEAD),
    ]
    for number, wrong in enumerate(made_up, 1):
        if early:
            here.arrives(NAME, wrong)
            here.port.on_announcement(ONE, word)
        else:
            here.port.on_announcement(ONE, word)
            here.arrives(NAME, wrong)
        assert here.port.snapshot()["garbage"] == number
        assert here.got == []
        here.arrives(NAME, payload)
        assert here.got == [(ONE, CHUNK, PAYLOAD)]
        here.got.clear()
        assert here.port.snapshot()["vouches"] == 0


def test_a_sealed_chunk_may_be_packed() -> None:
    here = Port(clear=False)
    plain = bytes(400)
    head = frames.encode_chunk(CHUNK._replace(size=400), 4)
    payload = compress_floats(plain, 4)
    assert payload is not None
    here.port.on_announcement(ONE, announce_encrypted(NAME, KEY, head))
    here.arrives(NAME, encrypt_chunk(payload, KEY, head))
    assert here.got == [(ONE, CHUNK._replace(size=400), plain)]


def test_who_has_not_asked_for_it_takes_nothing_in_the_clear() -> None:
    here = Port(clear=False)
    here.arrives(HEAD, PAYLOAD)
    with pytest.raises(WireError, match="in the clear"):
        here.port.on_announcement(ONE, announce(HEAD))
    assert here.got == []
    assert here.port.snapshot() == {
        "vouches": 0,
        "early": 0,
        "early_bytes": 0,
        "garbage": 1,
        "unvouched": 0,
    }


def test_anything_but_a_chunk_is_garbage() -> None:
    here = Port()
    hello = frames.MAGIC + bytes((PROTOCOL, 1)) + b"{}"
    later = HEAD[:2] + bytes((PROTOCOL + 1,)) + HEAD[3:]
    garbage = [
        (b"",),
        (hello,),
        (hello, b"x"),
        (HEAD,),
        (HEAD, PAYLOAD, b""),
        (HEAD, PAYLOAD + b"x"),
        (HEAD[:50], b""),
        (later, PAYLOAD),
        (announce(HEAD),),
        (announce(HEAD), PAYLOAD),
        # Packed: a few bytes may open to many, before anybody has vouched for them.
        (frames.encode_chunk(CHUNK._replace(size=400), 4), compress_floats(bytes(400), 4) or b""),
    ]
    for parts in garbage:
        here.arrives(*parts)
    assert here.port.snapshot()["garbage"] == len(garbage)
    assert here.port.snapshot()["early"] == 0
    for frame in (announce(HEAD), SEALED[1]):
        for wrong in (frame[:-1], frame + b"x", b"XX" + frame[2:], frame[:4], b""):
            with pytest.raises(WireError):
                here.port.on_announcement(ONE, wrong)
    with pytest.raises(VersionMismatch):
        here.port.on_announcement(ONE, announce(later))


def test_a_flood_is_bounded_and_does_not_last() -> None:
    here = Port()
    big = bytes(1 << 20)
    for number in range(600):
        payload = big if number < 100 else PAYLOAD
        header = CHUNK._replace(index=number, size=len(payload))
        here.arrives(frames.encode_chunk(header), payload)
        now = here.port.snapshot()
        assert now["early"] <= aes_port.MAX_EARLY_CHUNKS
        assert now["early_bytes"] <= aes_port.MAX_EARLY_BYTES
    for number in range(aes_port.MAX_ANNOUNCED + 100):
        here.port.on_announcement(ONE, announce(frames.encode_chunk(CHUNK._replace(index=1000 + number))))
    assert here.port.snapshot()["vouches"] == aes_port.MAX_ANNOUNCED
    assert here.port.deadline == here.now + aes_port.EARLY_TIMEOUT_S
    here.port.run(here.port.deadline)
    assert here.port.snapshot()["early_bytes"] == 0
    assert here.port.snapshot()["unvouched"] == 600
    assert here.port.deadline == float("inf")


class Sender:
    """Bulk lanes whose monitors are read by ``until``."""

    def __init__(self, context: zmq.Context, *how: str) -> None:
        self.drains: dict[zmq.Socket, Callable[[], bool]] = {}
        settings = TransportSettings(aes_chunks="sealed" in how, plaintext_chunks="clear" in how)
        sockets: Any = SimpleNamespace(
            context=context, watch=self.drains.__setitem__, unwatch=self.drains.__delitem__
        )
        self.lanes = AesSender(sockets, settings)
        self.words: list[bytes] = []
        self.lost: list[str] = []
        self.lanes.on_lost = self.lost.append

    def send(self, index: int, payload: bytes = PAYLOAD) -> bool:
        header = CHUNK._replace(index=index, size=len(payload))
        word = self.lanes.send("link", frames.encode_chunk(header), payload)
        self.words += [word] if word else []
        return bool(word)

    def until(self, what: Callable[[], bool]) -> None:
        until = time.monotonic() + 20
        while not what():
            assert time.monotonic() < until, self.lanes.link_status("link")
            time.sleep(0.01)
            for drain in list(self.drains.values()):
                drain()


@pytest.fixture
def context() -> Iterator[zmq.Context]:
    """With the port of one peer in it."""
    context = zmq.Context()
    gate = ThreadAuthenticator(context)
    gate.start()
    gate.configure_plain(passwords={WHO.peer: "-"})
    yield context
    gate.stop()
    context.destroy(linger=0)


def listener(context: zmq.Context) -> zmq.Socket:
    socket = context.socket(zmq.PULL)
    socket.plain_server = True
    socket.rcvhwm = RECV_HWM
    return socket


def met(context: zmq.Context, how: Sequence[str], **who: object) -> tuple[Sender, zmq.Socket]:
    """A sender that has found a peer, and that peer's port."""
    sender = Sender(context, *how)
    port = listener(context)
    number = port.bind_to_random_port("tcp://127.0.0.1")
    sender.lanes.add_link("link", "tcp://127.0.0.1:1", WHO.model_copy(update={"bulk_port": number, **who}))
    return sender, port


@pytest.mark.parametrize("how", ["clear", "sealed"])
def test_chunks_take_other_ways_until_there_is_a_connection_and_after_it_broke(
    context: zmq.Context, how: str
) -> None:
    sender = Sender(context, how)
    port = listener(context)
    assert not sender.send(0), "nobody has said where"
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        number = taken.getsockname()[1]
        sender.lanes.add_link(
            "link", "tcp://127.0.0.1:1", WHO.model_copy(update={"bulk_port": number, how: True})
        )
        assert not sender.send(0), "nobody listens there yet"
    port.bind(f"tcp://127.0.0.1:{number}")
    sender.until(lambda: sender.send(1))
    name, payload = port.recv_multipart()
    expected = frames.encode_chunk(CHUNK._replace(index=1))
    announcement = decode_announcement(sender.words[0])
    assert (name, announcement.head) == (announcement.name, expected)
    if how == "clear":
        assert (name, payload) == (expected, PAYLOAD)
    else:
        assert len(payload) == len(PAYLOAD) + 16
        assert decrypt_chunk(payload, announcement.key, expected) == PAYLOAD
    sender.lanes.add_link(
        "link", "tcp://127.0.0.1:1", WHO.model_copy(update={"bulk_port": number, how: True})
    )  # once more
    assert sender.lanes.link_status("link") == {
        "at": f"tcp://127.0.0.1:{number}",
        "clear": how == "clear",
        "why": "",
        "failed": False,
    }
    port.close(0)
    sender.until(lambda: bool(sender.lost))
    for _ in range(BASE_ALLOWED_RETRANSMITS + 2):  # what was lost comes again, which is no fault of its own
        assert not sender.send(1)
    assert sender.lost == [WHO.peer]
    assert "broke" in sender.lanes.link_status("link")["why"]
    assert not sender.drains


@pytest.mark.parametrize(
    ("mine", "theirs"),
    [(("clear", "sealed"), ["sealed"]), (("sealed",), ["clear", "sealed"]), (("sealed",), ["sealed"])],
)
def test_unless_both_machines_say_so_nothing_leaves_in_the_clear(
    context: zmq.Context, mine: tuple[str, ...], theirs: list[str]
) -> None:
    sender, port = met(context, mine, **dict.fromkeys(theirs, True))
    for index in range(5):
        sender.until(lambda index=index: sender.send(index))
        assert all(PAYLOAD not in frame and HEAD[8:40] not in frame for frame in port.recv_multipart())
    keys = {decode_announcement(word).key for word in sender.words}
    assert len(keys) == 5, "no key is used twice"
    port.close(0)


def test_what_is_sent_again_takes_another_way_and_soon_everything(context: zmq.Context) -> None:
    sender, port = met(context, ["clear"], clear=True)
    for index in range(BASE_ALLOWED_RETRANSMITS + 1):
        sender.until(lambda index=index: sender.send(index))
    for index in range(BASE_ALLOWED_RETRANSMITS + 1):
        assert not sender.lost
        assert not sender.send(index)
    assert sender.lost == [WHO.peer]
    assert not sender.send(99)
    port.close(0)


def test_what_went_well_long_ago_does_not_excuse_what_goes_wrong_now(context: zmq.Context) -> None:
    sender, port = met(context, ["clear"], clear=True)
    for index in range(3000):
        sender.until(lambda index=index: sender.send(index))
        port.recv_multipart()
    repeats = 0
    while not sender.lost:
        assert not sender.send(2999 - repeats)
        repeats += 1
    assert (
        repeats
        <= BASE_ALLOWED_RETRANSMITS
        + aes_port.DECAY_AFTER_CHUNKS // aes_port.CHUNKS_PER_ALLOWED_RETRANSMIT
        + 1
    )
    port.close(0)


def test_the_port_of_another_peer_takes_nothing(context: zmq.Context) -> None:
    sender, port = met(context, ["sealed"], peer="00000000000000aa", sealed=True)
    assert not sender.send(1)
    sender.until(lambda: "takes nothing" in str(sender.lanes.link_status("link")["why"]))
    assert not sender.send(1), "it is not tried again soon"
    assert not port.poll(0)
    port.close(0)


def test_a_receiver_may_be_full_for_longer_than_a_machine_is_waited_for(context: zmq.Context) -> None:
    """The kernel's patience with what is not taken ends by ``TCP_USER_TIMEOUT``, full receivers included."""
    sender, port = met(context, ["clear"], clear=True)
    sender.until(lambda: sender.send(0))
    limits = {sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) / 1000 for sock in tcp_sockets()}
    patience = CoreSettings().silent_dead_after_s
    assert min(limits - {0.0}) > patience
    port.close(0)


@pytest.mark.soak
def test_a_connection_outlives_a_receiver_that_takes_nothing_for_ten_seconds(context: zmq.Context) -> None:
    sender, port = met(context, ["clear"], clear=True)
    sender.until(lambda: sender.send(0))
    sent = 1
    chunk = bytes(1 << 20)
    full_at = time.monotonic()

    def stalls() -> bool:
        nonlocal sent, full_at
        if sender.send(sent, chunk):  # until every queue on the way is full
            sent = sent + 1
            full_at = time.monotonic()
        return time.monotonic() > full_at + 10

    sender.until(stalls)
    assert not sender.lost
    for _ in range(sent):
        assert port.poll(10_000)
        port.recv_multipart()
    port.close(0)


@pytest.mark.parametrize(
    ("at", "port", "why"),
    [
        ("tcp://10.0.0.1:29650", 0, "node-a and this machine have no other way in common"),
        ("ipc:///run/v1", 7, "through another machine"),
        ("tcp://8.8.8.8:29650", 7, "not an address of a local network"),
        ("tcp://[2001:4860:4860::8888]:29650", 7, "not an address of a local network"),
    ],
)
def test_where_chunks_always_take_the_ordinary_connections(
    context: zmq.Context, at: str, port: int, why: str
) -> None:
    sender = Sender(context, "sealed")
    sender.lanes.add_link("link", at, WHO.model_copy(update={"bulk_port": port}))
    assert not sender.send(1)
    assert why in sender.lanes.link_status("link")["why"]
    assert sender.lanes.link_status("link")["at"] == ""
    assert not sender.drains, "no socket was made"
