"""Who takes turns in a campaign, and in which order."""

from __future__ import annotations

import difflib
from typing import Literal

from pydantic import BaseModel, ConfigDict, Field

from frogzmq.errors import ConfigError
from frogzmq.types import Mode, Order
from frogzmq.workbench.lab.layout import Congestion

GLOO = "gloo"
TORCHFT = "torchft"
APART = ("diloco", "streaming", "quorum", "alone")  # without DistributedDataParallel
VARIANTS = ("fresh_only", "every_k", "quantized", "quantized:4", *APART, TORCHFT)
"""Training that changes what a step computes: never compared with what keeps DDP's meaning."""
MODES = tuple(str(mode) for mode in Mode)
ORDERS = tuple(str(order) for order in Order)
TrainingName = Literal["digits", "text"]


class Usual(BaseModel):
    """What a training is run with unless the caller says otherwise."""

    model_config = ConfigDict(frozen=True)

    steps: int
    batch: int
    """Rows per rank and step."""
    lr: float


USUAL: dict[TrainingName, Usual] = {
    "digits": Usual(steps=48, batch=32, lr=0.1),
    "text": Usual(steps=4, batch=16, lr=0.1),
}


class System(BaseModel):
    """One way of exchanging gradients: ``gloo``, ``MODE`` or ``MODE:ORDER`` of frogzmq, or a variant."""

    model_config = ConfigDict(frozen=True)

    name: str
    mode: str = ""
    """Of frogzmq; empty for Gloo."""
    order: str = ""
    variant: str = ""

    @property
    def backend(self) -> str:
        """What ``init_process_group`` is told."""
        return "frogzmq" if self.mode else GLOO


def system(name: str) -> System:
    """Read a system's name; ``ConfigError`` says what is allowed."""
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
    close = difflib.get_close_matches(name, known, n=1, cutoff=0.5)
    nearest = f" (did you mean {close[0]!r}?)" if close else ""
    raise ConfigError(
        f"--systems: {name!r} is not known{nearest}; allowed: {', '.join(known)}, "
        f"and a mode with an order, such as auto:gloo (orders: {', '.join(ORDERS)})"
    )


class Settings(BaseModel):
    """What a campaign is: with the layout's lines, all that decides what its runs compute and send."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    layout: str
    training: TrainingName
    congestion: Congestion
    steps: int = Field(ge=1)
    batch: int = Field(ge=1)
    lr: float
    seed: int = 0
    k: int = Field(default=4, ge=1)
    """Steps per exchange of ``every_k``."""
    every: int = Field(default=30, ge=4)
    """Inner steps of a round of DiLoCo."""
    pace: float = Field(default=0.0, ge=0)
    """Seconds for which a step computes at least: it sleeps for the rest, and leaves the cores to the lab."""
    systems: list[str]
    ranks_per_host: list[int] = [1]
    bucket_view: list[bool] = [True]
    """``gradient_as_bucket_view`` of DistributedDataParallel."""
    repeats: int = Field(default=3, ge=1)
    declare: bool = False
    """Whether peers are told the rates of their lines."""


class Turn(BaseModel):
    """One run: a system's turn in one repeat of one cell."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    system: str
    ranks_per_host: int
    bucket_view: bool
    repeat: int

    def __str__(self) -> str:
        per_host = f"{self.ranks_per_host} rank{'s' if self.ranks_per_host > 1 else ''} per machine"
        return f"{self.system}, {per_host}, bucket view {'on' if self.bucket_view else 'off'}"


def schedule(settings: Settings) -> list[Turn]:
    """All runs in their order.

    Systems alternate within each cell, and every second repeat goes through them backwards: what a machine
    does to all of them in the course of time (heat, other work) then weighs on none more than on another.
    """
    return [
        Turn(system=name, ranks_per_host=per_host, bucket_view=view, repeat=repeat)
        for repeat in range(settings.repeats)
        for per_host in settings.ranks_per_host
        for view in settings.bucket_view
        for name in settings.systems[:: 1 if repeat % 2 == 0 else -1]
    ]
