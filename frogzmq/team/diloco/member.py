"""Runs DiLoCo's exchanges on a background thread, as the steps of a team member."""

from __future__ import annotations

import atexit
import threading

from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.algorithms.report import Report
from frogzmq.client.progress import progress
from frogzmq.errors import FrogError
from frogzmq.team.diloco.exchange import DiLoCoExchange, Recovery, heartbeat_fields, outcome_bytes
from frogzmq.team.member import Crew, TeamMember, TeamSettings
from frogzmq.team.session import FORMING_S
from frogzmq.team.state.content import Content


class DiLoCoMember(TeamMember):
    """Connects a ``DiLoCoExchange``, which documents the arguments, to the team's membership protocol."""

    def __init__(
        self,
        state: OuterState,
        settings: TeamSettings,
        report: Report,
        *,
        data: str = "its own data",
        batches: int | None = None,
        rank: int | None = None,
        recovery: Recovery | None = None,
    ) -> None:
        super().__init__(state, data, f"{batches} batches", settings)
        self._batches = batches
        self.exchange = DiLoCoExchange(
            state, report, timeout_s=settings.timeout_s, batches=batches, rank=rank, recovery=recovery
        )
        self._thread = threading.Thread(target=self._run, name="frogzmq-diloco", daemon=True)

    def start(self) -> None:
        """Join the team and start the exchange thread."""
        self._enter()
        self._thread.start()
        atexit.register(self.stop)  # No thread may be inside torch when the interpreter shuts down.

    def stop(self) -> None:
        """Leave the team, and wait for the exchange thread."""
        atexit.unregister(self.stop)
        if self._thread.is_alive():
            if not self.exchange.streaming.has_ended:
                self._session.close(True, "it exited its training loop")
            self._thread.join(FORMING_S)

    def step(self) -> bool:
        """Count one inner step, and return whether this call changed the model's parameters."""
        changed = self.exchange.step()
        total = self._batches
        done = self.finished if total else self.exchange.streaming.steps
        progress.record_step(self._session.control, self._session.job, done, done / total if total else 0.0)
        return changed

    @property
    def finished(self) -> int:
        """The number of batches that all members have trained on, as far as this member knows."""
        return self.exchange.finished_batches(lambda: self.position)

    @property
    def _over(self) -> bool:
        return self.exchange.is_over(self.position)

    def _run(self) -> None:
        failure = None
        try:
            with self._taking_part():
                while self._settle():
                    if self._replay:
                        self._commit(self._replay.popleft())
                    elif self._crew is not None and not self._try_exchange(self._crew):
                        self._leave_view()
        except BaseException as error:  # The training thread raises it.
            failure = error
        self.exchange.streaming.end(failure)

    def _try_exchange(self, crew: Crew) -> bool:
        """Run one exchange in the current view. Returns False if the view must be left."""
        try:
            outcome = self.exchange.run(
                crew.group,
                crew.view.id,
                [member.beat.id for member in crew.view.mates],
                [str(member) for member in crew.view.mates],
                self.position,
                first_in_view=bool(crew.held),
                keep_waiting=self._view_holds,
            )
        except FrogError as error:
            self._survive(error)
            return False
        if outcome is None:
            return False
        crew.held = []
        self.leads = crew.group.rank == 0
        self.shares = self.exchange.shares
        self._exchange_s = self.exchange.duration_s
        self._commit(outcome)
        return True

    def _commit(self, outcome: Content) -> None:
        member_id = self._session.id
        fields = heartbeat_fields(outcome, member_id) | {"speed": self.exchange.streaming.speed}
        self._donor.changes(outcome, outcome_bytes(outcome))
        self._trouble = ""
        self.exchange.apply(outcome, member_id, lambda: self._move(outcome.position, **fields))
