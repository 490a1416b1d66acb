"""What every peer publishes about its machine, for whoever watches: topics, and the JSON object of each.

docs/EVENTS.md tells people how to subscribe. Fields may be added; those that are here stay, and so do topics.
"""

from __future__ import annotations

from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict


class Published(BaseModel):
    """One message: its topic, and this as JSON."""

    model_config = ConfigDict(extra="forbid", defer_build=True)

    TOPIC: ClassVar[str]
    n: int  #: Number of the message within its topic; where one is missing, the reader was too slow for it.
    at: float  #: When it happened: Unix time in seconds.


class ContributionSeen(Published):
    """What some ranks give to an operation has been observed here in full."""

    TOPIC = "contribution"
    group: str  #: Id of the process group.
    op: int  #: Number of the operation in its group, from 1 on.
    ranks: list[int]  #: Whose contribution it is; several ranks where their machine has reduced theirs first.
    peer: str  #: Id of the machine's peer.
    local: bool  #: Whether that is this machine.
    after_s: float  #: Seconds since the operation was first heard of here.
    chunks: int  #: In how many chunks this machine has its bytes; 0: they never left it.
    digests: list[str]  #: BLAKE3 of the first 64 of them, in order.


class OpFinished(Published):
    """An operation is complete on this machine."""

    TOPIC = "op"
    group: str  #: Id of the process group.
    op: int  #: Number of the operation in its group.
    what: str  #: Such as `all_reduce(SUM) of float32[1000]`.
    bytes: int  #: Size of the tensor that a rank gives.
    time_s: float  #: Seconds since the operation was first heard of here.


class GroupChanged(Published):
    """A process group begins, ends, or has done something since it was last told of."""

    TOPIC = "group"
    group: str  #: Id of the process group.
    name: str  #: Its name in the job.
    job: str  #: The job, where its launcher has named it.
    size: int  #: How many ranks it has.
    state: str  #: `forming`, `running`, `broken` or `over`.
    error: str  #: Why it is broken.
    machines: list[dict[str, Any]]  #: For each machine `peer`, `name` and `ranks`.
    ops_done: int  #: Operations so far, those that are not told one by one among them.
    ops_in_flight: int  #: Operations that are not over.
    messages: int  #: Messages between single ranks so far, sent and received here.
    messages_waiting: int  #: Messages and receives that wait.


class PeerChanged(Published):
    """Another machine can be reached, or no longer, or by another way."""

    TOPIC = "peer"
    peer: str  #: Id of its peer.
    name: str  #: Its name for people.
    state: str  #: `up`, `slow`, `lost`, `down`, `dialling`, `known`; `forgotten` where it is no longer kept.
    endpoint: str  #: The address in use.
    reason: str  #: Why it is not up.


class MemberChanged(Published):
    """Somebody has joined the swarm, or is gone."""

    TOPIC = "member"
    peer: str  #: Id of the peer.
    name: str  #: Its name for people.
    state: str  #: `self`, `alive`, `suspect`, `dead`, `left`; `forgotten` where it is no longer kept.
    reason: str  #: Why it is thought to be gone.


class JobChanged(Published):
    """Processes of a machine take part in a job, or no longer."""

    TOPIC = "job"
    job: str  #: The job's name.
    machine: str  #: Name of the machine.
    participants: list[dict[str, Any]]
    """For each process `pid`, `ranks` (how many) and `state`; empty where none is left."""


class CountersRead(Published):
    """What changes all the time, about once a second."""

    TOPIC = "counters"
    uptime_s: float  #: Seconds since the peer started.
    process: dict[str, Any]  #: Memory, CPU time, threads and open files of the peer's process.
    counters: dict[str, Any]  #: Chunks, bytes, operations, repairs, errors since the start.
    arena: dict[str, Any]  #: Shared memory in use.
    traffic: dict[str, float]  #: Bytes that the peer has sent and received, in all and per second.
    peers: dict[str, dict[str, Any]]
    """By id, each peer with a link: `rtt_s`, `heard_s_ago`, `sent_bytes_per_s`, `received_bytes_per_s`."""
    processes: int  #: Local processes that are connected.
    members: int  #: Living members of the swarm.


class MachineReported(Published):
    """How a machine does: this one and up to 64 others, each once a second."""

    TOPIC = "machine"
    peer: str  #: Id of its peer.
    name: str  #: Its name for people.
    local: bool  #: Whether it is this machine.
    report: dict[str, Any]  #: `load`, `counters`, `links`, `processes`, `groups`: `frogzmq/wire/reports.py`.


class EventLogged(Published):
    """A line of the event log of one of these machines. The last 200 of each come with every subscription."""

    TOPIC = "event"
    peer: str  #: Id of the peer that wrote it.
    machine: str  #: Its name for people.
    kind: str  #: `began`, `ended`, `joined`, `left`, `lost`, `failed`, `slow` or `line`.
    text: str  #: Who or what, and why.


TOPICS: dict[str, type[Published]] = {kind.TOPIC: kind for kind in Published.__subclasses__()}
