"""What the part ``steps`` asks its processes to measure."""

from typing import NamedTuple

from pydantic import BaseModel


class Link(NamedTuple):
    """Where a measurement runs. A slower link gets fewer steps."""

    name: str
    machines: int
    rate_bps: float
    timed_steps: int


class Measurement(BaseModel):
    """The steps of one model with one system, which is ``stock``, ``team``, or a backend for DDP."""

    name: str
    model: str
    system: str


class Job(BaseModel):
    """The measurements that one set of processes makes in turn."""

    link: Link
    measurements: list[Measurement]
    device: str
    batch_sizes: dict[str, int]
