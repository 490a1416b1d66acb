"""Asks this machine's peer about local processes, their teams and their process groups."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from frogzmq.config import environment, locate_runtime_dir
from frogzmq.errors import FrogError
from frogzmq.local_launcher.restarts import LocalMember, MemberKey, Teams
from frogzmq.runtime.control import ANSWER_TIMEOUT_S, ControlConnection

QUERY_TIMEOUT_S = 2.0


def peer_snapshot(runtime: Path | None, timeout_s: float = ANSWER_TIMEOUT_S) -> dict[str, Any]:
    with ControlConnection(locate_runtime_dir(explicit=runtime)[0], environment(), timeout_s) as peer:
        return peer.peek()


def member_pids(runtime: Path | None) -> set[int]:
    """Return the pids of this machine's team members. The set is empty if the peer does not answer."""
    try:
        snapshot = peer_snapshot(runtime, QUERY_TIMEOUT_S)
    except FrogError:
        return set()
    return {
        participant["pid"]
        for row in snapshot["jobs"]
        for participant in row["parties"]
        if row["machine"] == snapshot["me"]["name"] and participant["state"] == "member"
    }


class Departure(NamedTuple):
    """A rank that has broken its process group, and the error that the other ranks have received."""

    rank: int
    text: str


class JobGroups:
    """The process groups that a job forms from now on, and that have all of its ranks."""

    def __init__(self, runtime: Path | None, job: str, world_size: int) -> None:
        self._runtime = runtime
        self._job = job
        self._world_size = world_size
        self._earlier = {group["gid"] for group in self._query()}

    def first_departure(self) -> Departure | None:
        """Return the rank that broke a group, or None if none did or the peer does not answer.

        The ranks that waited for it raise ``RankLost``, and often exit before it does, so the order of the
        exits does not show the cause.
        """
        for group in reversed(self._query()):
            if group["gid"] not in self._earlier and group["broken_by"]:
                return Departure(**group["broken_by"])
        return None

    def _query(self) -> list[dict[str, Any]]:
        try:
            snapshot = peer_snapshot(self._runtime, QUERY_TIMEOUT_S)
        except FrogError:
            return []
        groups = [*snapshot["past_groups"], *snapshot["groups"]]
        return [group for group in groups if (group["job"], group["size"]) == (self._job, self._world_size)]


def read_teams(snapshot: dict[str, Any]) -> Teams:
    """Extract the members of all teams from a peer's snapshot."""
    alive: dict[str, set[MemberKey]] = {}
    local = []
    for row in snapshot["jobs"]:
        pids = [
            participant["pid"]
            for participant in row["parties"]
            if participant["state"] == "member" and row["reachable"]
        ]
        alive.setdefault(row["job"], set()).update((row["peer"], pid) for pid in pids)
        for member in row["local_members"]:
            partners = frozenset((peer, pid) for peer, pid in member["partners"])
            local.append(LocalMember(**member | {"job": row["job"], "partners": partners}))
    return Teams(alive, sorted(local, key=lambda member: member.number))


def needs_other_machines(runtime: Path | None, is_relevant: Callable[[int], bool]) -> bool:
    """Return whether a local process whose pid ``is_relevant`` is in a team or waits in a rendezvous.

    A member counts from the start of its training loop until its last step, also while it waits for the
    minimum number of machines. The result is False if the peer does not answer.
    """
    try:
        snapshot = peer_snapshot(runtime)
    except FrogError:
        return False
    done = {member.pid for member in read_teams(snapshot).local if member.is_present and member.is_done}
    return any(
        participant["state"] in ("waiting", "member")
        and participant["pid"] not in done
        and is_relevant(participant["pid"])
        for row in snapshot["jobs"]
        if row["peer"] == snapshot["me"]["peer"]
        for participant in row["parties"]
    )
