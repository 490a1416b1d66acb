"""Stores the outcome of a member that has no launcher to do that."""

from __future__ import annotations

import atexit
import sys
from pathlib import PurePath

from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.client.run_records import LEFT_EARLY, OpenRecord
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.runs import LoopState
from frogzmq.team.launch.exits import has_failed, is_interactive
from frogzmq.team.launch.names import TeamName
from frogzmq.team.launch.process import command_line

_OUTCOMES = {
    LoopState.ENDED: (JobState.FINISHED, ""),
    LoopState.PAUSED: (JobState.STOPPED, "It was stopped with `frogzmq stop`."),
    LoopState.LEFT: (JobState.STOPPED, LEFT_EARLY),
}


class MemberRecord:
    """The record of one training loop of this process."""

    latest: MemberRecord | None = None  # that of this process's last loop

    def __init__(self, name: TeamName, job: str) -> None:
        command = command_line()
        shown_name = name.text if name.is_chosen or not command[0] else PurePath(command[0]).name
        self._record = OpenRecord(None, shown_name, job, command)
        self._state = LoopState.RUNNING
        MemberRecord.latest = self
        progress.store_in(self._record.directory)

    def end_loop(self, state: LoopState) -> None:
        if state is not self._state:
            self._state = state
            self._record.end(*_OUTCOMES[state])

    def end_script(self) -> None:
        """Record the script's outcome. An exception in a loop's body is not known before."""
        error = getattr(sys, "last_value", None)
        if isinstance(error, KeyboardInterrupt):
            self._record.end(JobState.STOPPED, "It was interrupted.")
        elif error is not None:
            self._record.end(JobState.FAILED, error=f"{type(error).__name__}: {error}".removesuffix(": "))
        elif self._state is not LoopState.PAUSED and has_failed():
            self._record.end(JobState.FAILED, "The script exited with a code other than 0.")
        elif self._state is not LoopState.PAUSED:
            self._record.end(JobState.FINISHED, LEFT_EARLY if self._state is LoopState.LEFT else "")


@atexit.register
def _record_end_of_script() -> None:
    if MemberRecord.latest is not None and not is_interactive():
        MemberRecord.latest.end_script()
