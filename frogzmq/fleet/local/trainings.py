"""Tells a launcher's processes about their launch, and acts on the reports of their training runs."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.errors import FrogError
from frogzmq.fabric.client.launches import (
    JournalEntry,
    LaunchInfo,
    combine_reports,
    explain_refusal,
    journal_path,
    read_journal,
    read_journals,
    read_report,
)
from frogzmq.fabric.config import LAUNCH_VARIABLE
from frogzmq.fabric.store.checkpoints import CHECKPOINT_DIRECTORY, CheckpointFiles
from frogzmq.fabric.store.runs import finish_run
from frogzmq.fabric.wire.runs import CheckpointRecord, LoopState, RunChoice
from frogzmq.fleet.commands import EXIT_CHECK_FAILED, EXIT_INTERRUPTED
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

    def was_refused(self, local_rank: int) -> bool:
        """Return whether this process needs ``--new`` or ``--resume``, so that a restart would not help."""
        return any(entry.report.refusal for entry in read_journal(journal_path(self._directory, local_rank)))

    def has_left_early(self) -> bool:
        """Return whether no process has reached the end of the last loop."""
        report = read_report(self._directory)
        return report is not None and report.state is LoopState.LEFT

    def conclude(self, exit_code: int, *, for_worker: bool) -> int:
        """Record whether the program has ended well, print the last lines, and return the launcher's code."""
        entries = read_journals(self._directory)
        report = combine_reports(entry.report for entry in entries)
        if report is None:
            if not exit_code and self._launch.choice is not RunChoice.DEFAULT:
                print_status(f"warning: --{self._launch.choice} had no effect, because no Team has trained.")
            return exit_code
        if report.state is LoopState.PAUSED:
            if for_worker:  # the launching machine has the last lines, and the exit code
                return exit_code
            print_status(f"The team was stopped at step {report.step}, before the end of its training.")
            if self._launch.choice is RunChoice.NEW:
                print_status("To continue it, repeat the command without --new.")
            return exit_code or EXIT_INTERRUPTED
        if report.advice and not for_worker:
            print_status(report.advice)
        if report.refusal is not None and exit_code and not for_worker:
            print_status(explain_refusal(report.refusal, sys.argv[1:]))
        return exit_code or _finish([entry for entry in entries if entry.report.state is LoopState.ENDED])


def _finish(entries: list[JournalEntry]) -> int:
    """Record that these training runs have finished. Return the exit code, which says if all are stored."""
    saved = {entry.report.number for entry in entries if not entry.is_unsaved}
    if unsaved := [entry for entry in entries if entry.report.number not in saved]:
        print_status(f"The training has ended, but its last checkpoint is not in {unsaved[0].checkpoint}.")
        return EXIT_CHECK_FAILED
    for entry in entries:
        try:
            if entry.checkpoint:
                finish_run(Path(entry.checkpoint), entry.report.step, entry.run_id, is_leader=entry.is_leader)
        except FrogError as error:
            print_status(f"warning: This command will resume this run, although it has ended. {error}")
    return 0
