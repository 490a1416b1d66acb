"""The rendezvous of jobs.

A *job* is a name under which processes on several machines rendezvous. A *round* is one agreed membership of
a job, with its own ranks and key-value store. Any change of membership requires a new round.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from frogzmq.base.compat import StrEnum
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import (
    U32,
    U63,
    Control,
    Count,
    Endpoint,
    HexGroup,
    HexId,
    Identity,
    JobName,
    LongText,
    MaybeId,
    Name,
    Query,
    QueryAnswer,
    RankJson,
    Seconds,
    Text,
    WireModel,
)


class ParticipantState(StrEnum):
    """The state of a process in its job."""

    WAITING = "waiting"
    RUNNING = "running"
    MEMBER = "member"  #: A member of a team, which does not use rounds.
    LEFT = "left"  #: Finished and left cleanly.
    FAILED = "failed"  #: Crashed or gave up.


class Participant(WireModel):
    """A process that takes part in a job: either a launcher that represents its ranks, or a single rank."""

    id: U32  #: Number of the participant on its machine.
    pid: U32
    num_ranks: Annotated[int, Field(ge=1, le=limits.GROUP_RANKS)]  #: Number of ranks that it provides.
    node_rank: Annotated[int, Field(ge=-1, lt=limits.GROUP_RANKS)]
    """The position that the participant requires in the list of participants; -1 for any."""
    min_size: Count  #: Minimum number of participants that it accepts for the job.
    max_size: Count  #: Maximum number of participants that it accepts for the job.
    state: ParticipantState = Field(strict=False)
    round: MaybeId  #: Its current or most recent round.
    waited_s: Seconds  #: Seconds that it has been waiting.
    text: Annotated[str, Field(max_length=limits.PARTICIPANT_CHARS)]
    """Human-readable reason why it left."""
    closed: bool = False  #: Its job was closed while it was taking part, so it starts no further round.
    protected: bool = False  #: A worker started this member, so its team refuses ``MemberStop``.


class JobRecordMessage(Control, kind=48):
    """A job record, which lists the processes of one machine in one job.

    That machine pushes the record, and anti-entropy replicates it further.
    """

    job: JobName
    who: Identity  #: The machine that owns the record.
    version: U63  #: Taken from one counter per machine. The highest version wins.
    lifetime_s: Annotated[float, Field(ge=0, le=limits.JOB_LIFETIME_S)]
    """Remaining lifetime when the record was sent."""
    participants: Annotated[list[Participant], Field(max_length=limits.PARTICIPANTS)]
    """The machine's participants in the job."""
    denies: Annotated[list[HexId], Field(max_length=limits.JOB_DENIALS)]
    """Machines that the user has denied on the record's machine. They are excluded from the job while that
    machine takes part.
    """


class RoundPropose(Control, kind=50):
    """Proposes a rendezvous round. This is the first phase of a two-phase commit."""

    job: JobName
    round: HexGroup
    peers: Annotated[list[HexId], Field(max_length=limits.ROUND_PEERS)]
    """The machines in the round."""
    participants: Annotated[list[tuple[Count, U32, Count]], Field(max_length=limits.GROUP_RANKS)]
    """The participants in rank order, each as ``(index into peers, participant ID, number of ranks)``."""


class RoundVote(Control, kind=51):
    """Reply to ``RoundPropose``. A vote of yes is binding until the machine learns the decision."""

    job: JobName
    round: HexGroup
    yes: bool
    text: Text  #: The reason for voting no.


class RoundDecide(Control, kind=52):
    """The coordinator's decision on a proposed round."""

    job: JobName
    round: HexGroup
    commit: bool  #: True if every machine voted yes and the round starts; false if it is aborted.


class RoundQuery(Query, kind=18):
    """Asks about the job that a round belongs to. Ranks started by a launcher know only the round."""

    round: HexGroup


class RoundAnswer(QueryAnswer, kind=77):
    """Reply to ``RoundQuery``."""

    waiting: U32  #: Participants waiting for the job's next round; 0 if the peer does not know the round.


class JobJson(RankJson):
    """Base class of the datagrams about jobs and their stores."""


class JobJoin(JobJson, kind=40):
    """Joins a job as a ``Participant``. A connection can take part in only one job at a time."""

    job: JobName
    num_ranks: Annotated[int, Field(ge=1, le=limits.GROUP_RANKS)]
    """Number of ranks that the participant provides."""
    node_rank: Annotated[int, Field(ge=-1, lt=limits.GROUP_RANKS)]
    """The position that the participant requires in the list of participants; -1 for any."""
    min_size: Annotated[int, Field(ge=1, le=limits.GROUP_RANKS)]  #: Minimum number of participants.
    max_size: Annotated[int, Field(ge=1, le=limits.GROUP_RANKS)]  #: Maximum number of participants.
    last_call_s: Seconds
    """How long to wait for another participant once ``min_size`` have joined and more are allowed."""
    timeout_s: Seconds
    endpoints: Annotated[list[Endpoint], Field(max_length=limits.MAX_JOB_ADDRESSES)] = Field(default=[])
    """Additional ``tcp://address:port`` addresses at which machines of the job may be found."""
    standby: bool = False
    """Whether to wait on standby, without a timeout, while the job is full (``max_size`` participants are
    running)."""
    member: bool = False
    """Whether this is a team member. A member receives the team's heartbeats and does not wait for a
    round."""
    worker_job: Name = ""
    """If a worker started this member, the name of its job's directory. A ``MemberStop`` is then refused."""
    team: Name = ""
    """Set by a launcher. While a team with this name is running, the launcher starts its workers without
    waiting for other participants, and the other participants are not restarted.
    """


class RoundParticipant(WireModel):
    """One participant of a rendezvous round."""

    peer: HexId
    name: Name  #: Name of its machine.
    address: Endpoint  #: Address of that machine; empty if it cannot be reached from outside.
    num_ranks: Count  #: Number of ranks that it provides.
    pid: U32


class JobFormed(JobJson, kind=110):
    """A rendezvous round has started."""

    round: HexGroup
    node_rank: Count  #: Index of the receiver in ``participants``.
    participants: Annotated[list[RoundParticipant], Field(max_length=limits.GROUP_RANKS)]
    """All participants, in rank order."""


class JobNote(JobJson, kind=111):
    """A human-readable note about which participants are still missing."""

    text: LongText


class JobFailed(JobJson, kind=112):
    """This participant cannot take part in the job."""

    code: Name
    text: LongText


class ParticipantGone(JobJson, kind=113):
    """Another participant of the round has left or failed."""

    node_rank: Count  #: Index of that participant in the ``participants`` of ``JobFormed``.
    clean: bool  #: Whether it finished normally.
    text: LongText


class JobCloseNotice(JobJson, kind=116):
    """The job was closed."""

    job: JobName
    spare: bool  #: Whether this participant was waiting for a free slot in a full job.
    text: LongText


class JobLeave(JobJson, kind=41):
    """Leaves the job."""

    clean: bool  #: Whether the participant finished normally.
    reason: Text


class JobClose(JobJson, kind=44):
    """Closes the job for all current participants. None of them starts another round."""

    job: JobName
    reason: Text


class TeamStopNotice(JobJson, kind=119):
    """Asks a member to write a checkpoint and stop. It may be delivered repeatedly."""

    requester: Name  #: Name of the machine on which the command runs.


class JobStatusRequest(JobJson, kind=42):
    """Asks how many participants are waiting to join the job."""

    req: U32


class JobStatusReply(JobJson, kind=114):
    """Reply to ``JobStatusRequest``."""

    req: U32
    waiting: Count  #: Number of waiting participants.
    team: bool = False  #: Whether the team named in this participant's ``JobJoin`` is running.
