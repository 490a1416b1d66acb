"""Records the history of a member's team, for the monitors."""

from __future__ import annotations

from concurrent.futures import Future

from pydantic import ValidationError

from frogzmq.errors import FrogError
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobMetrics
from frogzmq.fabric.wire.messages.heartbeats import GONE_PHASES, TeamPhase
from frogzmq.fabric.wire.metrics import Departure, TeamSummary
from frogzmq.team.driver import MachineDriver
from frogzmq.team.protocol.events import MemberInfo, View

HISTORY_TIMEOUT_S = 30.0


class TeamRecorder:
    """Notes who leaves the team, and gives a member that joins late the curves of the earlier steps."""

    def __init__(self, driver: MachineDriver) -> None:
        self._driver = driver
        self._view: View | None = None
        self._absent: dict[str, int] = {}  # the step after which each earlier member was no longer in a view
        self._run_id = ""
        self._asked_for = ""  # the run whose history has been requested
        driver.session.serve(_service_of(driver.id), _answer)
        self.observe(None)

    def observe(self, view: View | None) -> None:
        """Call this before each step, with its view unless it is replayed."""
        run_id = self._driver.machine.position.run_id
        is_new_view = view is not None and (self._view is None or view.id != self._view.id)
        if view is not None and is_new_view:
            self._change_view(view)
        departures = self._take_departures()
        if is_new_view or departures or run_id != self._run_id:
            self._run_id = run_id
            members = self._view.members if self._view else [self._driver.machine.roster.me]
            machines = list(dict.fromkeys(member.who.name for member in members))[: limits.SUMMARY_ENTRIES]
            summary = TeamSummary(job=self._driver.session.job, run_id=run_id, machines=machines)
            progress.record_team(summary.with_departures(departures))
            if self._asked_for != run_id and members[0].beat.id != self._driver.id:
                self._request_history(members[0])

    def _change_view(self, view: View) -> None:
        if self._view is not None:
            for member in self._view.members:
                self._absent[member.beat.id] = progress.step
        for member in view.members:
            self._absent.pop(member.beat.id, None)
        self._view = view

    def _take_departures(self) -> list[Departure]:
        """Return the absent members that are gone. The others only follow or are on standby."""
        departures = []
        for member_id in list(self._absent):
            member = self._driver.machine.roster.others.get(member_id)
            if member is not None and member.status.phase in GONE_PHASES:
                was_lost = member.status.phase == TeamPhase.LOST
                name = limits.clip(str(member), limits.NAME_CHARS)
                departures.append(Departure(member=name, step=self._absent.pop(member_id), was_lost=was_lost))
        return departures

    def _request_history(self, leader: MemberInfo) -> None:
        self._asked_for = self._run_id
        service = _service_of(leader.beat.id)
        reply = self._driver.session.calls.submit(leader.who.peer, service, b"", HISTORY_TIMEOUT_S)
        reply.add_done_callback(self._receive_history)

    def _receive_history(self, reply: Future[bytes]) -> None:
        try:
            progress.record_history(JobMetrics.model_validate_json(reply.result()))
        except (FrogError, ValidationError):
            self._asked_for = ""  # the leader of the next view is asked


def _service_of(member_id: str) -> str:
    return f"team-history-{member_id}"


def _answer(caller: str, body: bytes) -> bytes:
    return (progress.history() or JobMetrics()).model_dump_json().encode()
