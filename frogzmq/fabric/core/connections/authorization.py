"""Decides which machines may be connected. The peer table and the transport's handshakes both ask here.

Only a ``Source`` authorizes a key. Hearing of a machine through gossip or a job record does not, and neither
does dialing it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from frogzmq.base.compat import StrEnum
from frogzmq.base.types import PeerId
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import Identity


class Source(StrEnum):
    """Why a machine is authorized. If several sources apply, the first one is reported."""

    KNOWN_HOST = "known host"
    CONFIGURATION = "configuration"  # the `peers` setting
    INVITATION = "reusable invitation"
    LAUNCHER = "launcher"  # the launcher of a local team's member has announced it
    PROCESS_GROUP = "process group"  # a local rank has named it


class Grantor(NamedTuple):
    """Holds a set of authorized machines. ``number`` tells apart several grantors of one source."""

    source: Source
    number: int = 0


class Grant(NamedTuple):
    key: str
    source: Source


_PROCESS_GROUPS = Grantor(Source.PROCESS_GROUP)


class Authorization:
    """The machines that each grantor authorizes, and those that are refused regardless.

    Attributes:
        grants: The authorized machines, including denied ones.
        denied: The machines that the user has denied.
        withdrawn: The machines that have lost their authorization, oldest first.
    """

    def __init__(self) -> None:
        self.grants: dict[PeerId, Grant] = {}
        self.denied: set[PeerId] = set()
        self.withdrawn: dict[PeerId, None] = {}
        self._keys: dict[Grantor, dict[PeerId, str]] = {}

    def allows_key(self, peer: PeerId, key: str) -> bool:
        """Return whether a client that has proved ``key``, which belongs to ``peer``, may connect."""
        grant = self.grants.get(peer)
        return grant is not None and grant.key == key and peer not in self.denied

    def allows_link(self, me: Identity, other: Identity) -> bool:
        """Return whether to connect to another peer.

        Without encryption, and between the peers of one machine, no key is proved, so none is required.
        """
        if other.peer in self.denied or self.is_withdrawn(me, other.peer):
            return False
        is_on_this_machine = bool(other.netns) and other.netns == me.netns
        return other.peer in self.grants or is_on_this_machine or not me.key

    def is_withdrawn(self, me: Identity, peer: PeerId) -> bool:
        return peer in self.withdrawn and bool(me.key)

    def add_process_group(self, machines: Iterable[Identity]) -> None:
        """Authorize the machines of a local rank's group, until the peer exits or they are revoked."""
        named = self._keys.get(_PROCESS_GROUPS, {})
        new = {who.peer: who.key for who in machines if named.get(who.peer) != who.key}
        if new:
            self.replace(_PROCESS_GROUPS, named | new)

    def replace(
        self, grantor: Grantor, keys: Mapping[PeerId, str], revoked: Iterable[PeerId] = ()
    ) -> list[PeerId]:
        """Set the machines that ``grantor`` authorizes. Return those that must now be disconnected.

        The ``revoked`` machines also lose the authorization that they had from process groups.
        """
        revoked = list(revoked)
        for peer in revoked:
            self._keys.get(_PROCESS_GROUPS, {}).pop(peer, None)
        self._keys[grantor] = dict(keys)
        self._keys = {grantor: keys for grantor, keys in self._keys.items() if keys}
        previous, self.grants = self.grants, {}
        for holder in sorted(self._keys, key=lambda holder: list(Source).index(holder.source)):
            for peer, key in self._keys[holder].items():
                self.grants.setdefault(peer, Grant(key, holder.source))
        lost = [peer for peer in dict.fromkeys([*previous, *revoked]) if peer not in self.grants]
        withdrawn = [peer for peer in [*self.withdrawn, *lost] if peer not in self.grants]
        self.withdrawn = dict.fromkeys(withdrawn[-limits.HOSTS :])
        return lost
