"""Finds the rank whose departure broke a job's process group.

The ranks that waited for it raise ``RankLost``, and often exit before it does, so the order of the exits does
not show the cause.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from frogzmq.errors import FrogError
from frogzmq.local_launcher.queries import peer_snapshot

QUERY_TIMEOUT_S = 2.0


class Departure(NamedTuple):
    """``text`` is the error that the other ranks have received, which names the rank and its reason."""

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
        """Return None if no group has lost a rank, or if the peer does not answer."""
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
