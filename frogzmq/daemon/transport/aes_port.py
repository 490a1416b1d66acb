"""Large chunks between machines of a local network: AES-GCM on a port of its own.

ZeroMQ's encryption has no use for the processor's AES instructions, and on a fast LAN it is the limit. So
large chunks may come by a port that neither encrypts nor knows who calls. They are sealed with AES-256-GCM,
or in the clear where both machines say ``secrecy = "control"``. What is taken there is a chunk and nothing
else, and only if a known machine has *announced* it on its encrypted connection: sent the chunk's header, and
the key where it is sealed. The header has the digest that the bytes must match, so it does not matter who
brought them.
"""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import zmq

from frogzmq.addresses import BULK_PORT, is_near, tcp_endpoint
from frogzmq.core.connections.contact import RETURN, host_of
from frogzmq.daemon.transport.sockets import (
    AND_MORE,
    Sockets,
    TransportSettings,
    ZmqSocket,
    bind,
    bounded,
    first,
    monitored,
    readable,
)
from frogzmq.errors import VersionMismatch, WireError
from frogzmq.types import PeerId
from frogzmq.wire import frames as codec
from frogzmq.wire import limits
from frogzmq.wire.frames import KEY_BYTES, NAME_BYTES, ChunkAnnouncement
from frogzmq.wire.messages import CHUNK_KIND, ChunkHeader, Identity

log = logging.getLogger("frogzmq.fabric")

NONCE = bytes(12)  # the same each time, because no key is used twice
TAG_BYTES = 16


@cache
def is_fast() -> bool:
    """Whether this processor has instructions for AES; without, sealing would be the slower way."""
    try:
        with open("/proc/cpuinfo", encoding="utf-8", errors="replace") as lines:
            words = next((line for line in lines if line.lower().startswith(("flags", "features"))), "")
    except OSError:
        return False
    return "aes" in words.split()  # on x86 and on ARM


# Both are imported for the first chunk that needs them: a peer that only knows others does without.
def sealed(payload: Any, key: bytes, head: bytes) -> memoryview:
    """``payload`` for whoever has ``key``, which must be a new one; ``head`` is bound to it."""
    import numpy as np
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    out = np.empty(len(payload) + TAG_BYTES, np.uint8).data  # zeroed, it would take half as long again
    AESGCM(key).encrypt_into(NONCE, payload, head, out)
    return out


def opened(payload: Any, key: bytes, head: bytes) -> memoryview:
    """The reverse; ``WireError`` where anything was changed."""
    import numpy as np
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    if len(payload) < TAG_BYTES:
        raise WireError(f"a sealed chunk of {len(payload)} bytes")
    out = np.empty(len(payload) - TAG_BYTES, np.uint8).data
    try:
        AESGCM(key).decrypt_into(NONCE, payload, head, out)
    except InvalidTag:
        raise WireError("a sealed chunk was changed on its way") from None
    return out


MAX_ANNOUNCED = 1 << 14  # that have not come: 0.5 KB each, and a machine has 1,024 under way at most
MAX_EARLY = 256
MAX_EARLY_BYTES = 32 << 20
EARLY_S = 10.0  # how long a chunk waits for its announcement, which is small and left at the same moment
AES_DOMAIN = b"chunks"  # ZAP domain: callers have no key here, but an address (see ``AllowList``)
WAITING_CHUNKS = 16  # chunks of one caller that wait in ZeroMQ: the rest waits at the sender's end
# then others get their turn; a message may have any number
CHUNKS_AT_ONCE = 8
FRAMES_AT_ONCE = 1024
# between signs of life, and when who gives none is cut off
PULSE_MS = 10_000
PULSELESS_MS = 30_000


class AesPort:
    """Brings chunks and their announcements together; ``deliver`` takes what has both. A ``PeriodicTask``.

    The socket is a PULL: it has no way to answer and no names of callers that somebody could take. What came
    before its announcement waits here, bounded in number, bytes and time; what is dropped is asked for again
    like any lost chunk. ``clear``: whether chunks may come in the clear.
    """

    def __init__(self, clock: Callable[[], float], *, clear: bool) -> None:
        self._clock = clock
        self._clear = clear
        self.port = 0  # 0: this peer has none
        self.deliver: Callable[[PeerId, ChunkHeader, memoryview], None] = lambda peer, header, payload: None
        self.deadline = math.inf
        self.garbage = self.unannounced = 0  # no chunks, or changed ones; and chunks not announced in time
        self._expected: dict[bytes, list[tuple[str, ChunkAnnouncement]]] = {}
        """Frame 1 -> who has announced it, once for each copy that is to come."""
        self._count = 0  # of these
        self._early: deque[tuple[float, bytes, memoryview]] = deque()
        self._early_bytes = 0
        self._unfinished: list[zmq.Frame] = []  # what has been read of a message

    def listen(self, sockets: Sockets, settings: TransportSettings) -> None:
        socket = bounded(sockets.context.socket(zmq.PULL), WAITING_CHUNKS)
        socket.setsockopt(zmq.MAXMSGSIZE, limits.CHUNK_BYTES + TAG_BYTES)
        socket.setsockopt(zmq.HEARTBEAT_IVL, PULSE_MS)
        socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, PULSELESS_MS)
        socket.setsockopt(zmq.PLAIN_SERVER, 1)  # callers say whom they expect here
        socket.setsockopt(zmq.ZAP_DOMAIN, AES_DOMAIN)
        ports = [BULK_PORT, 0] if settings.bulk_port is None else [settings.bulk_port]
        self.port = bind(socket, settings.bind, "bulk_port", *ports)
        sockets.watch(socket, lambda: self._drain(socket))
        if self._clear:
            log.warning(
                "secrecy is 'control': between this machine and those of its local network that have the "
                "same setting, large chunks travel in the clear (port %d): others can read them, but not "
                "change them",
                self.port,
            )

    def _drain(self, socket: ZmqSocket) -> bool:
        chunks = 0
        for _ in range(FRAMES_AT_ONCE):
            if not readable(socket):
                return False
            try:
                frame = socket.recv(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                return False
            if len(self._unfinished) <= limits.FRAMES:
                self._unfinished.append(frame)
            if not frame.more:
                parts, self._unfinished = self._unfinished, []
                self.arrived(parts)
                chunks += 1
                if chunks == CHUNKS_AT_ONCE:
                    break
        return True

    def announced(self, peer: str, frame: bytes) -> None:
        """``peer`` announces a chunk, on a connection that is its own. Raises as ``codec.decode``."""
        chunk = codec.announced(frame)
        if not chunk.key and not self._clear:
            raise WireError("a chunk in the clear, which this machine does not take")
        for early in [early for early in self._early if early[1] == chunk.name]:
            self._early.remove(early)
            self._early_bytes -= len(early[2])
            if self._take(peer, chunk, early[2]):
                return
        self._expected.setdefault(chunk.name, []).append((peer, chunk))
        self._count += 1
        if self._count > MAX_ANNOUNCED:
            self._count -= len(self._expected.pop(next(iter(self._expected))))

    def arrived(self, parts: list[zmq.Frame]) -> None:
        name = parts[0].bytes
        if len(parts) != 2 or not (len(name) == NAME_BYTES or (self._clear and _is_chunk(name, parts[1]))):
            self.garbage += 1
            return
        payload = parts[1].buffer
        expected = self._expected.get(name)
        if expected:
            if self._take(*expected[0], payload):  # else somebody has made it up: the true one may still come
                del expected[0]
                self._count -= 1
            if not expected:
                del self._expected[name]
            return
        self._early.append((self._clock(), name, payload))
        self._early_bytes += len(payload)
        while len(self._early) > MAX_EARLY or self._early_bytes > MAX_EARLY_BYTES:
            self._drop()
        self.deadline = self._early[0][0] + EARLY_S if self._early else math.inf

    def _take(self, peer: str, announcement: ChunkAnnouncement, payload: memoryview) -> bool:
        """False: it is not the one that was announced."""
        try:
            head = announcement.head
            key = announcement.key
            chunk = codec.decode([head, opened(payload, key, head) if key else payload])
        except WireError:
            self.garbage += 1
            return False
        assert isinstance(chunk, codec.ChunkFrame)
        self.deliver(PeerId(peer), chunk.header, memoryview(chunk.payload))
        return True

    def _drop(self) -> None:
        self._early_bytes -= len(self._early.popleft()[2])
        self.unannounced += 1

    def run(self, now: float) -> None:
        """Drop what nobody has announced."""
        while self._early and now >= self._early[0][0] + EARLY_S:
            self._drop()
        self.deadline = self._early[0][0] + EARLY_S if self._early else math.inf

    def snapshot(self) -> dict[str, int]:
        return {
            "vouches": self._count,
            "early": len(self._early),
            "early_bytes": self._early_bytes,
            "garbage": self.garbage,
            "unvouched": self.unannounced,
        }


def _is_chunk(head: bytes, payload: zmq.Frame) -> bool:
    """Whether these are a chunk in the clear: not a packed one, of which a few bytes may open to many."""
    if head[3:4] != bytes((CHUNK_KIND,)) or codec.is_packed(head):
        return False
    try:
        codec.decode([head, payload.buffer])
    except (VersionMismatch, WireError):
        return False
    return True


AHEAD = 16  # chunks that wait for one connection, sealed copies; those beyond take the encrypted ones
# how long those are used after a failure: twice as long each time
REST_S = 30.0
MAX_REST_S = 600.0
# 4 chunks, and one in 16, may be repeated before that is one
MAX_REPEATS = 4
REPEATS_PER = 16
LATELY = 256  # chunks after which what went before counts half
REMEMBERED = 1024  # chunks of which a repeat is seen as such: as many as can be under way
SILENT_MS = 30_000
"""The kernel gives a connection up when nothing was taken for so long. It also counts the time in which a
receiver is full or stopped, so this is longer than any machine is waited for (``silent_dead_after_s``)."""
TELL_AFTER_S = 3.0

UNTRIED = "none was sent yet"


@dataclass(slots=True)
class AesLink:
    """The connections for such chunks to one peer; ``at`` is its port for them, or empty."""

    peer: str
    name: str
    at: str
    clear: bool = False  # whether they travel in the clear
    why: str = UNTRIED  # why chunks take the encrypted connections; empty: they do not
    socket: ZmqSocket | None = None
    monitor: ZmqSocket | None = None
    opened: float = 0.0
    count: int = 0  # chunks sent since it was opened, the latest ones at least
    again: int = 0  # ... and those that had to be repeated
    rest_s: float = REST_S
    rest_until: float = 0.0
    sent: dict[bytes, bool] = field(default_factory=dict)  # chunk -> whether it was repeated


class AesSender:
    """Sends large chunks beside the encrypted connections, while that works; links by their endpoints.

    Nothing depends on it: a chunk that cannot leave so at once takes an encrypted connection, and so does
    every one that has to be sent again. Where a connection breaks, or many chunks have to be repeated
    (somebody changes them on the way, or a firewall has begun to swallow them), all take those for a while.
    ``on_lost`` is told of a peer when chunks that are under way to it may never arrive.
    """

    def __init__(self, sockets: Sockets, settings: TransportSettings) -> None:
        self._sockets = sockets
        self._settings = settings
        self._links: dict[str, AesLink] = {}
        self.on_lost: Callable[[str], None] = lambda peer: None

    def found(self, endpoint: str, at: str, who: Identity) -> None:
        """The link to ``endpoint`` (address ``at``) is encrypted, and ``who`` has answered there."""
        host = host_of(at)
        link = AesLink(who.peer, who.name, "", self._settings.clear and who.clear)
        if not who.bulk_port or not (link.clear or (self._settings.sealed and who.sealed)):
            link.why = f"{who.name} and this machine have no other way in common"
        elif not at.startswith("tcp://"):
            link.why = "it is reached through another machine"
        elif not is_near(host):
            link.why = f"{host} is not an address of a local network"
        else:
            link.at = tcp_endpoint(host, who.bulk_port)
        old = self._links.get(endpoint)
        known = old is not None and (old.peer, old.at, old.clear) == (link.peer, link.at, link.clear)
        if not known:  # else it was only greeted again
            self.drop(endpoint)
            self._links[endpoint] = link

    def drop(self, endpoint: str) -> None:
        link = self._links.pop(endpoint, None)
        if link is not None:
            self._shut(link)

    def send(self, endpoint: str, head: bytes, payload: Any) -> bytes:
        """Send a chunk if it can leave now, and return its announcement; else it must go otherwise."""
        link = self._links.get(endpoint)
        if link is None or not link.at:
            return b""
        name = head[codec.CHUNK_NAME]
        if name in link.sent:
            self._repeats(link, name)
            return b""
        if link.socket is None and not self._open(link):
            return b""
        assert link.socket is not None
        if not link.socket.poll(0, zmq.POLLOUT):  # before it is sealed for nothing
            self._waits(link)
            return b""
        if link.clear:
            first_frame = head
            announcement = codec.announce(head)
        else:
            first_frame = secrets.token_bytes(NAME_BYTES)
            key = secrets.token_bytes(KEY_BYTES)
            payload = sealed(payload, key, head)
            announcement = codec.announce_sealed(first_frame, key, head)
        try:
            first(link.socket, first_frame, AND_MORE)
            link.socket.send(payload, zmq.NOBLOCK, copy=False)
        except zmq.Again:
            self._waits(link)
            return b""
        self._count(link, name)
        return announcement

    @staticmethod
    def _count(link: AesLink, name: bytes) -> None:
        link.sent[name] = False
        if len(link.sent) > REMEMBERED:
            del link.sent[next(iter(link.sent))]
        link.count += 1
        if link.count >= LATELY:
            link.count = link.count // 2
            link.again = link.again // 2
        if link.why:
            link.why = ""
            how = "in the clear" if link.clear else "sealed"
            log.info("large chunks to %s (%s) go %s, to %s", link.name, link.peer, how, link.at)

    def _repeats(self, link: AesLink, name: bytes) -> None:
        link.again += not link.sent[name]
        link.sent[name] = True
        if link.again > MAX_REPEATS + link.count // REPEATS_PER:
            self._fail(link, "too much of what was sent there did not arrive whole")

    def _open(self, link: AesLink) -> bool:
        now = time.monotonic()
        if now < link.rest_until:
            return False
        link.opened = now
        link.count = 0
        link.again = 0
        try:
            self._connect(link)
        except zmq.ZMQError as error:  # this process has too many open
            self._fail(link, f"cannot connect: {error.strerror}")
        return link.socket is not None

    def _connect(self, link: AesLink) -> None:
        socket = link.socket = bounded(self._sockets.context.socket(zmq.PUSH), AHEAD)
        socket.setsockopt(zmq.IPV6, int("[" in link.at))
        socket.setsockopt(zmq.IMMEDIATE, 1)  # no connection: no queue, so it is known at once
        socket.setsockopt(zmq.RECONNECT_IVL, 500)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 30_000)
        socket.setsockopt(zmq.TCP_MAXRT, SILENT_MS)
        socket.setsockopt(zmq.PLAIN_USERNAME, link.peer.encode())  # or whoever is there refuses us
        socket.setsockopt(zmq.PLAIN_PASSWORD, b"-")
        monitor = socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        monitor.setsockopt(zmq.LINGER, 0)
        self._sockets.watch(monitor, lambda: self._news(link))
        link.monitor = monitor
        for _ in range(self._settings.lanes):
            socket.connect(link.at)

    def _waits(self, link: AesLink) -> None:
        """Nothing can be sent now: there is no connection, or its queue is full."""
        late = time.monotonic() > link.opened + TELL_AFTER_S
        if late and not link.count and not link.why.startswith("no conn"):
            link.why = (
                f"no connection to {link.at}: open that port there (`bulk_port` in its settings changes it)"
            )
            self._tell(link, "")

    def _news(self, link: AesLink) -> bool:
        """A connection has ended: what it carried may be lost. Before the first chunk, it was refused."""
        assert link.monitor is not None
        if any(code == zmq.EVENT_DISCONNECTED for code, _ in monitored(link.monitor)):
            refused = f"whoever is at {link.at} takes nothing from this machine"
            self._fail(link, "the connection there broke" if link.count else refused)
        return False

    def _fail(self, link: AesLink, why: str) -> None:
        self._shut(link)
        link.why = why
        link.rest_until = time.monotonic() + link.rest_s
        self._tell(link, f" for {link.rest_s:.0f} s")
        link.rest_s = min(link.rest_s * 2, MAX_REST_S)
        if link.count:
            self.on_lost(link.peer)

    @staticmethod
    def _tell(link: AesLink, how_long: str) -> None:
        level = logging.WARNING if link.clear else logging.INFO  # who has not asked for it need not care
        log.log(level, "large chunks to %s take the slower connections%s: %s", link.name, how_long, link.why)

    def _shut(self, link: AesLink) -> None:
        # What waits in the queue may point at arena bytes that will be reused: it goes with it.
        if link.socket is not None:
            link.socket.disable_monitor()
            if link.monitor is not None:
                self._sockets.unwatch(link.monitor)
                link.monitor.close(0)
            link.socket.close(0)
        link.socket = link.monitor = None
        link.sent.clear()  # its repeats say nothing about the next connection

    def row(self, endpoint: str) -> dict[str, str | bool]:
        """For people: where that link's large chunks go, whether in the clear, and ``why`` not, if so."""
        link = self._links.get(endpoint)
        if link is None:
            called = endpoint.startswith(RETURN)
            why = "its own connection to this machine is used" if called else "there is no encrypted link"
            return {"at": "", "clear": False, "why": why, "failed": False}
        return {"at": link.at, "clear": link.clear, "why": link.why, "failed": link.why not in ("", UNTRIED)}
