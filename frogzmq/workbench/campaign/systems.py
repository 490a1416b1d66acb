"""A campaign's settings, the order of its runs, and the systems (gradient exchange methods) to compare."""

from __future__ import annotations

from typing import Literal, NamedTuple

from pydantic import BaseModel, ConfigDict, Field

from frogzmq.base.text import plural
from frogzmq.base.types import Mode, Order
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import suggestion
from frogzmq.workbench.lab.layout import Congestion

GLOO = "gloo"
TORCHFT = "torchft"
NON_DDP_VARIANTS = ("diloco", "streaming", "quorum", "alone")  # These train without DistributedDataParallel.
VARIANTS = ("fresh_only", "every_k", "quantized", "quantized:4", *NON_DDP_VARIANTS, TORCHFT)
"""Systems that change what a step computes. They are reported separately from those that match plain DDP.

- ``fresh_only`` steps with the gradients that have arrived.
- ``every_k`` synchronizes once every ``Settings.k`` steps.
- ``quantized`` and ``quantized:4`` send 8-bit and 4-bit gradients, respectively.
- ``diloco`` synchronizes once every ``Settings.every`` steps.
- ``streaming`` is DiLoCo that synchronizes in the background, in four fragments quantized to 4 bits.
- ``quorum`` is ``streaming`` without waiting for the slowest rank.
- ``alone`` does not communicate.
- ``torchft`` is torchft's streaming DiLoCo.
"""
MODES = tuple(str(mode) for mode in Mode)
ORDERS = tuple(str(order) for order in Order)
WorkloadName = Literal["digits", "text"]


class WorkloadDefaults(NamedTuple):
    """The default hyperparameters of a workload."""

    steps: int
    batch: int
    """The batch size per rank."""
    lr: float


WORKLOAD_DEFAULTS: dict[WorkloadName, WorkloadDefaults] = {
    "digits": WorkloadDefaults(steps=48, batch=32, lr=0.1),
    "text": WorkloadDefaults(steps=4, batch=16, lr=0.1),
}


class System(NamedTuple):
    """A method of exchanging gradients: ``gloo``, a frogzmq ``MODE`` or ``MODE:ORDER``, or a variant."""

    name: str
    mode: str = ""
    """The frogzmq mode, or "" if the system uses Gloo."""
    order: str = ""
    """The reduction order, or "" if the system uses Gloo."""
    variant: str = ""
    """One of ``VARIANTS``, or "" for plain DDP."""

    @property
    def backend(self) -> str:
        """The backend name to pass to ``init_process_group``."""
        return "frogzmq" if self.mode else GLOO


def parse_system(name: str) -> System:
    """Parse a system name. Raises ``ConfigError`` if it is unknown."""
    if name == GLOO:
        return System(name=name)
    if name == TORCHFT:
        return System(name=name, variant=name)
    if name in VARIANTS:
        return System(name=name, mode="auto", order="machine", variant=name)
    mode, _, order = name.partition(":")
    if mode in MODES and (order or "machine") in ORDERS and not name.endswith(":"):
        return System(name=name, mode=mode, order=order or "machine")
    known = [GLOO, *MODES, *VARIANTS]
    raise ConfigError(
        f"Unknown system {name!r} for --systems{suggestion(name, known)}. Choose from: {', '.join(known)}. "
        f"A mode can be followed by an order ({', '.join(ORDERS)}), as in auto:gloo."
    )


class Settings(BaseModel):
    """A campaign's settings. Together with the network layout, they determine what is computed and sent."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    layout: str
    """The name of the layout, which describes the emulated machines and links."""
    training: WorkloadName
    """The workload."""
    congestion: Congestion
    """The TCP congestion control."""
    steps: int = Field(ge=1)
    batch: int = Field(ge=1)
    lr: float
    seed: int = 0
    k: int = Field(default=4, ge=1)
    """The number of steps between synchronizations for ``every_k``."""
    every: int = Field(default=30, ge=4)
    """The number of inner steps per outer step for the DiLoCo variants."""
    pace: float = Field(default=0.0, ge=0)
    """The minimum duration of a step in seconds. A faster step sleeps, which emulates work on a GPU."""
    systems: list[str]
    ranks_per_host: list[int] = [1]
    bucket_view: list[bool] = [True]
    """The values of DistributedDataParallel's ``gradient_as_bucket_view`` to test."""
    repeats: int = Field(default=3, ge=1)
    declare: bool = False
    """Whether each peer is configured with the bandwidth of its link."""


class RunSpec(BaseModel):
    """Identifies one run by its system, its configuration, and its repeat number (starting at 0)."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    system: str
    """The system's name, as accepted by ``parse_system``."""
    ranks_per_host: int
    bucket_view: bool
    repeat: int

    def __str__(self) -> str:
        per_host = f"{plural(self.ranks_per_host, 'rank')} per machine"
        return f"{self.system}, {per_host}, bucket view {'on' if self.bucket_view else 'off'}"


def schedule(settings: Settings) -> list[RunSpec]:
    """Return all runs in execution order.

    All systems run in turn for each combination of ``ranks_per_host`` and ``bucket_view``, and every second
    repeat reverses their order. Drift over time, for example from heat or background load, then affects all
    systems equally.
    """
    return [
        RunSpec(system=name, ranks_per_host=ranks_per_host, bucket_view=bucket_view, repeat=repeat)
        for repeat in range(settings.repeats)
        for ranks_per_host in settings.ranks_per_host
        for bucket_view in settings.bucket_view
        for name in settings.systems[:: 1 if repeat % 2 == 0 else -1]
    ]
