"""Which launch has trained a checkpoint, and what a machine reports about its training runs.

A *launch* is one ``frogzmq run``, Slurm job, Ray job or torchrun invocation, with all its restarts and
retries. A *recipe* has the digests of files. A *training run* is one loop of a team, and a program can have
several.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from frogzmq.base.compat import StrEnum
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U63, HexId, Name, Text, WireModel

Recipe = Annotated[dict[Name, Name], Field(max_length=limits.RECIPE_ENTRIES)]
"""Digests by the name that users see, such as ``train.py``. Only names that both sides have are compared."""
Names = Annotated[list[Name], Field(max_length=limits.TEAM_MEMBERS)]


class RunChoice(StrEnum):
    """The option of ``frogzmq run`` that overrides the choice between a new run and a resume."""

    DEFAULT = "default"
    NEW = "new"
    RESUME = "resume"


class CheckpointRecord(WireModel):
    """What has trained the state in a checkpoint."""

    launch: Name = ""  #: The launch that has saved it. Empty without a launcher.
    number: U63 = 0  #: The number of the training run in that launch's program, from 1.
    earlier_loops: U63 = 0  #: The number of loops that the script had ended in this directory before.
    command: Name = ""  #: A digest of the launcher's command, or else of the script's.
    commands: Names = Field(default=[])  #: The ``Setup.command`` of each member. Release 0.13 lacks it.
    trainings: Names = Field(default=[])  #: The ``Setup.training_id`` of each member.
    recipe: Annotated[dict[Name, Name], Field(max_length=limits.RECORDED_FILES)] = Field(default={})
    """The digests of the script's code and data, by their paths relative to ``base``."""
    base: Text = "."  #: The script's directory, relative to the working directory of its launch.
    is_finished: bool = False  #: Whether its program has ended well, or ``--new`` has replaced the run.
    seed: U63 | None = None  #: With ``--team``, the seed with which the program started.
    first_step: U63 = Field(default=0, exclude=True)  #: Only stored records have it. It is ignored.
    changed: Names = Field(default=[], exclude=True)  #: Likewise.

    def allows_seed(self, seed: int | None) -> bool:
        """Return whether a launch with this seed may continue the run. None is compatible with any seed."""
        return self.seed is None or seed is None or seed == self.seed


class Refusal(WireModel):
    """Why a launch needs ``--resume`` or ``--new``."""

    reason: Text
    can_resume: bool = True  #: False if the run cannot continue with the change.

    def explain(self, to_resume: str, to_start_over: str) -> str:
        """Return the reason, followed by those of the two remedies that work."""
        resuming = f"\nTo keep its steps and continue: {to_resume}" if self.can_resume else ""
        return f"{self.reason}{resuming}\nTo start over: {to_start_over}"


class LoopState(StrEnum):
    """How far a member's training loop has come. A later one in this list is further."""

    RUNNING = "running"  #: It is running, or its process was killed.
    LEFT = "left"  #: The member has left it early, as with ``break`` or an exception.
    PAUSED = "paused"  #: ``frogzmq stop`` has ended it.
    ENDED = "ended"  #: The team has taken its last step.


class TrainingReport(WireModel):
    """The latest training run of a process, or the furthest one among a machine's processes."""

    number: U63  #: As in the ``CheckpointRecord``.
    state: LoopState = Field(strict=False)
    step: U63 = 0  #: The team's step at the time of the report.
    leader: HexId | None = None  #: Once the loop has ended, the machine of the member that then led.
    refusal: Refusal | None = None  #: Why the loop has not begun.
    advice: Text = ""  #: Why a member had no work, and how to change that.
    changed: Names = Field(default=[], exclude=True)  #: Only stored reports have it. It is ignored.
    has_trained: bool = Field(default=False, exclude=True)  #: Likewise.

    @property
    def progress(self) -> tuple[int, int]:
        """A key by which a report that is further sorts later."""
        return self.number, list(LoopState).index(self.state)

    @property
    def is_open(self) -> bool:
        """Whether the team may have continued without this member."""
        return self.state in (LoopState.RUNNING, LoopState.LEFT)
