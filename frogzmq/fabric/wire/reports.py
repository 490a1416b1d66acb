"""The status reports that a machine sends to another machine that is monitoring it.

Every string in these models is safe to print to a terminal, and has no message of a script's exception.
"""

from __future__ import annotations

import re
import zlib
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from frogzmq.errors import WireError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U63, Rank
from frogzmq.fabric.wire.metrics import MAX_METRICS, MetricValue, TeamSummary


def printable(text: str) -> str:
    """Replace newlines, control codes and other unprintable characters with spaces."""
    return text if text.isprintable() else "".join(char if char.isprintable() else " " for char in text)


def quote_private(message: str) -> str:
    """Mark an exception's message, which a job's own processes may see, but no report, event or gossip."""
    return "“" + message.replace("“", '"').replace("”", '"') + "”"


def public_text(text: str) -> str:
    """Return printable text without what ``quote_private`` has marked, even if its end was cut off."""
    return printable(limits.clip(re.sub(r"(: )?“[^”]*”?", "", text), limits.EVENT_CHARS))


PrintableText = Annotated[str, AfterValidator(public_text)]
NonNegativeFloat = Annotated[
    float, Field(ge=-1e19, le=1e19), AfterValidator(lambda value: max(round(value, 5), 0.0))
]


class ReportModel(BaseModel):
    """Base class of the report models. They are built from the peer's status and ignore extra keys."""

    model_config = ConfigDict(frozen=True, extra="ignore", allow_inf_nan=False, defer_build=True)


class GpuLoad(ReportModel):
    """Utilization and memory use of one GPU."""

    name: PrintableText
    busy: NonNegativeFloat  #: Utilization, from 0 to 1.
    memory_bytes: U63
    memory_total_bytes: U63


class MachineLoad(ReportModel):
    """CPU, memory, GPU and network use of one machine."""

    cpu: NonNegativeFloat | None  #: Utilization of all cores, from 0 to 1; None in the first sample.
    memory_bytes: U63
    memory_total_bytes: U63
    gpus: list[GpuLoad]
    sent_bytes: U63  #: Sent over the peer's connections, including headers.
    received_bytes: U63
    sent_bytes_per_s: NonNegativeFloat
    received_bytes_per_s: NonNegativeFloat
    uplink: NonNegativeFloat  #: Declared or measured bandwidth in bits per second; 0 if unknown.
    downlink: NonNegativeFloat


class LinkReport(ReportModel):
    """The state of the link from the reporting machine to another machine."""

    peer: PrintableText
    name: PrintableText
    state: PrintableText
    reason: PrintableText
    way: PrintableText = ""
    """Route type: ``direct``, ``relayed`` or ``called`` (over the other machine's outbound connection). Empty
    for a cluster member to which there is no link.
    """
    rtt_s: NonNegativeFloat | None
    sent_bytes_per_s: NonNegativeFloat = 0.0


class MetricReport(ReportModel):
    """The latest value of a training metric, and the step at which it was recorded."""

    name: PrintableText
    step: U63
    value: MetricValue


class CurveReport(ReportModel):
    """The downsampled history of one metric of a job."""

    job: PrintableText
    name: PrintableText
    points: Annotated[list[tuple[U63, float | None]], Field(max_length=limits.CURVE_POINTS)]
    """``(last step, mean)`` of each range of steps. The mean is None if no value in the range was finite."""


class ProcessReport(ReportModel):
    """The training progress of one local process. See ``ProgressReport`` for the rate fields."""

    pid: U63
    job: PrintableText
    state: PrintableText  #: ``stopped``, or the state of the process in its team or job.
    steps: U63 = 0
    steps_per_s: NonNegativeFloat = 0.0
    elapsed_s: NonNegativeFloat = 0.0
    left_s: NonNegativeFloat = 0.0
    waiting_share: NonNegativeFloat = 0.0
    told_s_ago: NonNegativeFloat = 0.0  #: Seconds since the process last reported its progress.
    member: bool = False  #: Whether the process is a member of a team.
    reason: PrintableText = ""  #: Why a member is in its state, such as on standby or stalled.
    share: U63 = 0  #: Samples that a member processed in its last step.
    speed: NonNegativeFloat = 0.0  #: A member's samples per second; 0 if unknown.
    speedup: NonNegativeFloat = 0.0  #: Its team's speed as a multiple of the fastest member's; 0 if unknown.
    epoch: U63 | None = None
    total_steps: U63 = 0
    metrics: Annotated[list[MetricReport], Field(max_length=MAX_METRICS)] = []
    checkpoint_error: PrintableText = ""
    advice: PrintableText = ""
    team: TeamSummary | None = None  #: Its strings are not sanitized.


class RankReport(ReportModel):
    """One local rank of a group."""

    rank: Rank
    pid: U63
    called: U63  #: Number of the latest operation that the rank called.


class HostRanks(ReportModel):
    """The ranks of a group that run on one machine."""

    peer: PrintableText
    name: PrintableText
    ranks: list[Rank]


class PartArrival(ReportModel):
    """The arrival of one part of an operation, ``at_s`` seconds after the operation began."""

    peer: PrintableText
    ranks: list[Rank]
    at_s: NonNegativeFloat


class OpReport(ReportModel):
    """One completed or pending operation."""

    seq: U63  #: Number of the operation; 0 for a point-to-point receive.
    what: PrintableText  #: Description of the operation.
    complete: bool = True
    age_s: NonNegativeFloat = 0.0
    observed: list[PartArrival] = []
    missing: list[Rank] = []  #: Ranks whose contributions have not arrived.


class GroupReport(ReportModel):
    """One process group, as seen from the reporting machine."""

    gid: PrintableText
    job: PrintableText
    name: PrintableText
    error: PrintableText
    ops_done: U63
    elapsed_s: NonNegativeFloat
    hosts: list[HostRanks]
    ranks: list[RankReport]  #: The ranks on the reporting machine.
    waited_for_s: dict[Rank, NonNegativeFloat]
    """Seconds that each rank kept the others waiting. See ``core.collectives.stragglers``."""
    ops: list[OpReport]  #: The most recent completed operations, followed by the oldest pending ones.


class MachineReport(ReportModel):
    """The complete status of one machine."""

    load: MachineLoad
    counters: dict[PrintableText, U63]
    links: list[LinkReport]
    processes: list[ProcessReport]
    groups: list[GroupReport]
    site: PrintableText = ""  #: The machine's ``site`` setting.
    neighbors: list[PrintableText] | None = None  #: Peers that it has found in its own site; None if unknown.


class LogEntry(ReportModel):
    """An entry in the event log."""

    at: Annotated[float, Field(ge=0, le=1e11)]  #: Unix time; increases with every entry.
    machine: PrintableText  #: Name of the machine that wrote the entry.
    kind: PrintableText
    text: PrintableText


class MachineUpdate(ReportModel):
    """A machine's report and its recent events: the payload of ``ReportReply``."""

    report: MachineReport
    events: Annotated[list[LogEntry], Field(max_length=limits.REPORTED_EVENTS)]
    curves: list[CurveReport] | None = None  #: None unless the request asked for them.

    def to_bytes(self) -> bytes:
        """Serialize and compress.

        To fit in one message, curves are dropped first, then groups, the older events, and processes.
        """
        serialized = self.model_dump_json().encode()
        compressed = zlib.compress(serialized, 1)
        groups = self.report.groups
        if (
            len(compressed) <= limits.MACHINE_UPDATE_BYTES
            and len(serialized) <= limits.MACHINE_UPDATE_JSON_BYTES
        ):
            return compressed
        if self.curves:
            return self.model_copy(update={"curves": self.curves[: len(self.curves) * 3 // 4]}).to_bytes()
        report = self.report.model_copy(update={"groups": groups[: len(groups) // 2]})
        events = self.events if groups else self.events[len(self.events) // 2 + 1 :]
        if not groups and not self.events:
            report = report.model_copy(update={"processes": report.processes[: len(report.processes) // 2]})
        return MachineUpdate(report=report, events=events).to_bytes()

    @classmethod
    def from_bytes(cls, compressed: bytes) -> MachineUpdate:
        """Invert ``to_bytes``. Raises ``WireError`` if the data is invalid."""
        try:
            return cls.model_validate_json(
                zlib.decompressobj().decompress(compressed, limits.MACHINE_UPDATE_JSON_BYTES)
            )
        except (zlib.error, ValidationError) as error:
            raise WireError(f"A machine's report is malformed: {printable(str(error)[:200])}") from None
