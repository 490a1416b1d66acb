"""The sockets of one invitation: a port that answers ``Introduction``, and connections to other such ports.

The invitation's key pair is at both ends of each connection. That needs a port of its own, because a
listening socket has one key, and an enrolling machine does not know the other's yet.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import suppress

import zmq

from frogzmq.errors import ConfigError, VersionMismatch, WireError
from frogzmq.fabric.core.events import LinkFailure, LinkFault
from frogzmq.fabric.daemon.transport.link import Credentials, Link
from frogzmq.fabric.daemon.transport.listener import ENROLLMENT_DOMAIN
from frogzmq.fabric.daemon.transport.sockets import apply_limits, bind
from frogzmq.fabric.daemon.transport.transport import Transport
from frogzmq.fabric.keys.keys import KeyPair, peer_id_of
from frogzmq.fabric.wire import frames as codec
from frogzmq.fabric.wire.messages.pairing import Introduction

REQUEST_TIMEOUT_S = 5.0
MAX_REQUESTS = 32  # that are open at a time
TIMED_OUT = LinkFailure("it does not answer")
_QUEUE_MESSAGES = 16


def _decode(frames: list[zmq.Frame]) -> Introduction | LinkFailure:
    try:
        message = codec.decode([frame.bytes for frame in frames])
    except (VersionMismatch, WireError) as error:
        return LinkFailure(str(error))
    return message if isinstance(message, Introduction) else LinkFailure("it sent an unexpected message")


class EnrollmentPort:
    """Exchanges introductions with the machines that have ``keys``.

    Args:
        introduce: Returns this machine's introduction.
        on_request: Called with the introduction of a machine that has connected to this one.
        on_reply: Called with the address that ``ask`` was given, and the outcome.

    Attributes:
        port: The port that it listens on, or 0 before ``listen``.
    """

    def __init__(
        self,
        transport: Transport,
        keys: KeyPair,
        introduce: Callable[[], Introduction],
        on_request: Callable[[Introduction], None],
        on_reply: Callable[[str, Introduction | LinkFailure], None],
    ) -> None:
        self.port = 0
        self._transport = transport
        self._sockets = transport.sockets
        self._keys = keys
        self._introduce = introduce
        self._on_request = on_request
        self._on_reply = on_reply
        self._requests: dict[str, tuple[Link, float]] = {}  # address -> (connection, deadline)
        self._router = router = apply_limits(self._sockets.context.socket(zmq.ROUTER), _QUEUE_MESSAGES)
        router.setsockopt(zmq.CURVE_SERVER, 1)
        router.setsockopt(zmq.CURVE_SECRETKEY, keys.secret.encode())
        router.setsockopt(zmq.ZAP_DOMAIN, ENROLLMENT_DOMAIN)
        transport.allow_list.invitation_keys.append(keys.public)
        self._sockets.watch_messages(router, self._answer, routed=True)

    def listen(self, port: int) -> None:
        """Listen on ``port``. While that is taken, or if it is 0, listen on any other one."""
        if self.port and port in (0, self.port):
            return
        address = self._transport.settings.bind
        self._sockets.mark_dirty(self._router)
        with suppress(ConfigError):
            self.port = bind(self._router, address, "bind", port)
        self.port = self.port or bind(self._router, address, "bind", 0)

    def _answer(self, route: bytes, frames: list[zmq.Frame]) -> None:
        if not frames or frames[0].get("User-Id") != self._keys.public:
            return
        # Answer even another release, which can then report the mismatch.
        self._router.send_multipart([route, codec.encode(self._introduce())], zmq.NOBLOCK)
        request = _decode(frames)
        if isinstance(request, Introduction):
            self._on_request(request)

    def ask(self, address: str, now: float) -> None:
        """Send an introduction to ``address``, unless that is in flight or too many requests are open."""
        if address in self._requests or len(self._requests) >= MAX_REQUESTS:
            return
        public, secret = self._keys
        credentials = Credentials(peer_id_of(public), secrets.token_hex(8), public.encode(), secret.encode())
        try:
            link = Link(self._sockets.context, credentials, address, public, num_lanes=0)
        except zmq.ZMQError as error:
            self._on_reply(address, LinkFailure(str(error.strerror), LinkFault.REFUSED))
            return
        self._requests[address] = link, now + REQUEST_TIMEOUT_S
        link.on_drop = self._sockets.unwatch
        self._sockets.watch(link.monitor, lambda: self._on_link_event(link))
        self._sockets.watch_messages(
            link.control, lambda frame, more: self._finish(address, _decode([frame, *more]))
        )

    def _on_link_event(self, link: Link) -> bool:
        for failure in link.poll_state_changes():
            if failure is not None:
                self._finish(link.endpoint, failure)
                break
            with suppress(zmq.Again):  # the connection has closed again, which is the next event
                link.send(self._sockets.mark_dirty, codec.encode(self._introduce()))
        return False

    def expire_requests(self, now: float) -> None:
        for address, (_, deadline) in list(self._requests.items()):
            if now >= deadline:
                self._finish(address, TIMED_OUT)

    def _finish(self, address: str, outcome: Introduction | LinkFailure) -> None:
        self._requests.pop(address)[0].close()
        self._on_reply(address, outcome)

    def close(self) -> None:
        while self._requests:
            self._requests.popitem()[1][0].close()
        self._transport.allow_list.invitation_keys.remove(self._keys.public)
        self._sockets.unwatch(self._router)
        self._router.close(0)
