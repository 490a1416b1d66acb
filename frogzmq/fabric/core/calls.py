"""Routes request/reply calls between processes on different machines.

A process registers a *service* by name with its peer. Any process on a connected machine can then call it.
The peer provides some services itself, as if it were a process with the connection ``PEER_ITSELF``.
Bodies are opaque bytes. The caller's peer retransmits a request until it has a reply, and the receiving peer
recognizes duplicates while the call is running and for a while afterward.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple, Protocol, TypeAlias

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core.connections.contact import other_protocol_text
from frogzmq.fabric.core.effects import Send, SendToProcess
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages import calls

CONNECT_TIMEOUT_S = 5.0  # A call fails if its machine has no link for this long.
FIRST_RETRANSMIT_S = 1.0
MAX_RETRANSMIT_S = 8.0
# How long a reply is kept in case it was lost. A call with a longer timeout may run twice after an outage.
REPLY_RETENTION_S = 120.0
MAX_RETAINED_BYTES = 8 << 20
REPLY_OVERHEAD_BYTES = 512
PEER_ITSELF = ConnId(0)


class OpenLink(NamedTuple):
    """Effect: open a link to a peer, or keep the existing one open."""

    peer: PeerId


CallEffect: TypeAlias = Send | SendToProcess | OpenLink
_CallKey: TypeAlias = tuple[PeerId, str, int]  # the caller's peer, that peer's instance, and the call number


class Links(Protocol):
    """What the router needs to know about other machines."""

    def is_up(self, peer: PeerId) -> bool: ...
    def name_of(self, peer: PeerId) -> str: ...
    def other_protocol(self, peer: PeerId) -> int | None: ...
    def may_call(self, peer: PeerId, service: ConnId) -> bool: ...


@dataclass(slots=True)
class _Outgoing:
    conn: ConnId
    req: int
    peer: PeerId
    request: calls.CallRequest
    expires_at: float
    link_deadline: float  # infinite once the request has been sent
    send_at: float
    interval_s: float = FIRST_RETRANSMIT_S


@dataclass(slots=True)
class _Incoming:
    key: _CallKey
    conn: ConnId
    expires_at: float


class CallRouter:
    """The calls of one peer. Every method appends its effects to ``out``."""

    def __init__(self, me: PeerId, instance: str, links: Links, own_services: Iterable[str] = ()) -> None:
        self._me = me
        self._instance = instance
        self._links = links
        self._services = dict.fromkeys(own_services, PEER_ITSELF)
        self._numbers = count(1)
        self._outgoing: dict[int, _Outgoing] = {}
        self._incoming: dict[int, _Incoming] = {}
        self._replies: dict[_CallKey, tuple[float, calls.CallReply]] = {}  # (expiry, reply), oldest first
        self._retained_bytes = 0

    @property
    def deadline(self) -> float:
        """The time at which ``tick`` must be called next."""
        times = [min(call.expires_at, call.link_deadline, call.send_at) for call in self._outgoing.values()]
        times += [call.expires_at for call in self._incoming.values()]
        if self._replies:
            times.append(next(iter(self._replies.values()))[0])
        return min(times, default=math.inf)

    # ---------------------------------------------------------------- local processes
    def serve(self, conn: ConnId, message: calls.Serve, out: list[CallEffect]) -> None:
        """Register a service, unless another process has it."""
        if self._services.get(message.service, conn) != conn:
            text = f"Another process on this machine already provides {message.service!r}."
        elif len(self._services) >= limits.SERVICES:
            text = f"This machine's peer already has {limits.SERVICES} services."
        else:
            self._services[message.service] = conn
            text = ""
        result = calls.CallResult(req=message.req, code="ConfigError" if text else "", text=text)
        out.append(SendToProcess(conn, result))

    def start(self, conn: ConnId, message: calls.StartCall, now: float, out: list[CallEffect]) -> None:
        number = next(self._numbers)
        request = calls.CallRequest(
            number=number, service=message.service, body=message.body, timeout_s=message.timeout_s
        )
        call = self._outgoing[number] = _Outgoing(
            conn, message.req, message.peer, request, now + message.timeout_s, now + CONNECT_TIMEOUT_S, now
        )
        if len(self._outgoing) > limits.PENDING_CALLS:
            text = f"This machine already has {limits.PENDING_CALLS} calls in flight."
            self._fail(call, "PeerUnreachable", text, out)
        elif call.peer == self._me:
            call.link_deadline = call.send_at = math.inf
            self.on_request(self._me, self._instance, request, now, out)
        else:
            self._transmit(call, now, out)

    def finish(self, conn: ConnId, message: calls.FinishCall, now: float, out: list[CallEffect]) -> None:
        """Pass a service's reply on. A reply to a call that has expired is dropped."""
        call = self._incoming.get(message.req)
        if call is not None and call.conn == conn:
            del self._incoming[message.req]
            self._reply(call.key, message.body, message.code, message.text, now, out)

    def on_disconnected(self, conn: ConnId, now: float, out: list[CallEffect]) -> None:
        self._services = {name: owner for name, owner in self._services.items() if owner != conn}
        self._outgoing = {number: call for number, call in self._outgoing.items() if call.conn != conn}
        for number, call in list(self._incoming.items()):
            if call.conn == conn:
                del self._incoming[number]
                text = f"The process on {self._links.name_of(self._me)} exited before it replied."
                self._reply(call.key, b"", "ServiceUnavailable", text, now, out)

    # ------------------------------------------------------------------- other peers
    def on_request(
        self, peer: PeerId, instance: str, request: calls.CallRequest, now: float, out: list[CallEffect]
    ) -> None:
        key = peer, instance, request.number
        if key in self._replies:
            out.append(Send(peer, self._replies[key][1]))
            return
        if any(call.key == key for call in self._incoming.values()):
            return
        conn = self._services.get(request.service)
        name = self._links.name_of(self._me)
        limit = limits.PENDING_CALLS if conn == PEER_ITSELF else limits.CALLS_PER_CALLER
        if conn is None or not (peer == self._me or self._links.may_call(peer, conn)):
            text = f"No process on {name} provides {request.service!r}."
            self._reply(key, b"", "ServiceUnavailable", text, now, out)
        elif sum(call.key[0] == peer and call.conn == conn for call in self._incoming.values()) >= limit:
            text = f"{name} is already handling {limit} calls from this machine."
            self._reply(key, b"", "PeerUnreachable", text, now, out)
        else:
            number = next(self._numbers)
            self._incoming[number] = _Incoming(key, conn, now + request.timeout_s)
            message = calls.IncomingCall(req=number, peer=peer, service=request.service, body=request.body)
            out.append(SendToProcess(conn, message))

    def on_reply(self, peer: PeerId, reply: calls.CallReply, out: list[CallEffect]) -> None:
        call = self._outgoing.get(reply.number)
        if call is not None and call.peer == peer and reply.instance == self._instance:
            del self._outgoing[reply.number]
            result = calls.CallResult(req=call.req, body=reply.body, code=reply.code, text=reply.text)
            out.append(SendToProcess(call.conn, result))

    def on_peer_up(self, peer: PeerId, now: float, out: list[CallEffect]) -> None:
        for call in self._outgoing.values():
            if call.peer == peer:
                self._transmit(call, now, out)

    def on_peer_down(self, peer: PeerId, reason: str, out: list[CallEffect]) -> None:
        for call in [call for call in self._outgoing.values() if call.peer == peer]:
            if not self._fail_if_other_protocol(call, out):
                self._fail(
                    call, "PeerUnreachable", f"Cannot reach {self._links.name_of(peer)}: {reason}", out
                )

    def tick(self, now: float, out: list[CallEffect]) -> None:
        for call in list(self._outgoing.values()):
            name = self._links.name_of(call.peer)
            if now >= min(call.link_deadline, call.expires_at) and call.link_deadline < math.inf:
                text = f"This machine is not connected to {name}. Check `frogzmq peers`."
                self._fail(call, "PeerUnreachable", text, out)
            elif now >= call.expires_at:
                text = f"{name} did not reply within {call.request.timeout_s:g} s."
                self._fail(call, "DeadlineExceeded", text, out)
            elif now >= call.send_at:
                self._transmit(call, now, out)
        self._incoming = {number: call for number, call in self._incoming.items() if now < call.expires_at}
        self._prune_replies(now)

    # ------------------------------------------------------------------------ helpers
    def _transmit(self, call: _Outgoing, now: float, out: list[CallEffect]) -> None:
        out.append(OpenLink(call.peer))
        call.send_at = now + call.interval_s
        if self._links.is_up(call.peer):
            call.link_deadline = math.inf
            call.interval_s = min(2 * call.interval_s, MAX_RETRANSMIT_S)
            out.append(Send(call.peer, call.request))
        else:
            self._fail_if_other_protocol(call, out)

    def _fail_if_other_protocol(self, call: _Outgoing, out: list[CallEffect]) -> bool:
        protocol = self._links.other_protocol(call.peer)
        if protocol is not None:
            self._fail(call, "VersionMismatch", other_protocol_text(protocol), out)
        return protocol is not None

    def _fail(self, call: _Outgoing, code: str, text: str, out: list[CallEffect]) -> None:
        del self._outgoing[call.request.number]
        out.append(
            SendToProcess(call.conn, calls.CallResult(req=call.req, code=code, text=limits.clip(text)))
        )

    def _reply(
        self, key: _CallKey, body: bytes, code: str, text: str, now: float, out: list[CallEffect]
    ) -> None:
        peer, instance, number = key
        reply = calls.CallReply(number=number, instance=instance, body=body, code=code, text=text)
        if peer == self._me:
            self.on_reply(peer, reply, out)
            return
        self._replies[key] = now + REPLY_RETENTION_S, reply
        self._retained_bytes += len(body) + REPLY_OVERHEAD_BYTES
        self._prune_replies(now)
        out.append(Send(peer, reply))

    def _prune_replies(self, now: float) -> None:
        while self._replies:
            key, (expires_at, reply) = next(iter(self._replies.items()))
            if now < expires_at and self._retained_bytes <= MAX_RETAINED_BYTES:
                return
            del self._replies[key]
            self._retained_bytes -= len(reply.body) + REPLY_OVERHEAD_BYTES
