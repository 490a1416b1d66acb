"""The data that members of a team exchange and store in checkpoints: positions, manifests and reports.

A *manifest* lists the tensors of a training state by the digests of their chunks. A *donor* is a member that
sends the state to a joining member. A *view* is one agreed membership of the team.
"""

from __future__ import annotations

from enum import IntEnum
from math import prod
from typing import Annotated, Any, Literal, NamedTuple, TypeAlias

from pydantic import ConfigDict, Field, model_validator

from frogzmq.base.compat import Self
from frogzmq.base.types import DTYPES
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import (
    U63,
    Count,
    HexDigest,
    HexGroup,
    Identity,
    MaybeId,
    Name,
    PerSecond,
    Seconds,
    WireModel,
)
from frogzmq.fabric.wire.messages.heartbeats import BadSamples, SampleSpans, StopRequest
from frogzmq.fabric.wire.runs import CheckpointRecord

STATE_CHUNK_BYTES = 512 << 10
"""Chunk size for state transfer. A chunk takes about 0.2 s on a slow link, so all donors finish at nearly the
same time.
"""
REPORT_BYTES = 2048  #: Every ``OuterReport`` is padded to this size.
LEASE_SPANS = 16
"""Maximum number of batch ranges that a DiLoCo member may lease (reserve for itself to train on). An
``OuterReport`` with the maximum number of both ``held`` and ``done`` ranges still fits in ``REPORT_BYTES``.
"""
RUN_ID_BYTES = 8
METADATA_KEY = "frogzmq"
"""Reserved top-level key of a state, for parameter names and settings. A state may lack it."""
OMITTED_KEY = "frozen"  #: Under ``METADATA_KEY``: the frozen tensors of the model that a state omits.
UNBOUNDED_END = 1 << 62  #: End of the initial ``Position.pool``, because a dataset's length may be unknown.


class Setup(WireModel):
    """What a script trains, as it was before the first step. Only keys that both sides have are compared."""

    settings: dict[Name, Name] = Field(default={})  #: Values as text, by field name. They must be equal.
    probe: dict[Name, list[float]] = Field(default={})
    """Fingerprints of a few samples, or of their fields that are not random, by name. They must be equal
    within a tolerance.
    """
    augmented: dict[Name, list[float]] = Field(default={})
    """Fingerprints of the random fields under a fixed seed. They are compared in the same way."""
    seed: U63 = 0  #: The seed of the script's random number generator. It is not compared.
    run_id: Name = ""  #: A random ID, which names the run if it begins with this setup. It is not compared.
    training_id: Name = ""  #: The launch's ID and this training run's number. Empty if unknown.
    is_new: bool = False  #: Whether that launch has ``--new``.
    command: Name = ""  #: A digest of the script's command line. It is not compared.
    code: dict[Name, Name] = Field(default={})
    """Digests of the script's files, by name. They must be equal. Empty if the user has named the job."""
    order_seed: U63 = 0  #: Is added to the ``seed`` of the sample order. It is not compared.


class Weighting(IntEnum):
    """How a loss without an explicit weight is combined with those of the other parts of its batch."""

    SAMPLES = 0  #: It is weighted by its samples.
    DENOMINATOR = 1  #: It is weighted by the denominator of its mean.
    SUM = 2  #: It is added.


class LossForm(NamedTuple):
    """Describes the loss of one part of a batch. The digests are 0 if it cannot be of that kind."""

    samples: U63
    weighting: Annotated[Weighting, Field(strict=False)]
    as_mean: U63 = 0  #: A digest of its shapes and factors, which a mean has at any number of samples.
    as_sum: U63 = 0  #: The same for a sum.
    squares: U63 = 0  #: A bit mask of its tensors that have as many columns as rows.


class Position(WireModel):
    """The identity and the progress of a training run. ``origin`` and ``setup`` identify the run."""

    step: U63 = 0
    epoch: U63 = 0
    #: The remaining samples of the epoch.
    pool: SampleSpans = Field(default=[(0, UNBOUNDED_END)], min_length=1)
    lineage: MaybeId = ""  #: Digest of the steps that led to this state.
    origin: MaybeId = ""  #: The lineage before the first step.
    sealed: bool = False
    """Whether the lineage is a digest of the state's bytes, as at the start and the end of a run."""
    views: Annotated[list[tuple[HexGroup, U63]], Field(max_length=limits.TEAM_VIEWS)] = Field(default=[])
    """``(view ID, last step)`` of the most recent views that completed a step."""
    data: Name = ""
    """Human-readable description of the dataset and its order. An empty string matches any dataset."""
    # Format 1 lacks the following fields.
    setup: Setup | None = None  #: The setup with which the run began.
    resumed: bool = False  #: Whether the state was loaded from a checkpoint at some point.
    evaluations: U63 = 0  #: Number of shared evaluations so far.
    members: Count = 0  #: Number of members in the last step.
    stopped_with: tuple[U63, U63] | None = None
    """Only in a checkpoint: the ``(epochs, steps)`` limits of a run that ``Team.stop()`` ended."""
    bad_samples: BadSamples = Field(default=[])  #: Only in a checkpoint.
    record: CheckpointRecord | None = None  #: Only in a checkpoint.
    latest_setup: Setup | None = None  #: Only in a checkpoint: the setup of the script that has saved it.
    stream_digest: U63 | None = None
    """A digest of the labels and token ids that a stream has yielded before the last range of ``pool``, or of
    the order that the script's sampler has given the epoch.
    """
    epoch_loss: tuple[U63, float, float] | None = None
    """The epoch of the last step, the weighted sum of that epoch's losses so far, and their total weight."""
    undone_steps: U63 = (
        0  #: Number of steps that were undone, because their batches should not have been split.
    )
    whole_size: U63 = 0  #: The size of the micro-batches that stay whole because the loss is unknown, or 0.
    #: The latest forms of a known loss, at different sizes.
    loss_forms: Annotated[list[LossForm], Field(max_length=2)] = Field(default=[])

    @property
    def run_id(self) -> str:
        """The ID of the run. Older checkpoints record none, so it is derived from their origin."""
        return (self.setup and self.setup.run_id) or self.origin[: 2 * RUN_ID_BYTES]


class TensorEntry(WireModel):
    """A tensor in a manifest, identified by the digests of its chunks."""

    dtype: Name
    shape: Annotated[list[U63], Field(max_length=limits.DIMS)]
    chunks: list[HexDigest]

    @model_validator(mode="after")
    def _check_chunk_count(self) -> Self:
        if self.dtype not in DTYPES:
            raise ValueError(f"The dtype {self.dtype!r} is unknown.")
        if -(-prod(self.shape) * DTYPES[self.dtype].itemsize // STATE_CHUNK_BYTES) != len(self.chunks):
            raise ValueError(f"{len(self.chunks)} is the wrong chunk count for {self.dtype}{self.shape}.")
        return self


class StateManifest(WireModel):
    """Describes the training state at ``position``, or the result of the step that led to ``position``.

    ``tree`` is the structure of the state, in the format defined by ``team.state.content``.
    """

    format: Literal[1, 2] = 2
    position: Position
    tree: Any
    tensors: list[TensorEntry]


class StateRequest(WireModel):
    """Asks a donor what it can offer. It is the body of a call to the donor's process.

    ``what`` selects the data: ``"steps"`` for the results of the steps after ``lineage``, and ``"state"`` for
    the state at ``step`` or later.
    """

    transfer: MaybeId  #: ``Download.id`` of the caller's heartbeat.
    what: Literal["steps", "state"]
    lineage: MaybeId = ""
    step: U63 = 0


ManifestChunks: TypeAlias = list[tuple[HexDigest, Annotated[int, Field(ge=1, le=STATE_CHUNK_BYTES)]]]
"""The digest and the size of each chunk of a ``StateManifest``'s JSON."""


class StateOffer(WireModel):
    """A donor's reply to a ``StateRequest``.

    The donor's peer serves the chunks of the manifests and of their tensors until the next request.
    """

    manifests: list[ManifestChunks] | None  #: None if the donor does not have the requested data.
    soon: U63  #: An upper estimate of the donor's step when the next request arrives.

    @model_validator(mode="after")
    def _check_size(self) -> Self:
        size = sum(size for chunks in self.manifests or () for _, size in chunks)
        if size > limits.TEAM_OFFER_BYTES:
            raise ValueError(f"The manifests have {size} bytes, but the limit is {limits.TEAM_OFFER_BYTES}")
        return self


class Reduction(IntEnum):
    """How the values of a metric are combined."""

    MEAN = 0
    MIN = 1
    MAX = 2
    SUM = 3
    DEVIATION = 4  #: The sample standard deviation.


class MetricTotal(NamedTuple):
    """A summary of some of a metric's values."""

    value: float  #: Their weighted sum, or their minimum or maximum.
    weight: float  #: Their total weight, or their number. If it is 0, ``value`` is ignored.
    reduction: Reduction = Reduction.MEAN
    squares: float = 0.0  #: For a standard deviation, the sum of their squares.


MetricTotals: TypeAlias = dict[str, MetricTotal]  #: By the name of the metric.


class MetricsModel(WireModel):
    """Base class of the models that carry losses and metrics, which may be NaN or infinite."""

    model_config = ConfigDict(allow_inf_nan=True, ser_json_inf_nan="constants")


class LoggedMetrics(MetricsModel):
    """The content of ``Performance.metrics`` in a heartbeat."""

    totals: MetricTotals


class StreamingPace(WireModel):
    """The timing of a member that streams weights. It reads them for each micro-batch, while it computes."""

    speed: PerSecond  #: Samples per second if it never waited for weights.
    fixed_s: Seconds  #: The time of the reads, which is the least time of a micro-batch.
    micro_batch_size: Annotated[int, Field(ge=1, lt=1 << 63)]  #: The most samples that it computes at once.


class Change(NamedTuple):
    """The sum of a tensor's values at the start of a step and after the backward pass."""

    before: float | None  #: None if it was not measured.
    after: float
    norm: float  #: Of the values after the backward pass.
    precision: float  #: The fraction of ``norm`` by which members may differ in ``after - before``.


class StepReport(MetricsModel):
    """What each member sends to all other members in every step, besides its gradient."""

    check: U63  #: Digest of the position after the step and of the sampler's order. It must be equal on all.
    stream_digest: U63 | None = None  #: As in a ``Position``, up to the step's last sample.
    speed: PerSecond  #: Samples per second; 0 if unknown.
    pace: StreamingPace | None = None  #: If it is set, the plans follow it instead of ``speed``.
    lone_speed: PerSecond = (
        0.0  #: Samples per second of whole steps when it was last alone; 0 if it never was.
    )
    step_s: float = 0.0  #: The duration of its previous step; 0 if there is none.
    waited_s: float = 0.0  #: The part of ``step_s`` that it spent in the exchange.
    overhead_s: float = 0.0  #: The part of ``step_s`` outside the exchange that it spent copying gradients.
    uplink: PerSecond = 0.0  #: Its machine's upload bandwidth in bits per second; 0 if unknown.
    may_follow: bool = True  #: Whether the team may make it a follower.
    weight: float = 0.0  #: The weight of the member's gradient, such as its number of samples or tokens.
    is_weighted: bool = False  #: Whether the script has passed the weights of its losses.
    loss_forms: list[LossForm] = Field(default=[])  #: Otherwise, the forms of those that were read.
    changes: dict[str, Change] = Field(default={})  #: Tensors that may change before the backward pass.
    loss: float | None = None  #: Its loss times ``weight``; None if it did not call ``Team.backward``.
    skipped: SampleSpans = Field(default=[])  #: The samples of its share that did not contribute.
    updates: bool = True  #: False if its loop skipped the batch, and so does not run the optimizer.
    finite: bool = True  #: Whether its gradient is finite. Always true with a ``GradScaler``.
    resend: bool = False  #: Whether the gradient that it has sent is incomplete or has overflowed.
    used: str = ""  #: Hexadecimal bit mask of the trainable parameters that have a gradient.
    stop: StopRequest = Field(default=StopRequest.NONE, strict=False)
    metrics: MetricTotals = Field(default={})  #: The values passed to ``Team.log`` since its last report.
    probe: list[float] = Field(default=[])  #: In every tenth step, a few values of its parameters.


class EvaluationReport(MetricsModel):
    """What each member sends to all other members in every exchange of a shared evaluation."""

    call: Name  #: What the script has called, such as ``team.evaluate()``. It must be equal on all members.
    samples: U63  #: Length of the dataset. It must be equal on all members.
    speed: PerSecond  #: Training samples per second; 0 if unknown.
    parts: list[tuple[SampleSpans, MetricTotals | str]]
    """The samples that it has evaluated, and their totals.

    Other calls have JSON instead: an undivided evaluation's metrics, a score to compare, or the dtypes and
    shapes of predictions, which are broadcast afterward.
    """


class Readiness(IntEnum):
    """Whether a DiLoCo member is ready to exchange the current fragment (a group of consecutive layers)."""

    TRAINING = 0  #: The member is still running inner steps.
    DUE = 1  #: The member has completed its inner steps.
    IDLE = 2  #: The member has no batches to train on.
    REQUESTS_REPORTS = 3  #: The member wants the reports to be gathered now. Not used inside a report.


class OuterReport(WireModel):
    """The report that each DiLoCo member sends to all other members in every outer step."""

    rank: int  #: The member's rank in the torch process group, which sets the sum order; -1 in a ``Team``.
    readiness: Readiness
    steps: U63  #: Inner steps covered by the fragment that the member can contribute; 0 if it is late.
    speed: PerSecond  #: Inner steps per second.
    done: SampleSpans  #: Batches that the member has trained on since its previous report.
    held: SampleSpans  #: Leased batches that the member continues to train on during the exchange.
    wants: U63  #: Number of batches that the member would like to have leased.
    stopped: bool = False  #: Whether the member was asked to stop and has completed its last inner step.


Nonce = Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]


class RankRecord(WireModel):
    """What one rank of a launcher writes to the launcher's store when it starts a team."""

    who: Identity  #: The rank's peer.
    team: str  #: The name of its team.
    is_chosen: bool  #: Whether the user gave that name. Default names yield to that of the lowest rank.
    nonce: Nonce
    echoes: Annotated[list[Nonce], Field(max_length=limits.GROUP_RANKS)]  #: The nonces that it has read.
