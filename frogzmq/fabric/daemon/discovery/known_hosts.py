"""Connects the known-hosts file to the running peer.

The file decides which machines the peer authorizes and dials, and supplies the records that
``core.gossip.hosts`` replicates. Records that other machines send are written back to the file. They are
accepted only if the sender has proved its key on that connection.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence

from frogzmq.base.files import file_version
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError
from frogzmq.fabric.core.connections.authorization import Grantor, Source
from frogzmq.fabric.core.connections.contact import host_of, is_loopback
from frogzmq.fabric.core.effects import SaveKnownHosts
from frogzmq.fabric.core.events import Received
from frogzmq.fabric.core.gossip.hosts import merge_records
from frogzmq.fabric.daemon.driver import Driver
from frogzmq.fabric.daemon.transport.transport import Transport
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.keys.known_hosts import Invite, KnownHost, KnownHosts, KnownHostsData, valid_endpoints
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import Identity, Message
from frogzmq.fabric.wire.messages.connections import Refuse
from frogzmq.fabric.wire.messages.pairing import HostRecord, HostRecords, TokenJoined

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0  # how often the file's modification time is checked (2 us)
SAVE_RETRY_MAX_S = 60.0  # longest backoff while the file cannot be written


class KnownHostsSync:
    """A ``PeriodicTask`` that keeps the running peer and the known-hosts file in sync.

    ``configured`` are the hosts listed in the configuration, which need no entry in the file.
    """

    def __init__(
        self, file: KnownHosts, transport: Transport, driver: Driver, configured: Sequence[KnownHost] = ()
    ) -> None:
        self.file = file
        self.transport = transport
        self.driver = driver
        self.allow_list = transport.allow_list
        self.deadline = 0.0
        self.hosts: dict[PeerId, KnownHost] = {}  # including denied, revoked and forgotten machines
        self.on_change: Callable[[], None] = lambda: None  # called when names may have changed
        self._configured = {host.key: host for host in configured}
        self._tunnels: dict[PeerId, str] = {}  # local endpoints, which are neither saved nor replicated
        self._contents = KnownHostsData()  # as last read
        # The file's version when it was last read. ``self`` is a sentinel that differs from every version, so
        # the first poll reads even if there is no file.
        self._file_version: object = self
        self._next_expiry = math.inf  # Unix time at which the next invite token expires
        # key -> (name, addresses) to save at the next poll
        self._seen_hosts: dict[str, tuple[str, list[str]]] = {}
        self._unsaved: dict[str, tuple[HostRecord, str]] = {}
        """Key -> (record, its origin) for received records that are in effect but are not in the file."""
        self._save_at = math.inf
        self._save_backoff_s = POLL_INTERVAL_S
        self.message_handlers = {HostRecords: self._on_records}
        self.effects = {SaveKnownHosts: self._store}

    # ------------------------------------------------------------------ the file
    def run(self, now: float) -> None:
        self.deadline = now + POLL_INTERVAL_S
        self.allow_list.log_rejections()
        if self._seen_hosts:
            self._save_seen_hosts()
        if now >= self._save_at:
            self._save()
        if self._read() or time.time() >= self._next_expiry:
            self._apply()

    def _read(self) -> bool:
        """Read the file if it has changed, and return whether it was read."""
        version = file_version(self.file.path)
        if version == self._file_version:
            return False
        self._file_version = version
        try:
            self._contents = self.file.read()
        except ConfigError as error:
            log.error(
                "The known hosts could not be reloaded, so the previous list stays in effect: %s", error
            )
            return False
        return True

    def _apply(self) -> None:
        """Update the authorization, the peer table and the replicated table from the known hosts."""
        by_key = {
            host.key: host.model_copy() for host in (*self._configured.values(), *self._contents.machines)
        }
        for key, host in self._configured.items():
            by_key[key].addresses = valid_endpoints([*by_key[key].addresses, *host.addresses])
        for key, (record, origin) in self._unsaved.items():
            by_key.setdefault(key, KnownHost(key=key, how=origin)).merge(record)
        previous, self.hosts = self.hosts, {host.peer: host for host in by_key.values()}
        self._authorize(previous)
        self.allow_list.revoked_keys = frozenset(key for key, host in by_key.items() if host.revoked)
        self._apply_invites(self._contents.invites)
        for peer, host in self.hosts.items():
            if host != previous.get(peer):
                self._on_host_changed(host, previous.get(peer))
        for peer in previous.keys() - self.hosts.keys():  # removed from the file manually
            self._deny(peer, denied=False)
        self.on_change()
        records = [host.record() for host in by_key.values()]
        denied = {key for key, host in by_key.items() if not host.allowed}
        trusted = {peer: host.key for peer, host in self.hosts.items() if host.trusted}
        self.driver.core.hosts.load(records, denied, trusted, self.driver.clock())

    def _authorize(self, previous: dict[PeerId, KnownHost]) -> None:
        """Authorize the trusted hosts. One that was just removed may return only if a new job names it."""
        core, now = self.driver.core, self.driver.clock()
        removed = list(previous.keys() - self.hosts.keys())
        for peer, host in self.hosts.items():
            if host.forgotten and not (peer in previous and previous[peer].forgotten):
                removed.append(peer)
            self._deny(peer, denied=host.blocked)
        trusted = {host.peer: host.key for host in self.trusted_hosts()}
        configured = {peer: key for peer, key in trusted.items() if key in self._configured}
        known = {peer: key for peer, key in trusted.items() if peer not in configured}
        self.driver.execute(core.authorize(Grantor(Source.CONFIGURATION), configured, now))
        self.driver.execute(core.authorize(Grantor(Source.KNOWN_HOST), known, now, removed))

    def _apply_invites(self, invites: list[Invite]) -> None:
        allow_list = self.allow_list
        now = time.time()
        allow_list.open_invite_keys = frozenset(
            invite.key for invite in invites if invite.until > now and not invite.used_by
        )
        allow_list.spent_invite_keys = (
            frozenset(invite.key for invite in invites) - allow_list.open_invite_keys
        )
        self._next_expiry = min(
            (invite.until for invite in invites if invite.key in allow_list.open_invite_keys),
            default=math.inf,
        )

    def _on_host_changed(self, host: KnownHost, old: KnownHost | None) -> None:
        if (host.blocked and old is None) or (old is not None and _status_text(old) != _status_text(host)):
            log.info("Machine %s is now %s.", host.name or host.peer, _status_text(host))
        if host.trusted and (old is None or not old.trusted or old.addresses != host.addresses):
            self._keep_connected(host, host.addresses)

    def _keep_connected(self, host: KnownHost, addresses: list[str]) -> None:
        identity = Identity(
            peer=host.peer, instance="", name=host.name or host.peer, endpoints=[], key=host.key
        )
        if tunnel := self._tunnels.get(host.peer):
            addresses = [*addresses, tunnel]
        self.driver.execute(self.driver.core.add_known_host(identity, addresses, self.driver.clock()))

    def set_tunnel(self, peer: PeerId, endpoint: str) -> None:
        """Also dial ``peer`` at the local end of its SSH tunnel. An empty ``endpoint`` ends that."""
        if endpoint != self._tunnels.get(peer, ""):
            self._tunnels[peer] = endpoint
            if (host := self.hosts.get(peer)) and host.trusted:
                self._keep_connected(host, host.addresses)

    def _deny(self, peer: PeerId, *, denied: bool) -> None:
        if denied != (peer in self.driver.core.authorization.denied):
            self.driver.execute(self.driver.core.deny(peer, self.driver.clock(), denied=denied))

    def trusted_hosts(self) -> list[KnownHost]:
        return [host for host in self.hosts.values() if host.trusted]

    def try_endpoints(self, peer: PeerId, endpoints: list[str]) -> None:
        """Try to reach ``peer`` at the newly reported ``endpoints``. Does nothing unless it is trusted."""
        for host in self.trusted_hosts():
            if host.peer == peer:
                if not self.driver.core.peers.is_up(peer):
                    log.info("Trying to reach %s at %s.", host.name or peer, ", ".join(endpoints))
                self._keep_connected(host, valid_endpoints([*endpoints, *host.addresses]))

    def dial_job_endpoints(self, endpoints: list[str]) -> None:
        """Dial ``endpoints``, at which a local process expects the other machines of its job."""
        if not self.driver.core.me.key:  # Without encryption, any peer that answers is accepted.
            for endpoint in valid_endpoints(endpoints):
                self.driver.execute(self.driver.core.add_seed(endpoint, self.driver.clock()))
            return
        for host in self.trusted_hosts():  # With encryption, only the keys of trusted hosts can be tried.
            if not self.driver.core.peers.is_up(host.peer):
                self.try_endpoints(host.peer, endpoints)

    # ------------------------------------------------------------ other machines
    def on_peer_up(self, identity: Identity, endpoint: str) -> None:
        """Handle a new link. The name and addresses of a known host are saved at the next poll."""
        host = self.hosts.get(identity.peer)
        if host is not None and host.trusted and host.key == identity.key:
            link = [] if is_loopback(host_of(endpoint)) else [endpoint]
            self._seen_hosts[identity.key] = (identity.name, valid_endpoints([*link, *identity.endpoints]))

    def _save_seen_hosts(self) -> None:
        seen, self._seen_hosts = self._seen_hosts, {}
        updates = {
            key: (name, addresses)
            for key, (name, addresses) in seen.items()
            if (host := self.hosts.get(peer_id_of(key)))
            and (name != host.name or set(addresses) - set(host.addresses))
        }
        if not updates:
            return
        try:
            with self.file.edit() as contents:
                for key, (name, addresses) in updates.items():
                    contents.record_announcement(key, name, addresses)
        except ConfigError as error:
            log.warning("The names and addresses of known hosts could not be saved: %s", error)

    def _on_records(self, event: Received) -> None:
        if self.driver.core.authorization.is_enforced:  # otherwise the sender has not proved its key
            self.driver.execute(self.driver.core.handle(event, self.driver.clock()))

    def _store(self, effect: SaveKnownHosts) -> None:
        sender = self.hosts[effect.sender].name or effect.sender
        for record in effect.records:
            peer = peer_id_of(record.key)
            if peer not in self.hosts:
                log.info("%s introduced %s (%s).", sender, record.name or "a machine", peer)
            earlier, origin = self._unsaved.get(record.key, (record, f"introduced by {sender}"[:200]))
            self._unsaved[record.key] = merge_records(earlier, record), origin
        self._save()
        self._read()
        self._apply()

    def _save(self) -> None:
        """Write received records to the file."""
        self._save_at = math.inf
        saved = []
        try:
            with self.file.edit() as contents:
                for key, (record, origin) in self._unsaved.items():
                    # An entry in the file would outlive the host's removal from the configuration.
                    only_configured = key in self._configured and contents.find(key) is None
                    if record.revocations or record.removals or not only_configured:
                        contents.entry(key, origin).merge(record)
                        saved.append(key)
        except ConfigError as error:
            self._save_backoff_s = min(2 * self._save_backoff_s, SAVE_RETRY_MAX_S)
            self._save_at = self.driver.clock() + self._save_backoff_s
            log.warning("Changes to the known hosts are in effect, but could not be saved yet: %s", error)
            return
        self._contents = contents
        self._save_backoff_s = POLL_INTERVAL_S
        for key in saved:
            del self._unsaved[key]

    def redeem(self, invite_key: str, identity: Identity) -> Message:
        """Add a machine with a valid invite token to the known hosts, and mark the token as used.

        Returns the reply for the joining machine.
        """
        me = self.driver.core.me
        if identity.key == me.key:
            return Refuse(code="ConfigError", text="the invite token was created on this same machine")
        if peer_id_of(identity.key) != identity.peer:
            return Refuse(code="ConfigError", text="the joining machine's key does not match its peer id")
        try:
            with self.file.edit() as contents:
                invite = next((invite for invite in contents.invites if invite.key == invite_key), None)
                if invite is None or invite.used_by or invite.until < time.time():
                    return Refuse(code="ConfigError", text="the invite token was already used or has expired")
                known = contents.find(identity.key) or KnownHost(key=identity.key)
                if identity.key in self._unsaved:
                    known.merge(self._unsaved[identity.key][0])
                if known.blocked:
                    return Refuse(code="ConfigError", text=_denied_text(known, identity, me))
                invite.used_by = identity.key
                contents.allow(
                    identity.key, identity.name, valid_endpoints(identity.endpoints), "joined with a token"
                )
        except ConfigError as error:
            return Refuse(code="ConfigError", text=limits.clip(str(error)))
        log.info("Machine %s (%s) joined with an invite token.", identity.name, identity.peer)
        self.run(self.driver.clock())
        return TokenJoined(who=self.driver.core.me)


def _status_text(host: KnownHost) -> str:
    if host.blocked:
        return "denied on all known machines" if host.revoked else "denied"
    return "forgotten" if host.forgotten else "allowed"


def _denied_text(host: KnownHost, joiner: Identity, me: Identity) -> str:
    scope = "all known machines" if host.revoked else me.name
    return (
        f"{joiner.name} ({joiner.peer}) is denied on {scope}. Run `{host.allow_command}` on {me.name}, "
        "then join again with the same token."
    )
