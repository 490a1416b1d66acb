"""Connects the known-hosts file to the running peer.

The file decides which machines the peer authorizes and dials, and supplies the records that
``core.gossip.hosts`` replicates. Records that other machines send are written back to the file. They are
accepted only on connections on which the sender has proved that it holds its key.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence

from frogzmq.core.effects import StoreHosts
from frogzmq.core.events import Received
from frogzmq.core.gossip.hosts import merge_records
from frogzmq.daemon.driver import Driver
from frogzmq.daemon.transport.transport import Transport
from frogzmq.errors import ConfigError
from frogzmq.keys.keys import peer_id_of
from frogzmq.keys.known_hosts import Contents, Invite, KnownHost, KnownHosts, clean
from frogzmq.types import PeerId
from frogzmq.wire import limits
from frogzmq.wire.messages import HostRecord, HostRows, Identity, Message, Refuse, TokenJoined

log = logging.getLogger("frogzmq.peer")

POLL_INTERVAL_S = 1.0  # how often the file's modification time is checked (2 us)
SAVE_RETRY_MAX_S = 60.0  # longest backoff while the file cannot be written


class KnownHostsSync:
    """A ``PeriodicTask``. ``fixed``: hosts that the configuration lists, which need no entry in the file."""

    def __init__(
        self, file: KnownHosts, transport: Transport, driver: Driver, fixed: Sequence[KnownHost] = ()
    ) -> None:
        self.file = file
        self.transport = transport
        self.driver = driver
        self.gate = transport.allow_list
        self.deadline = 0.0
        self.hosts: dict[PeerId, KnownHost] = {}  # including denied, revoked and forgotten machines
        self.on_change: Callable[[], None] = lambda: None  # called when names may have changed
        self._fixed = {host.key: host for host in fixed}
        self._contents = Contents()  # as last read
        self._mark: object = self  # equal to no mark, so the first poll reads even if there is no file
        self._expires = math.inf  # Unix time at which the next invitation expires
        self._met: dict[str, tuple[str, list[str]]] = {}
        self._unsaved: dict[str, tuple[HostRecord, str]] = {}
        """Received records that are not in the file, by key, with their origin. They apply all the same."""
        self._save_at = math.inf
        self._save_backoff_s = POLL_INTERVAL_S
        driver.handlers[HostRows] = self._received
        driver.effects[StoreHosts] = self._store

    # ------------------------------------------------------------------ the file
    def run(self, now: float) -> None:
        self.deadline = now + POLL_INTERVAL_S
        self.gate.report()
        if self._met:
            self._note()
        if now >= self._save_at:
            self._save()
        if self._read() or time.time() >= self._expires:
            self._apply()

    def _read(self) -> bool:
        """Read the file if it has changed, and return whether it was read."""
        mark = self.file.mark()
        if mark == self._mark:
            return False
        self._mark = mark
        try:
            self._contents = self.file.read()
        except ConfigError as error:
            log.error("the known machines stay as they were: %s", error)
            return False
        return True

    def _apply(self) -> None:
        """Make the allow-list, the peer table and the replicated table follow the known hosts."""
        rows = {host.key: host.model_copy() for host in (*self._fixed.values(), *self._contents.machines)}
        for key, host in self._fixed.items():
            rows[key].addresses = clean([*rows[key].addresses, *host.addresses])
        for key, (record, how) in self._unsaved.items():
            rows.setdefault(key, KnownHost(key=key, how=how)).merge(record)
        before, self.hosts = self.hosts, {host.peer: host for host in rows.values()}
        self.gate.known = frozenset(key for key, host in rows.items() if host.trusted)
        self.gate.barred = frozenset(key for key, host in rows.items() if host.barred)
        self.gate.revoked = frozenset(key for key, host in rows.items() if host.revoked)
        self._apply_invites(self._contents.invites)
        for peer, host in self.hosts.items():
            if host != before.get(peer):
                self._changed(host, before.get(peer))
        for peer in before.keys() - self.hosts.keys():  # removed from the file by hand
            self._disconnect(before[peer])
        self.on_change()
        records = [host.record() for host in rows.values()]
        denied = {key for key, host in rows.items() if not host.allowed}
        trusted = {peer: host.key for peer, host in self.hosts.items() if host.trusted}
        self.driver.core.hosts.load(records, denied, trusted, self.driver.clock())
        self.driver.stirred = True  # the table may have scheduled an announcement

    def _apply_invites(self, invites: list[Invite]) -> None:
        gate = self.gate
        wall = time.time()
        gate.invited = frozenset(row.key for row in invites if row.until > wall and not row.used_by)
        gate.spent = frozenset(row.key for row in invites) - gate.invited
        self._expires = min((row.until for row in invites if row.key in gate.invited), default=math.inf)

    def _changed(self, host: KnownHost, old: KnownHost | None) -> None:
        if old is None or _standing(old) != _standing(host):
            if host.forgotten and not host.barred:
                self._disconnect(host)
            else:
                self._deny(host.peer, denied=host.barred)
            if old is not None or host.barred:
                log.info("%s is %s now", host.name or host.peer, _standing(host))
        if host.trusted and (old is None or not old.trusted or old.addresses != host.addresses):
            self._know(host, host.addresses)

    def _know(self, host: KnownHost, addresses: list[str]) -> None:
        who = Identity(peer=host.peer, instance="", name=host.name or host.peer, endpoints=[], key=host.key)
        self.driver.carry_out(self.driver.core.know(who, addresses, self.driver.clock()))

    def _deny(self, peer: PeerId, *, denied: bool) -> None:
        self.driver.carry_out(self.driver.core.deny(peer, self.driver.clock(), denied=denied))

    def _disconnect(self, host: KnownHost) -> None:
        """Treat a machine as if it had never been known. A job may still name it."""
        self.gate.allowed.discard(host.key)
        self._deny(host.peer, denied=True)
        self._deny(host.peer, denied=False)

    def allowed(self) -> list[KnownHost]:
        return [host for host in self.hosts.values() if host.trusted]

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

    # ------------------------------------------------------------ other machines
    def met(self, who: Identity, endpoint: str) -> None:
        """A link is up. The name and addresses of a known host are saved at the next poll."""
        if who.key in self.gate.known:
            link = [endpoint] if endpoint not in ("", who.local_endpoint) else []
            self._met[who.key] = (who.name, clean([*link, *who.endpoints]))

    def _note(self) -> None:
        met, self._met = self._met, {}
        news = {
            key: (name, addresses)
            for key, (name, addresses) in met.items()
            if (host := self.hosts.get(peer_id_of(key)))
            and (name != host.name or set(addresses) - set(host.addresses))
        }
        if not news:
            return
        try:
            with self.file.edit() as contents:
                for key, (name, addresses) in news.items():
                    contents.met(key, name, addresses)
        except ConfigError as error:
            log.warning("The names and addresses of known machines could not be saved: %s", error)

    def _received(self, event: Received) -> None:
        if self.transport.has_shown_key(event.route):
            self.driver.carry_out(self.driver.core.handle(event, self.driver.clock()))

    def _store(self, effect: StoreHosts) -> None:
        sender = self.hosts[effect.sender].name or effect.sender
        for record in effect.records:
            peer = peer_id_of(record.key)
            if peer not in self.hosts:
                log.info("%s introduces %s (%s)", sender, record.name or "a machine", peer)
            earlier, how = self._unsaved.get(record.key, (record, f"introduced by {sender}"[:200]))
            self._unsaved[record.key] = merge_records(earlier, record), how
        self._save()
        self._read()
        self._apply()

    def _save(self) -> None:
        """Write received records to the file."""
        self._save_at = math.inf
        saved = []
        try:
            with self.file.edit() as contents:
                for key, (record, how) in self._unsaved.items():
                    # An entry in the file would outlive the host's removal from the configuration.
                    only_configured = key in self._fixed and contents.find(key) is None
                    if record.revocations or record.removals or not only_configured:
                        contents.entry(key, how).merge(record)
                        saved.append(key)
        except ConfigError as error:
            self._save_backoff_s = min(2 * self._save_backoff_s, SAVE_RETRY_MAX_S)
            self._save_at = self.driver.clock() + self._save_backoff_s
            log.warning("Changes to the known machines are in effect, but could not be saved yet: %s", error)
            return
        self._contents = contents
        self._save_backoff_s = POLL_INTERVAL_S
        for key in saved:
            del self._unsaved[key]

    def redeem(self, invitation: str, who: Identity) -> Message:
        """Add the machine that presents an open invitation to the known hosts, and use the invitation up."""
        me = self.driver.core.me
        if peer_id_of(who.key) != who.peer or who.key == me.key:
            text = "that is this machine's own token" if who.key == me.key else "a key that is not its own"
            return Refuse(code="ConfigError", text=text)
        try:
            with self.file.edit() as contents:
                row = next((row for row in contents.invites if row.key == invitation), None)
                if row is None or row.used_by or row.until < time.time():
                    return Refuse(code="ConfigError", text="the invitation was used or has expired")
                known = contents.find(who.key) or KnownHost(key=who.key)
                if who.key in self._unsaved:
                    known.merge(self._unsaved[who.key][0])
                if known.barred:
                    return Refuse(code="ConfigError", text=_denied_text(known, who, me))
                row.used_by = who.key
                contents.allow(who.key, who.name, clean(who.endpoints), "joined with a token")
        except ConfigError as error:
            return Refuse(code="ConfigError", text=limits.clip(str(error)))
        log.info("%s (%s) has joined with an invitation", who.name, who.peer)
        self.run(self.driver.clock())
        return TokenJoined(who=self.driver.core.me)


def _standing(host: KnownHost) -> str:
    if host.barred:
        return "denied on all known machines" if host.revoked else "denied"
    return "forgotten" if host.forgotten else "allowed"


def _denied_text(host: KnownHost, who: Identity, me: Identity) -> str:
    where = "all known machines" if host.revoked else me.name
    return (
        f"{who.name} ({who.peer}) is denied on {where}. Run `{host.allow_command}` on {me.name}, "
        "then join again with the same token."
    )
