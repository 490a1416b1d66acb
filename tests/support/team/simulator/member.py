"""A simulated member: it drives a ``MemberMachine`` as ``team/member.py`` and a training loop would."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Generator
from typing import Any, Protocol, TypeAlias, TypeVar, cast

from support.simulation.world import World
from support.team.simulator.records import Contribution, History, Snapshot, require
from support.team.simulator.scenario import TeamScenario

from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError, Mismatch, RankLost
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.heartbeats import Batching, Heartbeat, Startup, StopRequest
from frogzmq.fabric.wire.team import UNBOUNDED_END, Position, Setup, StepReport
from frogzmq.team import schedule
from frogzmq.team.protocol import events
from frogzmq.team.protocol.encodings import GradientSize
from frogzmq.team.protocol.events import MemberInfo, Transfer, View
from frogzmq.team.protocol.machine import MemberMachine, Rules
from frogzmq.team.protocol.payoff import Payoff
from frogzmq.team.protocol.planner import FIRST_MEASUREMENTS, PiecePlanner, Planner, SharePlanner
from frogzmq.team.protocol.requirements import MachineRange
from frogzmq.team.protocol.timeouts import Timeouts
from frogzmq.team.schedule import Spans, name_of

TICK_INTERVAL_S = 0.25
FORMATION_TIMEOUT_S = 30.0
KEPT_RESULTS = 4
RESULTS_AFTER_STATE = 64  # kept for a joining member that has fetched the state, but not for a follower
STATE_RESULTS = 3  # the size of a state, in results
DOWNLINK_FACTOR = 5  # how much faster a link receives than it sends
SLOW_HOST_FACTOR = 100
GRADIENT_BITS = 1e6
FAST_UPLINK = 1e9

T = TypeVar("T")
Activity: TypeAlias = Generator[Callable[[], object] | float, None, T]
"""A coroutine. It yields a number of seconds to sleep, or a condition to wait for."""


class Surroundings(Protocol):
    """What a member needs from its ``SimTeam``."""

    world: World
    scenario: TeamScenario
    members: dict[str, SimMember]
    checkpoints: dict[str, Snapshot]

    def broadcast(self, sender: SimMember, beat: Heartbeat) -> None: ...
    def send(self, sender: SimMember, receiver_id: str, key: tuple[str, int], value: Any) -> None: ...
    def can_talk(self, one: SimMember, other: SimMember) -> bool: ...
    def record_step(self, view: View, position: Position, step: History) -> History: ...
    def check_state(self, snapshot: Snapshot) -> None: ...
    def on_exit(self, member: SimMember, clean: bool) -> None: ...


class SimMember:
    """One process on the machine ``host``.

    Attributes:
        inbox: The values that have arrived for each (view, operation number), by sender.
        stall_s: How long the next batch takes to load.
        link_s: How long its machine's link takes to carry the gradients.
        outcome: The final reply or error, once the member has exited.
    """

    def __init__(self, team: Surroundings, host: str, number: int, start: Snapshot) -> None:
        self._team = team
        self._world = team.world
        self._scenario = scenario = team.scenario
        self._rng = team.world.rng(f"member {number}")
        self.host = host
        self.id = f"{number:016x}"
        self.who = Identity(peer=PeerId(name_of(host)[:16]), instance=str(number), name=host, endpoints=[])
        startup = Startup(started_at=team.world.now, timeout_s=scenario.timeout_s, machines=scenario.machines)
        batching = Batching(allows_idle=scenario.whole_size > 0)
        beat = Heartbeat(id=self.id, pid=number, startup=startup, batching=batching)
        rules = Rules(
            "sim", scenario.is_complete, MachineRange(scenario.majority), may_follow=scenario.follow
        )
        setup = Setup(settings={"lr": "0.1"}, seed=number % 2)
        self.machine = MemberMachine(MemberInfo(self.who, beat), setup, start.position, rules, team.world.now)
        self.history = start.history
        self.inbox: dict[tuple[str, int], dict[str, Any]] = {}
        self.last_beat: Heartbeat | None = None
        self.log: list[str] = []
        self.alive = True
        self.stall_s = 0.0
        self.stalled_until = -math.inf
        self.calls_stop = False
        self.view_formed_at = 0.0
        self.fetched_at = -math.inf  # when it last received results or a state from a donor
        self.outcome: events.Finish | FrogError | None = None
        self.stable: Snapshot | None = None
        self._results: deque[tuple[str, Snapshot]] = deque(maxlen=RESULTS_AFTER_STATE)  # by parent lineage
        self._published = start.position
        self._speed = self._rng.choice([10.0, 20.0, 40.0])
        if host == scenario.slow_host:
            self._speed /= SLOW_HOST_FACTOR
        self._measurements = 0
        self.link_s = scenario.links_s[scenario.hosts.index(host)] if scenario.links_s else 0.0
        self._exchanged_at = self._step_s = self._waited_s = 0.0  # as in ``StepTimer``
        self._payoff: Payoff | None = None
        self._operations = 0  # in the current view
        self._planner: Planner | None = None
        self._planned_view: View | None = None
        self._transfer: Transfer | None = None
        self._state_transfer: Transfer | None = None  # the last one in which it has requested a state
        self._deferred: list[Callable[[], None]] | None = None  # a list while the process is suspended
        self._heartbeats = 0
        self._condition: Callable[[], object] | None = None
        self._activity = self._train()
        self._world.after(0.0, lambda: self.run(self._tick))
        self._world.after(0.0, lambda: self.run(self._resume))

    # ------------------------------------------------------------------------------------- the process
    @property
    def is_paused(self) -> bool:
        return self._deferred is not None

    def pause(self) -> None:
        self._deferred = self._deferred or []

    def unpause(self) -> None:
        deferred, self._deferred = self._deferred or [], None
        for action in deferred:
            self.run(action)

    def run(self, action: Callable[[], None]) -> None:
        """Run an action in this process, and continue its training thread if that can proceed."""
        if self._deferred is not None:
            self._deferred.append(action)
        elif self.alive:
            action()
            if self.alive and self._condition is not None and self._condition():
                self._resume()

    def receive_heartbeat(self, member: MemberInfo) -> None:
        self._heartbeats += 1
        self.dispatch(events.HeartbeatReceived(member))

    def notify(self, event: events.Event) -> None:
        self.dispatch(event)

    def dispatch(self, event: events.Event) -> events.Effect | None:
        """Carry out the machine's effects, and return the last one."""
        effect = None
        for effect in self.machine.handle(event, self._world.now):
            match effect:
                case events.SendHeartbeat(beat):
                    self.last_beat = beat
                    self._team.broadcast(self, beat)
                case events.Log(text):
                    self.log.append(f"{self._world.now:.2f} {text}")
                case events.PublishState(position):
                    self._publish(Snapshot(position, self.history))
                case events.RecordResult(result):
                    self._record(cast(Snapshot | None, result))
        return effect

    def _publish(self, snapshot: Snapshot) -> None:
        self.stable = snapshot
        self._published = snapshot.position
        self._team.check_state(snapshot)
        interval = self._scenario.checkpoint_steps
        if interval and snapshot.position.step and snapshot.position.step % interval == 0:
            self._team.checkpoints[self.host] = snapshot

    def _record(self, result: Snapshot | None) -> None:
        self.stable = None
        if result is None:
            self._results.clear()
        else:
            self._results.append((self._published.lineage, result))
            self._published = result.position

    def results_after(self, lineage: str, kept: int) -> list[Snapshot] | None:
        """Return the results that follow ``lineage``, if they are among the last ``kept`` ones."""
        log = list(self._results)[-kept:]
        lineages = [*(parent for parent, _ in log), self._published.lineage]
        return [result for _, result in log][lineages.index(lineage) :] if lineage in lineages else None

    def _tick(self) -> None:
        self.dispatch(events.Tick(self.who, 0.0))
        self._world.after(TICK_INTERVAL_S, lambda: self.run(self._tick))

    def _resume(self) -> None:
        self._condition = None
        try:
            awaited = next(self._activity)
            while callable(awaited) and awaited():
                awaited = next(self._activity)
        except StopIteration as stop:
            self._exit(stop.value)
        except (DeadlineExceeded, RankLost, Mismatch, ConfigError) as error:
            self._exit(error)
        else:
            if callable(awaited):
                self._condition = awaited
            else:
                self._world.after(awaited, lambda: self.run(self._resume))

    def _exit(self, outcome: events.Finish | FrogError) -> None:
        self.outcome = outcome
        self.dispatch(events.Exiting())
        self._team.on_exit(self, isinstance(outcome, events.Finish))

    # ------------------------------------------------------------------------------- the training loop
    def _train(self) -> Activity[events.Finish]:
        scenario = self._scenario
        while True:
            step = yield from self._request(events.NextStepRequested())
            if isinstance(step, events.Finish):
                return step
            epoch = self.machine.position.epoch
            held: Spans = []
            runs_loop = isinstance(step, events.RunStep) or step.result.updates
            if isinstance(step, events.RunStep):
                held = self._assign(step.view)[step.view.rank]
                if scenario.whole_size and not held:
                    yield from self._request(events.ResultRequested([], skipped=True))  # it is idle
                    continue
                held = held or schedule.first(self._pool(), 1)
            if runs_loop and (held or not scenario.whole_size):
                yield from self._compute(schedule.count(held) or 1)
                if held:
                    self._measurements += 1
            skipped = runs_loop and self._rng.random() < scenario.skip_probability
            reply = yield from self._request_result(held, skipped)
            if isinstance(reply, events.ApplyResult):
                self._apply(cast(Snapshot, reply.result))
            if skipped or not runs_loop:
                continue
            if self.machine.position.epoch > epoch and scenario.evaluates and cast(Any, reply).result.updates:
                yield from self._request(events.EvaluationRequested())
            if self.calls_stop:
                self.dispatch(events.StopRequested(StopRequest.FINISH, at_once=True))
            yield self._rng.uniform(0.0, 0.05)

    def _request_result(self, held: Spans, skipped: bool) -> Activity[Any]:
        reply = yield from self._request(events.ResultRequested(held, skipped))
        while isinstance(reply, events.RunStep):  # it takes over samples of an overdue member
            added = schedule.without(self._assign(reply.view)[reply.view.rank], held)
            yield from self._compute(schedule.count(added))
            held = schedule.union(held + added)
            reply = yield from self._request(events.ResultRequested(held))
        return reply

    def _compute(self, samples: int) -> Activity[None]:
        self.dispatch(events.LoadingChanged(True))
        while self.stall_s:
            stall_s, self.stall_s = self.stall_s, 0.0
            self.stalled_until = self._world.now + stall_s
            yield stall_s
        self.dispatch(events.LoadingChanged(False))
        seconds = samples / self._speed * self._rng.uniform(0.8, 1.2)
        if self.host == self._scenario.slow_host:  # the others may continue without it
            self.stalled_until = self._world.now + seconds
        yield seconds

    def _apply(self, result: Snapshot) -> None:
        require(result.history.parent is self.history, f"{self.host} applied a step to the wrong state.")
        self.history = result.history
        is_known = self._measurements >= FIRST_MEASUREMENTS or not self._scenario.whole_size
        step_s = self._payoff.step_s if self._payoff and self.machine.view else 0.0
        self.dispatch(events.StatusChanged(speed=self._speed if is_known else 0.0, step_s=step_s))
        if result.stop:
            self.dispatch(events.StopRequested(StopRequest(result.stop), at_once=True))

    def _pool(self) -> Spans:
        return schedule.without(self.machine.position.pool, [(self._scenario.samples, UNBOUNDED_END)])

    def _assign(self, view: View) -> list[Spans]:
        scenario = self._scenario
        if self._planner is None or self._planned_view is not view:
            self._planned_view = view
            gradient = GradientSize(values=0, bits=32)  # the CPU time of quantization is not simulated
            self._payoff = Payoff(view, scenario.typical_sizes(), self.machine.suffices, gradient)
            is_whole = scenario.whole_size > 0
            self._planner = (
                PiecePlanner(view, scenario) if is_whole else SharePlanner(view, scenario.batch_size, 1)
            )
        return self._planner.assign(self.machine.position.epoch, self._pool())

    # ---------------------------------------------------------------------------------------- the tasks
    def _request(self, request: events.Request) -> Activity[Any]:
        event: events.Event = request
        while not isinstance(action := self.dispatch(event), events.Reply):
            if isinstance(action, events.Exchange):
                event = yield from self._exchange(action.view, request)
            else:
                event = yield from self._run_task(action)
                if isinstance(action, events.FetchResults | events.FetchState):
                    self.fetched_at = self._world.now
        return action

    def _run_task(self, task: events.Effect | None) -> Activity[events.Completion]:
        position = self.machine.position
        match task:
            case events.FormGroup(view):
                self._operations = 0
                self.view_formed_at = self._world.now
                formed = yield from self._all_gather(view, None, FORMATION_TIMEOUT_S)
                return events.GroupFormed() if formed else events.GroupFailed("the group did not form")
            case events.FetchResults(transfer, _):
                self._transfer = transfer
                donors = yield from self._reach_donors(lambda donor: True)
                is_awaited = transfer is self._state_transfer and not self.machine.follower.is_following
                kept = RESULTS_AFTER_STATE if is_awaited else KEPT_RESULTS
                offers = [
                    offer
                    for donor in donors
                    if (offer := donor.results_after(position.lineage, kept)) is not None
                ]
                results = None if donors and not offers else max(offers, key=len, default=[])
                yield self._download_s(donors) * len(results or ())
                return events.ResultsFetched(results, frozenset(donor.id for donor in donors))
            case events.FetchState():
                self._state_transfer = self._transfer
                donors = yield from self._reach_donors(lambda donor: donor.stable is not None)
                states = [
                    donor.stable
                    for donor in donors
                    if donor.stable and donor.stable.position.step >= position.step
                ]
                yield self._rng.uniform(0.0, 1.5) + STATE_RESULTS * self._download_s(donors)
                return events.StateObtained(next(iter(states), None), frozenset(donor.id for donor in donors))
            case events.CopyState():
                return events.StateObtained(Snapshot(position, self.history))
            case events.LoadState(state):
                self.history = cast(Snapshot, state).history
                return events.StateLoaded()
            case events.SealState():
                lineage = name_of(
                    position.step, [(step.counted, step.skipped, step.label) for step in self.history]
                )
                return events.StateSealed(position.model_copy(update={"lineage": lineage, "sealed": True}))
        heartbeats, until = self._heartbeats, self._world.now + TICK_INTERVAL_S / 2
        yield lambda: self._heartbeats > heartbeats or self._world.now >= until
        return events.WaitEnded()

    def _reach_donors(self, is_ready: Callable[[SimMember], bool]) -> Activity[list[SimMember]]:
        """Wait until a donor answers or all are lost, and return those that answer."""
        transfer = self._transfer
        assert transfer is not None
        until = self._world.now + FORMATION_TIMEOUT_S
        yield self._rng.uniform(0.01, 0.2)

        def remaining() -> list[SimMember]:
            can_fetch = self.machine.backlog.can_fetch
            return [
                self._team.members[donor.beat.id] for donor in transfer.donors if can_fetch(transfer, donor)
            ]

        def answering() -> list[SimMember]:
            connected = [donor for donor in remaining() if self._team.can_talk(self, donor)]
            return [
                donor
                for donor in connected
                if transfer.id in donor.machine.backlog.requests() and is_ready(donor)
            ]

        yield lambda: answering() or not remaining() or self._world.now >= until
        return answering()

    def _all_gather(self, view: View, value: Any, timeout_s: float) -> Activity[list[Any] | None]:
        """Return all members' values, or None if the view breaks first. Only some members may get them."""
        key = view.id, self._operations
        self._operations += 1
        ids = [member.beat.id for member in view.members]
        arrived = self.inbox.setdefault(key, {})
        arrived[self.id] = value
        for member_id in ids:
            if member_id != self.id:
                self._team.send(self, member_id, key, value)
        until = self._world.now + timeout_s
        yield lambda: len(arrived) == len(ids) or self.machine.view_problem(view) or self._world.now >= until
        del self.inbox[key]
        if len(arrived) == len(ids):
            return [arrived[member_id] for member_id in ids]
        if value is not None and not self.machine.view_problem(view):
            raise DeadlineExceeded("An exchange timed out.")
        return None

    # ---------------------------------------------------------------------------------------- the links
    def _site_of(self, host: str) -> int:
        index = self._scenario.hosts.index(host)
        return self._scenario.sites[index] if self._scenario.sites else index

    def _sites(self, view: View) -> list[int]:
        """Return what ``GroupHandle.sites`` would."""
        sites = [self._site_of(member.who.name) for member in view.members]
        return sites if 1 < len(set(sites)) < len(sites) else []

    def _upload_s(self, view: View) -> float:
        is_one_site = len({self._site_of(member.who.name) for member in view.members}) == 1
        if is_one_site:
            return 0.0
        return max(self._team.members[member.beat.id].link_s for member in view.members)

    def _download_s(self, donors: list[SimMember]) -> float:
        is_local = any(self._site_of(donor.host) == self._site_of(self.host) for donor in donors)
        return 0.0 if is_local else self.link_s / DOWNLINK_FACTOR

    def _timing(self) -> StepReport:
        speed = self._speed if self._measurements else 0.0
        uplink = GRADIENT_BITS / self.link_s if self.link_s else FAST_UPLINK
        return StepReport(
            check=0,
            speed=speed,
            step_s=self._step_s,
            waited_s=self._waited_s,
            uplink=uplink,
            may_follow=self.machine.follower.may_follow,
        )

    # ------------------------------------------------------------------------------------- the exchange
    def _exchange(self, view: View, request: events.Request) -> Activity[events.Completion]:
        position = self.machine.position
        step = request if isinstance(request, events.ResultRequested) else events.ResultRequested([])
        if step.held and schedule.without(self._assign(view)[view.rank], step.held):
            return events.SamplesAdded()
        started_at = self._world.now
        stop = self.machine.stop_request
        own = Contribution(self.history, step is not request, step.held, step.skipped, self._timing(), stop)
        timeout_s = self._scenario.timeout_s + Timeouts.withdrawal_margin_s
        gathered = yield from self._all_gather(view, own, timeout_s)
        if gathered is None:
            return events.GroupFailed("a member was lost")
        for part in gathered:
            require(part.history is self.history, "The members of a view have different states.")
            require(
                part.is_evaluation == own.is_evaluation, "The members of a view run different operations."
            )
        if own.is_evaluation:
            return events.Exchanged(Snapshot(schedule.after_evaluation(position, view.id), self.history))
        assigned = self._assign(view)
        shares = list(zip(assigned, gathered, strict=True))
        require(
            all(spans in ([], part.computed) for spans, part in shares),
            "A gradient is for the wrong samples.",
        )
        after = schedule.advance(position, view.id, assigned, self._scenario.samples)
        counted = [span for spans, part in shares if not part.skipped for span in spans]
        skipped = [span for spans, part in shares if part.skipped for span in spans]
        history = self._team.record_step(
            view, after, History(self.history, position.epoch, counted, skipped, after.lineage)
        )
        if upload_s := self._upload_s(view):
            yield upload_s
        self._complete_step(view, [part.timing for part in gathered], started_at)
        updates = not all(part.skipped for part in gathered)
        return events.Exchanged(Snapshot(after, history, updates, max(part.stop for part in gathered)))

    def _complete_step(self, view: View, timings: list[StepReport], exchange_started_at: float) -> None:
        assert self._planner is not None
        assert self._payoff is not None
        now = self._world.now
        self._step_s, self._waited_s = now - self._exchanged_at, now - exchange_started_at
        self._exchanged_at = now
        self._planner.complete_step(schedule.reported_paces(timings))
        if choice := self._payoff.record(timings, self._sites(view)):
            self.dispatch(events.FollowersChosen(choice))
