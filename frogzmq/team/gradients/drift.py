"""Detects members whose parameters differ from the team's by more than rounding can explain."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

# Different processors round an optimizer step differently. In float32 they drift apart by far less than this
# fraction of the largest probed value.
DRIFT_TOLERANCE = 1e-3
# In a 16-bit dtype, one rounding step can exceed that. A parameter may also differ by this many rounding
# steps of its largest probed value.
ROUNDING_STEPS = 8


class ProbedParameter(NamedTuple):
    name: str
    value_count: int
    epsilon: float  # the relative size of one rounding step in its dtype


class Probe(NamedTuple):
    """A few values of some parameters. ``parameters`` describes consecutive runs of ``values``."""

    values: list[float]
    parameters: list[ProbedParameter]

    @classmethod
    def of(cls, samples: Mapping[str, Tensor]) -> Probe:
        return cls(
            [value for sample in samples.values() for value in sample.real.tolist()],
            [ProbedParameter(name, len(part), torch.finfo(part.dtype).eps) for name, part in samples.items()],
        )


def diverged_ranks(probes: Sequence[Sequence[float]], parameters: Sequence[ProbedParameter]) -> list[int]:
    """Return the ranks that differ from the majority, or in a tie from the lowest rank. NaN never wins."""
    values = np.array(probes)
    rows = np.nan_to_num(values, posinf=0.0, neginf=0.0)
    agreeing = [(np.abs(rows - row) <= _tolerances(np.abs(row), parameters)).all(axis=1) for row in rows]
    best = max(range(len(rows)), key=lambda rank: (np.isfinite(values[rank]).all(), agreeing[rank].sum()))
    return [int(rank) for rank in np.flatnonzero(~agreeing[best])]


def most_different(probe: Probe, other: Sequence[float]) -> str:
    """Return the name of the parameter in which another member's values differ most from ``probe``."""
    names = [parameter.name for parameter in probe.parameters for _ in range(parameter.value_count)]
    return names[int(np.abs(np.subtract(probe.values, other)).argmax())]


def _tolerances(magnitudes: np.ndarray, parameters: Sequence[ProbedParameter]) -> np.ndarray:
    """Return the largest acceptable difference for each probed value."""
    tolerances = np.full_like(magnitudes, DRIFT_TOLERANCE * magnitudes.max(initial=0))
    start = 0
    for _, count, epsilon in parameters:
        run = slice(start, start + count)
        rounding = ROUNDING_STEPS * epsilon * magnitudes[run].max(initial=0)
        tolerances[run] = np.maximum(tolerances[run], rounding)
        start += count
    return tolerances
