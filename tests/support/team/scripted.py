"""Runs the members of a ``Team`` in threads, in the order of events that the test states.

The members run ordinary training scripts and the real loops. Only the session is replaced, by
``memory_session``. Speeds are given, and a timeout expires only if the test advances the clock. ::

    from support.team.members import note

    def train(lr):
        ...
        for batch in team.batches(...):
            note(team.step)
        return result

    def test_something(scripted):
        a, b = scripted.start(partial(train, 0.1), partial(train, 0.1), speeds=[3, 1])
        scripted.run_to(4)  # both are held at the start of step 4
        a.kill()
        scripted.run_to(9)
        c = scripted.join(partial(train, 0.1), speed=2)  # c loads the state, and takes part from step 10
        scripted.finish()
        assert b.value == c.value

``teams`` and ``loops`` have such scripts, and compare their results with a single process's.
A test fails if a script raises an exception and the test does not read that member's ``error``.

Scripts run only while the test waits in one of these methods, and one at a time. A script must therefore not
block except in the team's calls and in ``hold``. Use ``members`` for what needs a separate process:
signals, ``DataLoader`` workers, simulated devices, memory use, and the peers' part of a team.
"""

from __future__ import annotations

import logging
import math
import os
import string
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Any

import pytest
import torch
from support.running.waiting import DEADLINE_S, POLL_INTERVAL_S, wait_until
from support.team.memory_session import TIMEOUTS, Killed, MemoryNetwork, MemorySession
from support.team.turns import Turns

from frogzmq import Team
from frogzmq.algorithms.diloco.streaming import StreamingDiLoCo
from frogzmq.fabric.config import LAUNCH_VARIABLE
from frogzmq.team.context import TeamContext, use_context
from frogzmq.team.diloco.loop import DiLoCoLoop
from frogzmq.team.evaluation import Evaluation
from frogzmq.team.gradients.loop import GradientLoop
from frogzmq.team.launch.process import ScriptProcess
from frogzmq.team.loop import TrainingLoop
from frogzmq.team.member import TeamMember
from frogzmq.team.protocol.roster import ACTIVE_PHASES

DEFAULT_SPEED = 20.0  # samples per second, or inner steps per second with DiLoCo
CLOCK_STEP_S = 1.0  # a member would take a larger jump of the clock for its own suspension


def current_member() -> ScriptedMember | None:
    """Return the member that this thread belongs to, or None outside a scripted team."""
    return getattr(threading.current_thread(), "member", None)


def hold() -> None:
    """In a member: block until the test calls its ``release``."""
    current_member().hold()


class ScriptedMember:
    """A member's thread, and what it has reported to the test.

    Attributes:
        notes: The values that the script has passed to ``note``.
        value: What the script returned.
        log: The messages that frogzmq has logged for this member.
        step: The step at whose start it is held, or None. With DiLoCo, this counts its own batches.
        is_held: Whether its script is blocked in ``hold``.
    """

    def __init__(self, team: ScriptedTeam, machine: str, speed: float, script: Callable[[], Any]) -> None:
        self._team = team
        self._script = script
        self._changed = threading.Condition()
        self._limit = 0.0  # the first step that it must not start
        self._batches = 0
        self.machine = machine
        self.pid = next(team.network.pids)
        self.speed = speed
        self.started_with: list[ScriptedMember] = []
        self.sessions: list[MemorySession] = []
        self.teams: list[Team] = []
        self.thread = threading.Thread(target=self._run, name=str(self), daemon=True)
        self.thread.member = self
        self.notes: list[Any] = []
        self.value: Any = None
        self._error: str | None = None
        self.unread_error: str | None = None
        self.log = ""
        self.step: int | None = None
        self.is_held = False
        self.was_killed = False
        self.has_exited = False

    def __str__(self) -> str:
        """Return the name by which messages refer to this member."""
        return f"{self.machine} (pid {self.pid})"

    # ------------------------------------------------------------------------------------ for the test
    @property
    def error(self) -> str | None:
        """The type and text of what the script raised."""
        self.unread_error = None
        return self._error

    def kill(self) -> None:
        """End the member as SIGKILL would. Checkpoints that it had begun to write are still completed."""
        self.was_killed = True
        for session in self.sessions:
            session.kill()
        self.release()

    def suspend(self) -> None:
        """Stop the heartbeats of a member that is held, as SIGSTOP would."""
        self.sessions[-1].running.clear()

    def resume(self) -> None:
        self.sessions[-1].running.set()

    def lose_next_result(self) -> None:
        """Make the next gradient exchange fail on this member, after it has completed on the others."""
        self.sessions[-1].loses_result = True

    def release(self) -> None:
        """Let the script return from ``hold``."""
        with self._changed:
            self.is_held = False
            self._changed.notify_all()

    def set_limit(self, step: float) -> None:
        with self._changed:
            self._limit = step
            if self.step is not None and self.step < step:
                self.step = None
            self._changed.notify_all()

    # ------------------------------------------------------------------------------ the member's thread
    def _run(self) -> None:
        turns = self._team.turns
        process = ScriptProcess(time.time())
        context = TeamContext(
            TIMEOUTS, lambda *_: float(self.speed), self._create_session, lambda: 0.0, process
        )
        try:
            turns.take()
            torch.set_num_threads(1)
            with use_context(context):
                value = self._script()
            self.value = None if self.was_killed else value
        except (Exception, SystemExit, pytest.fail.Exception) as error:
            if not self.was_killed:
                self.log += traceback.format_exc()
                self._error = self.unread_error = f"{type(error).__name__}: {error}"
        try:
            for team in self.teams:  # as the exit of its process would
                team.leave()
            has_launcher = LAUNCH_VARIABLE in os.environ
            if self._error is None and not (self.was_killed or process.stopped or has_launcher):
                process.finish_runs()
        finally:
            self.has_exited = True
            turns.end()

    def _create_session(self, job: str) -> MemorySession:
        def expects_more() -> bool:
            return any(not (each.has_exited or each.has_connected) for each in self.started_with)

        self._exit_if_killed()
        self.sessions.append(MemorySession(self._team.network, self.machine, self.pid, expects_more, job))
        return self.sessions[-1]

    @property
    def has_connected(self) -> bool:
        return any(session.is_open for session in self.sessions)

    @property
    def is_starting(self) -> bool:
        """Whether it is running, but has yet to connect or to see the other members."""
        if self.has_exited or self.is_held:
            return False
        if not self.has_connected:
            return True
        session = self.sessions[-1]
        return session.running.is_set() and not (session.departure or session.has_seen_the_others)

    def _exit_if_killed(self) -> None:
        if self.was_killed:
            raise Killed

    def _block_until(self, condition: Callable[[], bool]) -> None:
        with self._team.turns.released(), self._changed:
            self._changed.wait_for(lambda: self.was_killed or condition())
        self._exit_if_killed()

    def hold(self) -> None:
        self.is_held = True
        self._block_until(lambda: not self.is_held)

    def crash(self) -> None:
        self.kill()
        raise Killed

    def before_batch(self, loop: TrainingLoop) -> None:
        """Hold the member if it has reached its limit. A member that is catching up is never held."""
        if isinstance(loop, DiLoCoLoop):
            step, self._batches = self._batches, self._batches + 1
            self._await_exchange(loop._exchange.streaming)
        elif loop.member.has_view:
            step = loop.step
        else:
            return
        with self._changed:
            self.step = step if step >= self._limit else None
        self._block_until(lambda: self.step is None)

    def _await_exchange(self, streaming: StreamingDiLoCo) -> None:
        """Make the network faster than any training, so that the load cannot reduce the number of merges."""
        state = streaming.state
        with self._team.turns.released(), state.lock:
            state.lock.wait_for(
                lambda: streaming.has_ended or not any(fragment.is_due for fragment in state.fragments)
            )


class ScriptedTeam:
    """Starts members and orders their steps. Each member has its own machine, named a, b, c and so on."""

    def __init__(self) -> None:
        self.network = MemoryNetwork()
        self.turns = Turns()
        self.all: list[ScriptedMember] = []

    def start(
        self, *scripts: Callable[[], Any], speeds: Sequence[float] = (), isolated: bool = False
    ) -> list[ScriptedMember]:
        """Start one member for each script, in this order. They look for each other before they train.

        Each member gets its own copy of the arguments of a ``partial``. ``isolated`` members reach no others
        until ``connect`` is called.
        """
        started = []
        assert len(speeds) in (0, len(scripts)), "Give one speed for each script, or none."
        for script, speed in zip(scripts, speeds or [DEFAULT_SPEED] * len(scripts), strict=True):
            member = ScriptedMember(self, string.ascii_lowercase[len(self.all)], speed, deepcopy(script))
            member.started_with = started
            started.append(member)
            self.all.append(member)
            if isolated:
                self.network.isolated.add(member.machine)
            self.turns.reserve(member.thread)
            member.thread.start()
        return started.copy()

    def run(self, *scripts: Callable[[], Any], speeds: Sequence[float] = ()) -> list[ScriptedMember]:
        """Start members, and run all members to the end."""
        started = self.start(*scripts, speeds=speeds)
        self.finish()
        return started

    def run_to(self, step: int, *members: ScriptedMember) -> None:
        """Run these members, or all of them, until each is held at the start of ``step`` or has exited."""
        members = members or tuple(self.all)
        for member in members:
            member.set_limit(step)
        self._wait(lambda: all(each.step is not None or each.has_exited for each in members), f"step {step}")

    def run_until(self, condition: Callable[[], object], *members: ScriptedMember) -> None:
        """Run these members, or all of them, until ``condition`` holds. They stop before their next batch."""
        members = members or tuple(self.all)
        for member in members:
            member.set_limit(math.inf)
        self._wait(condition, "the condition")
        for member in members:
            member.set_limit(0)

    def finish(self, *members: ScriptedMember) -> None:
        """Run all members until these, or all of them, have exited."""
        self.run_until(lambda: all(each.has_exited for each in members or self.all))

    def join(self, script: Callable[[], Any], speed: float = DEFAULT_SPEED) -> ScriptedMember:
        """Start a member, and hold the others until it has loaded the state. See ``catch_up``."""
        (member,) = self.start(script, speeds=[speed])
        self.catch_up(member)
        return member

    def catch_up(self, member: ScriptedMember) -> None:
        """Hold the others until they know that ``member`` is ready, or until it is held or has exited."""

        def is_ready() -> bool:
            if not member.has_connected:
                return False
            others = self.network.reached_by(member.sessions[-1])
            beats = [each.heartbeats.get(member.pid) for each in others if each.running.is_set()]
            return all(beat is not None and beat.status.phase in ACTIVE_PHASES for beat in beats)

        self._wait(lambda: member.is_held or member.has_exited or is_ready(), f"{member} to catch up")

    def connect(self) -> None:
        """End the isolation of all members, and wait until each has a heartbeat from all others."""
        self.network.isolated.clear()
        sessions = self.network.sessions.copy()
        self._wait(lambda: all(len(each.heartbeats) == len(sessions) - 1 for each in sessions), "heartbeats")

    def request_stop(self) -> None:
        """Do what ``frogzmq stop`` does, and wait until all members have received the request."""
        self._deliver(lambda session: session.on_stop("laptop"))

    def _deliver(self, function: Callable[[MemorySession], None]) -> None:
        """Call ``function`` in the heartbeat thread of each member that is not suspended, and wait."""
        sessions = [each for each in self.network.sessions.copy() if each.running.is_set()]
        for handled in [session.call_soon(partial(function, session)) for session in sessions]:
            assert handled.wait(DEADLINE_S), self._describe()

    def advance(self, seconds: float) -> None:
        """Advance the clock of all members. They start no further steps meanwhile."""
        until = self.network.advanced_s + seconds
        self.advance_until(lambda: self.network.advanced_s >= until)

    def advance_until(
        self, condition: Callable[[], object], *running: ScriptedMember, limit: float = math.inf
    ) -> None:
        """Advance the clock until ``condition`` holds, while ``running`` run up to the step ``limit``.

        All members notice each second that passes. The clock waits for members that are starting, because
        their discovery would otherwise end before they had seen each other.
        """
        for member in running:
            member.set_limit(limit)

        def advance_unless_met() -> bool:
            if condition():
                return True
            if any(member.is_starting for member in self.all):
                return False
            self.network.advanced_s += CLOCK_STEP_S
            for _ in range(3):  # the members notice the time, send heartbeats, and handle those of the others
                self._deliver(lambda session: None)
            return False

        self._wait(advance_unless_met, "the condition")
        for member in running:
            member.set_limit(0)

    def _wait(self, condition: Callable[[], object], description: str) -> None:
        """Let the members run until ``condition`` holds. It is checked while no script is running."""

        def let_members_run() -> None:
            with self.turns.released():
                time.sleep(POLL_INTERVAL_S)

        wait_until(condition, lambda: f"{description}.\n{self._describe()}", pause=let_members_run)

    def _describe(self) -> str:
        frames = sys._current_frames()
        return "\n".join(
            f"{each} has exited: {each._error}"
            if each.has_exited
            else f"{each} is at\n{''.join(traceback.format_stack(frames.get(each.thread.ident), 12))}"
            for each in self.all
        )

    def close(self) -> None:
        for member in self.all:
            member.kill()
        with self.turns.released():
            for member in self.all:
                member.thread.join(DEADLINE_S)
                print(f"--- {member}\n{member.log}")
        assert all(member.has_exited for member in self.all), self._describe()
        errors = [f"{each}: {each.unread_error}" for each in self.all if each.unread_error]
        assert not errors, f"The test did not expect these errors of its members: {errors}"


class _MemberLogs(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        member = current_member()
        if member is not None and not member.was_killed:
            member.log += f"{record.getMessage()}\n"


@contextmanager
def scripted_team() -> Iterator[ScriptedTeam]:
    """Yield a ``ScriptedTeam``, and observe the points at which its members start a batch or wait."""
    team = ScriptedTeam()

    def inheriting_the_member(thread: threading.Thread) -> None:
        thread.member = getattr(thread, "member", None) or current_member()

    def recording_the_team(each: Team) -> None:
        if member := current_member():
            member.teams.append(each)

    def holding_the_member(loop: TrainingLoop) -> None:
        if member := current_member():
            member.before_batch(loop)

    def call_first(owner: type, name: str, function: Callable[[Any], None]) -> None:
        method = getattr(owner, name)
        patch.setattr(
            owner, name, lambda self, *args, **kwargs: (function(self), method(self, *args, **kwargs))[1]
        )

    logger = logging.getLogger("frogzmq")
    handler = _MemberLogs(logging.INFO)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["train.py"])  # the default name of the job
        patch.setattr(logger, "handlers", [*logger.handlers, handler])
        call_first(threading.Thread, "start", inheriting_the_member)
        call_first(Team, "batches", recording_the_team)
        call_first(TrainingLoop, "_start_batch", holding_the_member)
        call_first(GradientLoop, "_exchange_while_idle", holding_the_member)
        patch.setattr(TeamMember, "_request", team.turns.released()(TeamMember._request))
        patch.setattr(StreamingDiLoCo, "wait_until", team.turns.released()(StreamingDiLoCo.wait_until))
        patch.setattr(Evaluation, "_evaluate", team.turns.taken()(Evaluation._evaluate))
        try:
            yield team
        finally:
            team.close()
