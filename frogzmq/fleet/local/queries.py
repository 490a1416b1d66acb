"""Asks this machine's peer about local processes, their teams and their process groups."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from frogzmq.errors import FrogError
from frogzmq.fabric.client.snapshot import Departure, GroupSummary, PeerSnapshot
from frogzmq.fabric.config import environment, locate_runtime_dir
from frogzmq.fabric.runtime.control import ANSWER_TIMEOUT_S, ControlConnection
from frogzmq.fabric.wire.messages.jobs import ParticipantState
from frogzmq.fleet.local.restarts import MemberKey, Teams

QUERY_TIMEOUT_S = 2.0


def peer_snapshot(timeout_s: float = ANSWER_TIMEOUT_S, directory: Path | None = None) -> PeerSnapshot:
    with ControlConnection(locate_runtime_dir(explicit=directory)[0], environment(), timeout_s) as peer:
        return PeerSnapshot.parse(peer.peek())


def member_pids() -> set[int]:
    """Return the pids of this machine's team members. The set is empty if the peer does not answer."""
    try:
        return peer_snapshot(QUERY_TIMEOUT_S).local_pids(ParticipantState.MEMBER)
    except FrogError:
        return set()


class JobGroups:
    """The process groups that a job forms from now on, and that have all of its ranks."""

    def __init__(self, job: str, world_size: int) -> None:
        self._job = job
        self._world_size = world_size
        self._earlier = {group.gid for group in self._query()}

    def first_departure(self) -> Departure | None:
        """Return the rank that broke a group, or None if none did or the peer does not answer.

        The ranks that waited for it raise ``RankLost``, and often exit before it does, so the order of the
        exits does not show the cause.
        """
        for group in reversed(self._query()):
            if group.gid not in self._earlier and group.broken_by:
                return group.broken_by
        return None

    def _query(self) -> list[GroupSummary]:
        try:
            return peer_snapshot(QUERY_TIMEOUT_S).groups_of(self._job, self._world_size)
        except FrogError:
            return []


def read_teams(snapshot: PeerSnapshot) -> Teams:
    """Extract the members of all teams from a peer's snapshot."""
    alive: dict[str, set[MemberKey]] = {}
    for job in snapshot.jobs:
        if job.reachable:
            members = {(job.peer, pid) for pid in job.pids(ParticipantState.MEMBER)}
            alive.setdefault(job.name, set()).update(members)
    return Teams(alive, snapshot.local_members())


def needs_other_machines(directory: Path | None, is_relevant: Callable[[int], bool]) -> bool:
    """Return whether a local process whose pid ``is_relevant`` is in a team or waits in a rendezvous.

    A member counts from the start of its training loop until its last step, also while it waits for the
    minimum number of machines. The result is False if the peer does not answer, and once a fixed job's
    launchers have met, because they notice the loss of a machine themselves.
    """
    try:
        snapshot = peer_snapshot(directory=directory)
    except FrogError:
        return False
    done = {member.pid for member in snapshot.local_members() if member.is_present and member.is_done}
    pids = snapshot.local_pids(ParticipantState.WAITING, ParticipantState.MEMBER)
    has_met = any(is_relevant(pid) for pid in snapshot.local_pids(ParticipantState.RUNNING) - pids)
    return not has_met and any(is_relevant(pid) for pid in pids - done)
