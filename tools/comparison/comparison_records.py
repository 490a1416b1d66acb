"""What the comparison asks its machines to do, and the results that it stores."""

from typing import NamedTuple

from pydantic import BaseModel

from frogzmq.workbench.campaign.record import Versions

STEP_PREFIX = "step "


class Plan(BaseModel):
    """The training runs that one set of processes executes in turn."""

    systems: list[str]
    """Each is ``gloo`` or ``frogzmq`` for DDP, ``team`` or ``torchrun``, with an optional ``:OPTION``."""
    steps: int
    seed: int
    samples_per_s: list[float] = []
    """Each machine's speed, if a sleep stands for its computing."""
    loses_machine: bool = False
    gradients: str = ""
    """A file with each machine's gradient, which replaces the model."""


class Step(NamedTuple):
    """One machine's report of a training step."""

    system: str
    machine: int
    number: int
    machines: int
    ended_at: float
    """On the monotonic clock, which all emulated machines share."""
    loss: float | None
    """The held-out loss, at the end of training."""


class Run(BaseModel):
    """One measurement of one system in one case."""

    case: str
    system: str
    seconds: float
    step_times_s: list[float] = []
    loss: float | None = None
    parameter_hashes: list[str] = []
    start_s: float | None = None
    sent_mb: float | None = None
    cpu_s: float | None = None


class Results(BaseModel):
    """The raw results of one experiment. Its runs are in the order of their repeats."""

    versions: Versions
    processor: str
    busy_cores_before: float
    duration_s: float
    runs: list[Run]
