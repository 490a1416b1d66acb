"""The protocol by which the members of a view exchange one fragment.

It runs on its own thread, so a slow inner step on one member does not delay the others. It has three stages:

1. Each member sends one notice to all others: that it is due or idle, or that it wants to proceed, for
   example because a quorum is due.
2. The members all-gather their reports. Each derives from them who contributes, and the new batch leases.
3. The contributors' pseudo-gradients are averaged.

If a member only needs batches or wants to keep the group alive, the third stage is skipped. The result is an
*outcome*, which members that missed the exchange can fetch and replay.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np

from frogzmq.algorithms.all_reduce import GroupTransport, share_buffers
from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.algorithms.diloco.streaming import StreamingDiLoCo
from frogzmq.algorithms.report import Report
from frogzmq.algorithms.speed import SpeedSource, measured_speed
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.team import (
    LEASE_SPANS,
    REPORT_BYTES,
    UNBOUNDED_END,
    OuterReport,
    Position,
    Readiness,
)
from frogzmq.team import schedule
from frogzmq.team.diloco import rules
from frogzmq.team.diloco.leases import BatchLeases
from frogzmq.team.gather import all_gather
from frogzmq.team.protocol.events import View
from frogzmq.team.state.content import Content

NOTICE_TAG = 2
POLL_INTERVAL_S = 0.1
KEEPALIVE_S = 10.0  # A member requests reports after this long without any, so that no group times out.
LEASE_MARGIN_S = 30.0  # A lease outlasts the next exchanges by this long, in case a member stops responding.
BATCH_HISTORY = 4096  # the largest number of batches that are passed to `on_reset`


class DiLoCoExchange:
    """Runs one member's exchanges, and gives its training thread the batches that they lease.

    Args:
        state: The replicated state.
        report: Records the contributions to each exchange.
        timeout_s: How long the training thread may wait.
        speed: Turns the duration of inner steps into this member's speed.
        batches: The number of batches in the training run, or None if each rank of a process group has its
            own training loop.
        rank: This member's rank in that process group, which determines the order of summation.
        on_reset: If given, non-finite parameters are reset to the anchor instead of causing an error. The
            training thread then calls it between two inner steps, with ``OuterState.lock`` held. It gets the
            batches since the last contribution or reset, oldest first. They are not trained on again.

    Attributes:
        streaming: The algorithm.
        position: The position that matches the leases. The member's own runs slightly ahead.
        shares: Each member's inner steps in the last exchange of a fragment, keyed by display name.
        duration_s: How long that exchange's transfers took.
    """

    def __init__(
        self,
        state: OuterState,
        report: Report,
        *,
        timeout_s: float,
        speed: SpeedSource = measured_speed,
        batches: int | None = None,
        rank: int | None = None,
        on_reset: Callable[[list[int]], None] | None = None,
    ) -> None:
        self._state = state
        self._report = report
        self._uses_leases = batches is not None
        self._leases = BatchLeases(batches or 0)
        self._rank = rank
        self._recent_batches: deque[int] = deque(maxlen=BATCH_HISTORY)
        self._speeds: list[float] = []  # of all members, as of the last reports
        self.streaming = StreamingDiLoCo(
            state,
            lockstep=batches is None and state.settings.quorum is None,
            timeout_s=timeout_s,
            speed=speed,
            on_reset=(lambda steps: on_reset(self._latest_batches(steps))) if on_reset else None,
        )
        self.position = Position()
        self.shares: dict[str, int] = {}
        self.duration_s = 0.0

    # ------------------------------------------------------------------------------ any thread
    def request_stop(self) -> None:
        """Take no further batches. The run ends once this was called on all members and they are idle.

        The final exchanges then merge all completed inner steps, and untrained batches stay in the pool.
        """
        with self._state.lock:
            self._leases.stop()
        self.streaming.wakeup.set()

    def is_over(self, position: Position, *, stopping: bool = False) -> bool:
        """Return whether the run has ended at ``position``, which must be that of the current state.

        The state does not record a stop, so a run that resumes from it continues. ``stopping`` has the effect
        of ``request_stop`` without taking the lock.
        """
        merged_all = self._state.final_exchanges >= len(self._state.fragments)
        return merged_all and (stopping or self._leases.stopping or not self._leases.remaining(position.pool))

    def finished_batches(self) -> int:
        """Return how many batches all members have trained on, as far as this member knows."""
        with self._state.lock:
            return self._leases.count_finished(self.position.pool)

    # ------------------------------------------------------------------------- training thread
    def next_batch(self) -> int | None:
        """Wait for a leased batch and return its number, or None if the run has ended."""
        with self._state.lock:
            self.streaming.idle_until(lambda: bool(self._leases.queued) or self.streaming.has_ended)
            if self.streaming.has_ended:
                return None
            self._recent_batches.append(self._leases.start_batch())
            return self._recent_batches[-1]

    @property
    def queued_batches(self) -> schedule.Spans:
        """The batches that ``next_batch`` is likely to return next."""
        return self._leases.queued

    def step(self) -> bool:
        """Count one inner step, and return whether this call changed the model's parameters."""
        with self._state.lock:
            self._leases.finish_batch()
            return self.streaming.step(idle=self._is_out_of_batches)

    def skip_batch(self) -> None:
        """Consume the current batch without counting an inner step."""
        with self._state.lock:
            self._recent_batches.pop()
            self._leases.finish_batch()
            self.streaming.skip_step(idle=self._is_out_of_batches)

    @property
    def _is_out_of_batches(self) -> bool:
        # The run's last batch must not be reported before all fragments have a snapshot that includes it.
        return self._uses_leases and not self._leases.queued

    def _latest_batches(self, count: int) -> list[int]:
        return list(self._recent_batches)[-count:] if count else []

    # ------------------------------------------------------------------------- exchange thread
    def run(
        self,
        group: GroupHandle,
        view: View,
        position: Position,
        *,
        first_in_view: bool,
        keep_waiting: Callable[[], bool],
    ) -> Content | None:
        """Run one exchange. The replicated state does not change until ``apply`` is called.

        Args:
            group: The view's group.
            view: The members that take part.
            position: The position of the current state.
            first_in_view: Whether the view has not completed an exchange yet. It then starts immediately.
            keep_waiting: Polled until all members are ready. It returns False to abandon the exchange.

        Returns:
            The outcome, or None if the exchange was abandoned. The group must then be left.

        Raises:
            FrogError: If the group fails, in which case the exchange can be retried in another view, or if
                this member's parameters are not finite and it cannot recover.
        """
        group.blocks_training = False
        self.streaming.unlock_next_fragment()
        notices = self._exchange_notices(group, first_in_view, keep_waiting)
        if notices is None:
            return None
        own = self._own_report(notices, position).model_dump_json().encode()
        reports = [OuterReport.model_validate_json(row) for row in all_gather(group, own, REPORT_BYTES)]
        outcome = self._compute_outcome(group, view, position, reports)
        self._record(reports, view, exchanged=outcome.value["rows"] is not None)
        return outcome

    def apply(self, outcome: Content, member_id: str) -> None:
        """Apply the outcome that follows the current state. It comes from ``run``, or is being replayed."""
        value = outcome.value
        rows = value["rows"]
        own_steps = value["steps"].get(member_id, 0)
        if rows is not None:
            self.streaming.update_anchor(rows, contributed=own_steps > 0, final=value["last"])
        with self._state.lock:
            self.streaming.complete_exchange(
                value["buffers"], exchanged=rows is not None, own_steps=own_steps, final=value["last"]
            )
            self._leases.renew(value["leases"].get(member_id, []), outcome.position.pool)
            self.position = outcome.position  # the training thread must see it change with the leases

    def _quorum(self, size: int) -> int:
        return size if self.streaming.lockstep else min(self._state.settings.quorum or 1, size)

    def _enough_ranks_finished(self, readiness: list[Readiness]) -> bool:
        """Return whether a quorum of a process group's ranks has called ``finish``."""
        enough = readiness.count(Readiness.IDLE) >= self._quorum(len(readiness))
        return not self._uses_leases and (enough or self._state.final_exchanges > 0)

    def _is_starting(self, readiness: list[Readiness]) -> bool:
        quorum = self._quorum(len(readiness))
        return rules.has_quorum(readiness, quorum) or self._enough_ranks_finished(readiness)

    def _own_readiness(self) -> Readiness:
        with self._state.lock:
            if self.streaming.request_next_fragment().is_due:
                return Readiness.DUE
            idle = self.streaming.is_idle and not self._leases.queued
            return Readiness.IDLE if idle else Readiness.TRAINING

    # Stage 1
    def _exchange_notices(
        self, group: GroupHandle, first_in_view: bool, keep_waiting: Callable[[], bool]
    ) -> list[Readiness] | None:
        """Return all members' notices, or None if ``keep_waiting`` returns False first."""
        wakeup = self.streaming.wakeup
        notices = np.full(group.size, Readiness.TRAINING, np.uint8)  # TRAINING is never sent
        others = [rank for rank in range(group.size) if rank != group.rank]
        receives = [group.messages.receive(n, NOTICE_TAG, "uint8", [notices[n : n + 1]]) for n in others]
        for receive in receives:
            receive.add_done_callback(lambda _: wakeup.set())
        wait_s = 0.0 if first_in_view else min(KEEPALIVE_S, self.streaming.timeout_s / 4)
        request_at = time.monotonic() + wait_s
        own = Readiness.TRAINING
        while keep_waiting():
            wakeup.clear()
            if own == Readiness.TRAINING:
                own = self._own_notice(list(map(Readiness, notices.tolist())), request_at)
                notices[group.rank] = own
                if own != Readiness.TRAINING:
                    for rank in others:
                        group.messages.send(rank, NOTICE_TAG, "uint8", notices[group.rank : group.rank + 1])
            received = list(map(Readiness, notices.tolist()))
            if Readiness.TRAINING not in received:
                return received
            for receive in receives:
                if receive.error is not None:
                    raise receive.error
            wakeup.wait(POLL_INTERVAL_S)
        return None

    def _own_notice(self, notices: list[Readiness], request_at: float) -> Readiness:
        """Return the notice to send, or ``TRAINING`` if there is none yet."""
        own = self._own_readiness()
        if time.monotonic() >= request_at or (self.streaming.is_idle and self._leases.trained):
            return Readiness.REQUESTS_REPORTS
        others_proceed = Readiness.REQUESTS_REPORTS in notices or self._is_starting(notices)
        return Readiness.REQUESTS_REPORTS if others_proceed and own == Readiness.TRAINING else own

    # Stage 2
    def _own_report(self, notices: list[Readiness], position: Position) -> OuterReport:
        leases = self._leases
        size = len(notices)
        quorum_speed = min(sorted(self._speeds, reverse=True)[: self._quorum(size)], default=0.0)
        with self._state.lock:
            steps = self.streaming.lock_next_fragment(
                starting=self._is_starting(notices), quorum_speed=quorum_speed
            )
            wanted = self._wanted_batches(size, position)
            leases.queued = schedule.first(leases.queued, wanted)
            return OuterReport(
                rank=-1 if self._rank is None else self._rank,
                readiness=self._own_readiness(),
                steps=steps,
                speed=self.streaming.speed,
                done=leases.trained[:LEASE_SPANS],
                held=schedule.union(leases.current + leases.queued),
                wants=wanted,
                stopped=leases.stopping and self.streaming.is_idle and len(leases.trained) <= LEASE_SPANS,
            )

    def _wanted_batches(self, size: int, position: Position) -> int:
        """Return enough batches to never wait for more, but at most this member's share of the rest."""
        if self._leases.stopping:
            return 0
        speed = self.streaming.speed
        speeds_known = speed and len(self._speeds) == size and all(self._speeds)
        share = min(speed / sum(self._speeds), 1.0) if speeds_known else 1 / size
        enough = 2 * self._state.settings.every + speed * (LEASE_MARGIN_S + 3 * self.duration_s)
        return math.ceil(min(enough, share * schedule.count(self._leases.remaining(position.pool))))

    def _compute_outcome(
        self, group: GroupHandle, view: View, position: Position, reports: list[OuterReport]
    ) -> Content:
        member_ids = [member.beat.id for member in view.members]
        next_position = schedule.advance(
            position, view.id, [report.done for report in reports], UNBOUNDED_END
        )
        remaining = self._leases.remaining(next_position.pool)
        readiness = [report.readiness for report in reports]
        if self._uses_leases:
            final = not remaining or all(report.stopped for report in reports)
        else:
            final = self._enough_ranks_finished(readiness)
        starts = final or rules.has_quorum(readiness, self._quorum(group.size))
        sum_order = sorted(range(group.size), key=lambda rank: reports[rank].rank)
        steps = {rank: reports[rank].steps for rank in sum_order if starts and reports[rank].steps}
        # Members send outcomes to each other, so these keys are part of the protocol.
        value: dict[str, Any] = {
            "last": final,
            "rows": None,
            "buffers": {},
            "steps": {member_ids[rank]: count for rank, count in steps.items()},
            "leases": dict(zip(member_ids, rules.lease(remaining, reports), strict=True)),
        }
        if steps:
            value |= self._average_fragment(group, steps)
        return Content(next_position, value)

    # Stage 3
    def _average_fragment(self, group: GroupHandle, steps: dict[int, int]) -> dict[str, Any]:
        """All-reduce the pseudo-gradients, weighted by the inner ``steps`` of each contributing rank."""
        fragment = self._state.next_fragment
        self.streaming.schedule_next_exchange()
        started = time.perf_counter()
        own_rows = fragment.quantized_pseudo_gradient() if group.rank in steps else None
        weights = {rank: count / sum(steps.values()) for rank, count in steps.items()}
        rows = fragment.all_reduce.run(GroupTransport(group), own_rows, weights)
        buffers = {}
        if fragment is self._state.fragments[0]:
            root = max(steps, key=steps.__getitem__)
            buffers = share_buffers(group, self.streaming.buffers, root)()
        self.duration_s = time.perf_counter() - started
        return {"rows": rows, "buffers": buffers}

    def _record(self, reports: list[OuterReport], view: View, *, exchanged: bool) -> None:
        """Update the statistics after a successful exchange."""
        named = list(zip(map(str, view.members), reports, strict=True))
        self._speeds = [report.speed for report in reports]
        late = [name for name, report in named if report.readiness == Readiness.TRAINING]
        self.streaming.waiting_for = ", ".join(late) or "the other members"
        if exchanged:
            self.shares = {name: report.steps for name, report in named}
            missing = [r.rank if r.rank >= 0 else rank for rank, r in enumerate(reports) if not r.steps]
            self._report.add(len(reports) - len(missing), len(missing), tuple(sorted(missing)))
