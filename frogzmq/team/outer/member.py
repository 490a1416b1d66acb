"""The thread that exchanges: a team's member whose state is the anchor, and whose step is one fragment.

It answers whatever the training thread does, so a slow machine holds up no exchange. A step has three parts:

1. Each member tells all others, once, that it is due, or that it has heard so from a quorum.
2. All gather reports. From these each works out the same: who counts, and who trains which batches.
3. Who counts gives its fragment; all get the mean, and move the anchor.

A step that somebody *asks* for, to get batches, ends after the second part.
"""

from __future__ import annotations

import atexit
import math
import threading
import time
from typing import Any

import numpy as np

from frogzmq.algorithms.all_reduce import GroupTransport
from frogzmq.algorithms.buffers import share_buffers
from frogzmq.client.group import GroupHandle
from frogzmq.client.progress import progress
from frogzmq.errors import FrogError
from frogzmq.hooks import Report
from frogzmq.team import schedule
from frogzmq.team.member import Crew, TeamMember, TeamSettings
from frogzmq.team.outer import rules
from frogzmq.team.outer.learner import Learner
from frogzmq.team.outer.state import OuterState
from frogzmq.team.schedule import Spans, count, first, without
from frogzmq.team.session import FORMING_S, LOOK_S
from frogzmq.team.state.content import Content
from frogzmq.types import Descriptor, OpKind, ReduceOp
from frogzmq.wire.team import LEASE_SPANS, REPORT_BYTES, UNBOUNDED_END, OuterReport, Readiness

NOTICE_TAG = 2
QUIET_S = 10.0  # a member asks for a step after so long without one: no group runs into its timeout
LEASE_S = 30.0  # its batches last so long beyond the next exchanges, through another member's silence
# how long an exchange waits for who is in the middle of a step
GRACE_STEPS = 2.0
LEAST_GRACE_S = 0.02


class OuterMember(TeamMember):
    """``batches``: how many the team has to train; None: each rank (``place``) has a loop of its own."""

    def __init__(
        self,
        state: OuterState,
        settings: TeamSettings,
        report: Report,
        *,
        data: str = "its own data",
        batches: int | None = None,
        place: int = -1,
    ) -> None:
        super().__init__(state, data, f"{batches} batches", settings)
        self._outer = state
        self._report = report
        self._batches = batches
        self._place = place
        in_step = batches is None and state.settings.quorum is None
        self.learner = Learner(state, in_step=in_step, timeout_s=settings.timeout_s)
        self._speeds: list[float] = []
        self._thread = threading.Thread(target=self._run, name="frogzmq-diloco", daemon=True)

    def start(self) -> None:
        self._enter()
        self._thread.start()
        atexit.register(self.stop)  # no thread is to be inside torch when the interpreter ends

    def stop(self) -> None:
        atexit.unregister(self.stop)
        if self._thread.is_alive():
            if not self.learner.ended:
                self._session.close(True, "it exited its training loop")
            self._thread.join(FORMING_S)

    def step(self) -> bool:
        """For the training thread: an inner step is over."""
        moved = self.learner.step()
        total = self._batches
        done = self.finished if total else self.learner.steps
        progress.record_step(self._session.control, self._session.job, done, done / total if total else 0.0)
        return moved

    @property
    def finished(self) -> int:
        """Batches that all members have trained, as far as this one knows."""
        with self._outer.lock:
            return (self._batches or 0) - count(without(self._left(self.position.pool), self.learner.done))

    def _run(self) -> None:
        learner = self.learner
        failure = None
        try:
            with self._taking_part():
                while self._settle():
                    if self._replay:
                        self._commit(self._replay.popleft())
                    elif self._crew is not None and not self._exchange(self._crew):
                        self._leave_view()
        except BaseException as error:  # the training thread raises it
            failure = error
        with self._outer.lock:
            learner.ended = True
            learner.failure = failure
            self._outer.lock.notify_all()

    def _left(self, pool: Spans) -> Spans:
        return without(pool, [(self._batches or 0, UNBOUNDED_END)])

    @property
    def _over(self) -> bool:
        return self._outer.closed >= len(self._outer.fragments) and not self._left(self.position.pool)

    def _quorum(self, size: int) -> int:
        return size if self.learner.in_step else min(self._outer.settings.quorum or 1, size)

    # --------------------------------------------------------------------------------- a step
    def _exchange(self, crew: Crew) -> bool:
        """Try a step in the present view."""
        crew.group.blocks_training = False
        try:
            said = self._notices(crew)
            if said is None:
                return False
            reports = _gather(crew.group, self._own_report(crew, said))
            outcome = self._outcome(crew, reports)
        except FrogError as error:
            self._survive(error)
            return False
        crew.held = []
        self.leads = crew.group.rank == 0
        self._speeds = [report.speed for report in reports]
        late = [m for m, r in zip(crew.view.mates, reports, strict=True) if r.readiness == Readiness.TRAINING]
        self.learner.awaited = ", ".join(map(str, late)) or "the other members"
        if outcome.value["rows"] is not None:
            self.shares = {str(m): r.steps for m, r in zip(crew.view.mates, reports, strict=True)}
            missing = [r.place if r.place >= 0 else n for n, r in enumerate(reports) if not r.steps]
            self._report.add(len(reports) - len(missing), len(missing), tuple(sorted(missing)))
        self._commit(outcome)
        return True

    def _readiness(self) -> Readiness:
        learner = self.learner
        with self._outer.lock:
            learner.asked = self._outer.next
            if learner.asked.due:
                return Readiness.DUE
            return Readiness.IDLE if learner.idle and not learner.held else Readiness.TRAINING

    def _notices(self, crew: Crew) -> list[Readiness] | None:
        """What all members say, when all have; None: the view is to be left."""
        group = crew.group
        news = self.learner.news
        said = np.zeros(group.size, np.uint8)
        others = [rank for rank in range(group.size) if rank != group.rank]
        coming = [group.messages.receive(n, NOTICE_TAG, "uint8", [said[n : n + 1]]) for n in others]
        for message in coming:
            message.add_done_callback(lambda _: news.set())
        ask_at = 0.0 if crew.held else time.monotonic() + min(QUIET_S, self._settings.timeout_s / 4)
        while self._view_holds():
            news.clear()
            if not said[group.rank]:
                said[group.rank] = self._notice(list(map(Readiness, said.tolist())), ask_at)
                for rank in others if said[group.rank] else ():
                    group.messages.send(rank, NOTICE_TAG, "uint8", said[group.rank : group.rank + 1])
            if said.all():
                return list(map(Readiness, said.tolist()))
            for message in coming:
                if message.error is not None:
                    raise message.error
            news.wait(LOOK_S)
        return None

    def _notice(self, said: list[Readiness], ask_at: float) -> Readiness:
        mine = self._readiness()
        if time.monotonic() >= ask_at or (self.learner.idle and self.learner.done):
            return Readiness.REQUESTS_REPORTS
        closes = (
            Readiness.REQUESTS_REPORTS in said
            or rules.has_quorum(said, self._quorum(len(said)))
            or self._ends(said)
        )
        return Readiness.REQUESTS_REPORTS if closes and mine == Readiness.TRAINING else mine

    def _ends(self, said: list[Readiness]) -> bool:
        """Of ranks with loops of their own: whether enough of them have finished."""
        enough = said.count(Readiness.IDLE) >= self._quorum(len(said))
        return self._batches is None and (enough or self._outer.closed > 0)

    def _own_report(self, crew: Crew, said: list[Readiness]) -> OuterReport:
        learner = self.learner
        fragment = self._outer.next
        size = crew.group.size
        pace = sorted(self._speeds, reverse=True)[: self._quorum(size)][-1:]
        with self._outer.lock:
            speed = max(learner.speed, *pace, 0.0)
            grace_s = min(max(GRACE_STEPS / speed if speed else 0.0, LEAST_GRACE_S), QUIET_S)
            learner.slow = 0 < learner.speed * grace_s < 1
            closes = rules.has_quorum(said, self._quorum(size)) or self._ends(said)
            if closes and not (learner.in_step or learner.slow or fragment.taken):
                learner.called = True
                self._outer.lock.wait_for(
                    lambda: learner.idle or (fragment.given and fragment.given_at + 1 >= learner.steps),
                    grace_s,
                )
            # A training thread that rests gives at once.
            self._outer.lock.wait_for(lambda: not learner.idle or fragment.taken or fragment.free, QUIET_S)
            learner.called = False
            fragment.taken = fragment.given > 0
            wants = self._wanted(size)
            learner.held = first(learner.held, wants)
            return OuterReport(
                place=self._place,
                readiness=self._readiness(),
                steps=fragment.given,
                speed=learner.speed,
                done=learner.done[:LEASE_SPANS],
                held=rules.joined(learner.current + learner.held),
                wants=wants,
            )

    def _wanted(self, size: int) -> int:
        """Enough batches that it never waits, and no more than its part of what is left."""
        speed = self.learner.speed
        every = self._outer.settings.every
        known = speed and len(self._speeds) == size and all(self._speeds)
        part = min(speed / sum(self._speeds), 1.0) if known else 1 / size
        ahead = 2 * every + speed * (LEASE_S + 3 * self._exchange_s)
        return math.ceil(min(ahead, part * count(self._left(self.position.pool))))

    def _outcome(self, crew: Crew, reports: list[OuterReport]) -> Content:
        group = crew.group
        fragment = self._outer.next
        ids = [mate.beat.id for mate in crew.view.mates]
        after = schedule.advance(self.position, crew.view.id, [each.done for each in reports], UNBOUNDED_END)
        said = [each.readiness for each in reports]
        left = self._left(after.pool)
        last = self._ends(said) if self._batches is None else not left
        moves = last or rules.has_quorum(said, self._quorum(group.size))
        order = sorted(range(group.size), key=lambda rank: reports[rank].place)
        steps = {rank: reports[rank].steps for rank in order if moves and reports[rank].steps}
        value: dict[str, Any] = {
            "last": last,
            "rows": None,
            "buffers": {},
            "steps": {ids[n]: each for n, each in steps.items()},
            "leases": dict(zip(ids, rules.lease(left, reports), strict=True)),
        }
        if steps:
            self._schedule_next()
            began = time.monotonic()
            rows = fragment.rounded() if group.rank in steps else None
            weights = {rank: each / sum(steps.values()) for rank, each in steps.items()}
            value["rows"] = fragment.sum.run(GroupTransport(group), rows, weights)
            if fragment is self._outer.fragments[0]:
                root = max(steps, key=steps.__getitem__)
                value["buffers"] = share_buffers(
                    group, self.learner.buffers, root, lambda *op: group.post(*op).wait()
                )
            self._exchange_s = time.monotonic() - began
        return Content(after, value)

    def _schedule_next(self) -> None:
        learner = self.learner
        apart = self._outer.settings.every / self._outer.settings.fragments
        with self._outer.lock:
            on_time = 0 <= learner.steps - learner.due_at < apart
            learner.asked = None
            learner.due_at = (learner.due_at if on_time else learner.steps) + apart

    def _commit(self, outcome: Content) -> None:
        state = self._outer
        learner = self.learner
        fragment = self._outer.next
        me = self._session.id
        rows, last, steps, leases = (outcome.value[key] for key in ("rows", "last", "steps", "leases"))
        self._donor.changes(outcome, 0 if rows is None else rows.nbytes)
        if rows is not None:
            with state.lock:
                learner.asked = None
                fragment.taken = True
            fragment.move(rows, counted=me in steps, last=last)
            self._session.update(share=steps.get(me, 0))
        with state.lock:
            if rows is None:
                fragment.put_back()
            else:
                fragment.moved("mix" if me in steps else "shift")
            state.turn += last or rows is not None
            state.closed = state.closed + 1 if last else 0
            state.buffers = outcome.value["buffers"] or state.buffers
            learner.done = rules.within(learner.done, outcome.position.pool)
            learner.held = without(leases.get(me, []), learner.done + learner.current)
            view = outcome.position.views[-1][0]
            self._trouble = ""
            self._move(outcome.position, last_view=view, size=len(leases), speed=learner.speed)
            state.lock.notify_all()


def _gather(group: GroupHandle, report: OuterReport) -> list[OuterReport]:
    mine = np.frombuffer(report.model_dump_json().encode().ljust(REPORT_BYTES), np.uint8)
    rows = np.empty((group.size, REPORT_BYTES), np.uint8)
    group.post(Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", mine.shape), mine, [rows.ravel()]).wait()
    return [OuterReport.model_validate_json(row.tobytes()) for row in rows]
