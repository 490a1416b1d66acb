"""One member's way through a training: catch up, step, regroup, end with the same bits as the others.

What a step is, ``steps.py`` says (a mean of gradients) or ``outer/member.py`` (a fragment of DiLoCo).
"""

from __future__ import annotations

import os
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from frogzmq.client.group import GroupHandle
from frogzmq.client.lifecycle import summarize_error
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError, IntegrityError, InternalError, Mismatch
from frogzmq.team import schedule
from frogzmq.team.membership import AllDone, CatchUp, KeepWaiting, TeamMembership, TeamView, dropped_text
from frogzmq.team.schedule import Spans
from frogzmq.team.session import LOOK_S, TeamSession, outlive
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.content import Content
from frogzmq.team.state.transfer import Donor, Fetcher
from frogzmq.wire.limits import NAME_CHARS, clip
from frogzmq.wire.messages import TeamPhase
from frogzmq.wire.team import UNBOUNDED_END, Position

GAINING = 0.75  # whose backlog does not shrink below this part from fetch to fetch has the team wait for it
# when a member first says what it waits for, and how often then
NOTE_S = 12.0
NEXT_NOTE_S = 60.0


class ReplicatedState(Protocol):
    def describe(self) -> str: ...
    def read(self) -> dict[str, Any]: ...
    def load(self, state: dict[str, Any], source: str) -> None: ...


@dataclass(frozen=True)
class TeamSettings:
    job: str
    machines: tuple[int, int]
    checkpoint: Checkpoint | None
    majority: bool
    timeout_s: float
    ranks: tuple[int, int] | None = None  # see ``TeamMembership``


@dataclass
class Crew:
    """A view at work."""

    view: TeamView
    group: GroupHandle
    weights: list[float]  # the speeds that shares follow
    held: list[Spans]  # what members brought along, for its first step


class TeamMember(ABC):
    """``began``: the position before the present step; ``position``: after the last one with an outcome.

    ``data`` and ``plan`` say what is trained, and must be equal on all; ``data`` in a checkpoint, too.
    """

    def __init__(self, state: ReplicatedState, data: str, plan: str, settings: TeamSettings) -> None:
        self._state = state
        self._data = data
        self._plan = plan
        self._settings = settings
        self.began = self.position = Position(data=data)
        self.held: Spans = []  # samples that it has computed for the present step
        self.shares: dict[str, int] = {}
        self.leads = False
        self._crew: Crew | None = None
        self._replay: deque[Content] = deque()
        self._fetched: Content | None = None  # a state to load after this step
        self._fetched_from: dict[str, Any] = {}  # what its donor's heartbeat says of its last step
        self._damaged: IntegrityError | None = None  # its own checkpoint: it can join, but not begin
        self._imported = False  # its checkpoint was written by torch, to begin with
        self._backlog = UNBOUNDED_END  # steps in the last fetch
        self._exchange_s = self._stuck_at = 0.0
        self._trouble = ""  # how the last view broke
        self._met: set[str] = set()  # the members of that view

    @property
    @abstractmethod
    def _over(self) -> bool:
        """Whether the training has had its last step."""

    def _enter(self) -> None:
        settings = self._settings
        if settings.checkpoint is not None:
            self._resume(settings.checkpoint)
        if not self.position.lineage:  # members that were seeded alike have nothing to fetch
            self.position = Content.copy_of(self.position, self._state.read()).sealed()
        low, high = settings.machines
        setup = f"{self._state.describe()} on {self._data}, {self._plan}, nnodes={low}:{high}"
        rules = partial(
            TeamMembership, machines=settings.machines, majority=settings.majority, ranks=settings.ranks
        )
        self._session = TeamSession(settings.job, clip(setup, NAME_CHARS), rules, settings.timeout_s)
        self._donor, self._fetcher = (
            Donor(self._session, self.position, self._state.read),
            Fetcher(self._session),
        )
        self._move(self.position, size=int(self._imported))  # such a state counts before random ones
        self._session.start(self._donor.look)
        if self.position.step:
            self._session.tell(f"Loaded the checkpoint for step {self.position.step}.")

    def _resume(self, checkpoint: Checkpoint) -> None:
        try:
            content = checkpoint.load()
        except IntegrityError as error:
            content = None
            self._damaged = error
        if content is None:
            return
        state = content.value
        source = f"the checkpoint in {checkpoint.folder}"
        if not content.position.data:
            from frogzmq.team.state.dcp import restore_keys

            self._state.load(restore_keys(state, self._state.read()), source)
            self._imported = True
        elif content.position.data == self._data:
            self._state.load(state, source)
            self.position = content.position
        else:
            raise ConfigError(
                f"Cannot resume from {source}: it was trained on {content.position.data}, but this run uses "
                f"{self._data}. Use the same data, or a different checkpoint directory."
            )

    @contextmanager
    def _taking_part(self) -> Iterator[None]:
        """Around all steps: the others hear how they ended."""
        pid = os.getpid()
        clean = True
        why = "it exited its training loop"
        try:
            yield
            why = "done"
            if self._settings.checkpoint is not None:
                self._settings.checkpoint.save_behind(self._donor.copy())
        except (Exception, KeyboardInterrupt) as error:
            clean = False
            why = summarize_error(error)
            raise
        finally:
            if os.getpid() == pid:
                self._exit(clean, why)

    def _exit(self, clean: bool, why: str) -> None:
        self._session.close(clean, why)
        self._donor.close()
        if self._settings.checkpoint is not None:
            self._settings.checkpoint.wait()

    def _move(self, position: Position, **more: Any) -> None:
        self.position = position
        done = position.sealed and self._over
        self._session.update(step=position.step, lineage=position.lineage, done=done, **more)

    def _survive(self, error: FrogError) -> None:
        """Raise what broke a step, unless another view may mend it."""
        if isinstance(error, InternalError) and not self._trouble:  # it has ended only this view's group
            self._session.tell(f"Retrying the step after an internal error: {error}")
        elif not outlive(error):
            raise error
        self._trouble = str(error)

    # ----------------------------------------------------------------------- between two steps
    def _settle(self) -> bool:
        """Until there is a step to make or to replay; False: the training is over."""
        self._stand()
        self._donor.make_room(self._exchange_s)
        self._stuck_at = time.monotonic() + self._settings.timeout_s
        while not self._replay and not self._view_holds():
            if not self._regroup():
                return False
            self._stand()
        return True

    def _view_holds(self) -> bool:
        """Whether to begin a step in the present view. A new one makes at least one, whoever comes."""
        crew = self._crew
        membership = self._session.membership
        with self._session.changed:
            if crew is None or crew.group.error() or membership.broken(crew.view):
                return False
            return bool(crew.held) or not membership.wanted(crew.view)

    def _stand(self) -> None:
        """Make the state that of ``position``, and let others have it."""
        if self._fetched is not None:
            self._adopt(self._fetched)
        if self._over and not self.position.sealed:
            # From here on bytes count: who has rounded differently fetches what differs.
            self._move(Content.copy_of(self.position, self._state.read()).sealed())
            self._leave_view()
        self.began = self.position
        checkpoint = self._settings.checkpoint
        self._donor.stands(self.position)
        if checkpoint is not None and checkpoint.is_due(self.position.step):
            checkpoint.save_behind(self._donor.copy())

    def _adopt(self, content: Content) -> None:
        origins = {position.origin or position.lineage for position in (self.position, content.position)}
        if self._imported and len(origins) > 1:
            raise Mismatch(
                "The team started without the initial state that was written to this machine's checkpoint. "
                "Stop the team, delete the other machines' checkpoints, and start this machine first."
            )
        dropped = schedule.steps_apart(self.position, content.position)
        self._donor.changes(None)
        self._state.load(content.value, "the team's state")
        self._fetched = None
        self._move(
            content.position, **self._fetched_from, dropped=self._session.membership.me.beat.dropped + dropped
        )
        if dropped:
            self._session.tell(dropped_text("This member", dropped))

    # ----------------------------------------------------------------------- between two views
    def _leave_view(self) -> None:
        crew, self._crew, session = self._crew, None, self._session
        with session.changed:
            if session.membership.me.beat.phase == TeamPhase.TRAINING:
                session.membership.leave_view(uplink=session.uplink)
        if crew is not None:
            crew.group.leave(True, "the team's membership is changing")

    def _regroup(self) -> bool:
        """Until there is a view to step in, or something to catch up with; False: everybody is done."""
        while True:
            self._leave_view()
            self._session.update(held=self.held)
            decision = self._decision()
            if isinstance(decision, AllDone):
                return False
            if self._catch_up(decision) if isinstance(decision, CatchUp) else self._form(decision):
                return True
            time.sleep(LOOK_S / 2)  # the heartbeats that tell why are on their way

    def _decision(self) -> TeamView | CatchUp | AllDone:
        session = self._session
        timeout_s = self._settings.timeout_s
        note_at = time.monotonic() + (NOTE_S if self.shares else NOTE_S / 3)
        with session.changed:
            while session.failure is None:
                now = time.monotonic()
                decision = session.membership.decide(now)
                session.announce()
                if session.membership.me.beat.phase == TeamPhase.SPARE:  # as long as the team lives
                    self._stuck_at = now + timeout_s
                if now > self._stuck_at:
                    why = (
                        decision.why
                        if isinstance(decision, KeepWaiting)
                        else f"Retries keep failing: {self._trouble}"
                    )
                    raise DeadlineExceeded(
                        f"{session.job}: No step completed within the timeout of {timeout_s:g} s. {why}"
                    )
                if not isinstance(decision, KeepWaiting):
                    return decision
                if now >= note_at:
                    note_at = now + NEXT_NOTE_S
                    session.tell(decision.why)
                session.changed.wait(LOOK_S)
        raise session.failure

    def _catch_up(self, decision: CatchUp) -> bool:
        self._trouble = f"Could not catch up with {decision.donors[0]}."
        self._exchange_s = 0.0
        session = self._session
        checkpoint = self._settings.checkpoint
        self._fetcher.connect(decision)
        steps = self._fetcher.steps(self.position)
        if steps is None:
            away = session.membership.me.beat.since >= 0
            self._backlog = UNBOUNDED_END
            session.announce(phase=TeamPhase.JOINING, since=-1)
            if not away:  # else it first hears who is there now, as a newcomer does
                at_hand = [checkpoint.chunk] if checkpoint else []
                self._fetched_from = decision.donors[0].beat.model_dump(include={"last_view", "size"})
                self._fetched = self._fetcher.state(self._donor.copy(), *at_hand)
        elif steps:
            if len(steps) >= GAINING * self._backlog:
                session.announce(phase=TeamPhase.READY)
            self._backlog = len(steps)
        self._replay.extend(steps or ())
        if not steps and self._fetched is None:
            self._fetcher.close()
            return False
        self._stuck_at = time.monotonic() + self._settings.timeout_s
        return True

    def _form(self, view: TeamView) -> bool:
        session = self._session
        step = self.position.step
        if self._damaged is not None and not step:
            raise self._damaged
        self._fetcher.close()
        try:
            group = session.join(
                session.steps,
                view.id,
                f"from step {step}",
                view.mates,
                lambda: session.membership.broken(view),
            )
        except FrogError as error:
            if not (outlive(error) or isinstance(error, DeadlineExceeded)):
                raise
            self._trouble = str(error)
            return False
        beats = [mate.beat for mate in view.mates]
        self._crew = Crew(view, group, [each.speed for each in beats], [each.held for each in beats])
        if beats[group.rank].since < 0:
            session.update(since=step)
        for mate in view.mates:
            new = mate.beat.since < 0 or (self._met and mate.beat.id not in self._met)
            if new and (step or not self._settings.ranks):
                session.tell(f"{mate} joined at step {step}.")
        self._met = {beat.id for beat in beats}
        return True
