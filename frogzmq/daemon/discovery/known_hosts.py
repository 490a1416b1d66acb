"""Keeps a running peer in step with the file of known hosts, and that with the other machines' files.

A machine lets in and dials its known hosts. Between them the list is a set of records like those of
``core.gossip.record_set``, which never change: who joined one machine is known to all soon, also to those
that were off at that time. Only known hosts are believed, and only on connections where they have shown their
key.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence

from blake3 import blake3

from frogzmq.core.events import Received
from frogzmq.core.gossip.record_set import RecordSet
from frogzmq.daemon.driver import Driver
from frogzmq.daemon.transport.transport import Transport
from frogzmq.errors import ConfigError
from frogzmq.keys.keys import peer_id_of
from frogzmq.keys.known_hosts import MAX_MACHINES, Invite, KnownHost, KnownHosts, clean
from frogzmq.types import PeerId
from frogzmq.wire import limits
from frogzmq.wire.messages import HostRecord, Identity, Introduce, Message, Refuse, TokenJoined

log = logging.getLogger("frogzmq.peer")

LOOK_S = 1.0  # how often the file's date is looked at (2 us); commands wait for nothing
_NAME_CHARS = 64


class KnownHostsSync:
    """``fixed``: hosts that are known by the configuration, whatever the file says."""

    def __init__(
        self, file: KnownHosts, transport: Transport, driver: Driver, fixed: Sequence[KnownHost] = ()
    ) -> None:
        self.file, self.transport, self.driver, self.fixed = file, transport, driver, fixed
        self.gate = transport.allow_list
        self.deadline = 0.0
        self.hosts: RecordSet[str, KnownHost] = RecordSet(MAX_MACHINES, lambda _: 0)
        """By key; those that were denied, too, so that nobody's word brings them back."""
        self.digest = ""
        self._mark: object = self  # like no mark: the first look reads, even where there is no file
        self._expires = float("inf")  # Unix time at which the next invitation ends
        self._met: dict[str, tuple[str, list[str]]] = {}
        self._told: dict[PeerId, str] = {}  # our digest when a peer was last told whom it lacks
        driver.handlers[Introduce] = self.introduced

    # ------------------------------------------------------------------ the file
    def run(self, now: float) -> None:
        self.deadline = now + LOOK_S
        self.gate.report()
        if self._met:
            self._note()
        mark = self.file.mark()
        if mark == self._mark and time.time() < self._expires:
            return
        self._mark = mark
        try:
            contents = self.file.read()
        except ConfigError as error:
            log.error("the known machines stay as they were: %s", error)
            return
        self._follow({host.key: host for host in (*self.fixed, *contents.machines)}, contents.invites)

    def _follow(self, hosts: dict[str, KnownHost], invites: list[Invite]) -> None:
        before, self.hosts.records = self.hosts.records, hosts
        gate, wall = self.gate, time.time()
        gate.known = frozenset(host.key for host in hosts.values() if host.allowed)
        gate.barred = frozenset(hosts) - gate.known
        gate.invited = frozenset(row.key for row in invites if row.until > wall and not row.used_by)
        gate.spent = frozenset(row.key for row in invites) - gate.invited
        self._expires = min((row.until for row in invites if row.key in gate.invited), default=float("inf"))
        for host in hosts.values():
            if host != before.get(host.key):
                self._changed(host, before.get(host.key))
        for key in before.keys() - hosts.keys():  # edited by hand: it is as if they had never been named
            gate.allowed.discard(key)
            self._deny(before[key].peer, denied=True)
            self._deny(before[key].peer, denied=False)
        keys = "\n".join(sorted([self.driver.core.me.key, *gate.known]))
        digest = blake3(keys.encode(), derive_key_context="frogzmq 2026 v1 known machines").hexdigest()
        if digest != self.digest:
            self.digest = digest
            for peer in list(self.transport.attached):
                self._greet(PeerId(peer))

    def _changed(self, host: KnownHost, old: KnownHost | None) -> None:
        if old is None or old.allowed != host.allowed:
            self._deny(host.peer, denied=not host.allowed)
            if old is not None or not host.allowed:
                log.info("%s is %s now", host.name or host.peer, "allowed" if host.allowed else "denied")
        if host.allowed:
            self._know(host, host.addresses)

    def _know(self, host: KnownHost, addresses: list[str]) -> None:
        name = host.name or "a known machine"
        who = Identity(peer=host.peer, instance="", name=name, endpoints=[], key=host.key)
        self.driver.carry_out(self.driver.core.know(who, addresses, self.driver.clock()))

    def _deny(self, peer: PeerId, *, denied: bool) -> None:
        self.driver.carry_out(self.driver.core.deny(peer, self.driver.clock(), denied=denied))

    def allowed(self) -> list[KnownHost]:
        return [host for host in self.hosts.records.values() if host.allowed]

    def sighted(self, peer: PeerId, endpoints: list[str]) -> None:
        """Somebody says that a peer is there now; if it is a known one, try."""
        for host in self.allowed():
            if host.peer == peer:
                log.info("%s may be at %s", host.name or peer, ", ".join(endpoints))
                self._know(host, clean([*endpoints, *host.addresses]))

    def seek(self, endpoints: list[str]) -> None:
        """A local process says that machines of its job are there."""
        if not self.driver.core.me.key:  # without encryption, whoever answers is taken in
            for endpoint in clean(endpoints):
                self.driver.carry_out(self.driver.core.seed(endpoint, self.driver.clock()))
            return
        for host in self.allowed():  # only they can be there
            if not self.driver.core.peers.is_up(host.peer):
                self.sighted(host.peer, endpoints)

    # ---------------------------------------------------------------- the others
    def met(self, who: Identity, endpoint: str) -> None:
        """There is a link to a peer: if it is a known one, its name and addresses are noted soon."""
        if who.key in self.gate.known:
            link = [endpoint] if endpoint not in ("", who.local_endpoint) else []
            self._met[who.key] = (who.name, clean([*link, *who.endpoints]))
            self._told.pop(who.peer, None)
            self._greet(who.peer)

    def _note(self) -> None:
        met, self._met = self._met, {}
        news = {
            key: (name, addresses)
            for key, (name, addresses) in met.items()
            if (host := self.hosts.records.get(key))
            and (not host.name or set(addresses) - set(host.addresses))
        }
        if not news:
            return
        try:
            with self.file.edit() as contents:
                for key, (name, addresses) in news.items():
                    contents.met(key, name, addresses)
        except ConfigError as error:
            log.warning("what known machines say of themselves cannot be kept: %s", error)

    def _greet(self, peer: PeerId) -> None:
        who = self.driver.core.peers.who(peer)
        if self.digest and who is not None and who.key in self.gate.known:
            self.transport.send(peer, Introduce(digest=self.digest))

    def introduced(self, event: Received) -> None:
        message = event.message
        assert isinstance(message, Introduce)
        sender = next((host for host in self.allowed() if host.peer == event.peer), None)
        if sender is None or not self.transport.has_shown_key(event.route):
            return
        lacked, _ = self.hosts.compare({row.key: 0 for row in message.machines})
        me = self.driver.core.me.key
        news = [row for row in message.machines if row.key != me and self.hosts.is_news(row.key, 0)]
        if news:
            self._take_in(news, sender)
        if not message.more and message.digest != self.digest and self._told.get(event.peer) != self.digest:
            self._tell(event.peer, [host for host in lacked if host.allowed and host.peer != event.peer])

    def _take_in(self, news: list[HostRecord], sender: KnownHost) -> None:
        try:
            with self.file.edit() as contents:
                for row in news:
                    name = row.name[:_NAME_CHARS]
                    contents.allow(row.key, name, clean(row.endpoints), f"introduced by {sender.name}"[:200])
                    log.info("%s introduces %s (%s)", sender.name, name or "a machine", peer_id_of(row.key))
        except ConfigError as error:
            log.warning("machines that %s introduces cannot be kept: %s", sender.name, error)
        self.run(self.driver.clock())

    def _tell(self, peer: PeerId, hosts: list[KnownHost]) -> None:
        self._told[peer] = self.digest
        most = limits.INTRODUCED_ENDPOINTS
        rows = [
            HostRecord(key=host.key, name=host.name[:_NAME_CHARS], endpoints=host.addresses[:most])
            for host in hosts
        ]
        for start in range(0, len(rows), limits.INTRODUCED) or (0,):
            part, more = rows[start : start + limits.INTRODUCED], start + limits.INTRODUCED < len(rows)
            self.transport.send(peer, Introduce(digest=self.digest, machines=part, more=more))

    def redeem(self, invitation: str, who: Identity) -> Message:
        """Somebody came with an open invitation: take it in for good, once."""
        me = self.driver.core.me
        if peer_id_of(who.key) != who.peer or who.key == me.key:
            text = "that is this machine's own token" if who.key == me.key else "a key that is not its own"
            return Refuse(code="ConfigError", text=text)
        try:
            with self.file.edit() as contents:
                row = next((row for row in contents.invites if row.key == invitation), None)
                if row is None or row.used_by or row.until < time.time():
                    return Refuse(code="ConfigError", text="the invitation was used or has expired")
                known = contents.find(who.key)
                if known is not None and not known.allowed:
                    return Refuse(code="ConfigError", text=f"{who.name} is denied on {me.name}")
                row.used_by = who.key
                contents.allow(who.key, who.name[:_NAME_CHARS], clean(who.endpoints), "joined with a token")
        except ConfigError as error:
            return Refuse(code="ConfigError", text=limits.clip(str(error)))
        log.info("%s (%s) has joined with an invitation", who.name, who.peer)
        self.run(self.driver.clock())
        return TokenJoined(who=me)
