"""The heartbeats with which the members of a team agree on its membership."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

from pydantic import Field

from frogzmq.compat import StrEnum
from frogzmq.wire import limits
from frogzmq.wire.messages.base import (
    U32,
    U63,
    Control,
    Count,
    Identity,
    JobName,
    MaybeRound,
    Name,
    PerSecond,
    WireModel,
)
from frogzmq.wire.messages.jobs import JobJson

MemberId = Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]
SampleSpans = Annotated[list[tuple[U63, U63]], Field(max_length=limits.TEAM_SPANS)]
"""Half-open ``(start, stop)`` ranges of positions in an epoch's sample order, ascending."""
SampleRanges = Annotated[list[tuple[U63, U63, U63]], Field(max_length=limits.TEAM_SUSPECT_RANGES)]
"""``(epoch, start, stop)`` ranges of positions in the sample orders of several epochs."""
SampleIndex = Annotated[int, Field(ge=-1, lt=1 << 63)]  #: A dataset index; -1 for none.
BadSamples = Annotated[list[U63], Field(max_length=limits.TEAM_BAD_SAMPLES)]
"""Dataset indices of the samples that are skipped because loading them crashes."""


class TeamPhase(StrEnum):
    """The state of a process in its team, as the other members see it."""

    JOINING = "joining"  #: Catching up with the training state. The other members do not wait for it.
    SPARE = "spare"  #: Waiting on standby, because the team is full or some members are unreachable.
    READY = "ready"  #: Waiting for a new view (agreed membership). The other members wait for it.
    TRAINING = "training"
    STALLED = "stalled"  #: Stuck in its data loader or in user code. The other members do not wait for it.
    LEFT = "left"
    LOST = "lost"


GONE_PHASES = (TeamPhase.LEFT, TeamPhase.LOST)


class StopRequest(IntEnum):
    """A request to end a team's run early. The highest value wins."""

    NONE = 0
    PAUSE = 1  #: From ``frogzmq stop``. The run resumes when it is started again.
    FINISH = 2  #: From ``Team.stop()``. The run stays finished.


class Heartbeat(WireModel):
    """The state that a member reports to its team. A *view* is one agreed membership of the team."""

    id: MemberId  #: Random ID that is fixed while the process is a member.
    pid: U32
    setup: Name  #: Digest of the member's ``Setup``, which describes what its script trains.
    script: Name = ""  #: Digest of the main script; empty if unknown. A mismatch causes only a warning.
    serial: U63 = 0  #: Sequence number of the heartbeat. The highest one wins.
    started_at: float = 0.0  #: Unix time at which the member started. The earliest start wins at step 0.
    age_s: float = 0.0  #: Seconds since then. Members use it to correct ``started_at`` for clock errors.
    timeout_s: float = 0.0  #: How long the member waits for a step.
    machines: tuple[Count, Count] | None = None  #: The member's ``nnodes``; None if it accepts the team's.
    phase: TeamPhase = Field(default=TeamPhase.JOINING, strict=False)
    waiting: bool = False  #: Whether the member is waiting for other members.
    step: U63 = 0  #: Number of steps whose result the member has.
    evaluations: U63 = 0  #: Number of shared evaluations whose result the member has.
    lineage: MaybeRound = ""  #: Digest of those steps and evaluations. Equal lineages imply equal states.
    origin: MaybeRound = ""  #: ``Position.origin``
    run_setup: Name = ""  #: Digest of ``Position.setup``.
    resumed: bool = False  #: ``Position.resumed``
    imported: bool = False  #: Whether the initial state was written by ``torch.distributed.checkpoint``.
    stop: StopRequest = Field(default=StopRequest.NONE, strict=False)
    done: bool = False  #: Whether the member has finished the last step.
    leader: bool = False  #: Whether the member has finished as the leader.
    attempt: U63 = 0  #: Number of views that the member has left. It ensures that no view is repeated.
    view: MaybeRound = ""
    """The view in which the member trains, or the view that it proposes while it is ``ready``."""
    last_view: MaybeRound = ""  #: The view in which the member finished its last step.
    size: Count = 0  #: Number of members in that view.
    since: Annotated[int, Field(ge=-1, lt=1 << 63)] = -1
    """The first step in which the member took part; -1 if it has not taken part in any."""
    held: SampleSpans = []  #: Samples of an interrupted step whose gradient the member still holds.
    share: U32 = 0  #: Number of samples that the member processed in its last step.
    speed: PerSecond = 0.0  #: Samples per second; 0 if unknown.
    uplink: PerSecond = 0.0  #: Upload bandwidth in bits per second.
    fetch: MaybeRound = ""
    """ID of the member's state transfer. Its donors keep what they have offered while this is unchanged."""
    donors: Annotated[list[MemberId], Field(max_length=limits.TEAM_DONORS)] = []
    """The members from which it fetches the training state."""
    lost: Annotated[list[tuple[MemberId, U63]], Field(max_length=limits.TEAM_LOSSES)] = []
    """``(member ID, last serial received)`` of the members that it most recently declared failed."""
    reaches: Annotated[list[MemberId], Field(max_length=limits.TEAM_MEMBERS)] = []
    """The members of its team whose heartbeats it receives."""
    clique_score: Name = ""
    """Score of the best fully connected set that contains the member. Scores are compared as strings. Empty
    unless the member knows of two members that cannot reach each other.
    """
    missing_setups: Annotated[list[Name], Field(max_length=limits.TEAM_DONORS)] = []
    """Digests of other members' setups that it needs."""
    setups: Annotated[
        list[Annotated[bytes, Field(max_length=limits.TEAM_SETUP_BYTES)]], Field(max_length=2)
    ] = []
    """The JSON of ``setup`` or ``run_setup``, if another member has listed it in ``missing_setups``."""
    loading: SampleRanges = []
    """Only in the final heartbeat, which the peer sends: the ranges of its last ``LoadingSamples``."""
    testing: SampleIndex = -1  #: Likewise, the ``testing`` of its last ``LoadingSamples``.
    suspects: SampleRanges = []  #: Samples that a member was loading when it crashed.
    bad_samples: BadSamples = []
    metrics: Annotated[bytes, Field(max_length=limits.TEAM_METRICS_BYTES)] = b""
    """JSON of the logged metrics that no step carries to the other members."""
    dropped: U63 = 0  #: Total steps that the member rolled back to adopt the state of another partition.
    text: Name = ""  #: Why the member has left, failed or stalled, or why it is on standby.


class TeamHeartbeat(Control, kind=55):
    """Forwards the heartbeat of a member on the sender's machine."""

    job: JobName
    instance: Name  #: The ``instance`` of the sending peer.
    beat: Heartbeat


class SendHeartbeat(JobJson):
    """A member sends its heartbeat to its team."""

    beat: Heartbeat


class LoadingSamples(JobJson):
    """A member tells its peer which samples it is loading, so that the team learns of them if it crashes."""

    ranges: SampleRanges = []  #: Empty once the samples are loaded.
    testing: SampleIndex = -1  #: A suspect sample that the member is loading by itself.


class HeartbeatReceived(JobJson):
    """Delivers a member's heartbeat. Members also receive their own heartbeats."""

    who: Identity  #: Identity of the peer on that member's machine.
    beat: Heartbeat
