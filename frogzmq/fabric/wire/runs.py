"""Which launch has trained a checkpoint, and what a machine reports about its training runs.

A *launch* is one ``frogzmq run`` or one Slurm job, with all its restarts and retries. Its *recipe* has the
digests of what it trains. A *training run* is one loop of a team, and a program can have several.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from frogzmq.base.compat import StrEnum
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U63, HexId, Name, WireModel

Recipe = Annotated[dict[Name, Name], Field(max_length=limits.RECIPE_ENTRIES)]
"""Digests by the name that users see, such as ``train.py``. Only names that both sides have are compared."""
Changes = Annotated[list[Name], Field(max_length=limits.RECIPE_CHANGES)]  #: Names from a ``Recipe``.


class RunChoice(StrEnum):
    """The option of ``frogzmq run`` that overrides the choice between a new run and a resume."""

    DEFAULT = "default"
    NEW = "new"
    RESUME = "resume"


class CheckpointRecord(WireModel):
    """What has trained the state in a checkpoint."""

    launch: Name = ""  #: The launch that has saved it. Empty without a launcher.
    number: U63 = 0  #: The number of the training run in that launch's program, from 1.
    first_step: U63 = 0  #: The step at which that launch began or resumed the run.
    command: Name = ""  #: A digest of the program, its arguments and their configuration, if it is known.
    recipe: Recipe = Field(default={})  #: That of the latest launch that has trained a step.
    changed: Changes = Field(default=[])  #: What was different during earlier steps.
    is_finished: bool = False  #: If the command is known, whether the program has ended well.
    seed: U63 | None = None  #: With ``--team``, the seed with which the program started.

    def allows_seed(self, seed: int | None) -> bool:
        """Return whether a launch with this seed may continue the run. None is compatible with any seed."""
        return self.seed is None or seed is None or seed == self.seed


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
    changed: Changes = Field(default=[])  #: What differs from the recipe of the run that it continues.
    has_trained: bool = False  #: Whether its launch has added a step to that run.

    @property
    def progress(self) -> tuple[int, int]:
        """A key by which a report that is further sorts later."""
        return self.number, list(LoopState).index(self.state)

    @property
    def is_open(self) -> bool:
        """Whether the team may have continued without this member."""
        return self.state in (LoopState.RUNNING, LoopState.LEFT)
