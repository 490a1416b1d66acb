"""Notices that a job's leader has moved to this machine, which lacks the files of the earlier leader."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from frogzmq.base.types import PeerId
from frogzmq.fabric.config import WORKER_JOB_VARIABLE, environment
from frogzmq.team.protocol.events import MemberInfo

FILE_NAME = "other-leader"


class OtherLeader:
    """Remembers another machine that has led a job's team. ``machine`` is this one.

    Its name is kept in the job's directory, because a pause of the worker restarts this process. Without a
    worker, nothing is kept, because the machines may share a disk.
    """

    def __init__(self, machine: PeerId) -> None:
        job = environment().get(WORKER_JOB_VARIABLE)
        self._path = Path(job, FILE_NAME) if job else None
        self._known = {machine}

    def observe(self, leader: MemberInfo) -> None:
        """Note the leader of a step."""
        if self._path and leader.who.peer not in self._known:
            self._known.add(leader.who.peer)
            with suppress(OSError):
                self._path.write_text(leader.who.name, "utf-8")

    def warning(self) -> str:
        """Return what to say if this member leads when its loop ends, or an empty string."""
        with suppress(OSError):
            if self._path and (name := self._path.read_text("utf-8", "replace")):
                return (
                    f"The team's leader has moved from {name} to this machine. Files that only the leader "
                    f"wrote on {name} are not here, so loading one fails or gets an older version. Keep "
                    "what the script needs after its loop in the team's state."
                )
        return ""
