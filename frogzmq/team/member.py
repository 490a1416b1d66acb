"""Drives a member's state machine in a training process: it carries out the tasks and effects.

What a step computes is defined elsewhere: in ``gradients/`` for averaged gradients, and in ``diloco/``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import cast

from frogzmq.base.platform.shell import shell_command
from frogzmq.devices.handoff import Handoff
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError, InternalError, Mismatch
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.wire.messages.heartbeats import Batching, LoadingSamples, StopRequest, TeamPhase
from frogzmq.fabric.wire.team import UNBOUNDED_END, Position, Setup
from frogzmq.team import schedule
from frogzmq.team.context import TeamContext
from frogzmq.team.driver import MachineDriver
from frogzmq.team.launch.machines import Launch
from frogzmq.team.launch.training import Training
from frogzmq.team.leaders import OtherLeader
from frogzmq.team.protocol import events
from frogzmq.team.protocol.events import Completion, MemberInfo, Reply, Request, View
from frogzmq.team.protocol.machine import EVALUATION_ADVICE, MemberMachine, Rules
from frogzmq.team.protocol.requirements import Requirement
from frogzmq.team.protocol.roster import ACTIVE_PHASES, seniority
from frogzmq.team.protocol.samples import NOT_COMPARED, are_comparable
from frogzmq.team.protocol.states import State
from frogzmq.team.protocol.stepping import Stepping
from frogzmq.team.recording import TeamRecorder
from frogzmq.team.session import is_recoverable
from frogzmq.team.state.checkpoint import Checkpoint, decision
from frogzmq.team.state.checkpoint.choice import DirectoryChoice
from frogzmq.team.state.checkpoint.decision import Resume
from frogzmq.team.state.checkpoint.resume import ReplicatedState, Start, find_start, seal
from frogzmq.team.state.content import Content, StateChunk
from frogzmq.team.state.transfer.donor import Donor
from frogzmq.team.state.transfer.fetcher import StateFetcher

OTHER_TEAMS_INTERVAL_S = 10.0  # how often a member looks for them while it waits for its first step

ExchangeFunction = Callable[[View, GroupHandle], Content | events.SamplesAdded | None]
"""Computes a result together with the members of a view, or returns None to leave the view."""


@dataclass(frozen=True)
class MemberOptions:
    """The options of ``Team`` that concern membership.

    Attributes:
        machines: None to accept the team's range.
        settings: Further settings that identify the run, but that members need not agree on.
    """

    job: str
    timeout_s: float
    requirement: Requirement
    machines: tuple[int, int] | None = None
    checkpoint: Checkpoint | None = None
    launch: Launch | None = None
    may_follow: bool = True
    resume: Resume = Resume.DEFAULT
    settings: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class RunPlan:
    """What a member trains.

    Attributes:
        data: Describes the dataset and its order. A checkpoint must have the same description.
        limits: The maximum numbers of epochs and steps.
        interrupted: The position of an earlier loop whose state is still in memory.
        initial: The position of the script's own state.
        launch: The launch that it is a part of. It is empty for a member that is not in a ``Team``.
        is_probed: Whether the setup is meant to have fingerprints of the samples.
        state_bytes: The space that a checkpoint needs.
        cores: See ``Startup``.
    """

    setup: Setup
    data: str
    limits: tuple[int, int] = (UNBOUNDED_END, UNBOUNDED_END)
    interrupted: Position | None = None
    initial: Position = field(default_factory=Position)
    batching: Batching = field(default_factory=Batching)
    launch: LaunchInfo = field(default_factory=LaunchInfo)
    is_probed: bool = False
    state_bytes: int = 0
    cores: str = ""


class TeamMember:
    """One process's membership in a team. Creating it loads the checkpoint and starts the heartbeats.

    One thread calls ``next_step`` and ``result``, which block. See ``Rules`` for ``is_complete``. Other
    threads than the training thread use ``state`` only through ``handoff``.

    Attributes:
        id: Identifies this member in heartbeats and results.
        exchange_s: The duration of the last step's transfers, which the loop sets.
        finishers: After the last step, the members that have the final state, with the leader first.
        on_publish: Called whenever the state has become stable between two steps.
    """

    def __init__(
        self,
        context: TeamContext,
        state: ReplicatedState,
        plan: RunPlan,
        options: MemberOptions,
        is_complete: Callable[[Position], bool],
        stepping: Stepping,
        handoff: Handoff,
    ) -> None:
        self._session = session = context.create_session(options.job)
        self.under_worker = session.under_worker
        self.has_checkpoint = options.checkpoint is not None
        self.log = session.log
        self.record_step = session.record_step
        self._state = state
        self._handoff = handoff
        self._plan = plan
        self._checkpoint = checkpoint = options.checkpoint
        self._training = Training(context.process, plan.launch, checkpoint.folder if checkpoint else None)
        self._choice: DirectoryChoice | None = None  # if there is a checkpoint
        self._name = options.launch.name if options.launch else None
        with session.meeting(options.launch) as announced, ExitStack() as on_error:
            if checkpoint is not None:
                self._choice = self._create_choice(checkpoint, context, options)
                on_error.callback(self._choice.close)
            progress.start_run(session.job)
            self._start = start = self._find_start()
            stopped_with = start.position.stopped_with
            self._stays_finished = stopped_with is not None and all(
                limit <= previous for limit, previous in zip(plan.limits, stopped_with, strict=True)
            )
            self._was_complete = self._stays_finished or is_complete(start.position)
            if checkpoint is not None and not self._was_complete:
                checkpoint._require_space(plan.state_bytes)
            rules = Rules(
                session.job,
                is_complete,
                options.requirement,
                stepping,
                context.timeouts,
                announced,
                options.may_follow,
            )
            self._driver = driver = MachineDriver(session, partial(self._make_machine, options, rules))
            on_error.pop_all()
        self._machine = driver.machine
        self.id = driver.id
        self._donor = Donor(driver, start.position, state.read, handoff, saves_memory=stepping.saves_memory)
        self._fetcher = StateFetcher(driver)
        self._other_leader = OtherLeader(session.who.peer)
        self._group: GroupHandle | None = None
        self._saved = start.position  # the position of the last checkpoint
        self._is_save_due = False
        self._has_begun = False
        self._led_step: tuple[str, int] | None = None  # (view ID, step), if this member leads that step
        self._check_other_teams_at = session.now() + OTHER_TEAMS_INTERVAL_S
        self._logged_once: set[str] = set()
        self._retried_internal_error = False
        self.exchange_s = 0.0
        self.finishers: list[MemberInfo] = []
        self.on_publish: Callable[[], None] = lambda: None
        if self._name is not None:
            self._training.record = session.open_record(plan.launch, self._name)
        self._recorder = TeamRecorder(driver)
        self._start_driver()

    def _start_driver(self) -> None:
        if self._stays_finished:
            self.log("This run was ended by team.stop(). To continue it, raise epochs or steps.")
            self.notify(events.StopRequested(StopRequest.FINISH, at_once=True))
        elif self._was_complete and self._start.position.step:
            self.log("No step is trained, because the checkpoint's run is already complete.")
        self._driver.start(self._on_tick, self._donor.answer)
        if (checkpoint := self._checkpoint) is not None:
            checkpoint.on_error = self._session.report_checkpoint_error
            if checkpoint.error:
                self._session.report_checkpoint_error(checkpoint.error)

    def _create_choice(
        self, checkpoint: Checkpoint, context: TeamContext, options: MemberOptions
    ) -> DirectoryChoice:
        plan = self._plan
        checkpoint.serve_as(self._session.job.removeprefix("team "))
        setup = plan.setup.model_copy(update={"settings": {**options.settings, **plan.setup.settings}})
        request = decision.Request(plan.launch, options.resume, setup, plan.data)
        return DirectoryChoice(checkpoint.folder, context.process, request, self._training, self.log)

    def _find_start(self) -> Start:
        plan, run = self._plan, None
        if self._choice is not None:
            has_state = plan.interrupted is not None and plan.interrupted.step > 0
            self._choice.open(self._session.job, has_state=has_state)
            run = self._choice.decision.run
        initial = plan.initial.model_copy(update={"data": plan.data})
        seed = plan.launch.seed
        start = find_start(
            self._state, plan.setup, initial, self._checkpoint, plan.interrupted, self.log, seed=seed, run=run
        )
        self._training.report(start.position)
        return start

    def _check_other_teams(self) -> None:
        """Say how to join the teams that run this script with other arguments."""
        self._check_other_teams_at = self._session.now() + OTHER_TEAMS_INTERVAL_S
        if self._name is None or self._name.is_chosen or self.under_worker:
            return
        for name in self._session.similar_teams():
            launch = shell_command(["frogzmq", "run", "--job", name])
            self.log_once(
                f"The team {name} runs this script with other arguments, so this process trains another "
                f'model. To join that team instead, use `{launch} ...`, or pass job="{name}".'
            )

    def _make_machine(
        self, options: MemberOptions, rules: Rules, me: MemberInfo, now: float
    ) -> MemberMachine:
        plan, start = self._plan, self._start
        startup = replace(
            me.beat.startup,
            timeout_s=options.timeout_s,
            machines=options.machines,
            imported=start.imported,
            cores=plan.cores,
        )
        me = MemberInfo(me.who, me.beat.with_parts(startup, plan.batching))
        return MemberMachine(me, plan.setup, start.position, rules, now)

    def _on_tick(self) -> None:
        self._donor.update_transfers()
        self._fetcher.check_donors()

    # ---------------------------------------------------------------------------------------- queries
    def __str__(self) -> str:
        return str(self._machine.roster.me)

    @property
    def position(self) -> Position:
        return self._machine.position

    @property
    def is_stable(self) -> bool:
        """Whether the state is that of ``position``, and not partly updated."""
        return self._donor.is_stable

    @property
    def group(self) -> GroupHandle:
        """The process group of the current view."""
        assert self._group is not None
        return self._group

    @property
    def has_view(self) -> bool:
        return self._machine.view is not None

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader.

        A faster member may close the view before this one has finished the last step. The view's leader then
        remains the leader, provided that the step was completed in that view.
        """
        if self.finishers or self.has_view:
            return self.rank_and_size()[0] == 0
        return self._led_step in self.position.views and not self.results_to_replay

    @property
    def is_computing(self) -> bool:
        """Whether the current step has begun, and its result has not been requested."""
        return self._machine.state == State.COMPUTING

    @property
    def is_overdue(self) -> bool:
        """Whether the others have taken over this member's samples in the current step."""
        return self._machine.roster.status.phase == TeamPhase.STALLED and self._machine.roster.status.overdue

    @property
    def may_follow(self) -> bool:
        return self._machine.follower.may_follow

    @property
    def uplink(self) -> float:
        return self._machine.uplink

    @property
    def stop_request(self) -> StopRequest:
        return self._machine.stop_request

    @property
    def results_to_replay(self) -> list[Content]:
        return cast(list[Content], list(self._machine.backlog.results))

    @property
    def suspect_samples(self) -> list[tuple[int, int, int]]:
        """The ranges (epoch, start, end) that members were loading when they crashed."""
        return self._machine.roster.beat.crashes.suspects

    @property
    def bad_samples(self) -> list[int]:
        """The dataset indices that cannot be loaded."""
        return self._machine.roster.beat.crashes.bad_samples

    def active_members(self) -> list[MemberInfo]:
        """Return the finishers, or else the teammates that have the state, followed by this member."""
        with self._driver.lock:
            roster = self._machine.roster
            return self.finishers or [*sorted(roster.teammates(*ACTIVE_PHASES), key=seniority), roster.me]

    def computing_teammates(self) -> list[MemberInfo]:
        """Return the other members that run or replay steps."""
        phases = (
            TeamPhase.JOINING,
            TeamPhase.FOLLOWING,
            TeamPhase.READY,
            TeamPhase.TRAINING,
            TeamPhase.STALLED,
        )
        with self._driver.lock:
            return self._machine.roster.teammates(*phases)

    def rank_and_size(self) -> tuple[int, int]:
        view = self._machine.view
        members = self.active_members() if view is None or self.finishers else view.members
        return [member.beat.id for member in members].index(self.id), len(members)

    def suffices(self, members: list[MemberInfo]) -> bool:
        """Return whether these members may work while all others follow."""
        with self._driver.lock:
            return self._machine.suffices(members)

    def is_alone(self) -> bool:
        with self._driver.lock:
            return self._machine.is_alone()

    def view_holds(self) -> bool:
        with self._driver.lock:
            return self._machine.view_holds() and not self.group.error()

    # ---------------------------------------------------------------------------------------- reports
    def notify(self, event: events.Event) -> None:
        self._apply(self._driver.dispatch(event))

    def log_once(self, text: str) -> None:
        """Log a warning, unless it has been logged."""
        if text not in self._logged_once:
            self._logged_once.add(text)
            self.log(text)

    def report_idle(self, advice: str) -> None:
        """Leave advice about a member without work for the launcher's summary."""
        self._training.advice = advice

    def report_other_stream(self) -> None:
        """Report that this member's stream differs from that of the run's earlier steps."""
        if self._choice is not None and self.position.step == self._start.position.step:
            self._choice.refuse_other_stream(self.position.step)

    def announce_loading(self, samples: LoadingSamples) -> None:
        """Tell the peer what is being loaded, so that the team learns of it even after a crash."""
        self._session.send(samples)

    # --------------------------------------------------------------------------------------- requests
    def next_step(self) -> events.RunStep | events.ReplayStep | None:
        """Wait until there is a step to run or to replay. Return None when the run is over."""
        reply = self._request(events.NextStepRequested(), None)
        is_paused = self.stop_request == StopRequest.PAUSE
        if not self._has_begun:
            self._has_begun = True
            position = reply.result.position if isinstance(reply, events.ReplayStep) else self.position
            if self._choice is not None:
                self._choice.settle(position)  # which is now known to be of the team's run
            self._check_other_teams()
        self._recorder.observe(reply.view if isinstance(reply, events.RunStep) else None)
        if isinstance(reply, events.Finish):
            self.finishers = reply.members
            leader = reply.members[0]
            is_leader = leader.beat.id == self.id
            self._training.end(self.position, leader.who.peer, is_leader=is_leader, is_paused=is_paused)
            return None
        assert isinstance(reply, events.RunStep | events.ReplayStep)
        self._led_step = None
        if isinstance(reply, events.RunStep):
            self._other_leader.observe(reply.view.members[0])
            if reply.view.rank == 0:
                self._led_step = reply.view.id, self.position.step + 1
        return reply

    def result(self, request: Request, exchange: ExchangeFunction) -> Content | None:
        """Return the result of the current step or evaluation, which the caller must apply.

        There is none if the step will be replayed, or if this member's state is being replaced. If
        ``exchange`` has added samples, the member ``is_computing`` again.
        """
        reply = self._request(request, exchange)
        return cast(Content, reply.result) if isinstance(reply, events.ApplyResult) else None

    def _request(self, request: Request, exchange: ExchangeFunction | None) -> Reply:
        """Carry out the machine's tasks until it replies."""
        driver = self._driver
        event: Request | Completion = request
        while True:
            if driver.failure is not None:
                raise driver.failure
            driver.heartbeat_arrived.clear()
            *effects, action = driver.dispatch(event)
            self._apply(effects)
            self._handoff.serve()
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
                case events.LeaveGroup() if self._group is not None:
                    group, self._group = self._group, None
                    group.leave(True, "the team's membership is changing")

    def _publish(self, position: Position) -> None:
        self._donor.publish(position)
        checkpoint = self._checkpoint
        # A checkpoint from before two runs merged would be refused as another run's, so it is replaced.
        merged = self._saved.origin not in ("", position.origin)
        # A stop may not leave the time to wait for a follower first.
        beat = self._machine.roster.beat
        is_urgent = merged or (beat.status.done and beat.progress.followers > 0)
        if checkpoint is not None and (checkpoint.is_due(position.step) or is_urgent):
            self._is_save_due = True
        if self._is_save_due:
            self._handoff.submit(self._save_if_stable)  # waiting for it would hold up DiLoCo's exchanges
        self.on_publish()
        self._donor.yield_to_joining_members(self.exchange_s)

    def _run_task(self, task: events.Effect) -> Completion:
        match task:
            case events.FormGroup(view):
                return self._form_group(view)
            case events.FetchResults(transfer, position):
                self.exchange_s = 0.0
                results = self._fetcher.fetch_results(transfer, position)
                return events.ResultsFetched(results, self._fetcher.connected_donors)
            case events.FetchState():
                sources = [self._checkpoint.chunk] if self._checkpoint else []
                own = self._handoff.call(self._own_chunks)
                state = self._fetcher.fetch_state(self.position.step, own, *sources)
                return events.StateObtained(state, self._fetcher.connected_donors)
            case events.CopyState():
                copy = self._handoff.call(lambda: Content.copy_of(self.position, self._state.read()))
                return events.StateObtained(copy)
            case events.LoadState(payload):
                self._handoff.call(lambda: self._state.load(cast(Content, payload).value, "the team's state"))
                return events.StateLoaded()
            case events.SealState():
                return events.StateSealed(self._handoff.call(lambda: seal(self.position, self._state.read())))
        assert isinstance(task, events.Wait)
        if not self._has_begun and self._session.now() >= self._check_other_teams_at:
            self._check_other_teams()
        self._driver.heartbeat_arrived.wait(self._driver.timeouts.poll_interval_s)
        return events.WaitEnded()

    def _own_chunks(self) -> dict[str, StateChunk]:
        """Return the chunks of this member's state. It needs no snapshot, because the member is waiting."""
        return Content(self.position, self._state.read()).chunks if self.is_stable else {}

    def _form_group(self, view: View) -> Completion:
        step = self.position.step
        if self._start.damage is not None and not step:
            raise self._start.damage
        try:
            self._group = self._driver.join_group(
                view.id, f"steps {step} and later", view.members, lambda: self._machine.view_problem(view)
            )
        except FrogError as error:
            if not (is_recoverable(error) or isinstance(error, DeadlineExceeded)):
                raise
            return events.GroupFailed(str(error))
        setups = self._setups_of(view)
        if self._choice is not None:
            self._choice.add_members(setups)
        is_compared = all(are_comparable(self._plan.setup, setup) for setup in setups)
        if self._plan.is_probed and view.rank == 0 and not is_compared:
            self.log_once(NOT_COMPARED)
        return events.GroupFormed()

    def _setups_of(self, view: View) -> list[Setup]:
        """Return the known setups of the other members."""
        runs = [member.beat.experiment for member in view.members if member.beat.id != self.id]
        with self._driver.lock:
            known = self._machine.roster.setups
            return [known.get(run.setup) for run in runs if not known.missing(run)]

    def _run_exchange(self, view: View, exchange: ExchangeFunction) -> Completion:
        try:
            result = exchange(view, self.group)
        except FrogError as error:
            if isinstance(error, InternalError) and not self._retried_internal_error:
                self._retried_internal_error = True
                self.log(f"Retrying the step after an internal error: {error}")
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
        if isinstance(result, events.SamplesAdded):
            return result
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
            self.log(f"Saving a checkpoint for step {snapshot.position.step} before exiting.", routine=True)
            self._save(snapshot)
        return snapshot is not None

    def _save_if_stable(self) -> None:
        if self._is_save_due and (snapshot := self._donor.snapshot_if_stable()) is not None:
            self._save(snapshot)

    def _save(self, snapshot: Content) -> None:
        assert self._checkpoint is not None
        assert self._choice is not None
        self._is_save_due = False
        self._choice.settle(snapshot.position)
        changes = self._choice.describe()
        if self.bad_samples:
            changes["bad_samples"] = self.bad_samples
        if self._machine.roster.status.done and self.stop_request == StopRequest.FINISH:
            changes["stopped_with"] = (
                self._start.position.stopped_with if self._stays_finished else self._plan.limits
            )
        snapshot = Content(snapshot.position.model_copy(update=changes), snapshot.value)
        self._saved = snapshot.position
        self._checkpoint.save_behind(snapshot)

    def warn_about_unsaved_steps(self) -> None:
        saved, step = self._saved.step, self.position.step
        if self._checkpoint is not None and step > saved:
            steps = f"step {step}" if step == saved + 1 else f"steps {saved + 1} to {step}"
            self.log(
                f"This member has left its loop early, as with `break` or an exception, and has not saved "
                f"{steps}. To end a run and save it, call team.stop()."
            )

    def wait_for_checkpoint(self) -> None:
        checkpoint = self._checkpoint
        if checkpoint is not None:
            checkpoint.wait()
            checkpoint.on_error = None
            if checkpoint.error:
                self.log(f"This machine has no checkpoint of the last steps. {checkpoint.error}")

    # ---------------------------------------------------------------------------------------- leaving
    def resumable_position(self) -> Position:
        """Return the position from which another loop can continue with the state in memory."""
        position = self.position.model_copy(update={"bad_samples": self.bad_samples})
        return position if self.is_stable else schedule.diverged(position, self.id)

    def report_leaving(self) -> None:
        """Record that this member leaves its loop. This takes no lock, so a signal handler can call it."""
        self._training.close(self.position)

    def withdraw(self, clean: bool, reason: str) -> None:
        """Leave the team at once, from any thread. Pending requests fail, and ``close`` must still follow."""
        self._driver.close(clean, reason)
        self.report_leaving()
        progress.flush()  # for a worker, because a signal may end this process next

    def close(self, clean: bool, reason: str) -> None:
        """Leave the team, and wait for the checkpoint. If the run is over, save the final one."""
        is_paused = self.stop_request == StopRequest.PAUSE
        if self.is_leader and not is_paused and (text := self._other_leader.warning()):
            self.log(text)
        with ExitStack() as stack:
            stack.callback(self._session.close)  # it keeps a temporary peer running for the checkpoint
            if self._choice is not None:
                stack.callback(self._choice.close)
            try:
                if self.finishers:
                    clean, reason = self._save_final_state()
                progress.flush()
            finally:
                self.withdraw(clean, reason)
                self._donor.close()
            self.wait_for_checkpoint()
        if self.finishers and self._checkpoint is not None and self._checkpoint.error:
            if self.stop_request == StopRequest.PAUSE:
                raise ConfigError(
                    f"The team was stopped, but this member has not saved its steps. {self._checkpoint.error}"
                )
            self._training.close(self.position, is_unsaved=not self._was_complete)

    def _save_final_state(self) -> tuple[bool, str]:
        """Return whether this member ends successfully, and the reason to give for leaving."""
        checkpoint = self._checkpoint
        step = self.position.step
        has_ended = self.stop_request != StopRequest.PAUSE
        if self._choice is not None:
            if has_ended:
                self._choice.end_loop(self.position, is_leader=self.finishers[0].beat.id == self.id)
            if step or not self._start.imported:  # an imported initial state must stay
                self._save(self._donor.snapshot())
        if has_ended:
            return True, "done"
        if checkpoint is None:
            reason = f"it stopped at step {step} without a checkpoint, because it has no checkpoint directory"
        else:
            checkpoint.wait()  # `frogzmq stop` reports the outcome
            reason = checkpoint.error or f"it saved a checkpoint for step {step}"
        self.log(
            f"This member has stopped: {reason}", routine=checkpoint is not None and not checkpoint.error
        )
        return not (checkpoint and checkpoint.error), reason
