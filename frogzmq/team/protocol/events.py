"""The events that a member's state machine receives, and the effects that it returns.

Three kinds of events come from the thread that trains. A *request* asks for something, a *completion* reports
the result of a task, and a *notice* only informs the machine. The machine answers a request or a completion
with exactly one *task* or *reply*, which is its last effect. Heartbeats and ticks can come from any thread.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol, TypeAlias

from frogzmq.base.text import list_some
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.heartbeats import Heartbeat, Progress, Status, StopRequest
from frogzmq.fabric.wire.team import Position
from frogzmq.team.schedule import Spans

LISTED_MEMBERS = 3


class MemberInfo(NamedTuple):
    """A member's machine and its latest heartbeat."""

    who: Identity
    beat: Heartbeat

    @property
    def status(self) -> Status:
        return self.beat.status

    @property
    def progress(self) -> Progress:
        return self.beat.progress

    def __str__(self) -> str:
        return f"{self.who.name} (pid {self.beat.pid})"


def names_of(members: list[MemberInfo]) -> str:
    """List the members, or give their number and the first few if there are many."""
    if len(members) <= LISTED_MEMBERS:
        return list_some(members)
    return f"{len(members)} members ({list_some(members, LISTED_MEMBERS)})"


@dataclass(frozen=True)
class View:
    """An agreed membership. ``members`` are in rank order, with the heartbeats on which they agreed."""

    id: str
    members: list[MemberInfo]
    rank: int


@dataclass(frozen=True)
class Transfer:
    """The connections through which a member catches up. *Donors* are the members that it fetches from."""

    id: str
    donors: list[MemberInfo]


@dataclass(frozen=True)
class Choice:
    """The members of a view that become followers.

    Attributes:
        followers: The members in rank order, in one list for each link to the others.
        step_s: The measured duration of a step with them.
        saving_s: How much shorter a step is estimated to be without them.
        reason: Why they follow, and what would make them useful.
        was_faster: Whether earlier steps with them were clearly faster, so that the cause may soon pass.
    """

    followers: list[list[MemberInfo]]
    step_s: float
    saving_s: float
    reason: str
    was_faster: bool


class Payload(Protocol):
    """A training state, or the result of a step or an evaluation. The protocol sees only its position."""

    @property
    def position(self) -> Position: ...


# ----------------------------------------------------------------------------- events from any thread
@dataclass(frozen=True)
class HeartbeatReceived:
    member: MemberInfo


@dataclass(frozen=True)
class Tick:
    """Sent several times a second, with this machine's identity and measured upload bandwidth."""

    who: Identity
    uplink: float


@dataclass(frozen=True)
class StopRequested:
    """A request to stop. With ``at_once``, this member's own loop asked, so it starts no further step."""

    request: StopRequest
    at_once: bool


# ------------------------------------------------------------------------------------------- requests
@dataclass(frozen=True)
class NextStepRequested:
    """The previous step has been applied, and the training state is that of the current position."""


@dataclass(frozen=True)
class ResultRequested:
    """The local work on the samples ``held`` is done.

    If the loop ``skipped`` its batch, it cannot apply the result in this iteration, and replays it instead.
    An *idle* member, which has no samples in the step, does the same without starting an iteration.
    """

    held: Spans
    skipped: bool = False


@dataclass(frozen=True)
class EvaluationRequested:
    """The loop wants to evaluate the state after the current step."""


# ---------------------------------------------------------------------------------------- completions
@dataclass(frozen=True)
class WaitEnded:
    """Completes ``Wait``."""


@dataclass(frozen=True)
class GroupFormed:
    """Completes ``FormGroup``."""


@dataclass(frozen=True)
class GroupFailed:
    """Completes ``FormGroup`` or ``Exchange``."""

    reason: str


@dataclass(frozen=True)
class Exchanged:
    """Completes ``Exchange``."""

    result: Payload


@dataclass(frozen=True)
class SamplesAdded:
    """Completes ``Exchange`` before it begins, because this member takes over samples of an overdue one."""


@dataclass(frozen=True)
class ResultsFetched:
    """Completes ``FetchResults``.

    ``results`` is None if no donor has kept them. ``donors`` are the IDs of those that are still connected.
    """

    results: Sequence[Payload] | None
    donors: frozenset[str]


@dataclass(frozen=True)
class StateObtained:
    """Completes ``FetchState`` or ``CopyState``. ``state`` is None if the donors were lost."""

    state: Payload | None
    donors: frozenset[str] = frozenset()


@dataclass(frozen=True)
class StateLoaded:
    """Completes ``LoadState``."""


@dataclass(frozen=True)
class StateSealed:
    """Completes ``SealState``."""

    position: Position


# -------------------------------------------------------------------------------------------- notices
@dataclass(frozen=True)
class LoadingChanged:
    """The member started or finished loading a batch."""

    loading: bool


@dataclass(frozen=True)
class BusyChanged:
    """User code started or finished running during an exchange: an evaluation, or a DiLoCo inner step."""

    busy: bool


@dataclass(frozen=True)
class SampleFailed:
    """A suspect sample has failed to load again."""

    index: int


@dataclass(frozen=True)
class StatusChanged:
    """New values for the fields of the heartbeat that do not affect the member's state."""

    speed: float | None = None
    share: int | None = None
    speedup: float | None = None
    step_s: float | None = None
    metrics: bytes | None = None


@dataclass(frozen=True)
class FollowersChosen:
    """The view ends after the current step, and some of its members become followers."""

    choice: Choice


@dataclass(frozen=True)
class Exiting:
    """The member is about to disconnect, so its heartbeat must be up to date."""


@dataclass(frozen=True)
class StateDiverged:
    """This member's parameters differ from the team's."""


# ---------------------------------------------------------------------------------------------- tasks
@dataclass(frozen=True)
class Wait:
    """Wait for a heartbeat, but only briefly."""


@dataclass(frozen=True)
class FormGroup:
    """Form a process group of the view's members."""

    view: View


@dataclass(frozen=True)
class Exchange:
    """Compute the result of the requested step or evaluation together with the view's members."""

    view: View


@dataclass(frozen=True)
class FetchResults:
    """Fetch the results that follow ``position``."""

    transfer: Transfer
    position: Position


@dataclass(frozen=True)
class FetchState:
    """Fetch the donors' training state."""


@dataclass(frozen=True)
class CopyState:
    """Copy this member's own state, so that the current iteration can be undone."""


@dataclass(frozen=True)
class LoadState:
    state: Payload


@dataclass(frozen=True)
class SealState:
    """Compute a lineage from the bytes of the state, so that members can compare their final states."""


# -------------------------------------------------------------------------------------------- replies
@dataclass(frozen=True)
class RunStep:
    """Compute this member's part of the next step in ``view``."""

    view: View


@dataclass(frozen=True)
class ReplayStep:
    """Run the loop once on a placeholder batch, in order to apply a result that the team already has.

    ``attempt`` counts the placeholder batches for this result that the loop has skipped.
    """

    result: Payload
    attempt: int


@dataclass(frozen=True)
class Finish:
    """All ``members`` have the final state. The first is the leader. Those ``left_behind`` were too slow."""

    members: list[MemberInfo]
    left_behind: list[MemberInfo]


@dataclass(frozen=True)
class ApplyResult:
    result: Payload


@dataclass(frozen=True)
class NoResult:
    """There is nothing to apply now. The step will be replayed, or the state will be replaced."""


# -------------------------------------------------------------------------------------- other effects
@dataclass(frozen=True)
class SendHeartbeat:
    beat: Heartbeat


@dataclass(frozen=True)
class Log:
    """Log a warning, or a ``routine`` event, which needs no action from the user."""

    text: str
    routine: bool = False


class LogFunction(Protocol):
    def __call__(self, text: str, *, routine: bool = False) -> None: ...


@dataclass(frozen=True)
class LeaveGroup:
    """Leave the process group of the last view."""


@dataclass(frozen=True)
class PublishState:
    """The state is stable at ``position`` until the next result, so it can be copied and saved."""

    position: Position


@dataclass(frozen=True)
class RecordResult:
    """The state is about to change by ``result``, or in a way that cannot be replayed if that is None."""

    result: Payload | None


Request: TypeAlias = NextStepRequested | ResultRequested | EvaluationRequested
Completion: TypeAlias = (
    WaitEnded
    | GroupFormed
    | GroupFailed
    | Exchanged
    | SamplesAdded
    | ResultsFetched
    | StateObtained
    | StateLoaded
    | StateSealed
)
Event: TypeAlias = (
    Request
    | Completion
    | HeartbeatReceived
    | Tick
    | StopRequested
    | LoadingChanged
    | BusyChanged
    | SampleFailed
    | StatusChanged
    | FollowersChosen
    | Exiting
    | StateDiverged
)
Task: TypeAlias = Wait | FormGroup | Exchange | FetchResults | FetchState | CopyState | LoadState | SealState
Reply: TypeAlias = RunStep | ReplayStep | Finish | ApplyResult | NoResult
Effect: TypeAlias = Task | Reply | SendHeartbeat | Log | LeaveGroup | PublishState | RecordResult
