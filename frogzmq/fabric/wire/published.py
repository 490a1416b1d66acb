"""The events that every peer publishes about its machine: the topics and the JSON object of each.

docs/reference/events.md explains how to subscribe. Fields may be added, but existing fields and topics are
never removed.
"""

from __future__ import annotations

from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict


class Published(BaseModel):
    """Base class of published events. An event is sent as its topic, followed by the model as JSON."""

    model_config = ConfigDict(extra="forbid", defer_build=True)

    TOPIC: ClassVar[str]
    n: int  #: Sequence number within the topic. A gap means that the subscriber was too slow.
    at: float  #: Time of the event, in seconds since the Unix epoch.


class ContributionSeen(Published):
    """This machine has observed the complete contribution of one or more ranks to an operation."""

    TOPIC = "contribution"
    group: str  #: ID of the process group.
    op: int  #: Number of the operation in its group, starting at 1.
    ranks: list[int]
    """The contributing ranks. There are several if their machine reduced their inputs first."""
    peer: str  #: Peer ID of the contributing machine.
    local: bool  #: Whether the contribution comes from this machine.
    after_s: float  #: Seconds since this machine first learned of the operation.
    chunks: int
    """Number of chunks of the contribution on this machine; 0 if the data never left the machine."""
    digests: list[str]  #: BLAKE3 digests of the first 64 chunks, in order.
    hash: str = ""
    """The contribution hash, as peers gossip and verify it. It is empty if the operation waits for no hashes,
    and for a local contribution that not all machines receive in full.
    """


class OpFinished(Published):
    """An operation has completed on this machine."""

    TOPIC = "op"
    group: str  #: ID of the process group.
    op: int  #: Number of the operation in its group.
    what: str  #: Description, such as `all_reduce(SUM) of float32[1000]`.
    bytes: int  #: Size of one rank's input tensor.
    time_s: float  #: Seconds since this machine first learned of the operation.


class GroupChanged(Published):
    """A process group has started, has ended, or has made progress since its previous event."""

    TOPIC = "group"
    group: str  #: ID of the process group.
    name: str  #: Name of the group within its job.
    job: str  #: Name of the job, if its launcher set one.
    size: int  #: Number of ranks.
    state: str  #: `forming`, `running`, `broken` or `over`.
    error: str  #: The error that broke the group, if any.
    machines: list[dict[str, Any]]  #: The `peer`, `name` and `ranks` of each machine.
    ops_done: int  #: Operations completed so far, including those that were not published individually.
    ops_in_flight: int  #: Operations that have not finished.
    messages: int  #: Point-to-point messages sent and received on this machine so far.
    messages_waiting: int  #: Pending point-to-point messages and receives.


class PeerChanged(Published):
    """Another machine has become reachable or unreachable, or is now reached over a different route."""

    TOPIC = "peer"
    peer: str  #: Peer ID of the machine.
    name: str  #: Display name of the machine.
    state: str  #: `up`, `slow`, `lost`, `down`, `dialling` or `known`; `forgotten` once the entry is removed.
    endpoint: str  #: The address in use.
    reason: str  #: Why the machine is not up.


class MemberChanged(Published):
    """A machine has joined the cluster, has left it, or has failed."""

    TOPIC = "member"
    peer: str  #: Peer ID of the machine.
    name: str  #: Display name of the machine.
    state: str  #: `self`, `alive`, `suspect`, `dead` or `left`; `forgotten` once the entry is removed.
    reason: str  #: Why the machine is believed to have left or failed.


class JobChanged(Published):
    """Processes on a machine have joined or left a job."""

    TOPIC = "job"
    job: str  #: Name of the job.
    machine: str  #: Name of the machine.
    participants: list[dict[str, Any]]
    """The `pid`, `ranks` (a count) and `state` of each process; empty if none remain."""


class CountersSnapshot(Published):
    """A snapshot of the peer's counters and gauges, published about once per second."""

    TOPIC = "counters"
    uptime_s: float  #: Seconds since the peer started.
    process: dict[str, Any]  #: Memory, CPU time, threads and open files of the peer's process.
    counters: dict[str, Any]
    """Counts of chunks, bytes, operations, repairs and errors since the peer started."""
    arena: dict[str, Any]  #: Shared memory in use.
    traffic: dict[str, float]  #: Bytes sent and received by the peer, in total and per second.
    peers: dict[str, dict[str, Any]]
    """The `rtt_s`, `heard_s_ago`, `sent_bytes_per_s` and `received_bytes_per_s` of each connected peer, by
    peer ID.
    """
    processes: int  #: Number of connected local processes.
    members: int  #: Number of live cluster members.


class MachineReported(Published):
    """The status of a machine, published once per second for this machine and for up to 64 others."""

    TOPIC = "machine"
    peer: str  #: Peer ID of the machine.
    name: str  #: Display name of the machine.
    local: bool  #: Whether the report is about this machine.
    report: dict[str, Any]
    """The `load`, `counters`, `links`, `processes` and `groups` defined in `fabric/wire/reports.py`."""


class CurvesReported(Published):
    """The history of the training metrics on one machine, published every 3 s for each monitored machine."""

    TOPIC = "curves"
    peer: str  #: Peer ID of the machine.
    curves: list[dict[str, Any]]
    """The `job`, `name` and `points` of each metric. A point is `[last step, mean]` for a range of steps, and
    the mean is `null` if no value in the range was finite.
    """


class EventLogged(Published):
    """An entry in the event log of a monitored machine.

    Each new subscription also delivers the last 200 entries of every machine.
    """

    TOPIC = "event"
    peer: str  #: ID of the peer that wrote the entry.
    machine: str  #: Display name of its machine.
    kind: str
    """Such as `began`, `ended`, `joined`, `left`, `lost`, `failed`, `warning` or `line` (a link changed)."""
    text: str  #: Human-readable description of the event.


TOPICS: dict[str, type[Published]] = {kind.TOPIC: kind for kind in Published.__subclasses__()}
