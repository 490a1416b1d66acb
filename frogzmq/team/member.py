"""Drives a member's state machine in a training process: it carries out the tasks and effects.

What a step computes is defined elsewhere: in ``gradients/`` for averaged gradients, and in ``diloco/``.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any, cast

from frogzmq.backend.state_content import Content
from frogzmq.client.group import GroupHandle
from frogzmq.client.progress import progress
from frogzmq.client.store import StoreClient
from frogzmq.errors import DeadlineExceeded, FrogError, InternalError, Mismatch
from frogzmq.team import schedule
from frogzmq.team.protocol import events
from frogzmq.team.protocol.agreement import Quorum
from frogzmq.team.protocol.events import Completion, Member, Reply, Request, View
from frogzmq.team.protocol.machine import EVALUATION_ADVICE, MemberMachine, Rules
from frogzmq.team.session import POLL_INTERVAL_S, TeamSession, is_recoverable
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.donor import Donor
from frogzmq.team.state.fetcher import Fetcher
from frogzmq.team.state.resume import ReplicatedState, find_start, seal
from frogzmq.wire.messages import StopRequest
from frogzmq.wire.team import UNBOUNDED_END, Position, Setup

ExchangeFunction = Callable[[View, GroupHandle], Content | None]
"""Computes a result together with the members of a view, or returns None to leave the view."""


@dataclass(frozen=True)
class MemberOptions:
    """The options of ``Team`` that concern membership. ``machines`` is None to accept the team's range."""

    job: str
    timeout_s: float
    quorum: Quorum
    machines: tuple[int, int] | None = None
    checkpoint: Checkpoint | None = None


@dataclass(frozen=True)
class RunPlan:
    """What a member trains.

    Attributes:
        data: Describes the dataset and its order. A checkpoint must have the same description.
        limits: The maximum numbers of epochs and steps.
        interrupted: The position of an earlier loop whose state is still in memory.
    """

    setup: Setup
    data: str
    limits: tuple[int, int] = (UNBOUNDED_END, UNBOUNDED_END)
    interrupted: Position | None = None


class TeamMember:
    """One process's membership in a team. Creating it loads the checkpoint and starts the heartbeats.

    One thread calls ``next_step``, ``step_result`` and ``evaluation_result``, which block. See ``Rules`` for
    ``is_complete`` and ``background``.

    Attributes:
        finishers: After the last step, the members that have the final state, with the leader first.
        on_publish: Called whenever the state has become stable between two steps.
    """

    def __init__(
        self,
        state: ReplicatedState,
        plan: RunPlan,
        options: MemberOptions,
        is_complete: Callable[[Position], bool],
        *,
        background: bool = False,
    ) -> None:
        self._state = state
        self._plan = plan
        self._checkpoint = checkpoint = options.checkpoint
        if checkpoint is not None:
            checkpoint.serve_as(options.job.removeprefix("team "))
        progress.start_run(options.job)
        self._start = start = find_start(state, plan.setup, plan.data, checkpoint, plan.interrupted)
        stopped_with = start.position.stopped_with
        self._stays_finished = stopped_with is not None and all(
            limit <= previous for limit, previous in zip(plan.limits, stopped_with, strict=True)
        )
        rules = Rules(options.job, is_complete, options.quorum, background)
        fields = {"timeout_s": options.timeout_s, "machines": options.machines, "imported": start.imported}

        def make_machine(me: Member, now: float) -> MemberMachine:
            me = Member(me.who, me.beat.model_copy(update=fields))
            return MemberMachine(me, plan.setup, start.position, rules, now)

        self.session = session = TeamSession(options.job, make_machine)
        self.machine = session.machine
        self._store = StoreClient()
        # DiLoCo runs on slow links, and its results are much smaller than its state.
        self._donor = Donor(session, self._store, start.position, state.read, saves_memory=not background)
        self._fetcher = Fetcher(session, self._store)
        self._group: GroupHandle | None = None
        self._saved = start.position  # the position of the last checkpoint
        self._retried_internal_error = False
        self.exchange_s = 0.0  # the duration of the last step's transfers
        self.finishers: list[Member] = []
        self.on_publish: Callable[[], None] = lambda: None
        if self._stays_finished:
            self.notify(events.StopRequested(StopRequest.FINISH, at_once=True))
        session.start(self._on_tick, self._donor.answer)
        self._report_start()

    def _on_tick(self) -> None:
        self._donor.update_transfers()
        self._fetcher.check_donors()

    def _report_start(self) -> None:
        session = self.session
        for text in self._start.messages:
            session.log(text)
        if self._stays_finished:
            session.log("This run was ended by team.stop(). To continue it, raise epochs or steps.")
        if self._checkpoint is not None:
            self._checkpoint.on_error = self._report_checkpoint_error
            if self._checkpoint.error:
                self._report_checkpoint_error(self._checkpoint.error)

    @property
    def position(self) -> Position:
        return self.machine.position

    @property
    def has_checkpoint(self) -> bool:
        return self._checkpoint is not None

    @property
    def is_stable(self) -> bool:
        """Whether the state is that of ``position``, and not partly updated."""
        return self._donor.is_stable

    @property
    def group(self) -> GroupHandle:
        """The process group of the current view."""
        assert self._group is not None
        return self._group

    # --------------------------------------------------------------------------------------- requests
    def next_step(self) -> events.RunStep | events.ReplayStep | None:
        """Wait until there is a step to run or to replay. Return None when the run is over."""
        reply = self._request(events.NextStepRequested(), None)
        if isinstance(reply, events.Finish):
            self.finishers = reply.members
            return None
        assert isinstance(reply, events.RunStep | events.ReplayStep)
        return reply

    def step_result(self, request: events.ResultRequested, exchange: ExchangeFunction) -> Content | None:
        """Return the result of the current step, which the caller must apply, or None if there is none."""
        return self._result(request, exchange)

    def evaluation_result(self, exchange: ExchangeFunction) -> Content | None:
        """Return the team's result of an evaluation, or None if this member's state is being replaced."""
        return self._result(events.EvaluationRequested(), exchange)

    def notify(self, event: events.Event) -> None:
        self._apply(self.session.dispatch(event))

    def view_holds(self) -> bool:
        with self.session.lock:
            return self.machine.view_holds() and not self.group.error()

    def _result(self, request: Request, exchange: ExchangeFunction) -> Content | None:
        reply = self._request(request, exchange)
        return cast(Content, reply.result) if isinstance(reply, events.ApplyResult) else None

    def _request(self, request: Request, exchange: ExchangeFunction | None) -> Reply:
        """Carry out the machine's tasks until it replies."""
        session = self.session
        event: Request | Completion = request
        while True:
            if session.failure is not None:
                raise session.failure
            session.heartbeat_arrived.clear()
            *effects, action = session.dispatch(event)
            self._apply(effects)
            if isinstance(action, events.Exchange):
                assert exchange is not None
                event = self._run_exchange(action.view, exchange)
            elif isinstance(action, Reply):
                return action
            else:
                event = self._run_task(action)

    # ------------------------------------------------------------------------------ effects and tasks
    def _apply(self, effects: list[events.Effect]) -> None:
        for effect in effects:
            match effect:
                case events.RecordResult(result):
                    self._donor.record(cast(Content | None, result))
                case events.PublishState(position):
                    self._publish(position)
                case events.EndTransfer():
                    self._fetcher.close()
                case events.LeaveGroup() if self._group is not None:
                    group, self._group = self._group, None
                    group.leave(True, "the team's membership is changing")

    def _publish(self, position: Position) -> None:
        self._donor.publish(position)
        checkpoint = self._checkpoint
        # A checkpoint from before two runs merged would be refused as another run's, so it is replaced.
        merged = self._saved.origin not in ("", position.origin)
        if checkpoint is not None and (checkpoint.is_due(position.step) or merged):
            self._save(self._donor.snapshot())
        self.on_publish()
        self._donor.yield_to_joining_members(self.exchange_s)

    def _run_task(self, task: events.Effect) -> Completion:
        match task:
            case events.FormGroup(view):
                return self._form_group(view)
            case events.FetchResults(transfer, position):
                self.exchange_s = 0.0
                self._fetcher.connect(transfer)
                results = self._fetcher.fetch_results(position)
                return events.ResultsFetched(results, self._fetcher.connected_donors)
            case events.FetchState():
                sources = [self._checkpoint.chunk] if self._checkpoint else []
                # Only this thread changes the state, so it needs no snapshot.
                own = Content(self.position, self._state.read()) if self.is_stable else None
                state = self._fetcher.fetch_state(self.position.step, own, *sources)
                return events.StateObtained(state, self._fetcher.connected_donors)
            case events.CopyState():
                return events.StateObtained(Content.copy_of(self.position, self._state.read()))
            case events.LoadState(payload):
                self._state.load(cast(Content, payload).value, "the team's state")
                return events.StateLoaded()
            case events.SealState():
                return events.StateSealed(seal(self.position, self._state.read()))
        assert isinstance(task, events.Wait)
        self.session.heartbeat_arrived.wait(POLL_INTERVAL_S)
        return events.WaitEnded()

    def _form_group(self, view: View) -> Completion:
        session = self.session
        step = self.position.step
        if self._start.damage is not None and not step:
            raise self._start.damage
        try:
            self._group = session.join_group(
                view.id,
                f"steps {step} and later",
                view.members,
                lambda: self.machine.view_problem(view),
            )
        except FrogError as error:
            if not (is_recoverable(error) or isinstance(error, DeadlineExceeded)):
                raise
            return events.GroupFailed(str(error))
        return events.GroupFormed()

    def _run_exchange(self, view: View, exchange: ExchangeFunction) -> Completion:
        try:
            result = exchange(view, self.group)
        except FrogError as error:
            if isinstance(error, InternalError) and not self._retried_internal_error:
                self._retried_internal_error = True
                self.session.log(f"Retrying the step after an internal error: {error}")
            elif self.group.error() and isinstance(error, Mismatch):
                raise Mismatch(
                    f"The members are not running the same step. {EVALUATION_ADVICE} Freeze the same "
                    f"parameters on all members. Details: {error}"
                ) from None
            elif not is_recoverable(error):
                raise
            return events.GroupFailed(str(error))
        if result is None:
            return events.GroupFailed("the team's membership is changing")
        self._retried_internal_error = False
        return events.Exchanged(result)

    # ------------------------------------------------------------------------------------ checkpoints
    def save_now(self) -> bool:
        """Start saving a checkpoint, if the team has one. Return False if the state is changing."""
        if self._checkpoint is None:
            return self.is_stable or not self.position.step
        if not self.position.step or self.position.lineage == self._saved.lineage:
            return True
        snapshot = self._donor.snapshot_if_stable()
        if snapshot is not None:
            self.session.log(f"Saving a checkpoint for step {snapshot.position.step} before exiting.")
            self._save(snapshot)
        return snapshot is not None

    def _save(self, snapshot: Content) -> None:
        assert self._checkpoint is not None
        beat = self.machine.roster.me.beat
        changes: dict[str, Any] = {"bad_samples": beat.bad_samples} if beat.bad_samples else {}
        if beat.done and beat.stop == StopRequest.FINISH:
            changes["stopped_with"] = (
                self._start.position.stopped_with if self._stays_finished else self._plan.limits
            )
        if changes:
            snapshot = Content(snapshot.position.model_copy(update=changes), snapshot.value)
        self._saved = snapshot.position
        self._checkpoint.save_behind(snapshot)

    def _report_checkpoint_error(self, text: str) -> None:
        progress.report_checkpoint_error(self.session.control, self.session.job, text)

    def wait_for_checkpoint(self) -> None:
        checkpoint = self._checkpoint
        if checkpoint is not None:
            checkpoint.wait()
            checkpoint.on_error = None
            if checkpoint.error:
                self.session.log(f"This machine has no checkpoint of the last steps. {checkpoint.error}")

    # ---------------------------------------------------------------------------------------- leaving
    def resumable_position(self) -> Position:
        """Return the position from which another loop can continue with the state in memory."""
        position = self.position.model_copy(update={"bad_samples": self.machine.roster.me.beat.bad_samples})
        return position if self.is_stable else schedule.diverged(position, self.session.id)

    def close(self, clean: bool, reason: str) -> None:
        """Leave the team, and wait for the checkpoint. If the run is over, save the final one."""
        with closing(self._store):  # it keeps a temporary peer running until the checkpoint is announced
            try:
                if self.finishers:
                    clean, reason = self._save_final_state()
                progress.flush()
            finally:
                self.session.close(clean, reason)
                self._donor.close()
            self.wait_for_checkpoint()

    def _save_final_state(self) -> tuple[bool, str]:
        """Return whether this member ends successfully, and the reason to give for leaving."""
        checkpoint = self._checkpoint
        step = self.position.step
        if checkpoint is not None:
            self._save(self._donor.snapshot())
        if self.machine.stop_request != StopRequest.PAUSE:
            return True, "done"
        if checkpoint is None:
            reason = f"it stopped at step {step} without a checkpoint, because its Team has no checkpoint="
        else:
            checkpoint.wait()  # `frogzmq stop` reports the outcome
            reason = checkpoint.error or f"it saved a checkpoint for step {step}"
        self.session.log(f"This member has stopped: {reason}")
        return not (checkpoint and checkpoint.error), reason
