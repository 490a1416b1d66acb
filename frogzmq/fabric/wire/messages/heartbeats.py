"""The heartbeats with which the members of a team agree on its membership."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Annotated, TypeAlias

from annotated_types import MaxLen  # in a data class, pydantic 2.9 rejects Field with a default_factory
from pydantic import Field

from frogzmq.base.compat import StrEnum
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import (
    U32,
    U63,
    Control,
    Count,
    Identity,
    JobName,
    MaybeId,
    Name,
    PerSecond,
    WireModel,
)
from frogzmq.fabric.wire.messages.jobs import JobJson

MemberId = Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]
Losses = Annotated[list[tuple[MemberId, U63]], MaxLen(limits.TEAM_LOSSES)]
EncodedSetup = Annotated[bytes, MaxLen(limits.TEAM_SETUP_BYTES)]
SampleSpans = Annotated[list[tuple[U63, U63]], MaxLen(limits.TEAM_SPANS)]
"""Half-open ``(start, stop)`` ranges of positions in an epoch's sample order, ascending."""
SampleRanges = Annotated[list[tuple[U63, U63, U63]], MaxLen(limits.TEAM_SUSPECT_RANGES)]
"""``(epoch, start, stop)`` ranges of positions in the sample orders of several epochs."""
SampleIndex = Annotated[int, Field(ge=-1, lt=1 << 63)]  #: A dataset index; -1 for none.
BadSamples = Annotated[list[U63], MaxLen(limits.TEAM_BAD_SAMPLES)]
"""Dataset indices of the samples that are skipped because loading them crashes."""


class TeamPhase(StrEnum):
    """The state of a process in its team, as the other members see it."""

    JOINING = "joining"  #: Catching up with the training state. The other members do not wait for it.
    SPARE = "spare"  #: Waiting on standby, because the team is full or some members are unreachable.
    FOLLOWING = "following"  #: Replaying results, because its work would slow the team down. No step waits.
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


@dataclass(frozen=True)
class Envelope:
    """The part of a heartbeat that is filled in when it is sent."""

    serial: U63 = 0  #: Sequence number of the heartbeat. The highest one wins.
    age_s: float = 0.0  #: Seconds since ``started_at``. Members use it to correct that for clock errors.
    waiting: bool = False  #: Whether the member is waiting for other members.
    setups: Annotated[list[EncodedSetup], MaxLen(2)] = field(default_factory=list)
    """The JSON of ``setup`` or ``run_setup``, if another member is new or lists it in ``missing_setups``."""


@dataclass(frozen=True)
class Startup:
    """How and when a member was started."""

    script: Name = ""  #: Digest of the main script; empty if unknown. A mismatch causes only a warning.
    started_at: float = 0.0  #: Unix time at which the member started. The earliest start wins at step 0.
    timeout_s: float = 0.0  #: How long the member waits for a step.
    machines: tuple[Count, Count] | None = None  #: The member's ``nnodes``; None if it accepts the team's.
    imported: bool = False  #: Whether the initial state was written by ``torch.distributed.checkpoint``.
    cores: Name = ""  #: Digest of the machine and the cores on which it computes; empty with an accelerator.


@dataclass(frozen=True)
class Batching:
    """How a member's loop lets a step be divided. A view uses each field only if all members agree on it."""

    allows_idle: bool = False  #: Whether its loop can take a step without computing anything.
    costs: U32 = 0  #: Digest of the costs of its samples, such as their tokens; 0 if it knows none.
    micro_batch_size: U63 = 0  #: The most samples that it computes at once.


@dataclass(frozen=True)
class Experiment:
    """Identifies what a member trains, and the run that its state belongs to."""

    setup: Name = ""  #: Digest of the member's ``Setup``, which describes what its script trains.
    origin: MaybeId = ""  #: ``Position.origin``
    run_setup: Name = ""  #: Digest of ``Position.setup``.
    resumed: bool = False  #: ``Position.resumed``
    missing_setups: Annotated[list[Name], MaxLen(limits.TEAM_DONORS)] = field(default_factory=list)
    """Digests of other members' setups that it needs."""


@dataclass(frozen=True)
class Status:
    """A member's part in the agreement on views. A *view* is one agreed membership of the team."""

    phase: Annotated[TeamPhase, Field(strict=False)] = TeamPhase.JOINING
    text: Name = ""  #: Why the member has left, failed or stalled, or why it is on standby or follows.
    view: MaybeId = ""  #: The view in which it trains, or the view or end that it proposes.
    attempt: U63 = 0  #: Number of views that the member has left. It ensures that no view is repeated.
    since: Annotated[int, Field(ge=-1, lt=1 << 63)] = -1  #: The first step that it took part in; -1 for none.
    held: SampleSpans = field(default_factory=list)  #: Samples of an interrupted step whose gradient it has.
    followed_at: Annotated[int, Field(ge=-1, lt=1 << 63)] = -1
    """The step at which the member became a follower; -1 if it has been in a view since, or never was one."""
    overdue: bool = False  #: Whether it has withdrawn from the current step, because it is far too slow.
    takes_over: bool = False  #: Whether it can add the samples of an overdue member to those in ``held``.
    stop: Annotated[StopRequest, Field(strict=False)] = StopRequest.NONE
    done: bool = False  #: Whether the member has finished the last step.
    leader: bool = False  #: Whether the member has finished as the leader.


@dataclass(frozen=True)
class Progress:
    """The steps and evaluations whose results a member has."""

    step: U63 = 0  #: Number of steps.
    evaluations: U63 = 0  #: Number of shared evaluations, and of steps that were undone.
    lineage: MaybeId = ""  #: Digest of those steps and evaluations. Equal lineages imply equal states.
    last_view: MaybeId = ""  #: The view in which the member finished its last step.
    size: Count = 0  #: Number of members in that view.
    followers: Count = 0  #: Number of followers at that time.
    dropped: U63 = 0  #: Total steps that the member rolled back to adopt the state of another partition.


@dataclass(frozen=True)
class Performance:
    """A member's measurements."""

    share: U32 = 0  #: Number of samples that the member processed in its last step.
    speed: PerSecond = 0.0  #: Samples per second; 0 if unknown.
    speedup: PerSecond = 0.0  #: The team's speed as a multiple of its fastest member's alone; 0 if unknown.
    uplink: PerSecond = 0.0  #: Upload bandwidth in bits per second.
    work_s: float = 0.0  #: How long the member took to compute its latest share; 0 if it has had none.
    step_s: float = 0.0  #: The duration of a step in its current view; 0 if unknown.
    metrics: Annotated[bytes, MaxLen(limits.TEAM_METRICS_BYTES)] = b""
    """JSON of the logged metrics that no step carries to the other members."""


@dataclass(frozen=True)
class Download:
    """The transfer with which a member catches up."""

    id: MaybeId = ""  #: Empty if there is none. Donors keep what they have offered while it is unchanged.
    donors: Annotated[list[MemberId], MaxLen(limits.TEAM_DONORS)] = field(default_factory=list)


@dataclass(frozen=True)
class Connections:
    """Which teammates a member can reach."""

    reaches: Annotated[list[MemberId], MaxLen(limits.TEAM_MEMBERS)] = field(default_factory=list)
    """The members of its team whose heartbeats it receives."""
    lost: Losses = field(default_factory=list)
    """``(member ID, last serial received)`` of the members that it most recently declared failed."""
    clique_score: Name = ""
    """Score of the best fully connected set that contains the member. Scores are compared as strings. Empty
    unless the member knows of two members that cannot reach each other.
    """


@dataclass(frozen=True)
class Crashes:
    """The samples that may have crashed members."""

    loading: SampleRanges = field(default_factory=list)
    """Only in the final heartbeat, which the peer sends: the ranges of its last ``LoadingSamples``."""
    testing: SampleIndex = -1  #: Likewise, the ``testing`` of its last ``LoadingSamples``.
    suspects: SampleRanges = field(default_factory=list)  #: What members were loading when they crashed.
    bad_samples: BadSamples = field(default_factory=list)


HeartbeatPart: TypeAlias = (
    Envelope
    | Startup
    | Batching
    | Experiment
    | Status
    | Progress
    | Performance
    | Download
    | Connections
    | Crashes
)


class Heartbeat(WireModel):
    """The state that a member reports to its team. The field of each part is named after its class."""

    id: MemberId  #: Random ID that is fixed while the process is a member.
    pid: U32
    envelope: Envelope = Envelope()
    startup: Startup = Startup()
    batching: Batching = Batching()
    experiment: Experiment = Experiment()
    status: Status = Status()
    progress: Progress = Progress()
    performance: Performance = Performance()
    download: Download = Download()
    connections: Connections = Connections()
    crashes: Crashes = Crashes()

    @property
    def order(self) -> tuple[int, bool]:
        """Sort key of one member's heartbeats. A final heartbeat repeats the serial of the one before it."""
        return self.envelope.serial, self.status.phase in GONE_PHASES

    def with_parts(self, *parts: HeartbeatPart) -> Heartbeat:
        """Return a copy in which these parts are replaced."""
        return self.model_copy(update={type(part).__name__.lower(): part for part in parts})


class TeamHeartbeat(Control, kind=55):
    """Forwards the heartbeat of a member on the sender's machine."""

    job: JobName
    instance: Name  #: The ``instance`` of the sending peer.
    beat: Heartbeat


class SendHeartbeat(JobJson, kind=45):
    """A member sends its heartbeat to its team."""

    beat: Heartbeat


class LoadingSamples(JobJson, kind=50):
    """A member tells its peer which samples it is loading, so that the team learns of them if it crashes."""

    ranges: SampleRanges = []  #: Empty once the samples are loaded.
    testing: SampleIndex = -1  #: A suspect sample that the member is loading by itself.


class HeartbeatReceived(JobJson, kind=117):
    """Delivers a member's heartbeat. Members also receive their own heartbeats."""

    who: Identity  #: Identity of the peer on that member's machine.
    beat: Heartbeat
