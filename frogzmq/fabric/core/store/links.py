"""What the store's protocol needs to know about other machines."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Protocol

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.flow_control import FlowControl
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Effect
from frogzmq.fabric.core.gossip.swim import Membership
from frogzmq.fabric.wire.messages.base import Identity

TRAINING_HOLD_S = 1.0  # training counts as active for this long after its last traffic


class Links(Protocol):
    """The links to other machines. This peer itself always counts as up."""

    me: PeerId
    last_training_at: float  # when training data last arrived or was acknowledged

    def is_up(self, peer: PeerId) -> bool: ...
    def is_connecting(self, peer: PeerId) -> bool: ...
    def neighbors(self) -> list[PeerId]: ...
    def name(self, peer: PeerId) -> str: ...
    def may_see(self, peer: PeerId, digest: str) -> bool: ...
    def may_see_process(self, peer: PeerId, pid: int) -> bool: ...

    def connect(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """Open a link with lanes for chunks, if the machine is known and has no such link."""

    def is_sending(self, peer: PeerId, now: float) -> bool:
        """Whether chunk data is still leaving for ``peer``."""

    def is_training(self, now: float) -> bool:
        """Whether training traffic is using this machine's links."""


class PeerLinks:
    """The ``Links`` of a real peer. ``add_peer`` keeps a link open while the core is busy."""

    def __init__(
        self,
        peers: PeerTable,
        membership: Membership,
        flow_control: FlowControl,
        add_peer: Callable[[Identity, float, list[Effect]], None],
    ) -> None:
        self.me = peers.me.peer
        self.last_training_at = -math.inf
        self._peers = peers
        self._members = membership.members
        self._flow_control = flow_control
        self._add_peer = add_peer

    def is_up(self, peer: PeerId) -> bool:
        return peer == self.me or self._peers.is_up(peer)

    def is_connecting(self, peer: PeerId) -> bool:
        return self._peers.is_up_or_connecting(peer)

    def neighbors(self) -> list[PeerId]:
        return self._peers.reachable()

    def name(self, peer: PeerId) -> str:
        who = self._identity(peer)
        return who.name if who is not None and who.name else peer

    def may_see(self, peer: PeerId, digest: str) -> bool:
        return peer == self.me or self._peers.authorization.may_see(peer, digest)

    def may_see_process(self, peer: PeerId, pid: int) -> bool:
        return self._peers.authorization.may_see_process(peer, pid)

    def connect(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        if peer == self.me or peer in self._peers.denied:
            return
        contact = self._peers.contacts.get(peer)
        if self._peers.is_up_or_connecting(peer):
            if contact is not None and (contact.idle or contact.relaying):
                self._add_peer(contact.who, now, out)
        elif not self._members.is_gone(peer):
            who = self._identity(peer)
            if who is not None and self._peers.may_connect(who):
                self._add_peer(who, now, out)

    def _identity(self, peer: PeerId) -> Identity | None:
        """Return the peer's identity. The table may have newer addresses, and gossip a newer instance."""
        linked = self._peers.identity_of(peer)
        member = self._members.records.get(peer)
        if member is None or member.who is None or self.is_up(peer):
            return linked
        return linked if linked is not None and linked.instance == member.who.instance else member.who

    def is_sending(self, peer: PeerId, now: float) -> bool:
        return self._flow_control.is_progressing(peer, now)

    def is_training(self, now: float) -> bool:
        return now - self.last_training_at < TRAINING_HOLD_S or bool(self._flow_control.undelivered())
