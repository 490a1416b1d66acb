"""Carries status reports, snapshots, training progress and entries of the event log."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field, JsonValue

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import (
    U63,
    Control,
    Name,
    PerSecond,
    RankJson,
    Seconds,
    Text,
    WireModel,
)
from frogzmq.fabric.wire.metrics import MAX_METRICS, CurvePoint, MetricName, MetricValue, TeamSummary


class ReportRequest(Control, kind=45):
    """Requests the receiver's status report and recent events. Sent while the sender is being monitored."""

    after: float  #: Request only events after this Unix time on the receiver's clock.
    curves: bool = False  #: Whether to include the history of the training metrics.


class ReportReply(Control, kind=46):
    """Reply to the ``ReportRequest`` with the same ``after``."""

    after: float
    news: Annotated[bytes, Field(max_length=limits.MACHINE_UPDATE_BYTES)]
    """A ``wire.reports.MachineUpdate`` as JSON, compressed with zlib."""


class Peek(RankJson, kind=10):
    """Requests a snapshot of the peer's state, or the receipts that it keeps."""

    receipts: bool = False  #: Request the receipts instead of a snapshot.
    gid: Name = ""  #: Restricts the receipts to one group; empty for all groups.


class PeekReply(RankJson, kind=71):
    """Reply to ``Peek``."""

    snapshot: dict[str, JsonValue]


class MetricUpdate(WireModel):
    """The latest value of a training metric, and its history since the previous report."""

    name: MetricName
    step: U63  #: The step at which ``value`` was recorded.
    value: MetricValue  #: A value that is not finite is sent as a string.
    points: Annotated[list[CurvePoint], Field(max_length=limits.CURVE_POINTS)]
    """``(last step, mean, count)`` of the finite values in each range of steps."""


class ProgressReport(RankJson, kind=15):
    """The training progress of a process, for monitoring. Sent about once per second."""

    steps: U63
    steps_per_s: PerSecond
    elapsed_s: Seconds
    left_s: Seconds  #: Estimated time remaining; 0 if unknown.
    waiting_share: Seconds  #: Fraction of recent time spent waiting for other ranks.
    run: Name = ""  #: Random ID of this process's training run. A new ID discards the metrics' history.
    serial: U63 = 0  #: Sequence number of the report in its run. The highest one wins.
    epoch: Annotated[int, Field(ge=-1, lt=1 << 63)] = -1  #: The current epoch, from 0; -1 if unknown.
    total_steps: U63 = 0  #: Length of the run; 0 if unknown.
    metrics: Annotated[list[MetricUpdate], Field(max_length=MAX_METRICS)] = Field(default=[])
    """Every metric of the run, including ``loss``."""
    checkpoint_error: Text = ""  #: Why the latest checkpoint could not be written; empty if it was.
    advice: Text = ""  #: How to make the steps faster, such as by hiding waits for weights; usually empty.
    team: TeamSummary | None = None


class WriteEvent(RankJson, kind=48):
    """Adds an entry to this machine's event log."""

    kind: Name
    text: Text
