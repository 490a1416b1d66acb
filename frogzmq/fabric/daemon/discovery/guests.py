"""Authorizes *guests*: machines that may connect only while a local process needs them.

A process either lists its job's partners (``AdmitMachines``), or has the peer find trusted machines with a
reusable invitation (``Enroll``). Guests are never saved, and never introduced to other machines.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field
from functools import partial
from itertools import count

from frogzmq.fabric.core.connections.authorization import Grantor, Source
from frogzmq.fabric.core.connections.partners import GRACE_S
from frogzmq.fabric.daemon.discovery.enrollment import Enrollment
from frogzmq.fabric.daemon.ranks.server import RankConnection, RequestHandlers
from frogzmq.fabric.daemon.transport.network import PeerNetwork
from frogzmq.fabric.keys.keys import is_genuine
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.jobs import JobNote
from frogzmq.fabric.wire.messages.pairing import AdmitMachines, Enroll

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
MAX_NOTES = 16  # remembered per admission, so that they are not repeated


@dataclass
class _Admission:
    """One set of guests, and the connections of the processes that need it. None is the peer itself."""

    grantor: Grantor
    holders: set[RankConnection | None] = field(default_factory=set)
    ends_at: float = math.inf
    enrollment: Enrollment | None = None
    notes: list[str] = field(default_factory=list)


class Guests:
    """A ``PeriodicTask`` that runs the enrollments, and ends the admissions that no process needs."""

    def __init__(self, network: PeerNetwork) -> None:
        self.deadline = math.inf
        self._network = network
        self._driver = network.driver
        self._admissions: dict[tuple[str, int], _Admission] = {}  # by the request, as JSON, and pid
        self._numbers = count()
        self.requests: RequestHandlers = {AdmitMachines: self._admit, Enroll: self.enroll}

    def _hold(
        self, conn: RankConnection | None, request: AdmitMachines | Enroll, source: Source, pid: int = 0
    ) -> _Admission:
        new = _Admission(Grantor(source, next(self._numbers), pid))
        admission = self._admissions.setdefault((request.model_dump_json(), pid), new)
        admission.holders.add(conn)
        admission.ends_at = math.inf
        self.deadline = self._driver.clock()
        return admission

    def _admit(self, conn: RankConnection, request: AdmitMachines) -> None:
        core, now = self._driver.core, self._driver.clock()
        admission = self._hold(conn, request, Source.LAUNCHER, conn.pid)
        machines = [who for who in request.machines if is_genuine(who) and who.peer != core.id]
        self._driver.execute(core.authorize(admission.grantor, {who.peer: who.key for who in machines}, now))
        for who in machines:
            self._driver.execute(core.connect(who, now, for_job=True))

    def enroll(self, conn: RankConnection | None, request: Enroll) -> None:
        """Enroll while ``conn`` is open, or permanently if it is None."""
        admission = self._hold(conn, request, Source.INVITATION)
        if admission.enrollment is None:
            report = partial(self._report, admission)
            admission.enrollment = Enrollment(self._network, request, admission.grantor, report)
        admission.notes.clear()  # the new process has not seen them

    def _report(self, admission: _Admission, text: str) -> None:
        if text in admission.notes:
            return
        admission.notes = [*admission.notes[1 - MAX_NOTES :], text]
        log.warning("%s", text)
        for conn in filter(None, admission.holders):
            conn.send_json(JobNote(text=limits.clip(text)))

    def on_disconnect(self, conn: RankConnection) -> None:
        for admission in self._admissions.values():
            admission.holders.discard(conn)
            if not admission.holders:
                admission.ends_at = min(admission.ends_at, self._driver.clock() + GRACE_S)

    def run(self, now: float) -> None:
        for request, admission in list(self._admissions.items()):
            if now >= admission.ends_at:
                del self._admissions[request]
                if admission.enrollment is not None:
                    admission.enrollment.close()
                self._driver.execute(self._driver.core.authorize(admission.grantor, {}, now))
            elif admission.enrollment is not None:
                admission.enrollment.run(now)
        self.deadline = now + POLL_INTERVAL_S if self._admissions else math.inf

    def close(self) -> None:
        for admission in self._admissions.values():
            if admission.enrollment is not None:
                admission.enrollment.close()
