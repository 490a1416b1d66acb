"""The life of one job on one worker, as a state machine without I/O. ``job`` executes its effects."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar, NamedTuple, TypeAlias

from frogzmq.fabric.wire.launch import JobState, exit_text
from frogzmq.fleet.commands import EXIT_INTERRUPTED

LEAVE_GRACE_S = 8.0  # between SIGTERM and SIGKILL if the owner wants the machine back
TEAM_STOP_S = 120.0  # for a team to finish its step and for the script to end by itself, before SIGTERM
STOP_GRACE_S = TEAM_STOP_S + 130.0  # until SIGKILL; `frogzmq run` itself allows 120 s after SIGTERM
RESUME_CHECK_S = 5.0  # how long to wait for the other workers' reports before rejoining a job
RESTART_CHECK_S = 30.0  # the same after the worker has started, when the machines may still be connecting
# A short script must run on every machine, even if another machine has finished it first.
LAUNCH_WINDOW_S = 60.0


class Phase(enum.Enum):
    PREPARING = enum.auto()  # continues during a pause, because the launcher may be offline afterward
    HELD = enum.auto()  # prepared, but the worker is unavailable
    CHECKING = enum.auto()  # asking the other workers whether the job has ended
    RUNNING = enum.auto()
    LEAVING = enum.auto()  # the processes are exiting because of a pause
    STOPPING = enum.auto()  # the processes or the preparation are ending permanently
    COLLECTING = enum.auto()  # returning the shared data to the cache, and listing what the job wrote
    ENDED = enum.auto()


TRANSITIONS: Mapping[Phase, set[Phase]] = {
    Phase.PREPARING: {Phase.HELD, Phase.CHECKING, Phase.RUNNING, Phase.STOPPING, Phase.COLLECTING},
    Phase.HELD: {Phase.CHECKING, Phase.COLLECTING},
    Phase.CHECKING: {Phase.HELD, Phase.RUNNING, Phase.COLLECTING},
    Phase.RUNNING: {Phase.LEAVING, Phase.STOPPING, Phase.COLLECTING},
    Phase.LEAVING: {Phase.HELD, Phase.CHECKING, Phase.STOPPING},
    Phase.STOPPING: {Phase.COLLECTING},
    Phase.COLLECTING: {Phase.ENDED},
    Phase.ENDED: set(),
}
"""The allowed transitions. Any thread may cause one while it holds the worker's lock."""


class Origin(enum.Enum):
    LAUNCHER = enum.auto()
    OTHER_WORKER = enum.auto()
    RESTART = enum.auto()  # the job was found on disk when the worker started


class Outcome(NamedTuple):
    state: JobState
    reason: str


# --------------------------------------------------------------------------------------------- events
@dataclass(frozen=True)
class Tick:
    unavailable: str  # why the worker may not run jobs; empty if it may


@dataclass(frozen=True)
class PreparationEnded:
    error: str = ""


@dataclass(frozen=True)
class Exited:
    """All of the job's processes are gone. ``error`` is set if they could not be started."""

    code: int | None
    error: str = ""


@dataclass(frozen=True)
class Stop:
    """Ends the job. With ``requester``, its whole team stops. Otherwise only this machine leaves."""

    reason: str
    grace_s: float
    requester: str = ""


@dataclass(frozen=True)
class NoTeam:
    """The job's processes are not members of a team, so only a signal can stop them."""


@dataclass(frozen=True)
class Reports:
    """The job's state on other workers, by machine name."""

    states: Mapping[str, JobState]
    asked_at: float
    is_complete: bool  # whether all of the job's other machines have answered


@dataclass(frozen=True)
class TooFewMachines:
    """The job can no longer reach its minimum size. ``is_waiting`` is set if its processes need that size."""

    reason: str
    is_waiting: bool = False
    is_loss: bool = False  # a worker is gone, so neither the job nor this worker is to blame


@dataclass(frozen=True)
class Collected:
    error: str = ""


Event: TypeAlias = Tick | PreparationEnded | Exited | Stop | NoTeam | Reports | TooFewMachines | Collected


class Effect(enum.Enum):
    PREPARE = enum.auto()  # answered by PreparationEnded
    CANCEL_PREPARATION = enum.auto()
    ASK_WORKERS = enum.auto()  # answered by Reports, if possible
    START = enum.auto()  # answered by Exited
    FIND_TEAM = enum.auto()  # answered by TooFewMachines, if the processes are in a team or rendezvous
    STOP_TEAM = enum.auto()  # answered by NoTeam if there is none
    TERMINATE = enum.auto()
    KILL = enum.auto()
    COLLECT = enum.auto()  # answered by Collected


class Lifecycle:
    """Decides what happens to a job.

    Attributes:
        outcome: How the job ends. It is set from ``Phase.STOPPING`` on.
        exit_code: That of the processes, unless they exited because of a pause or a shortage.
        shortage: Why the job cannot reach its minimum size. The reason is empty if it can.
        stop_requester: The name of the machine that has asked the team to stop, if any.
        is_interrupted: Whether it fails because of a pause, a restart of the worker or the loss of another.
        has_timed_out: Whether its time limit has stopped it.
        run_s: How long its processes have run since the worker started.
    """

    def __init__(
        self, origin: Origin, *, elastic: bool, now: float, time_limit_s: float | None = None
    ) -> None:
        self.phase = Phase.PREPARING
        self.outcome: Outcome | None = None
        self.exit_code: int | None = None
        self.unavailable = ""
        self.stop_requester = ""
        self.shortage = TooFewMachines("")
        self.is_interrupted = False
        self.has_timed_out = False
        self.run_s = 0.0
        self._last_event_at = now
        self._time_limit_s = time_limit_s or math.inf
        self._origin = origin
        self._elastic = elastic
        self._launch_window_end = now + LAUNCH_WINDOW_S if origin is Origin.LAUNCHER else -math.inf
        self._checking_since = math.inf
        self._check_deadline = math.inf
        self._terminate_at = math.inf  # finite while a team is stopping by itself
        self._kill_at = math.inf

    @classmethod
    def ended(cls, outcome: Outcome, exit_code: int | None) -> Lifecycle:
        """Return the lifecycle of a job that ended before the worker started."""
        lifecycle = cls(Origin.RESTART, elastic=False, now=0.0)
        lifecycle.phase = Phase.ENDED
        lifecycle.outcome = outcome
        lifecycle.exit_code = exit_code
        return lifecycle

    def begin(self, outcome: Outcome | None = None) -> list[Effect]:
        """Return the first effects. ``outcome`` is what was decided before the worker was restarted."""
        if outcome is None and self._origin is Origin.RESTART and not self._elastic:
            reason = "The worker was killed or its machine was restarted, which ended the script."
            outcome = Outcome(JobState.FAILED, reason)
            self.is_interrupted = True
        return [Effect.PREPARE] if outcome is None else self._collect(outcome)

    def handle(self, event: Event, now: float) -> list[Effect]:
        if self.phase is Phase.RUNNING:
            self.run_s += now - self._last_event_at
        self._last_event_at = now
        return self._HANDLERS[type(event)](self, event, now)

    @property
    def state(self) -> JobState:
        """The state that other machines see."""
        if self.outcome is not None:
            if self.phase is Phase.ENDED:
                return self.outcome.state
            return JobState.STOPPING
        if self.phase in (Phase.HELD, Phase.CHECKING):
            return JobState.PAUSED if self.unavailable else JobState.PREPARING
        return JobState.PREPARING if self.phase is Phase.PREPARING else JobState.RUNNING

    def _enter(self, phase: Phase) -> None:
        assert phase in TRANSITIONS[self.phase], (self.phase, phase)
        self.phase = phase

    def _on_tick(self, event: Tick, now: float) -> list[Effect]:
        self.unavailable = event.unavailable
        if now >= self._kill_at:
            self._terminate_at = self._kill_at = math.inf
            return [Effect.KILL]
        if now >= self._terminate_at:
            return self._terminate()
        if self.phase is Phase.RUNNING and self.run_s >= self._time_limit_s:
            self.has_timed_out = True
            reason = f"It reached its time limit of {timedelta(seconds=round(self._time_limit_s))}."
            return self._on_stop(Stop(reason, STOP_GRACE_S, requester="the worker for --time-limit"), now)
        if self.unavailable:
            return self._pause(now)
        if self.phase is Phase.HELD:
            return self._check(now, RESUME_CHECK_S)
        return self._run() if self.phase is Phase.CHECKING and now >= self._check_deadline else []

    def _pause(self, now: float) -> list[Effect]:
        if not self._elastic:
            if self.outcome is None:
                self.is_interrupted = True
            reason = f"{self.unavailable} A job with a fixed number of machines cannot be paused."
            return self._end(Outcome(JobState.FAILED, reason), now + LEAVE_GRACE_S) or self._terminate()
        if self.phase is Phase.RUNNING:
            self._enter(Phase.LEAVING)
            self._kill_at = now + LEAVE_GRACE_S
            return [Effect.TERMINATE]
        if self.phase is Phase.CHECKING:
            self._enter(Phase.HELD)
        elif self.phase is Phase.STOPPING:
            self._kill_at = min(self._kill_at, now + LEAVE_GRACE_S)
            return self._terminate()
        return []

    def _on_preparation_ended(self, event: PreparationEnded, now: float) -> list[Effect]:
        if self.outcome is not None:
            return self._collect(self.outcome)
        if event.error:
            return self._collect(Outcome(JobState.FAILED, event.error))
        if self.unavailable:
            self._enter(Phase.HELD)
            return []
        if not self._elastic or now < self._launch_window_end:
            return self._run()
        return self._check(now, RESTART_CHECK_S if self._origin is Origin.RESTART else RESUME_CHECK_S)

    def _on_exited(self, event: Exited, now: float) -> list[Effect]:
        self._terminate_at = self._kill_at = math.inf
        if self.phase is Phase.LEAVING:  # a script that exits with 0 on SIGTERM has not finished
            if not self.unavailable:
                return self._check(now, RESUME_CHECK_S)
            self._enter(Phase.HELD)
            return []
        is_cut_short = self.outcome == Outcome(JobState.FAILED, self.shortage.reason)
        self.exit_code = None if is_cut_short else event.code
        if self.is_interrupted and self.exit_code:  # the kill after a pause is not the script's failure
            self.exit_code = EXIT_INTERRUPTED
        if event.code == 0:
            return self._collect(self.outcome or Outcome(JobState.FINISHED, ""))
        reason = event.error or exit_text(event.code)
        return self._collect(self.outcome or Outcome(JobState.FAILED, reason))

    def _on_stop(self, event: Stop, now: float) -> list[Effect]:
        effects = self._end(Outcome(JobState.STOPPED, event.reason), now + event.grace_s)
        if self._kill_at <= now:
            self._terminate_at = self._kill_at = math.inf
            return [*(effect for effect in effects if effect is not Effect.TERMINATE), Effect.KILL]
        if not event.requester:
            return effects or self._terminate()
        if effects != [Effect.TERMINATE]:
            return effects
        self.stop_requester = event.requester
        self._terminate_at = now + TEAM_STOP_S
        return [Effect.STOP_TEAM]

    def _on_no_team(self, event: NoTeam, now: float) -> list[Effect]:
        return self._terminate()

    def _terminate(self) -> list[Effect]:
        """Stop waiting for a team to stop by itself."""
        was_waiting = self._terminate_at < math.inf
        self._terminate_at = math.inf
        return [Effect.TERMINATE] if was_waiting else []

    def _on_reports(self, event: Reports, now: float) -> list[Effect]:
        """Decide whether the job may start. A script that runs may have work left, so it is not stopped."""
        if not self._elastic or self.phase not in (Phase.PREPARING, Phase.HELD, Phase.CHECKING):
            return []
        if self.phase is Phase.PREPARING and now < self._launch_window_end:
            return []
        if reason := _ended_elsewhere(event.states):
            return self._end(Outcome(JobState.STOPPED, reason), math.inf)
        is_conclusive = event.is_complete or JobState.RUNNING in event.states.values()
        if self.phase is Phase.CHECKING and event.asked_at >= self._checking_since and is_conclusive:
            return self._run()
        return []

    def _on_too_few_machines(self, event: TooFewMachines, now: float) -> list[Effect]:
        """End the job, unless its script has left the training loop and may be saving the model."""
        if self.outcome is not None:
            return []
        self.shortage = event
        if self.phase is Phase.RUNNING and not event.is_waiting:
            return [Effect.FIND_TEAM]
        self.is_interrupted = event.is_loss
        return self._end(Outcome(JobState.FAILED, event.reason), now + STOP_GRACE_S)

    def _on_collected(self, event: Collected, now: float) -> list[Effect]:
        assert self.outcome is not None
        self.outcome = self.outcome._replace(reason=f"{self.outcome.reason} {event.error}".strip())
        self._enter(Phase.ENDED)
        return []

    def _check(self, now: float, timeout_s: float) -> list[Effect]:
        self._enter(Phase.CHECKING)
        self._checking_since = now
        self._check_deadline = now + timeout_s
        return [Effect.ASK_WORKERS]

    def _run(self) -> list[Effect]:
        self._enter(Phase.RUNNING)
        return [Effect.START]

    def _end(self, outcome: Outcome, kill_at: float) -> list[Effect]:
        """End the job from any phase. The first outcome and the earliest deadline count."""
        phase = self.phase
        if phase in (Phase.COLLECTING, Phase.ENDED):
            return []
        if phase in (Phase.HELD, Phase.CHECKING):
            return self._collect(outcome)
        self._kill_at = min(self._kill_at, kill_at)
        if phase is Phase.STOPPING:
            return []
        self.outcome = outcome
        self._enter(Phase.STOPPING)
        if phase is Phase.PREPARING:
            return [Effect.CANCEL_PREPARATION]
        return [Effect.TERMINATE] if phase is Phase.RUNNING else []

    def _collect(self, outcome: Outcome) -> list[Effect]:
        self.outcome = outcome
        self._kill_at = math.inf
        self._enter(Phase.COLLECTING)
        return [Effect.COLLECT]

    _HANDLERS: ClassVar[dict[type, Callable[[Lifecycle, Any, float], list[Effect]]]] = {
        Tick: _on_tick,
        PreparationEnded: _on_preparation_ended,
        Exited: _on_exited,
        Stop: _on_stop,
        NoTeam: _on_no_team,
        Reports: _on_reports,
        TooFewMachines: _on_too_few_machines,
        Collected: _on_collected,
    }


def finished_elsewhere(name: str) -> str:
    return f"The job has finished on {name} in the meantime."


def _ended_elsewhere(states: Mapping[str, JobState]) -> str:
    """Return why the job is over, or an empty string. One worker can fail or be revoked on its own."""
    is_active = any(not state.is_final for state in states.values())
    for name, state in sorted(states.items()):
        if state is JobState.FINISHED:
            return finished_elsewhere(name)
    for name, state in sorted(states.items()):
        if state is JobState.STOPPED and not is_active:
            return f"The job has ended on {name} in the meantime."
    return ""
