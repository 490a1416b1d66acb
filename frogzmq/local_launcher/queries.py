"""Asks this machine's peer about local processes and their teams."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from frogzmq.config import environment, locate_runtime_dir
from frogzmq.errors import FrogError
from frogzmq.local_launcher.restarts import LocalMember, MemberKey, Teams
from frogzmq.runtime.control import ANSWER_TIMEOUT_S, ControlConnection

MEMBER_QUERY_TIMEOUT_S = 2.0


def peer_snapshot(runtime: Path | None, timeout_s: float = ANSWER_TIMEOUT_S) -> dict[str, Any]:
    with ControlConnection(locate_runtime_dir(explicit=runtime)[0], environment(), timeout_s) as peer:
        return peer.peek()


def member_pids(runtime: Path | None) -> set[int]:
    """Return the pids of this machine's team members. The set is empty if the peer does not answer."""
    try:
        snapshot = peer_snapshot(runtime, MEMBER_QUERY_TIMEOUT_S)
    except FrogError:
        return set()
    return {
        participant["pid"]
        for row in snapshot["jobs"]
        for participant in row["parties"]
        if row["machine"] == snapshot["me"]["name"] and participant["state"] == "member"
    }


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
        for each in row["local_members"]:
            partners = frozenset((peer, pid) for peer, pid in each["partners"])
            local.append(LocalMember(**each | {"job": row["job"], "partners": partners}))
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
    done = {each.pid for each in read_teams(snapshot).local if each.is_present and each.is_done}
    return any(
        participant["state"] in ("waiting", "member")
        and participant["pid"] not in done
        and is_relevant(participant["pid"])
        for row in snapshot["jobs"]
        if row["peer"] == snapshot["me"]["peer"]
        for participant in row["parties"]
    )
