"""What members of a team hand each other, and keep on disk: positions, manifests, reports."""

from __future__ import annotations

from enum import IntEnum
from math import prod
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from frogzmq.types import DTYPES
from frogzmq.wire import limits
from frogzmq.wire.messages import (
    U63,
    HexDigest,
    HexGroup,
    MaybeDigest,
    MaybeRound,
    Name,
    PerSecond,
    SampleSpans,
    WireModel,
)

STATE_CHUNK_BYTES = 512 << 10  #: A fifth of a second on a thin line: donors end nearly together.
REQUEST_BYTES = 256  #: Every request is padded to this, as a receive must know its size.
REPORT_BYTES = 2048  #: Every ``OuterReport`` is padded to this.
LEASE_SPANS = 16  #: Runs of batches that a member holds; with as many that it has trained, they fit in there.
ENDLESS = 1 << 62  #: Where an epoch's pool ends: a stream does not know its length.


class Position(WireModel):
    """How far a training has come."""

    step: U63 = 0
    epoch: U63 = 0
    pool: SampleSpans = Field(default=[(0, ENDLESS)], min_length=1)  #: What is left of the epoch.
    lineage: MaybeRound = ""
    origin: MaybeRound = ""  #: The lineage before the first step.
    sealed: bool = False  #: The lineage is the digest of the state's bytes, as at the start and the end.
    views: Annotated[list[tuple[HexGroup, U63]], Field(max_length=limits.TEAM_VIEWS)] = Field(default=[])
    """The latest views that made steps, each with its last."""
    data: Name = ""  #: The samples and their order, for people; empty: any.


class TensorEntry(WireModel):
    """A tensor, by the digests of its chunks."""

    dtype: Name
    shape: Annotated[list[U63], Field(max_length=limits.DIMS)]
    chunks: list[HexDigest]

    @model_validator(mode="after")
    def _is_covered(self) -> Self:
        if self.dtype not in DTYPES:
            raise ValueError(f"unknown dtype {self.dtype!r}")
        if -(-prod(self.shape) * DTYPES[self.dtype].itemsize // STATE_CHUNK_BYTES) != len(self.chunks):
            raise ValueError(f"{len(self.chunks)} chunks do not make {self.dtype}{self.shape}")
        return self


class StateManifest(WireModel):
    """A state at ``position``, or the outcome of the step to there. ``tree``: see ``team.state.content``."""

    format: Literal[1] = 1
    position: Position
    tree: Any
    tensors: list[TensorEntry]


class StateRequest(WireModel):
    """To a donor: the steps after ``lineage``, the state at ``step`` or later, or the chunk ``digest``."""

    what: Literal["steps", "state", "chunk"]
    lineage: MaybeRound = ""
    step: U63 = 0
    digest: MaybeDigest = ""


class StateOffer(WireModel):
    """A donor's answer; it keeps these chunks until its next one."""

    manifests: list[StateManifest] | None  #: None: it has no such thing.
    soon: U63  #: A step that it will not be past when the next request comes.


class Readiness(IntEnum):
    """Where a member of DiLoCo stands with the open exchange."""

    TRAINS = 0
    DUE = 1  #: It has made its inner steps.
    IDLE = 2  #: It has nothing to train.
    ASKS = 3  #: In a notice: it wants the reports gathered now.


class OuterReport(WireModel):
    """What a member of DiLoCo tells all others in each of their steps."""

    place: int  #: Its rank in torch's group, by which sums are ordered; -1 in a ``Team``.
    readiness: Readiness
    steps: U63  #: Inner steps in the fragment that it can give; 0: it is late.
    speed: PerSecond  #: Inner steps per second.
    done: SampleSpans  #: Batches that it has trained since its last report.
    held: SampleSpans  #: Batches that it goes on with meanwhile.
    wants: U63  #: How many it would hold.
