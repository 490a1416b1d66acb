"""Applies ``resume=``, ``--new`` and ``--resume`` to a checkpoint directory that the script has named."""

from __future__ import annotations

from collections.abc import Set
from pathlib import Path

from frogzmq.base.text import list_some
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.client.script import digest_words
from frogzmq.fabric.config import path_for_user
from frogzmq.fabric.store.checkpoints import PREVIOUS_SUFFIX, CheckpointFiles
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fabric.wire.team import Position, Setup, StateManifest
from frogzmq.team.protocol.events import Log
from frogzmq.team.state.checkpoint import finishing
from frogzmq.team.state.checkpoint.decision import Action, Default, Reason, SavedRun, decide
from frogzmq.team.state.checkpoint.resume import WITHOUT_CHECKPOINT, read_saved_run
from frogzmq.team.state.checkpoint.stops import forget_stops

LISTED_SETTINGS = 3


class DirectoryChoice:
    """Chooses the run with which a member starts. The directory keeps that run until ``settle``.

    Another process may be saving a running team's checkpoints there, which this member will then join.

    Args:
        setup: Describes the script.
        run_fields: The names of its settings in which an unfinished run must be equal to be resumed.

    Attributes:
        launch: The launch, with a command.
        action: Which checkpoint to load.
        remedy: How the script can begin a new run instead.
    """

    def __init__(
        self, directory: Path, launch: LaunchInfo, default: Default, setup: Setup, run_fields: Set[str]
    ) -> None:
        self._directory = directory
        self._shown = path_for_user(directory)
        self._default = default
        self._setup = setup
        self._settings = {name: text for name, text in setup.settings.items() if name in run_fields}
        # A script's first fold must not resume its third, which was interrupted in the same directory.
        earlier_loops = finishing.begin_loop(directory)
        command = launch.command or digest_words([setup.command, str(earlier_loops)])
        self.launch = launch.model_copy(update={"command": command})
        self._current = read_saved_run(directory)
        previous = read_saved_run(directory, PREVIOUS_SUFFIX)
        self.action, self._reason = decide(self.launch, default, self._current, previous, self._settings)
        self._is_settled = self.action is Action.CONTINUE
        self.remedy = 'pass resume="never" once'
        if default is Default.RESUME:
            self.remedy = 'pass resume="unfinished" or "never"'

    def warnings(self) -> list[Log]:
        is_missing = self._current is None and self.action is Action.CONTINUE
        if is_missing and self.launch.choice is RunChoice.RESUME:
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
        return [*self._switch_to(position), *self._warn_about_other_command(position)]

    def _warn_about_other_command(self, position: Position) -> list[Log]:
        command = position.setup.command if position.setup else ""
        expects_new_run = self._default is Default.UNFINISHED and self.action is Action.BEGIN
        if not expects_new_run or command in ("", self._setup.command):
            return []
        text = (
            "Warning: This process has joined a team that began with other arguments, so both train one "
            "model. If it is another experiment, stop it, and give it its own job= and checkpoint=."
        )
        return [Log(text)]

    def _switch_to(self, position: Position) -> list[Log]:
        def belongs(manifest: StateManifest) -> bool:
            saved = manifest.position
            is_initial_state = not saved.data
            return (
                is_initial_state or saved.run_id == position.run_id or SavedRun.at(saved).is_from(self.launch)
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
            Reason.OTHER_COMMAND: "the unfinished one is from another command or loop",
            Reason.OTHER_SETTINGS: f"the unfinished one had other settings ({changed})",
        }[self._reason]
        text = f"Starting a new run, because {why}. The earlier checkpoint is now {path_for_user(renamed)}."
        if self._reason in (Reason.OTHER_COMMAND, Reason.OTHER_SETTINGS):
            return f"{text} Its own command continues it, until another run is set aside."
        if earlier.record.is_finished:
            return text
        return f"{text} To get it back, delete the step-N.json files, and change that suffix to .json."
