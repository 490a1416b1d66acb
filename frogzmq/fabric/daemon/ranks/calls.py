"""Connects the ``CallRouter`` to the local processes and the network."""

from __future__ import annotations

import math
from collections.abc import Callable
from importlib import import_module

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core import events
from frogzmq.fabric.core.calls import PEER_ITSELF, CallEffect, CallRouter, OpenLink
from frogzmq.fabric.core.effects import AnswerCall, Effect, Send
from frogzmq.fabric.core.jobs import stopping
from frogzmq.fabric.daemon.driver import EffectHandlers
from frogzmq.fabric.daemon.ranks.server import RankConnection, RequestHandlers
from frogzmq.fabric.daemon.transport.network import PeerNetwork
from frogzmq.fabric.wire.messages.calls import (
    CallReply,
    CallRequest,
    FinishCall,
    IncomingCall,
    Serve,
    StartCall,
)

# A peer imports these on first use. A worker's peer cannot wait, because pip may replace them under it.
_LAZY_MODULES = (
    "frogzmq.fabric.daemon.reuse.receiving",
    "frogzmq.fabric.daemon.reuse.sending",
    "frogzmq.fabric.memory.block_cache",
    "frogzmq.fabric.memory.message_buffers",
    "frogzmq.fabric.memory.op_buffers",
    "frogzmq.fabric.memory.shared_buffer",
    "frogzmq.fabric.store.disk",
    "frogzmq.fabric.wire.published",
)


class CallServer:
    """A ``PeriodicTask`` that carries out the router's effects."""

    def __init__(self, network: PeerNetwork) -> None:
        self.deadline = math.inf
        self._network = network
        self._driver = network.driver
        self._core = network.core
        self._router = CallRouter(self._core.id, self._core.me.instance, self, stopping.SERVICES)
        self._conns: dict[ConnId, RankConnection] = {}
        self.requests: RequestHandlers = dict.fromkeys((Serve, StartCall, FinishCall), self._on_local)
        self.message_handlers = dict.fromkeys((CallRequest, CallReply), self._on_message)
        self.effects: EffectHandlers = {AnswerCall: self._on_own_reply}

    def is_up(self, peer: PeerId) -> bool:
        return self._core.peers.is_up(peer)

    def name_of(self, peer: PeerId) -> str:
        return self._core.peers.name_of(peer) or peer

    def other_protocol(self, peer: PeerId) -> int | None:
        return self._core.peers.other_protocol(peer)

    def may_call(self, peer: PeerId, service: ConnId) -> bool:
        if service == PEER_ITSELF:  # its services check their callers
            return True
        return self._core.authorization.may_see_process(peer, self._conns[service].pid)

    def run(self, now: float) -> None:
        self._apply(self._router.tick)

    def _on_local(self, conn: RankConnection, message: Serve | StartCall | FinishCall) -> None:
        self._conns[conn.id] = conn
        if isinstance(message, Serve):
            for name in _LAZY_MODULES:
                import_module(name)
            self._apply(lambda now, out: self._router.serve(conn.id, message, out))
        elif isinstance(message, StartCall):
            self._apply(lambda now, out: self._router.start(conn.id, message, now, out))
        else:
            self._apply(lambda now, out: self._router.finish(conn.id, message, now, out))

    def _on_own_reply(self, effect: AnswerCall) -> None:
        self._apply(lambda now, out: self._router.finish(PEER_ITSELF, effect.reply, now, out))

    def on_disconnect(self, conn: RankConnection) -> None:
        if self._conns.pop(conn.id, None) is not None:
            self._apply(lambda now, out: self._router.on_disconnected(conn.id, now, out))

    def _on_message(self, event: events.Received) -> None:
        message = event.message
        if isinstance(message, CallRequest):
            self._apply(
                lambda now, out: self._router.on_request(event.peer, event.instance, message, now, out)
            )
        elif isinstance(message, CallReply):
            self._apply(lambda now, out: self._router.on_reply(event.peer, message, out))

    def on_link_change(self, event: events.PeerUp | events.PeerDown) -> None:
        if isinstance(event, events.PeerUp):
            self._apply(lambda now, out: self._router.on_peer_up(event.peer, now, out))
        else:
            self._apply(lambda now, out: self._router.on_peer_down(event.peer, event.reason, out))

    def _apply(self, step: Callable[[float, list[CallEffect]], None]) -> None:
        now = self._driver.clock()
        out: list[CallEffect] = []
        step(now, out)
        self.deadline = self._router.deadline
        for effect in out:
            if isinstance(effect, OpenLink):
                self._open_link(effect.peer, now)
            elif isinstance(effect, Send):
                # If a reply finds no link yet, the retransmitted request triggers it again.
                if not self.is_up(effect.peer):
                    self._open_link(effect.peer, now)
                self._network.transport.send(effect.peer, effect.message)
            elif effect.conn == PEER_ITSELF and isinstance(effect.message, IncomingCall):
                self._driver.feed(effect.message)
            elif effect.conn in self._conns:
                self._conns[effect.conn].send_json(effect.message)

    def _open_link(self, peer: PeerId, now: float) -> None:
        out: list[Effect] = []
        self._core.membership.keep_link(peer, now, out)
        self._driver.execute(self._core.apply_flow_control(out))
