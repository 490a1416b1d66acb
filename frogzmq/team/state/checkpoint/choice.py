"""Applies ``resume=``, ``--new`` and ``--resume`` to a checkpoint directory that the script has named."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from frogzmq.client.launches import LaunchInfo
from frogzmq.config import path_for_user
from frogzmq.store.checkpoints import PREVIOUS_SUFFIX, CheckpointFiles
from frogzmq.team.protocol.events import Log
from frogzmq.team.state.checkpoint import finishing
from frogzmq.team.state.checkpoint.decision import Action, Default, Reason, SavedRun, decide
from frogzmq.team.state.checkpoint.resume import WITHOUT_CHECKPOINT, read_saved_run
from frogzmq.team.state.checkpoint.stops import forget_stops
from frogzmq.text import list_some
from frogzmq.wire.runs import RunChoice
from frogzmq.wire.team import Position, StateManifest

LISTED_SETTINGS = 3


class DirectoryChoice:
    """Chooses the run with which a member starts. The directory keeps that run until ``settle``.

    Another process may be saving a running team's checkpoints there, which this member will then join.

    Args:
        settings: The script's optimizer settings. A run that began with others is another run.

    Attributes:
        action: Which checkpoint to load.
        remedy: How the script can begin a new run instead.
    """

    def __init__(
        self, directory: Path, launch: LaunchInfo, default: Default, settings: Mapping[str, str]
    ) -> None:
        self._directory = directory
        self._shown = path_for_user(directory)
        self._launch = launch
        self._settings = settings
        finishing.begin_loop(directory)
        self._current = read_saved_run(directory)
        previous = read_saved_run(directory, PREVIOUS_SUFFIX)
        self.action, self._reason = decide(launch, default, self._current, previous, settings)
        self._is_settled = self.action is Action.CONTINUE
        self.remedy = 'pass resume="never" once'
        if default is Default.RESUME:
            self.remedy = 'pass resume="unfinished" or "never"'

    def warnings(self) -> list[Log]:
        is_missing = self._current is None and self.action is Action.CONTINUE
        if is_missing and self._launch.choice is RunChoice.RESUME:
            return [Log(f"There is no checkpoint in {self._shown}. {WITHOUT_CHECKPOINT}")]
        if self._reason is Reason.UNKNOWN_COMMAND and self._current is not None and self._current.step:
            text = (
                f"Warning: The checkpoint in {self._shown} does not record its command, so it is resumed, "
                f"although it may be from another experiment. For a new run, {self.remedy}."
            )
            return [Log(text)]
        return []

    def settle(self, position: Position) -> list[Log]:
        """Set aside all checkpoints but those of the run at ``position``. Later calls do nothing."""
        if self._is_settled:
            return []
        self._is_settled = True

        def belongs(manifest: StateManifest) -> bool:
            saved = manifest.position
            is_initial_state = not saved.data
            return (
                is_initial_state
                or saved.run_id == position.run_id
                or SavedRun.at(saved).is_from(self._launch)
            )

        if self._current is None and self.action is Action.BEGIN:
            return []
        renamed = CheckpointFiles(self._directory).switch_run(belongs)
        if not renamed and self.action is Action.BEGIN:
            return []
        forget_stops(self._directory)
        if self.action is Action.RESTORE:
            other = " The run that had replaced it is set aside instead." if renamed else ""
            return [Log(f"Restored the run that was set aside in {self._shown}.{other}")]
        return [Log(self._describe_new_run(renamed[-1]))]

    def _describe_new_run(self, renamed: Path) -> str:
        earlier = self._current
        assert earlier is not None
        changed = list_some(earlier.changed_settings(self._settings), LISTED_SETTINGS)
        why = {
            Reason.OPTION: "of --new",
            Reason.DEFAULT: 'of resume="never"',
            Reason.FINISHED: "the earlier one has finished",
            Reason.OTHER_COMMAND: "the unfinished one had other arguments or configuration files",
            Reason.OTHER_SETTINGS: f"the unfinished one had other settings ({changed})",
        }[self._reason]
        text = f"Starting a new run, because {why}. The earlier checkpoint is now {path_for_user(renamed)}."
        if self._reason in (Reason.OTHER_COMMAND, Reason.OTHER_SETTINGS):
            return f"{text} Its own command continues it, until another run is set aside."
        if earlier.record.is_finished:
            return text
        return (
            f"{text} To continue it instead, delete the step-N.json files, and change that suffix to .json."
        )
