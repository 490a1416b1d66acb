"""The parts of a peer's snapshot from which other processes decide. ``daemon.monitoring.status`` writes it.

These records match only this protocol. ``runtime.control.PeerUsage`` has what every release's peer reports.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import AliasPath, Field, ValidationError

from frogzmq.base.types import PeerId
from frogzmq.errors import WireError
from frogzmq.fabric.core.connections.contact import REACHABLE
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.jobs import ParticipantState
from frogzmq.fabric.wire.reports import ReportModel

# A peer that has run for less than this may not have received the other machines' records yet.
DISCOVERY_S = 8.0


class BulkPort(ReportModel):
    """A second port, on which a machine on the same local network receives large chunks."""

    at: str  # its endpoint; empty if there is none to use
    clear: bool  # whether chunks are sent in plaintext
    why: str  # why chunks do not use it; empty while they do
    failed: bool  # whether that reason is a failure


class MachineStatus(ReportModel):
    """What the peer knows about a machine, from its link or through gossip."""

    peer: PeerId = PeerId("")  # empty for a configured address at which no peer has answered
    name: str = ""
    key: str = ""
    authorized_by: str = ""  # a ``Source``, or empty
    state: str = "unknown"  # a link's ``State``, or a state in gossip, such as "alive"
    reason: str = ""  # why it is in that state
    configured: bool = False  # whether the peer keeps a link to it, and redials it for as long as that fails
    other_protocol: int | None = None  # None unless its protocol version is known to differ
    version: str = ""
    python: str = ""
    endpoint: str | None = None  # None if there is no link
    way: str = ""  # the type of route: direct, relayed or called (an inbound connection)
    why: str = ""  # why that route was chosen
    tried: Mapping[str, str] = {}  # connection errors by address
    rtt_s: float | None = None
    skew_s: float | None = None
    bulk: BulkPort | None = None

    @property
    def has_open_link(self) -> bool:
        return self.state in REACHABLE


class JobProcess(ReportModel):
    pid: int
    state: ParticipantState


class LocalMember(ReportModel):
    """A current or recent member on this machine. See ``HeartbeatRelay.local_members`` for the fields."""

    pid: int
    job: str = ""  # set by ``PeerSnapshot.local_members``
    number: int = 0
    step: int = 0
    is_present: bool = True
    is_done: bool = False
    is_stopping: bool = False
    partners: frozenset[tuple[str, int]] = frozenset()


class JobOnMachine(ReportModel):
    """One machine's part in a job."""

    name: str = Field(alias="job")
    peer: PeerId
    reachable: bool
    processes: list[JobProcess] = Field(alias="parties")
    local_members: list[LocalMember]

    def pids(self, *states: ParticipantState) -> set[int]:
        return {process.pid for process in self.processes if process.state in states}


class Departure(ReportModel):
    """A rank that has broken its process group, and the error that the other ranks have received."""

    rank: int
    text: str


class Wait(ReportModel):
    """How long a process group has waited for some of its ranks."""

    ranks: list[int]
    local: bool
    waited_s: float
    share: float


class GroupSummary(ReportModel):
    gid: str
    job: str
    size: int
    ops_done: int
    began_at: float | None = Field(validation_alias=AliasPath("waits", "began_at"))  # on the monotonic clock
    waits: list[Wait] = Field(validation_alias=AliasPath("waits", "for"))
    broken_by: Departure | None = None


class Listener(ReportModel):
    bind: str = "*"
    port: int
    bulk_port: int
    encrypted: bool
    allowed_keys: int


class PeerSnapshot(ReportModel):
    """The state of this machine's peer."""

    me: Identity
    former_names: list[str]
    pid: int = Field(validation_alias=AliasPath("process", "pid"))
    uptime_s: float
    internal_errors: int = Field(0, validation_alias=AliasPath("counters", "internal_errors"))
    listener: Listener = Field(alias="fabric")
    links: list[MachineStatus] = Field(alias="peers")
    gossiped: Sequence[MachineStatus] = Field((), validation_alias=AliasPath("swarm", "members"))
    jobs: list[JobOnMachine]
    groups: list[GroupSummary]
    past_groups: list[GroupSummary]

    @classmethod
    def parse(cls, snapshot: Mapping[str, Any]) -> PeerSnapshot:
        try:
            return cls.model_validate(snapshot)
        except ValidationError as error:
            raise WireError(f"Cannot read the status of this machine's peer: {error}") from None

    @property
    def discovery_left_s(self) -> float:
        """How much longer a peer that has just started may need to hear from the other machines."""
        return max(DISCOVERY_S - self.uptime_s, 0.0) if self.links else 0.0

    def machines(self) -> list[MachineStatus]:
        """Return the current status of each machine, from its link or else from gossip.

        A failed link that is not redialed says nothing about a machine that other members reach.
        """
        statuses = {status.peer: status for status in self.gossiped}
        alive = {status.peer for status in self.gossiped if status.state == "alive"}
        for link in self.links:
            if link.has_open_link or link.configured or link.peer not in alive:
                statuses[link.peer] = link
        return [status for status in statuses.values() if status.peer]

    def link_to(self, peer: str) -> MachineStatus | None:
        return next((link for link in self.links if link.peer == peer), None)

    def local_pids(self, *states: ParticipantState) -> set[int]:
        return {pid for job in self.jobs if job.peer == self.me.peer for pid in job.pids(*states)}

    def local_members(self) -> list[LocalMember]:
        """Return this machine's current and recent team members, in order of arrival."""
        members = []
        for job in self.jobs:
            members += [member.model_copy(update={"job": job.name}) for member in job.local_members]
        return sorted(members, key=lambda member: member.number)

    def groups_of(self, job: str, size: int) -> list[GroupSummary]:
        """Return a job's closed and open process groups that have ``size`` ranks."""
        return [group for group in self.past_groups + self.groups if (group.job, group.size) == (job, size)]
