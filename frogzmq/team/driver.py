"""Feeds a member's state machine with events, and runs the thread that exchanges its heartbeats."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Sequence

from frogzmq.errors import GroupBroken
from frogzmq.fabric.client.calls import Handler
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.script import describe_difference, main_script_digest
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member
from frogzmq.fabric.wire.messages.heartbeats import (
    Heartbeat,
    HeartbeatReceived,
    SendHeartbeat,
    Startup,
    StopRequest,
)
from frogzmq.team.protocol import events
from frogzmq.team.protocol.events import Effect, Event, MemberInfo
from frogzmq.team.protocol.machine import MemberMachine
from frogzmq.team.session import TeamSession, service_of


class MachineDriver:
    """Runs a ``MemberMachine`` over a session, which it opens.

    Attributes:
        machine: The state machine. Hold ``lock`` to query it.
        timeout_s: The user's timeout.
        heartbeat_arrived: Set whenever a batch of other members' heartbeats has been handled.
        failure: Why heartbeats have stopped, if they have.
    """

    def __init__(
        self, session: TeamSession, make_machine: Callable[[MemberInfo, float], MemberMachine]
    ) -> None:
        self.session = session
        self.id = secrets.token_hex(8)
        self.lock = threading.RLock()
        self.heartbeat_arrived = threading.Event()
        self.failure: Exception | None = None
        self._uplink = 0.0
        self._closed = False
        self._has_new_heartbeats = False
        self._watched: dict[GroupHandle, Callable[[], str]] = {}
        self._script = main_script_digest()
        self._reported_scripts: set[tuple[str, str]] = set()  # (peer, digest)
        self._thread: threading.Thread | None = None
        session.open(self._on_heartbeat, self._on_stop)
        beat = Heartbeat(id=self.id, pid=session.pid, startup=Startup(self._script, started_at=time.time()))
        self.machine = make_machine(MemberInfo(session.who, beat), session.now())
        self.timeouts = self.machine.roster.timeouts
        self.timeout_s = self.machine.roster.beat.startup.timeout_s

    def start(self, on_tick: Callable[[], None], on_request: Handler) -> None:
        """Start sending heartbeats, and answering other members' calls with ``on_request``.

        ``on_tick`` is called with ``lock`` held, and must not block. It is also called after the last
        heartbeat.
        """
        self.session.serve(service_of(self.id), on_request)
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
        self.session.leave(clean, reason)
        if self._thread is None:
            self.session.calls.close()
        elif self._thread is not threading.current_thread():
            self._thread.join(self.timeouts.group_formation_s)

    def dispatch(self, event: Event) -> list[Effect]:
        """Pass an event to the machine, send its heartbeats and logs, and return its other effects."""
        with self.lock:
            effects = self.machine.handle(event, self.session.now())
            for effect in effects:
                if isinstance(effect, events.SendHeartbeat):
                    self.session.send(SendHeartbeat(beat=effect.beat))
        for effect in effects:
            if isinstance(effect, events.Log):
                self.session.log(effect.text, routine=effect.routine)
        return [effect for effect in effects if not isinstance(effect, events.SendHeartbeat | events.Log)]

    # --------------------------------------------------------------------------- the heartbeat thread
    def _on_heartbeat(self, message: HeartbeatReceived) -> None:
        if message.beat.id == self.id:
            self._uplink = message.who.uplink
        else:
            self._compare_scripts(message)
            self._has_new_heartbeats = True
        self.dispatch(events.HeartbeatReceived(MemberInfo(message.who, message.beat)))

    def _on_stop(self, requester: str) -> None:
        if not self.machine.stop_request:
            self.session.log(
                f"Stopping after the current step, because `frogzmq stop` was run on {requester}.",
                routine=True,
            )
            self.dispatch(events.StopRequested(StopRequest.PAUSE, at_once=False))

    def _compare_scripts(self, message: HeartbeatReceived) -> None:
        """Warn about a member with a different script, once for each machine and version."""
        version = message.who.peer, message.beat.startup.script
        if version not in self._reported_scripts:
            self._reported_scripts.add(version)
            text = describe_difference(self._script, [(message.who.name, message.beat.startup.script)])
            if text:
                self.session.log(text)

    def _run(self, on_tick: Callable[[], None]) -> None:
        session = self.session
        try:
            while not self._closed and not session.has_left:
                self._tick(on_tick)
                if self._has_new_heartbeats:
                    self._has_new_heartbeats = False
                    self.heartbeat_arrived.set()
                    # A large team handles heartbeats in batches, because a tick checks every member.
                    if gap_s := self.machine.roster.pacer.gap_s:
                        time.sleep(min(gap_s / 4, self.timeouts.poll_interval_s))
                session.receive(self.timeouts.poll_interval_s)
        except Exception as error:  # the training thread raises it
            self.failure = error
            session.abort_groups(str(error))
        finally:
            with self.lock:
                on_tick()
            session.calls.close()

    def _tick(self, on_tick: Callable[[], None]) -> None:
        self.dispatch(events.Tick(self.session.who, self._uplink))
        with self.lock:
            on_tick()
            self._watched = {group: problem for group, problem in self._watched.items() if not group.left}
            problems = [(group, problem()) for group, problem in self._watched.items()]
        for group, reason in problems:
            if reason:
                group.leave(True, reason)  # cleanly, because others may still need this member's contribution

    # ----------------------------------------------------------------------------------------- groups
    def join_group(
        self, gid: str, name: str, members: Sequence[MemberInfo], problem: Callable[[], str]
    ) -> GroupHandle:
        """Form a process group, which is left as soon as ``problem`` returns a reason.

        ``problem`` is called with ``lock`` held.
        """
        # Bandwidth affects the plans of three or more machines. An unmeasured machine counts as the slowest.
        uplinks = [member.beat.performance.uplink if len(members) > 2 else 0.0 for member in members]
        slowest = min(filter(None, uplinks), default=0.0)
        ranks = [
            Member(
                rank=rank,
                pid=beat.pid,
                host=who.name,
                who=who.model_copy(update={"uplink": uplink or slowest}),
            )
            for rank, ((who, beat), uplink) in enumerate(zip(members, uplinks, strict=True))
        ]
        request = JoinGroup(
            gid=gid,
            job=self.session.job,
            name=name,
            rank=[member.beat.id for member in members].index(self.id),
            size=len(members),
            members=ranks,
            timeout_s=self.timeouts.group_formation_s,
            options=GroupOptions(site_order=True),
            authorizes=False,
        )

        def watch(group: GroupHandle) -> None:
            with self.lock:
                self._watched[group] = problem

        group = self.session.join_group(request, watch)
        group.timeout_s = self.timeout_s + self.timeouts.withdrawal_margin_s
        return group
