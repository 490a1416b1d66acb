"""Tells a launcher's processes about their launch, and acts on the reports of their training runs."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.errors import FrogError
from frogzmq.fabric.client.launches import (
    LaunchInfo,
    combine_reports,
    journal_path,
    last_warning,
    read_journal,
    read_journals,
)
from frogzmq.fabric.config import LAUNCH_VARIABLE
from frogzmq.fabric.store.checkpoints import CHECKPOINT_DIRECTORY, CheckpointFiles
from frogzmq.fabric.wire.runs import CheckpointRecord, LoopState, RunChoice
from frogzmq.fleet.local.output import print_status
from frogzmq.integrations.programs.hooks import STARTS_VARIABLE


def default_seed(sweep_line: int, directory: str, choice: RunChoice) -> int:
    """Return the seed of ``--team`` without ``--seed``: a sweep line's number, or 0 outside a sweep.

    A line keeps the seed of its unfinished run in ``directory``, which it may have begun with another number.
    """
    if sweep_line and directory and choice is not RunChoice.NEW:
        with suppress(OSError, FrogError):  # the team reports that
            for saved in CheckpointFiles(Path(directory, CHECKPOINT_DIRECTORY)).saved()[:1]:
                record = saved.manifest.position.record or CheckpointRecord()
                if not record.is_finished:
                    return record.seed or 0  # releases that recorded no seed used Lightning's default
    return sweep_line


class Trainings:
    """The training runs of this machine's processes, whose journals are in ``directory``."""

    def __init__(self, launch: LaunchInfo, directory: Path) -> None:
        self._launch = launch
        self._directory = directory

    def start(self, local_rank: int) -> dict[str, str]:
        """Clear the journal of a process that is about to start, and return its environment variables."""
        path = journal_path(self._directory, local_rank)
        starts = self._directory / f"starts-{local_rank}"
        for outdated in (path, starts):
            with suppress(OSError):
                files.remove(outdated)
        launch = self._launch.model_copy(update={"journal": os.fspath(path)})
        return {LAUNCH_VARIABLE: launch.model_dump_json(), STARTS_VARIABLE: os.fspath(starts)}

    def has_led(self, local_rank: int) -> bool:
        """Return whether this process led the team when the machine's last loop ended."""
        entries = read_journal(journal_path(self._directory, local_rank))
        last_number = max((entry.report.number for entry in read_journals(self._directory)), default=0)
        return any(entry.is_leader and entry.report.number == last_number for entry in entries)

    def conclude(self, exit_code: int, *, for_worker: bool) -> None:
        """Record that a program under ``--team`` has ended well, and print the launch's last warning."""
        entries = read_journals(self._directory)
        report = combine_reports(entry.report for entry in entries)
        if report is None:
            if not exit_code and self._launch.choice is not RunChoice.DEFAULT:
                print_status(f"warning: --{self._launch.choice} had no effect, because no Team has trained.")
            return
        if not exit_code and report.state is LoopState.ENDED and self._launch.command:
            for directory in {entry.checkpoint for entry in entries if entry.checkpoint}:
                try:
                    CheckpointFiles(Path(directory)).mark_finished()
                except FrogError as error:
                    print_status(
                        f"warning: This command will resume this run, although it has ended. {error}"
                    )
        if for_worker:  # the launching machine has the last lines
            return
        if report.state is LoopState.PAUSED:
            print_status(f"The team was stopped at step {report.step}, before the end of its training.")
            if self._launch.choice is RunChoice.NEW:
                print_status("To resume it, repeat the command with --resume in place of --new.")
        if warning := last_warning(report):
            print_status(f"warning: {warning}")
