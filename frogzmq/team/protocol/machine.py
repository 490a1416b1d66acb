"""The state machine of a team member: ``handle(event, now) -> effects``.

It decides when the member trains, replays, waits, catches up or finishes. It has no clock, threads, sockets
or tensors. ``team/member.py`` drives it in a training process, and the tests' simulator drives it in virtual
time.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

from frogzmq.errors import ConfigError, DeadlineExceeded, Mismatch
from frogzmq.fabric.wire.messages.heartbeats import (
    GONE_PHASES,
    Crashes,
    Experiment,
    Progress,
    StopRequest,
    TeamPhase,
)
from frogzmq.fabric.wire.team import Position, Setup
from frogzmq.team import schedule
from frogzmq.team.protocol import events
from frogzmq.team.protocol.agreement import Agreement, CatchUp, Decision, KeepWaiting
from frogzmq.team.protocol.catchup import Backlog
from frogzmq.team.protocol.crashes import add_bad_sample, merge_crash_reports
from frogzmq.team.protocol.events import Choice, Effect, Event, Log, MemberInfo, Payload, View, names_of
from frogzmq.team.protocol.following import Follower
from frogzmq.team.protocol.phases import Transition
from frogzmq.team.protocol.requirements import AnnouncedMachines, Requirement
from frogzmq.team.protocol.roster import ACTIVE_PHASES, PRESENT_PHASES, Roster, describe_rollback
from frogzmq.team.protocol.setups import SetupRegistry
from frogzmq.team.protocol.stalls import StallDetector
from frogzmq.team.protocol.states import ACCEPTED_EVENTS, NEXT_STATE, USER_STATES, Goal, State
from frogzmq.team.protocol.stepping import Stepping
from frogzmq.team.protocol.timeouts import Timeouts

# when a waiting member first logs the reason, at the start and later, and how often it repeats it
STARTUP_NOTICE_S = 4.0
FIRST_NOTICE_S = 12.0
NOTICE_INTERVAL_S = 60.0
EVALUATION_ADVICE = (
    "Call team.evaluate() at the same steps on all members, not only on the leader. The same holds for "
    "team.predict() and best.update()."
)

Action = events.Task | events.Reply


@dataclass(frozen=True)
class Rules:
    """How a member behaves. ``is_complete`` returns whether the run has had its last step at a position."""

    job: str
    is_complete: Callable[[Position], bool]
    requirement: Requirement
    stepping: Stepping = field(default_factory=Stepping)
    timeouts: Timeouts = field(default_factory=Timeouts)
    announced: AnnouncedMachines = field(default_factory=AnnouncedMachines)
    may_follow: bool = True


class MemberMachine:
    """One member's protocol state. Calls must not overlap.

    ``me`` is the member's first heartbeat. If ``handle`` raises a ``FrogError``, the member must exit.

    Attributes:
        position: The position after the last result that the member has applied.
        view: The view that the member is in, if any.
        uplink: The machine's measured upload bandwidth.
    """

    def __init__(self, me: MemberInfo, setup: Setup, position: Position, rules: Rules, now: float) -> None:
        self._rules = rules
        setups = SetupRegistry()
        self.roster = Roster(me, setups, rules.timeouts, now)
        self.roster.update(Experiment(setup=setups.add(setup)), Crashes(bad_samples=position.bad_samples))
        self.backlog = Backlog(self.roster)
        self._agreement = Agreement(self.roster, rules.requirement, rules.announced, now)
        self.follower = Follower(self.roster, rules.requirement, rules.may_follow)
        self._stalls = StallDetector(rules.timeouts.loading_grace_s)
        self.state = State.APPLYING
        self.view: View | None = None
        self._goal = Goal.NEXT_STEP
        self._request = events.ResultRequested([])
        self._view_is_new = False  # no step has completed in it, so it is not left for a joining member
        self._view_has_quorum = True
        self._choice: Choice | None = None  # of followers, which takes effect before the next step
        self._previous_members: set[str] = set()
        self._published = False
        self._is_stuck = False
        self._stops_at_once = False
        self._last_failure = ""
        self.uplink = 0.0
        self._deadline = math.inf
        self._notice_at = math.inf
        self._move_to(position.model_copy(update={"bad_samples": [], "stopped_with": None}))

    # ---------------------------------------------------------------------------------------- queries
    @property
    def stop_request(self) -> StopRequest:
        return self.roster.status.stop

    def view_problem(self, view: View) -> str:
        """Return why the view's process group must be closed, or an empty string."""
        return self._agreement.view_problem(view)

    def suffices(self, members: list[MemberInfo]) -> bool:
        """Return whether these members may work while all others follow."""
        return self._rules.requirement.suffices(self.roster, members)

    def is_alone(self) -> bool:
        """Return whether no other member takes part in the current step, or may want to replay it."""
        if self.view is None or len(self.view.members) > 1:
            return False
        return all(other.status.phase == TeamPhase.SPARE for other in self.roster.teammates(*PRESENT_PHASES))

    def view_holds(self) -> bool:
        """Return whether to start another step in the current view."""
        view = self.view
        if view is None or self._choice or not self._view_has_quorum or self.view_problem(view):
            return False
        return self._view_is_new or not self._agreement.others_want_to_join(view)

    # ----------------------------------------------------------------------------------------- events
    def handle(self, event: Event, now: float) -> list[Effect]:
        out: list[Effect] = []
        if type(event) in self._NOTICES:
            self._NOTICES[type(event)](self, event, now, out)
            self.roster.send_if_due(now, out, waiting=self._is_waiting)
            return out
        if not isinstance(event, ACCEPTED_EVENTS[self.state]):
            raise RuntimeError(
                f"A team member cannot handle {type(event).__name__} in the state {self.state.name}."
            )
        action = self._TRANSITIONS[type(event)](self, event, now, out) or self._advance(now, out)
        previous, self.state = self.state, NEXT_STATE[type(action)]
        runs_script = self._rules.stepping.runs_script
        if runs_script(previous) != runs_script(self.state):
            self._stalls.set_busy(runs_script(self.state), now)
        if self.state not in (*USER_STATES, State.EXCHANGING):
            self.roster.send_if_changed(now, out, waiting=self._is_waiting)
        return [*out, action]

    @property
    def _is_waiting(self) -> bool:
        is_occupied = self._rules.stepping.is_occupied(self.state, self._stalls.is_busy)
        return not is_occupied and self.roster.status.phase in ACTIVE_PHASES

    # --------------------------------------------------------------- events that are valid in any state
    def _on_heartbeat(self, event: events.HeartbeatReceived, now: float, out: list[Effect]) -> None:
        roster = self.roster
        beat = event.member.beat
        previous = roster.others.get(beat.id)
        if not roster.receive(event.member, now, out) or not roster.is_teammate(event.member):
            return
        merge_crash_reports(roster, beat.crashes, self.position.epoch, out)
        if beat.status.stop > self.stop_request and beat.status.phase not in GONE_PHASES:
            roster.update(replace(roster.status, stop=beat.status.stop))
            if beat.status.stop == StopRequest.PAUSE:  # `team.stop()` is an ordinary end of the run
                text = f"{event.member} reports a request to stop after the current step."
                out.append(Log(text, routine=True))
        if beat.status.phase == TeamPhase.STALLED and previous and previous.status.phase != TeamPhase.STALLED:
            self._extend_deadline(now)

    def _on_tick(self, event: events.Tick, now: float, out: list[Effect]) -> None:
        roster = self.roster
        roster.me = MemberInfo(event.who, roster.beat)
        self.uplink = event.uplink
        roster.tick(now, out)
        self._agreement.tick(now)
        active = roster.teammates(*ACTIVE_PHASES)
        reason = self._stalls.check([member for member in active if member.beat.envelope.waiting], now)
        if not reason and self._may_be_overdue:
            reason = self._stalls.check_overdue(active, roster.me, now)
            if reason:
                roster.update(replace(roster.status, overdue=True))
        if reason and roster.status.phase != TeamPhase.STALLED:
            self._is_stuck = True
            roster.change_phase(Transition.STALL, view="", text=reason)
            roster.send_if_changed(now, out, waiting=False)
            out.append(Log(f"The team continues without this member until it recovers, because {reason}"))

    @property
    def _may_be_overdue(self) -> bool:
        """Whether the member computes a share before its speed is known, and others could take over."""
        beat = self.roster.beat
        if self.view is None or self.state != State.COMPUTING or self.backlog.results:
            return False
        if beat.performance.speed or beat.status.overdue or beat.status.phase != TeamPhase.TRAINING:
            return False
        members = [self.roster.me, *self.roster.teammates(*ACTIVE_PHASES)]
        return all(member.beat.batching.allows_idle for member in members)

    def _on_stop(self, event: events.StopRequested, now: float, out: list[Effect]) -> None:
        self._stops_at_once |= event.at_once
        self.roster.update(replace(self.roster.status, stop=max(event.request, self.stop_request)))
        self.roster.send_if_changed(now, out, waiting=self._is_waiting)

    def _on_loading(self, event: events.LoadingChanged, now: float, out: list[Effect]) -> None:
        self._stalls.set_loading(event.loading, now)

    def _on_busy(self, event: events.BusyChanged, now: float, out: list[Effect]) -> None:
        self._is_stuck = False
        self._stalls.set_busy(event.busy, now)

    def _on_sample_failed(self, event: events.SampleFailed, now: float, out: list[Effect]) -> None:
        add_bad_sample(self.roster, event.index, out)
        self.roster.send_if_changed(now, out, waiting=self._is_waiting)

    def _on_status(self, event: events.StatusChanged, now: float, out: list[Effect]) -> None:
        changes = {name: value for name, value in vars(event).items() if value is not None}
        self.roster.update(replace(self.roster.beat.performance, **changes))

    def _on_followers_chosen(self, event: events.FollowersChosen, now: float, out: list[Effect]) -> None:
        self._choice = event.choice

    def _on_exiting(self, event: events.Exiting, now: float, out: list[Effect]) -> None:
        self.roster.send_before_exit(now, out)

    def _on_diverged(self, event: events.StateDiverged, now: float, out: list[Effect]) -> None:
        out.append(events.RecordResult(None))
        self._move_to(schedule.diverged(self.position, self.roster.beat.id))
        self._leave_view(out)

    # --------------------------------------------------------------------------------------- requests
    def _begin(self, goal: Goal, now: float) -> None:
        self._goal = goal
        if self._rules.stepping.runs_script(self.state):
            self._is_stuck = False
        self._extend_deadline(now)
        self._notice_at = now + (FIRST_NOTICE_S if self._agreement.has_trained else STARTUP_NOTICE_S)

    def _extend_deadline(self, now: float) -> None:
        self._deadline = now + self.roster.beat.startup.timeout_s

    def _on_next_step(self, event: events.NextStepRequested, now: float, out: list[Effect]) -> None:
        self._begin(Goal.NEXT_STEP, now)
        if not self.backlog.results and not (self.backlog.can_replay and self.view_holds()):
            self._leave_view(out)
        if self._choice is not None and self.view is None:
            if not (self.stop_request or self._rules.is_complete(self.position)):
                self.follower.apply(self._choice, now, out)
            self._choice = None

    def _on_result_request(
        self, event: events.ResultRequested, now: float, out: list[Effect]
    ) -> Action | None:
        self._begin(Goal.STEP_RESULT, now)
        self._request = event
        status = self.roster.status
        if event.held and not (event.skipped or status.overdue or status.takes_over):
            self.roster.update(replace(self.roster.beat.performance, work_s=self._stalls.busy_for(now)))
        if event.skipped and self.backlog.results:
            self.backlog.skip_replay()
            return events.NoResult()
        return None

    def _on_evaluation(self, event: events.EvaluationRequested, now: float, out: list[Effect]) -> None:
        self._begin(Goal.EVALUATION_RESULT, now)

    # ------------------------------------------------------------------------------------ completions
    def _on_wait_ended(self, event: events.WaitEnded, now: float, out: list[Effect]) -> None:
        """Do nothing. The next decision uses the heartbeats that have arrived."""

    def _on_group_formed(self, event: events.GroupFormed, now: float, out: list[Effect]) -> None:
        assert self.view is not None
        step = self.position.step
        announced = self._rules.announced
        if not self._agreement.has_trained and (shortage := announced.shortage(self.roster)):
            out.append(Log(f"Warning: {shortage} It trains without the others. {announced.advice}"))
        self._agreement.has_trained = True
        self._view_is_new = True
        self.follower.on_view(self.view, out)
        if self.roster.status.since < 0:
            self.roster.update(replace(self.roster.status, since=step, followed_at=-1))
        previous = self._previous_members
        joined = [
            member
            for member in self.view.members
            if member.status.since < 0 or (previous and member.beat.id not in previous)
        ]
        if step or self._rules.requirement.is_elastic:
            subjects = [names_of(joined)] if len(joined) > events.LISTED_MEMBERS else map(str, joined)
            out.extend(Log(f"{subject} joined at step {step}.", routine=True) for subject in subjects)
        self._previous_members = {member.beat.id for member in self.view.members}
        # All members take the run's identity from rank 0. Before the first view, that is its own setup.
        first = self.view.members[0].beat.experiment
        setup = self.roster.setups.get(first.run_setup or first.setup)
        self._set_position(self.position.model_copy(update={"setup": setup, "resumed": first.resumed}))
        self.roster.update(replace(self.roster.status, held=[]))

    def _on_group_failed(self, event: events.GroupFailed, now: float, out: list[Effect]) -> Action | None:
        self._last_failure = event.reason
        self._leave_view(out)
        return events.Wait() if self.state == State.FORMING else None  # a heartbeat will soon tell the cause

    def _on_exchanged(self, event: events.Exchanged, now: float, out: list[Effect]) -> None:
        if self._goal == Goal.STEP_RESULT:
            self._view_is_new = False
        self.backlog.results.append(event.result)

    def _on_samples_added(self, event: events.SamplesAdded, now: float, out: list[Effect]) -> Action:
        assert self.view is not None
        return events.RunStep(self.view)

    def _on_results_fetched(
        self, event: events.ResultsFetched, now: float, out: list[Effect]
    ) -> Action | None:
        if event.results is not None and not self.backlog.can_replay:
            # The team waits, so that there is nothing to replay.
            self.roster.change_phase(Transition.MAKE_TEAM_WAIT)
            return events.FetchState()
        if event.results is None:
            was_member = self.roster.status.since >= 0
            self.roster.change_phase(Transition.LET_TEAM_CONTINUE, since=-1)
            if not was_member:  # otherwise it first checks again that it is admitted, like any joining member
                return events.FetchState()
        self.backlog.add_results(event.results or [], event.donors)
        return self._after_fetch(bool(event.results), now)

    def _on_state_obtained(self, event: events.StateObtained, now: float, out: list[Effect]) -> Action | None:
        self.backlog.set_state(event.state, event.donors)
        return self._after_fetch(event.state is not None, now)

    def _after_fetch(self, succeeded: bool, now: float) -> Action | None:
        if not succeeded:
            self.backlog.end_transfer()
            return events.Wait()
        self._extend_deadline(now)
        return None

    def _on_state_loaded(self, event: events.StateLoaded, now: float, out: list[Effect]) -> None:
        assert self.backlog.state is not None
        previous, position = self.position, self.backlog.state.position
        self.backlog.state = None
        self.backlog.skipped_replays = 0
        dropped = schedule.steps_apart(previous, position)
        if dropped:
            progress = self.roster.beat.progress
            self.roster.update(replace(progress, dropped=progress.dropped + dropped))
            out.append(Log(describe_rollback("This member", dropped)))
        origin = position.origin or position.lineage
        if previous.step == 0 and not position.resumed and previous.lineage != origin:
            out.append(
                Log(
                    "This member's initial weights or optimizer state differed from the team's, and were "
                    "replaced. The team uses those of the member that started first. On different CPUs or "
                    "systems, this is expected even with the same seed."
                )
            )
        self._move_to(position)

    def _on_state_sealed(self, event: events.StateSealed, now: float, out: list[Effect]) -> None:
        self._move_to(event.position)
        self._published = False

    # ------------------------------------------------------------------------ choosing the next action
    def _advance(self, now: float, out: list[Effect]) -> Action:
        """Return the reply to the current request, or the next task that leads to it."""
        action = self._start_step(out) if self._goal == Goal.NEXT_STEP else self._complete_step(out)
        return action or self._regroup(now, out)

    def _start_step(self, out: list[Effect]) -> Action | None:
        backlog = self.backlog
        if backlog.state is not None:
            self._check_adoptable(backlog.state.position)
            self._unpublish(None, out)
            return events.LoadState(backlog.state)
        is_over = not backlog.results and (self._rules.is_complete(self.position) or self._must_stop())
        if is_over:
            self._leave_view(out)
            if not self.position.sealed:
                return events.SealState()
        if is_over != self.roster.status.done:
            self.roster.update(replace(self.roster.status, done=is_over))
        if not self._published:
            self._published = True
            out.append(events.PublishState(self.position))
        if backlog.results:
            if backlog.results[0].position.evaluations > self.position.evaluations:
                raise ConfigError(
                    f"The team evaluated after step {self.position.step - 1}, but this member did not. "
                    f"{EVALUATION_ADVICE}"
                )
            return events.ReplayStep(backlog.results[0], backlog.skipped_replays)
        return None if self.view is None else events.RunStep(self.view)

    def _complete_step(self, out: list[Effect]) -> Action | None:
        backlog = self.backlog
        is_step = self._goal == Goal.STEP_RESULT
        if backlog.state is not None:
            self._unpublish(None, out)
            return events.NoResult()
        if backlog.results:
            if is_step and self._request.skipped:
                return events.NoResult()
            if is_step == (backlog.results[0].position.evaluations > self.position.evaluations):
                raise ConfigError(
                    f"This member and the team evaluate after different steps. {EVALUATION_ADVICE}"
                )
            result = backlog.pop_result()
            self._unpublish(result, out)
            self._last_failure = ""
            self._move_to(result.position)
            return events.ApplyResult(result)
        if self.view is not None and self.roster.status.phase == TeamPhase.TRAINING:
            return events.Exchange(self.view)
        self._leave_view(out)
        if is_step and self._request.skipped and not self._request.held:
            return events.NoResult()  # an idle member starts the step again, and may get samples this time
        if is_step and (self._must_stop() or self._rules.is_complete(self.position)):
            return events.CopyState()
        return None

    def _must_stop(self) -> bool:
        """Return whether to stop at this position. In a view, the members first agree on the step."""
        if not self.stop_request or self._rules.stepping.is_draining(self.stop_request):
            return False
        working = self.roster.teammates(*ACTIVE_PHASES)
        if self.follower.is_following and not all(member.status.done for member in working):
            return False  # they may complete another step
        return (self._stops_at_once or self.view is None) and not self._agreement.is_behind()

    def _regroup(self, now: float, out: list[Effect]) -> Action:
        roster = self.roster
        if self._is_stuck or roster.status.phase == TeamPhase.SPARE:
            self._extend_deadline(now)
        if self._is_stuck:
            return events.Wait()
        if roster.status.phase == TeamPhase.STALLED:
            roster.change_phase(Transition.RECOVER, attempt=roster.status.attempt + 1)
        decision = self._decide(now, out)
        if decision is None:  # a follower waits for the next result, which has the working members' deadlines
            self._extend_deadline(now)
            return events.Wait()
        self._check_deadline(decision.reason if isinstance(decision, KeepWaiting) else "", now)
        if isinstance(decision, KeepWaiting):
            if now >= self._notice_at:
                self._notice_at = now + NOTICE_INTERVAL_S
                out.append(Log(decision.reason, decision.routine))
            return events.Wait()
        if isinstance(decision, CatchUp):
            self._last_failure = f"Could not catch up with {decision.donors[0]}."
            return events.FetchResults(self.backlog.start_transfer(decision), self.position)
        self.backlog.end_transfer()
        self.backlog.skipped_replays = 0
        if isinstance(decision, events.Finish):
            if decision.left_behind:
                names = names_of(decision.left_behind)
                out.append(Log(f"Finishing without {names}, because catching up is taking too long."))
            return decision
        self.view = decision
        self._view_has_quorum = self._goal != Goal.EVALUATION_RESULT
        return events.FormGroup(decision)

    def _decide(self, now: float, out: list[Effect]) -> Decision | None:
        roster = self.roster
        if self.follower.is_following:
            self.follower.review(self._agreement.working_members(), now, out)
        if self.follower.is_following:
            return self._agreement.follow(self.follower.donors())
        held = self._request.held if self._goal == Goal.STEP_RESULT else []
        members = [roster.me, *roster.teammates(*PRESENT_PHASES)]
        is_any_overdue = any(
            member.status.overdue and member.progress.step == self.position.step for member in members
        )
        takes_over = is_any_overdue and bool(held) and not self._request.skipped
        roster.update(replace(roster.status, held=held, takes_over=takes_over))
        return self._agreement.decide(
            now,
            needs_quorum=not self._rules.stepping.is_draining(self.stop_request),
            can_donate=self._goal != Goal.EVALUATION_RESULT,  # the state is stable only after the iteration
        )

    def _check_deadline(self, reason: str, now: float) -> None:
        if now <= self._deadline:
            return
        busy = any(not member.beat.envelope.waiting for member in self.roster.teammates(*ACTIVE_PHASES))
        if not busy or now > self._deadline + self._rules.timeouts.withdrawal_margin_s:
            raise DeadlineExceeded(
                f"{self._rules.job}: No step completed within the timeout of "
                f"{self.roster.beat.startup.timeout_s:g} s. "
                f"{reason or f'Retries keep failing: {self._last_failure}'}"
            )

    def _check_adoptable(self, position: Position) -> None:
        origins = {state.origin or state.lineage for state in (self.position, position)}
        if self.roster.beat.startup.imported and len(origins) > 1:
            raise Mismatch(
                "The team started without the initial state that was written to this machine's checkpoint. "
                "Stop the team, delete the other machines' checkpoints, and start this machine first."
            )

    # ---------------------------------------------------------------------------------------- helpers
    def _set_position(self, position: Position) -> None:
        self.position = position
        experiment, run_setup = self.roster.beat.experiment, self.roster.setups.add(position.setup)
        self.roster.update(
            replace(experiment, origin=position.origin, run_setup=run_setup, resumed=position.resumed)
        )

    def _move_to(self, position: Position) -> None:
        """Adopt the position of another state, and tell the others of its progress."""
        self._set_position(position)
        roster = self.roster
        last_view = position.views[-1][0] if position.views else ""
        results = position.step, position.evaluations + position.undone_steps, position.lineage
        members = [roster.me, *roster.teammates(*PRESENT_PHASES)]
        followers = sum(0 <= member.status.followed_at < position.step for member in members)
        roster.update(
            Progress(*results, last_view, position.members, followers, roster.beat.progress.dropped),
            replace(roster.status, held=[], overdue=False, takes_over=False, done=False),
        )

    def _unpublish(self, result: Payload | None, out: list[Effect]) -> None:
        self._published = False
        out.append(events.RecordResult(result))

    def _leave_view(self, out: list[Effect]) -> None:
        if self.view is None:
            return
        self.view = None
        beat = self.roster.beat
        if beat.status.phase == TeamPhase.TRAINING:
            self.roster.change_phase(Transition.LEAVE_VIEW, view="", attempt=beat.status.attempt + 1)
            self.roster.update(replace(beat.performance, uplink=self.uplink, step_s=0.0))
        out.append(events.LeaveGroup())

    _NOTICES: ClassVar[dict[type, Callable[[MemberMachine, Any, float, list[Effect]], None]]] = {
        events.HeartbeatReceived: _on_heartbeat,
        events.Tick: _on_tick,
        events.StopRequested: _on_stop,
        events.LoadingChanged: _on_loading,
        events.BusyChanged: _on_busy,
        events.SampleFailed: _on_sample_failed,
        events.StatusChanged: _on_status,
        events.FollowersChosen: _on_followers_chosen,
        events.Exiting: _on_exiting,
        events.StateDiverged: _on_diverged,
    }
    # A handler returns the next action, or None to leave the choice to ``_advance``.
    _TRANSITIONS: ClassVar[dict[type, Callable[[MemberMachine, Any, float, list[Effect]], Action | None]]] = {
        events.NextStepRequested: _on_next_step,
        events.ResultRequested: _on_result_request,
        events.EvaluationRequested: _on_evaluation,
        events.WaitEnded: _on_wait_ended,
        events.GroupFormed: _on_group_formed,
        events.GroupFailed: _on_group_failed,
        events.Exchanged: _on_exchanged,
        events.SamplesAdded: _on_samples_added,
        events.ResultsFetched: _on_results_fetched,
        events.StateObtained: _on_state_obtained,
        events.StateLoaded: _on_state_loaded,
        events.StateSealed: _on_state_sealed,
    }
