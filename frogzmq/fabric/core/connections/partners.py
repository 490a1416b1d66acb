"""What a partner may send, and how long a process group authorizes it. See ``authorization``.

A partner takes no part in gossip, so it learns nothing of other machines, other jobs or the store's catalog.
"""

from __future__ import annotations

import math
from collections.abc import Container

from frogzmq.base.types import GroupId, PeerId
from frogzmq.fabric.core.connections.authorization import Authorization, Grantor, Source
from frogzmq.fabric.wire.messages import (
    calls,
    collectives,
    connections,
    groups,
    monitoring,
    point_to_point,
    store,
)
from frogzmq.fabric.wire.messages.base import CONTROL, Control
from frogzmq.fabric.wire.messages.heartbeats import TeamHeartbeat
from frogzmq.fabric.wire.messages.jobs import JobRecordMessage

# A job's machines stay authorized this long after it has ended here, so that its final messages arrive.
GRACE_S = 5.0
CHECK_INTERVAL_S = 1.0

# These concern only the link, or a group, which ignores machines that are not its members.
_OPEN_MODULES = {module.__name__ for module in (connections, groups, collectives, point_to_point)}
_ACCEPTED_MESSAGES = frozenset(
    [
        *(kind for kind in CONTROL if kind.__module__ in _OPEN_MODULES),
        # The handlers of these requests ask ``Authorization`` what the sender may see.
        calls.CallRequest,
        monitoring.ReportRequest,
        store.ContentQuery,
        store.RequestChunks,
        store.CancelChunks,
        # These answer the same requests of this machine.
        calls.CallReply,
        monitoring.ReportReply,
        store.ContentStatus,
        store.ChunksUnavailable,
    ]
)


def may_send(authorization: Authorization, peer: PeerId, message: Control) -> bool:
    """Return whether to handle a message. From a partner, a type that is not listed here is dropped."""
    if type(message) in _ACCEPTED_MESSAGES or authorization.is_trusted(peer):
        return True
    if isinstance(message, JobRecordMessage):
        return message.who.peer == peer and authorization.is_shared(peer, message.job)
    if isinstance(message, TeamHeartbeat):
        return authorization.is_shared(peer, message.job)
    return False


class GroupGrants:
    """Authorizes the machines of each process group while it is one of the ``open_groups``."""

    def __init__(self, authorization: Authorization, open_groups: Container[GroupId]) -> None:
        self.deadline = math.inf
        self._authorization = authorization
        self._open_groups = open_groups
        self._machines: dict[int, dict[GroupId, set[PeerId]]] = {}  # by the pid of a local rank
        self._ends_at: dict[tuple[int, GroupId], float] = {}  # of the groups that have closed

    def add(self, pid: int, gid: GroupId, keys: dict[PeerId, str], now: float) -> None:
        """Authorize the other machines of a group that the process ``pid`` joins."""
        if not keys:
            return
        self._machines.setdefault(pid, {})[gid] = set(keys)
        self.deadline = min(self.deadline, now + CHECK_INTERVAL_S)
        grantor = Grantor(Source.PROCESS_GROUP, pid=pid)
        granted = self._authorization.keys_of(grantor)
        if not keys.items() <= granted.items():
            self._authorization.replace(grantor, granted | keys)

    def expire(self, now: float) -> list[PeerId]:
        """End the grants of closed groups. Return the machines that must now be disconnected."""
        lost = []
        for pid, machines in list(self._machines.items()):
            for gid in [gid for gid in machines if gid not in self._open_groups]:
                if now >= self._ends_at.setdefault((pid, gid), now + GRACE_S):
                    del self._ends_at[pid, gid], machines[gid]
            grantor = Grantor(Source.PROCESS_GROUP, pid=pid)
            granted = self._authorization.keys_of(grantor)
            named = set[PeerId]().union(*machines.values())
            if not named.issuperset(granted):
                kept = {peer: key for peer, key in granted.items() if peer in named}
                lost += self._authorization.replace(grantor, kept)
            if not machines:
                del self._machines[pid]
        self.deadline = now + CHECK_INTERVAL_S if self._machines else math.inf
        return lost
