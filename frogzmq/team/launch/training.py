"""One training run of this process as a part of its launch: its checkpoint record, and its reports."""

from __future__ import annotations

import sys
from pathlib import Path

from frogzmq.base.types import PeerId
from frogzmq.fabric.client import recipes
from frogzmq.fabric.client.launches import JournalEntry, LaunchInfo, append_to_journal, read_journal
from frogzmq.fabric.client.script import configuration_digests, digest_words
from frogzmq.fabric.config import WORKER_JOB_VARIABLE, environment
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.runs import CheckpointRecord, LoopState, RunChoice, TrainingReport
from frogzmq.fabric.wire.team import Position, Setup
from frogzmq.team.launch.names import TeamName
from frogzmq.team.launch.slurm import slurm_command_id, slurm_launch_id
from frogzmq.team.protocol.samples import have_same_samples
from frogzmq.team.setup.fields import config_changes

_closed_trainings = 0  # in this process


def current_launch(name: TeamName) -> LaunchInfo:
    """Describe this process's launch, for the training run that the team ``name`` is about to begin."""
    launch = LaunchInfo.inherited()
    closed = _closed_trainings
    if launch is None:
        script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
        in_its_directory = recipes.describe_files(Path(script).parent, [Path(script).name] if script else [])
        launch = LaunchInfo(recipe=recipes.bounded(in_its_directory))
    else:  # a program can also start a process for each training run
        reports = [entry.report for entry in read_journal(Path(launch.journal))]
        closed = max(
            [closed, *(report.number for report in reports if report.state is not LoopState.RUNNING)]
        )
    launch_id = launch.id
    if WORKER_JOB_VARIABLE not in environment() and (slurm_id := slurm_launch_id(name)):
        part = slurm_command_id(name, launch.id) if launch.choice is RunChoice.NEW else ""
        launch_id = f"{slurm_id}+{part}" if part else slurm_id
    return launch.model_copy(update={"id": launch_id, "number": closed + 1})


def own_command() -> str:
    """Return a digest of this process's command line, and of the configuration files that it names."""
    program, *arguments = sys.argv or [""]
    has_script = hasattr(sys.modules.get("__main__"), "__file__") or program in ("-c", "-")
    if not has_script:  # a notebook's kernel gets another connection file at each start
        program, arguments = "", []
    words = recipes.describe_command(program, arguments).values()
    return digest_words([*words, *configuration_digests(arguments)])


class Training:
    """Compares a member's launch with the run that it continues, and reports how its loop ends.

    Args:
        setup: Describes the script.
        checkpoint: The checkpoint's directory, if there is one.
        remedy: How the script can begin a new run without a launcher.
    """

    def __init__(
        self,
        launch: LaunchInfo,
        setup: Setup,
        checkpoint: Path | None,
        remedy: str = "use another checkpoint directory",
    ) -> None:
        self.launch = launch
        self._remedy = recipes.PASS_NEW if launch.journal else remedy
        self.has_other_stream = False  # than the run's earlier steps, which shows only when it is read
        self._setup = setup
        self._checkpoint = checkpoint
        self._loaded: CheckpointRecord | None = None
        self._leader: PeerId | None = None
        self._is_leader = False
        self._state = LoopState.RUNNING

    def begin(self, position: Position) -> Position:
        """Take over the run at ``position``. Return it with the record that joining members get."""
        record = position.record if position.step else None
        if record is None and position.step and position.resumed:
            # An earlier release or a framework has saved it.
            record = CheckpointRecord(first_step=position.step, recipe=self.launch.recipe)
        elif record is not None and not self.launch.includes(record.launch):
            record = record.model_copy(update={"first_step": position.step})
        self._loaded = record
        position = position.model_copy(update={"record": record})
        self._report(position)
        return position

    def _earlier(self, position: Position) -> CheckpointRecord:
        """Return the record of the run as this launch has found it."""
        return self._loaded or position.record or CheckpointRecord(recipe=self.launch.recipe)

    def changes(self, position: Position) -> list[str]:
        """Name what differs between this launch and the earlier steps of the run at ``position``."""
        if self._loaded is None and position.record is None and not self.has_other_stream:
            return []
        earlier = self._earlier(position)
        changed = [*recipes.differences(earlier.recipe, self.launch.recipe), *earlier.changed]
        if position.setup is not None:  # which a checkpoint of format 1 lacks
            if self.has_other_stream or not have_same_samples(self._setup, position.setup):
                changed.append("the samples")
            if config_changes(self._setup.settings, position.setup.settings):
                changed.append("the config")
        return list(dict.fromkeys(changed))[: limits.RECIPE_CHANGES]

    def has_trained(self, position: Position) -> bool:
        return position.step > self._earlier(position).first_step

    def record_at(self, position: Position) -> CheckpointRecord:
        """Return the record for a checkpoint. The run keeps its recipe until this launch has added a step."""
        launch = self.launch
        fields = {
            "launch": launch.id,
            "number": launch.number,
            "command": launch.command,
            "is_finished": False,
        }
        if launch.seed is not None:
            fields["seed"] = launch.seed
        if self.has_trained(position):
            fields |= {"recipe": launch.recipe, "changed": self.changes(position)}
        return self._earlier(position).model_copy(update=fields)

    def warning(self, position: Position, *, has_trained: bool) -> str:
        """Return the warning about a changed recipe or a complete run, or an empty string."""
        changed, has_launcher = self.changes(position), bool(self.launch.journal)
        if not changed and (has_launcher or not position.step):  # a launcher has the last line
            return ""
        text = recipes.describe_changes(changed, has_trained=has_trained, remedy=self._remedy)
        fields = config_changes(self._setup.settings, position.setup.settings) if position.setup else {}
        listed = "; ".join(
            f"{name} is {new} in the script, but was {old}" for name, (new, old) in fields.items()
        )
        return f"{text} The config has changed since the run began: {listed}." if listed else text

    def end(self, position: Position, leader: PeerId, *, is_leader: bool, is_paused: bool) -> None:
        """Report that the team has taken its last step, at once, because the last checkpoint can be slow."""
        self._state = LoopState.PAUSED if is_paused else LoopState.ENDED
        if not is_paused:
            self._leader, self._is_leader = leader, is_leader
        self.close(position)

    def close(self, position: Position) -> None:
        """Report that this member has left the loop. This may be called again, and from any thread."""
        global _closed_trainings
        _closed_trainings = max(_closed_trainings, self.launch.number)
        if self._state is LoopState.RUNNING:
            self._state = LoopState.LEFT
        self._report(position)

    def _report(self, position: Position) -> None:
        if not self.launch.journal:
            return
        report = TrainingReport(
            number=self.launch.number,
            state=self._state,
            step=position.step,
            leader=self._leader,
            changed=self.changes(position),
            has_trained=self.has_trained(position),
        )
        entry = JournalEntry(report=report, is_leader=self._is_leader, checkpoint=str(self._checkpoint or ""))
        append_to_journal(Path(self.launch.journal), entry)
