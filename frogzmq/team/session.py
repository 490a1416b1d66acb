"""A member's connections to its machine's peer, which carry all of its communication."""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any

from frogzmq.base.logs import log_routine
from frogzmq.errors import FrogError, GroupBroken, PeerUnreachable, RankLost, ServiceUnavailable
from frogzmq.fabric.client.calls import Handler, RemoteCalls
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.handles import PendingReply
from frogzmq.fabric.client.jobs import derive_job_name, qualify_job_name
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.client.lifecycle import summarize_error
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.client.snapshot import PeerSnapshot
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.config import WORKER_JOB_VARIABLE, environment
from frogzmq.fabric.wire.limits import TEAM_MEMBERS
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import JoinGroup
from frogzmq.fabric.wire.messages.heartbeats import HeartbeatReceived, LoadingSamples, SendHeartbeat
from frogzmq.fabric.wire.messages.jobs import JobJoin, ParticipantState
from frogzmq.fabric.wire.messages.pairing import AdmitMachines, Enroll
from frogzmq.team.launch.machines import Launch
from frogzmq.team.launch.names import TeamName
from frogzmq.team.launch.record import MemberRecord
from frogzmq.team.progress_bars import above_progress_bars
from frogzmq.team.protocol.requirements import AnnouncedMachines

logger = logging.getLogger(__name__)


# Python closes a loop's generator in the same way after `break` and after an exception in the loop's body. It
# does so before `sys.excepthook` runs, and the other members cannot wait for that.
ENDED_EARLY = "its training loop ended early, either on purpose or with an error (see its output)"
_ARGUMENTS_DIGEST = re.compile(r"-[0-9a-f]{6}$")


def describe_crash(error: BaseException) -> str:
    """Return the reason for leaving that the other members log after an exception."""
    summary = summarize_error(error)
    return f"it crashed with {summary}" if isinstance(error, Exception) else summary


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
    """The heartbeats, process groups, calls and state transfers of one member, and the clock of its protocol.

    If the machine's peer dies, a new one is started. The session makes no decisions, so tests can replace it
    with one that connects threads in memory.

    Attributes:
        calls: Asks donors what they can offer, and receives such requests. Available after ``open``.
        store: Offers and fetches the chunks of a state. Available after ``open``.
        under_worker: Whether a worker has started this process.
    """

    def __init__(self, job: str) -> None:
        self.job = job
        self.pid = os.getpid()
        self._worker_job = os.path.basename(environment().get(WORKER_JOB_VARIABLE, ""))
        self.under_worker = bool(self._worker_job)
        self._services: dict[str, Handler] = {}
        self._wakeup = PendingReply()
        self._is_leaving = False
        self._guest_requests: Sequence[AdmitMachines | Enroll] = ()

    @contextmanager
    def meeting(self, launch: Launch | None) -> Iterator[AnnouncedMachines]:
        """Start connecting to the launch's machines, which may change ``job``. Call ``open`` in the block."""
        if launch is None:
            yield AnnouncedMachines()
            return
        with closing(Client()) as client:  # it keeps the peer running whose identity the others learn
            meeting = launch.meet(client, self.log)
            self.job = derive_job_name("team", qualify_job_name(meeting.name))
            self._guest_requests = meeting.requests
            for request in meeting.requests:
                client.say(request)
            yield meeting.announced

    def open(self, on_heartbeat: Callable[[HeartbeatReceived], None], on_stop: Callable[[str], None]) -> None:
        """Join the job. ``receive`` passes all heartbeats, and the requester of a stop, to the callbacks."""
        self._on_heartbeat = on_heartbeat
        self._on_stop = on_stop
        self._connect()
        self.store = StoreClient()

    def _connect(self) -> None:
        self._control = Client()  # for heartbeats, which the heartbeat thread reads
        self._steps = Client()  # a separate connection, so that a waiting thread reads its own results
        self._control.describe_error = self._steps.describe_error = describe_crash
        self.calls = RemoteCalls()
        for service, handler in self._services.items():
            self.calls.serve(service, handler)
        self._control.jobs.on_heartbeat = self._deliver
        self._control.jobs.on_note = self.log
        self._control.jobs.on_stop = self._on_stop
        for request in self._guest_requests:
            self._control.say(request)
        self._control.say(
            JobJoin(
                job=self.job,
                num_ranks=1,
                node_rank=-1,
                min_size=1,
                max_size=1,
                last_call_s=0.0,
                timeout_s=0.0,
                member=True,
                worker_job=self._worker_job,
            )
        )

    @property
    def who(self) -> Identity:
        """The identity of this machine's current peer."""
        return self._control.welcome.who

    def similar_teams(self) -> list[str]:
        """Return the running teams whose default names differ from this one's only in the arguments."""
        with suppress(FrogError):  # the heartbeats report a lost peer
            jobs = PeerSnapshot.parse(self._steps.peek()).jobs
            others = {job.name for job in jobs if job.pids(ParticipantState.MEMBER)} - {self.job}
            script = _ARGUMENTS_DIGEST.sub("", self.job)
            return sorted(
                name.removeprefix("team ") for name in others if _ARGUMENTS_DIGEST.sub("", name) == script
            )
        return []

    def now(self) -> float:
        return time.monotonic()

    def serve(self, service: str, handler: Handler) -> None:
        """Answer calls to ``service``, also after the peer has been replaced."""
        self._services[service] = handler
        self.calls.serve(service, handler)

    # ------------------------------------------------------------------------------------- heartbeats
    def send(self, message: SendHeartbeat | LoadingSamples) -> None:
        self._control.say(message)

    def receive(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for a heartbeat, and handle all messages that have arrived."""
        control, steps = self._control, self._steps
        self._wakeup = PendingReply()
        control.connection.wait_for(self._wakeup, time.monotonic() + timeout_s)
        if self._wakeup.done:
            control.connection.pump(TEAM_MEMBERS)
        lost = control.connection.lost or steps.connection.lost or self.calls.lost
        if lost and not (self._is_leaving or control.departed or steps.departed):
            self._reconnect(lost)

    def _deliver(self, message: HeartbeatReceived) -> None:
        self._on_heartbeat(message)
        self._wakeup.resolve()

    def _reconnect(self, error: FrogError) -> None:
        self.log(f"Lost the connection to this machine's peer. Continuing with a new one. Cause: {error}")
        for client in (self._steps, self._control):
            client.close(False, str(error))
        self.calls.close()
        self._connect()

    # ----------------------------------------------------------------------------------------- groups
    def join_group(self, request: JoinGroup, on_offered: Callable[[GroupHandle], None]) -> GroupHandle:
        """Wait until a group has formed. ``on_offered`` gets it first, so another thread can end the wait."""
        client = self._steps
        if request.members[request.rank].who.instance != client.welcome.who.instance:
            raise PeerUnreachable("This machine's peer was restarted while the team was forming a group.")
        group = client.offer(request)
        on_offered(group)
        return client.join(request, group)

    def abort_groups(self, reason: str) -> None:
        """Fail all pending and later operations."""
        self._steps.close(False, reason)

    # ---------------------------------------------------------------------------------------- reports
    def log(self, text: str, *, routine: bool = False) -> None:
        """Log a warning, or a ``routine`` event at the INFO level."""
        with above_progress_bars():
            if routine:
                log_routine(logger, "%s: %s", self.job, text)
            else:
                logger.warning("%s: %s", self.job, text)

    def open_record(self, launch: LaunchInfo, name: TeamName) -> MemberRecord | None:
        """Begin to store how this member's run goes, unless a worker or a launcher does that."""
        return None if self.under_worker or launch.record else MemberRecord(name, self.job)

    def record_step(self, step: int, fraction_done: float = 0.0, **details: Any) -> None:
        """Report the progress for monitoring. See ``TrainingProgress.record_step``."""
        progress.record_step(self._steps, self.job, step, fraction_done, **details)

    def report_checkpoint_error(self, text: str) -> None:
        progress.report_checkpoint_error(self._control, self.job, text)

    # ---------------------------------------------------------------------------------------- leaving
    @property
    def has_left(self) -> bool:
        """Whether the peer knows that this member has left. That also happens when the process exits."""
        return self._control.departed

    def leave(self, clean: bool, reason: str) -> None:
        """Leave the job and all groups. The peer sends the member's final heartbeat."""
        self._is_leaving = True
        self._steps.close(clean, reason)
        self._control.close(clean, reason)

    def close(self) -> None:
        """Release the peer, after ``leave``. A temporary peer keeps running until then."""
        self.store.close()
