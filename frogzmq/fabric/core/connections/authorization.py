"""Decides which machines may be connected, and what each may see. The whole peer asks here.

Only a ``Source`` authorizes a key. Hearing of a machine through gossip or a job record does not, and neither
does dialing it. A *partner* is a machine that only a local process's job has named. It sees what that process
shares, and nothing else (see ``partners``). All other authorized machines are *trusted*.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from frogzmq.base.compat import StrEnum
from frogzmq.base.types import PeerId
from frogzmq.fabric.wire import limits


class Source(StrEnum):
    """Why a machine is authorized. If several sources apply, the first one is reported."""

    KNOWN_HOST = "known host"
    CONFIGURATION = "configuration"  # the `peers` setting
    INVITATION = "reusable invitation"
    LAUNCHER = "partner in a team"  # the launcher of a local member has announced it
    PROCESS_GROUP = "partner in a process group"  # a local rank has named it


JOB_SOURCES = (Source.LAUNCHER, Source.PROCESS_GROUP)


class Grantor(NamedTuple):
    """Holds a set of authorized machines.

    ``number`` tells apart several grantors of one source. ``pid`` is the local process whose job names them.
    """

    source: Source
    number: int = 0
    pid: int = 0


class Grant(NamedTuple):
    key: str
    source: Source


class Authorization:
    """The machines that each grantor authorizes, and those that are refused regardless.

    Attributes:
        is_enforced: False if encryption is off. No key is proved then, so every machine is trusted.
        grants: The authorized machines, including denied ones.
        denied: The machines that the user has denied.
        withdrawn: The machines that are told that they have lost their authorization, oldest first.
    """

    def __init__(self) -> None:
        self.is_enforced = True
        self.grants: dict[PeerId, Grant] = {}
        self.denied: set[PeerId] = set()
        self.withdrawn: dict[PeerId, None] = {}
        self._keys: dict[Grantor, dict[PeerId, str]] = {}
        self._pids: dict[PeerId, set[int]] = {}  # the local processes whose jobs name each machine
        self._shared: dict[int, set[str]] = {}  # the job names and chunk digests that each of them shares

    def allows_key(self, peer: PeerId, key: str) -> bool:
        """Return whether a client that has proved ``key``, which belongs to ``peer``, may connect."""
        grant = self.grants.get(peer)
        return grant is not None and grant.key == key and peer not in self.denied

    def allows_link(self, peer: PeerId) -> bool:
        return peer not in self.denied and (peer in self.grants or not self.is_enforced)

    def is_trusted(self, peer: PeerId) -> bool:
        grant = self.grants.get(peer)
        return not self.is_enforced or (grant is not None and grant.source not in JOB_SOURCES)

    def may_see_process(self, peer: PeerId, pid: int) -> bool:
        return self.is_trusted(peer) or pid in self._pids.get(peer, ())

    def may_see(self, peer: PeerId, name: str) -> bool:
        """Return whether ``peer`` may take part in the job, or read the chunk, that ``name`` identifies."""
        return self.is_trusted(peer) or self.is_shared(peer, name)

    def is_shared(self, peer: PeerId, name: str) -> bool:
        return any(name in self._shared[pid] for pid in self._pids.get(peer, ()))

    def may_relay(self, relay: PeerId, target: PeerId) -> bool:
        """Return whether ``relay`` may learn of ``target``, as a partner may only within its job."""
        pids = self._pids.get(target, ())
        return self.is_trusted(relay) or any(self.may_see_process(relay, pid) for pid in pids)

    def has_partners(self, pid: int) -> bool:
        return pid in self._shared

    def share(self, pid: int, names: Iterable[str]) -> None:
        """Let the machines in a process's job see these jobs or chunks, for as long as that job lasts."""
        if pid in self._shared:
            self._shared[pid].update(names)

    def keys_of(self, grantor: Grantor) -> dict[PeerId, str]:
        return self._keys.get(grantor, {})

    def replace(
        self, grantor: Grantor, keys: Mapping[PeerId, str], revoked: Iterable[PeerId] = ()
    ) -> list[PeerId]:
        """Set the machines that ``grantor`` authorizes. Return those that must now be disconnected.

        The ``revoked`` machines also lose the authorization that they had from process groups.
        """
        revoked = list(revoked)
        for holder, held in self._keys.items():
            if holder.source == Source.PROCESS_GROUP:
                for peer in revoked:
                    held.pop(peer, None)
        self._keys[grantor] = dict(keys)
        self._keys = {grantor: keys for grantor, keys in self._keys.items() if keys}
        previous = self.grants
        self._index()
        lost = [peer for peer in dict.fromkeys([*previous, *revoked]) if peer not in self.grants]
        # A refusal at the end of one job could reach a machine that is starting the next one.
        told = [] if grantor.source in JOB_SOURCES else lost
        withdrawn = [peer for peer in [*self.withdrawn, *told] if peer not in self.grants]
        self.withdrawn = dict.fromkeys(withdrawn[-limits.HOSTS :])
        return lost

    def _index(self) -> None:
        self.grants, self._pids = {}, {}
        for holder in sorted(self._keys, key=lambda holder: list(Source).index(holder.source)):
            for peer, key in self._keys[holder].items():
                self.grants.setdefault(peer, Grant(key, holder.source))
                if holder.source in JOB_SOURCES:
                    self._pids.setdefault(peer, set()).add(holder.pid)
        pids = {holder.pid for holder in self._keys if holder.source in JOB_SOURCES}
        self._shared = {pid: self._shared.get(pid, set()) for pid in pids}
