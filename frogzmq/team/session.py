"""Connects a member's state machine to its machine's peer: the heartbeat thread, and process groups."""

from __future__ import annotations

import logging
import os
import secrets
import threading
import time
from collections.abc import Callable, Sequence

from frogzmq.client.calls import Handler, RemoteCalls
from frogzmq.client.client import Client
from frogzmq.client.group import GroupHandle
from frogzmq.client.handles import PendingReply
from frogzmq.client.script import describe_difference, main_script_digest
from frogzmq.config import WORKER_JOB_VARIABLE, environment
from frogzmq.errors import FrogError, GroupBroken, PeerUnreachable, RankLost, ServiceUnavailable
from frogzmq.team.progress_bars import above_progress_bars
from frogzmq.team.protocol import events
from frogzmq.team.protocol.events import Effect, Event, Member
from frogzmq.team.protocol.machine import MemberMachine
from frogzmq.team.protocol.stalls import WITHDRAWAL_MARGIN_S
from frogzmq.wire import local, messages
from frogzmq.wire.messages import GroupOptions, Heartbeat, JoinGroup, StopRequest

logger = logging.getLogger("frogzmq")

GROUP_FORMATION_TIMEOUT_S = 30.0  # the members have already agreed, so only their peers have to connect
POLL_INTERVAL_S = 0.1


def is_recoverable(error: BaseException) -> bool:
    """Return whether an error only means that a member has failed or left.

    The traceback of such an error is dropped. It forms a reference cycle with the handle that raised it, and
    would keep whole states and gradients alive until the next garbage collection.
    """
    recoverable = type(error) in (RankLost, PeerUnreachable, ServiceUnavailable, GroupBroken)
    if recoverable:
        error.__traceback__ = None
    return recoverable


def service_of(member_id: str) -> str:
    """Return the name of the service through which a member answers ``StateRequest`` calls."""
    return f"team-{member_id}"


class TeamSession:
    """Runs a ``MemberMachine`` in a process. If the machine's peer dies, a new one is started.

    Attributes:
        machine: The state machine. Hold ``lock`` to query it.
        control: The connection for heartbeats, which the heartbeat thread reads.
        steps: The connection for steps. It is separate so that a waiting thread reads its own results.
        calls: Asks donors what they can offer, and receives such requests.
        heartbeat_arrived: Set whenever another member's heartbeat has been handled.
        under_worker: Whether a worker has started this process.
        failure: Why heartbeats have stopped, if they have.
    """

    def __init__(self, job: str, make_machine: Callable[[Member, float], MemberMachine]) -> None:
        self.job = job
        self.under_worker = bool(environment().get(WORKER_JOB_VARIABLE))
        self.id = secrets.token_hex(8)
        self.lock = threading.RLock()
        self.heartbeat_arrived = threading.Event()
        self.failure: Exception | None = None
        self._uplink = 0.0
        self._closed = False
        self._watched: dict[GroupHandle, Callable[[], str]] = {}
        self._script = main_script_digest()
        self._reported_scripts: set[tuple[str, str]] = set()  # (peer, digest)
        self._wakeup = PendingReply()
        self._thread: threading.Thread | None = None
        self._on_request: Handler | None = None
        self._connect()
        beat = Heartbeat(id=self.id, pid=os.getpid(), setup="", script=self._script, started_at=time.time())
        self.machine = make_machine(Member(self.control.welcome.who, beat), time.monotonic())
        self.timeout_s = self.machine.roster.me.beat.timeout_s

    def _connect(self) -> None:
        self.control = Client()
        self.steps = Client()
        self.calls = RemoteCalls()
        if self._on_request is not None:
            self.calls.serve(service_of(self.id), self._on_request)
        self.control.jobs.on_heartbeat = self._on_heartbeat
        self.control.jobs.on_note = self.log
        self.control.jobs.on_stop = self._on_stop
        self.control.say(
            local.JobJoin(
                job=self.job,
                slots=1,
                place=-1,
                low=1,
                high=1,
                last_call_s=0.0,
                timeout_s=0.0,
                member=True,
                protected=self.under_worker,
            )
        )

    def start(self, on_tick: Callable[[], None], on_request: Handler) -> None:
        """Start sending heartbeats, and answering other members' calls with ``on_request``.

        ``on_tick`` is called with ``lock`` held, and must not block. It is also called after the last
        heartbeat.
        """
        self._on_request = on_request
        self.calls.serve(service_of(self.id), on_request)
        self._thread = threading.Thread(target=self._run, args=[on_tick], name="frogzmq-team", daemon=True)
        self._thread.start()

    def close(self, clean: bool, reason: str) -> None:
        """Leave the team. Only the first call has an effect."""
        with self.lock:
            if self._closed:
                return
            self.dispatch(events.Exiting())
            self._closed = True
        self.failure = self.failure or GroupBroken(reason)
        self.steps.close(clean, reason)
        self.control.close(clean, reason)
        if self._thread is None:
            self.calls.close()
        elif self._thread is not threading.current_thread():
            self._thread.join(GROUP_FORMATION_TIMEOUT_S)

    def log(self, text: str) -> None:
        with above_progress_bars():
            logger.warning("%s: %s", self.job, text)

    def dispatch(self, event: Event) -> list[Effect]:
        """Pass an event to the machine, send its heartbeats and logs, and return its other effects."""
        with self.lock:
            effects = self.machine.handle(event, time.monotonic())
            for effect in effects:
                if isinstance(effect, events.SendHeartbeat):
                    self.control.say(local.SendHeartbeat(beat=effect.beat))
        for effect in effects:
            if isinstance(effect, events.Log):
                self.log(effect.text)
        return [effect for effect in effects if not isinstance(effect, events.SendHeartbeat | events.Log)]

    # --------------------------------------------------------------------------- the heartbeat thread
    def _on_heartbeat(self, message: local.HeartbeatReceived) -> None:
        if message.beat.id == self.id:
            self._uplink = message.who.uplink
            return
        self._compare_scripts(message)
        self.dispatch(events.HeartbeatReceived(Member(message.who, message.beat)))
        self.heartbeat_arrived.set()
        self._wakeup.resolve()

    def _on_stop(self, requester: str) -> None:
        if not self.machine.stop_request:
            self.log(f"Stopping after the current step, because `frogzmq stop` was run on {requester}.")
            self.dispatch(events.StopRequested(StopRequest.PAUSE, at_once=False))

    def _compare_scripts(self, message: local.HeartbeatReceived) -> None:
        """Warn about a member with a different script, once for each machine and version."""
        version = message.who.peer, message.beat.script
        if version not in self._reported_scripts:
            self._reported_scripts.add(version)
            text = describe_difference(self._script, [(message.who.name, message.beat.script)])
            if text:
                self.log(text)

    def _run(self, on_tick: Callable[[], None]) -> None:
        try:
            while not self._closed and not self.control.departed:
                self._wakeup = PendingReply()
                self._tick(on_tick)
                self.control.connection.wait_for(self._wakeup, time.monotonic() + POLL_INTERVAL_S)
                lost = self.control.connection.lost or self.steps.connection.lost or self.calls.lost
                if lost and not (self._closed or self.control.departed or self.steps.departed):
                    self._reconnect(lost)
        except Exception as error:  # the training thread raises it
            self.failure = error
            self.steps.close(False, str(error))
        finally:
            with self.lock:
                on_tick()
            self.calls.close()

    def _tick(self, on_tick: Callable[[], None]) -> None:
        self.dispatch(events.Tick(self.control.welcome.who, self._uplink))
        with self.lock:
            on_tick()
            self._watched = {group: problem for group, problem in self._watched.items() if not group.left}
            problems = [(group, problem()) for group, problem in self._watched.items()]
        for group, reason in problems:
            if reason:
                group.leave(True, reason)  # cleanly, because others may still need this member's contribution

    def _reconnect(self, error: FrogError) -> None:
        self.log(f"Lost the connection to this machine's peer. Continuing with a new one. Cause: {error}")
        for client in (self.steps, self.control):
            client.close(False, str(error))
        self.calls.close()
        self._connect()

    # ----------------------------------------------------------------------------------------- groups
    def join_group(
        self, gid: str, name: str, members: Sequence[Member], problem: Callable[[], str]
    ) -> GroupHandle:
        """Form a process group, which is left as soon as ``problem`` returns a reason.

        ``problem`` is called with ``lock`` held.
        """
        client = self.steps
        # Bandwidth affects the plans of three or more machines. An unmeasured machine counts as the slowest.
        uplinks = [member.beat.uplink if len(members) > 2 else 0.0 for member in members]
        slowest = min(filter(None, uplinks), default=0.0)
        ranks = [
            messages.Member(
                rank=rank,
                pid=beat.pid,
                host=who.name,
                who=who.model_copy(update={"uplink": uplink or slowest}),
            )
            for rank, ((who, beat), uplink) in enumerate(zip(members, uplinks, strict=True))
        ]
        rank = [member.beat.id for member in members].index(self.id)
        if members[rank].who.instance != client.welcome.who.instance:
            raise PeerUnreachable("This machine's peer was restarted while the team was forming a group.")
        request = JoinGroup(
            gid=gid,
            job=self.job,
            name=name,
            rank=rank,
            size=len(members),
            members=ranks,
            timeout_s=GROUP_FORMATION_TIMEOUT_S,
            options=GroupOptions(),
        )
        group = client.offer(request)
        with self.lock:
            self._watched[group] = problem
        client.join(request, group).timeout_s = self.timeout_s + WITHDRAWAL_MARGIN_S
        return group
