"""The settings of a fault-injection test, its members' step records, and checks on those records."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from frogzmq.workbench.campaign.systems import WorkloadName
from frogzmq.workbench.lab.emulator import LabError


@dataclass(frozen=True)
class TrainingConfig:
    """The training settings shared by all members.

    Attributes:
        workload: The model and dataset.
        batch: The global batch size, or the batch size of one inner step with DiLoCo.
        samples: The maximum number of samples per epoch.
        epochs: The number of epochs.
        least: The minimum number of members, passed to ``Team`` in ``nnodes``.
        checkpoint: The number of steps between checkpoints, or 0 for no checkpoints.
        alone: Whether members continue or wait after losing half of the team or more. Passed to ``Team``.
        inner_steps: The total number of DiLoCo inner steps over all members. If 0, DiLoCo is not used and
            gradients are averaged in every step.
    """

    workload: WorkloadName
    batch: int = 128
    samples: int = 2048
    epochs: int = 1_000_000
    least: int = 1
    checkpoint: int = 0
    alone: Literal["continue", "wait"] = "continue"
    inner_steps: int = 0


class InnerStep(NamedTuple):
    """A completed DiLoCo inner step on one member."""

    batch: tuple[int, int]  # (epoch, index of the first sample)
    waited_s: float  # Total time spent waiting for other members so far.


class StepRecord(NamedTuple):
    """A completed step on one member."""

    host: int
    # When the step's result was available. All machines in a lab share one monotonic clock.
    finished_at: float
    step: int  # Starts at 1.
    epoch: int
    parent_lineage: str  # The lineage (a digest of the sequence of steps) before this step.
    lineage: str  # The lineage after this step.
    global_indices: Sequence[int]  # The samples in the mean gradient, verified against the gradient itself.
    epoch_size: int  # The number of samples in the epoch if this step ends it, otherwise 0.
    local_batch_size: int
    members: int  # The number of participants, or 0 if the step was replayed while catching up.
    parameter_hash: str


def history(records: Sequence[StepRecord]) -> list[StepRecord]:
    """Return the chain of steps that led to the most advanced state, which excludes rolled-back steps.

    If several members reported the same step, the first record is used.
    """
    by_lineage = {record.lineage: record for record in reversed(records)}
    steps = [max(records, key=lambda record: record.step)]
    while steps[-1].parent_lineage in by_lineage:
        steps.append(by_lineage[steps[-1].parent_lineage])
    return steps[::-1]


def verify(records: Sequence[StepRecord]) -> str:
    """Check the records of all members and return a one-line summary.

    Raises:
        LabError: If members disagree about a step, a step is missing, or a sample was not used exactly once
            per epoch.
    """
    first_by_lineage: dict[str, StepRecord] = {}
    for record in records:
        other = first_by_lineage.setdefault(record.lineage, record)
        if (record.parameter_hash, record.global_indices) != (other.parameter_hash, other.global_indices):
            raise LabError(
                f"Machines {other.host + 1} and {record.host + 1} have different parameters or samples "
                f"after step {record.step}."
            )
    steps = history(records)
    epochs = defaultdict[int, list[int]](list)
    if steps[0].step != 1:
        raise LabError(f"No member reported the step before step {steps[0].step}.")
    for record in steps:
        epochs[record.epoch] += record.global_indices
    epoch_sizes = {record.epoch: record.epoch_size for record in steps if record.epoch_size}
    for epoch, indices in epochs.items():
        # An unfinished epoch has no known size, so it is only checked for duplicate samples.
        if sorted(indices) != sorted(range(epoch_sizes[epoch]) if epoch in epoch_sizes else set(indices)):
            raise LabError(
                f"Epoch {epoch} did not use each sample exactly once: it used {len(indices)} samples, "
                f"of which {len(set(indices))} were distinct."
            )
    return (
        f"Verified {len(steps)} steps ({len(first_by_lineage) - len(steps)} more were rolled back). "
        "After each step, the mean gradient was correct and the parameters were identical. "
        f"Every sample was used exactly once in {len(epoch_sizes)} complete epochs."
    )
