"""Keeps the name that this peer announces distinct from the names of the machines it knows."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.effects import SendOnLink
from frogzmq.fabric.core.names import announced_name, distinct_names
from frogzmq.fabric.daemon.discovery.known_hosts import POLL_INTERVAL_S, KnownHostsSync
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import Hello

log = logging.getLogger(__name__)


class MachineNames:
    """A ``PeriodicTask`` that adds a suffix to this machine's name while another machine has the same name.

    See ``core.names``.
    """

    def __init__(self, known_hosts: KnownHostsSync) -> None:
        self._known_hosts = known_hosts
        self._driver = known_hosts.driver
        self._core = known_hosts.driver.core
        self._configured_name = self._core.me.name
        self._renamed_at = 0.0
        self._unconfirmed: set[PeerId] = set()  # peers that may still know this machine by its previous name
        self.deadline = 0.0
        self.on_rename: Callable[[str], None]

    def run(self, now: float) -> None:
        self.deadline = now + POLL_INTERVAL_S
        me = self._core.me
        name = announced_name(self._configured_name, me.peer, self._other_names())
        if name == me.name:
            self._repeat_announcement()
            return
        if name == self._configured_name:
            log.info("No other machine is named %s anymore, so this machine uses that name again.", name)
        else:
            log.info(
                "Another machine is also named %s, so this machine is now named %s.",
                self._configured_name,
                name,
            )
        self._driver.execute(self._core.update_identity(me.model_copy(update={"name": name}), now))
        self._renamed_at = now
        self._unconfirmed = set(self._core.peers.contacts)
        self.on_rename(name)

    def _repeat_announcement(self) -> None:
        """After a rename, send ``Hello`` once more to each peer, as soon as that peer has answered.

        A rename usually happens while links to a new machine are being opened. Handshakes with the previous
        name may then be in flight on either connection, and can arrive after the first announcement.
        """
        peers = self._core.peers
        self._unconfirmed &= peers.contacts.keys()
        for peer in list(self._unconfirmed):
            contact = peers.contacts[peer]
            if peers.is_up(peer) and contact.link_active_at > self._renamed_at:
                self._unconfirmed.remove(peer)
                self._driver.execute([SendOnLink(contact.endpoint, Hello(who=self._core.me))])

    def with_current_name(self, me: Identity) -> Identity:
        return me.model_copy(update={"name": self._core.me.name})

    def _other_names(self) -> dict[PeerId, str]:
        """Return the other machines' names: as announced if connected, otherwise from the known hosts."""
        peers = self._core.peers
        names = {peer: contact.who.name for peer, contact in peers.contacts.items()}
        for peer, host in self._known_hosts.hosts.items():
            if peers.is_up(peer):
                continue
            if host.forgotten:
                names.pop(peer, None)
            else:
                names[peer] = host.name
        return names

    def annotate(self, snapshot: dict[str, Any]) -> dict[str, Any]:
        """Add current names, and the keys and their sources, to the machines in a status snapshot.

        Forgotten machines are omitted. ``snapshot["swarm"]`` lists the machines known through gossip.
        """
        swarm = snapshot["swarm"]
        members = swarm.get("members", [])
        names = {row["peer"]: row["name"] for row in members if row["peer"] not in self._known_hosts.hosts}
        names = distinct_names(names | self._other_names() | {self._core.id: self._core.me.name})
        for rows in (snapshot["peers"], members):
            rows[:] = [row for row in rows if not row["peer"] or row["peer"] in names]
            for row in rows:
                row["name"] = names.get(row["peer"], row["name"])
                grant = self._core.authorization.grants.get(row["peer"])
                row["key"] = grant.key if grant else ""
                row["authorized_by"] = str(grant.source) if grant else ""
        return snapshot | {"former_names": list(self._core.hosts.own.other_names)}
