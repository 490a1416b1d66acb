"""What a drill's members are asked, what they tell of each step, and what must hold of all that."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from frogzmq.workbench.campaign.systems import TrainingName
from frogzmq.workbench.lab.emulator import LabError


@dataclass(frozen=True)
class Exercise:
    """The same on all members. ``samples``: most that an epoch has; ``checkpoint``: steps between two."""

    training: TrainingName
    batch: int = 128
    samples: int = 2048
    epochs: int = 1_000_000
    least: int = 1
    checkpoint: int = 0
    alone: Literal["continue", "wait"] = "continue"
    inner_steps: int = 0  # of all members, by DiLoCo; 0: every step is a mean of gradients


class InnerStep(NamedTuple):
    batch: tuple[int, int]  # its epoch and first sample
    waited_s: float  # for others, so far


class StepRecord(NamedTuple):
    """A finished step on one member."""

    host: int
    pid: int
    at: float  # when it had its outcome; all machines of a lab have one clock
    step: int  # from 1
    epoch: int
    parent: str  # lineage before and after
    lineage: str
    entered: Sequence[int]  # the samples in the mean, as read from the gradient itself
    epoch_size: int  # where the epoch ends with this step, else 0
    share: int
    members: int  # 0: it was replayed
    parameters: str
    memory: int


def history(turns: Sequence[StepRecord]) -> list[StepRecord]:
    """The steps that led to the furthest state, each as its first member told it."""
    by_lineage = {turn.lineage: turn for turn in reversed(turns)}
    steps = [max(turns, key=lambda turn: turn.step)]
    while steps[-1].parent in by_lineage:
        steps.append(by_lineage[steps[-1].parent])
    return steps[::-1]


def verify(turns: Sequence[StepRecord]) -> str:
    """What was checked, in a line; ``LabError`` where bits differ or a sample did not count exactly once."""
    first: dict[str, StepRecord] = {}
    for turn in turns:
        other = first.setdefault(turn.lineage, turn)
        if (turn.parameters, turn.entered) != (other.parameters, other.entered):
            raise LabError(f"machines {other.host + 1} and {turn.host + 1} differ after step {turn.step}")
    steps = history(turns)
    epochs = defaultdict[int, list[int]](list)
    if steps[0].step != 1:
        raise LabError(f"nobody made the step before step {steps[0].step}")
    for turn in steps:
        epochs[turn.epoch] += turn.entered
    whole = {turn.epoch: turn.epoch_size for turn in steps if turn.epoch_size}
    for epoch, entered in epochs.items():
        if sorted(entered) != sorted(range(whole[epoch]) if epoch in whole else set(entered)):
            raise LabError(
                f"epoch {epoch}: {len(entered)} samples entered, {len(set(entered))} different ones"
            )
    return (
        f"{len(steps)} steps, {len(first) - len(steps)} more dropped; right means and equal parameters after "
        f"each; every sample once in {len(whole)} whole epochs"
    )
