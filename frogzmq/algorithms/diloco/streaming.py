"""Streaming DiLoCo: training continues while another thread exchanges one fragment at a time.

Between two inner steps, the training thread applies the results that have arrived and takes the snapshots
that are needed. ``frogzmq.team.diloco.exchange`` runs on the exchange thread.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from statistics import fmean

from torch import Tensor

from frogzmq.algorithms.diloco.fragment import Fragment, Update
from frogzmq.algorithms.diloco.non_finite import became_non_finite
from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.algorithms.speed import SpeedSource
from frogzmq.devices.handoff import Handoff
from frogzmq.errors import DeadlineExceeded
from frogzmq.fabric.client.progress import progress

logger = logging.getLogger(__name__)

TIMED_STEPS = 5  # inner steps over which the speed is averaged
# An exchange waits for a member that is in the middle of a step for this many steps, within these bounds.
GRACE_STEPS = 2.0
MIN_GRACE_S = 0.02
MAX_GRACE_S = 10.0
# Non-finite parameters are an error once they have occurred this often without a contribution in between.
NON_FINITE_LIMIT = 3


class Activity(Enum):
    """What the training thread is doing.

    ================  ========  ===============  ===================================================
    From              To        Thread           When
    ================  ========  ===============  ===================================================
    TRAINING          IDLE      training thread  It has no further batch, or has called ``finish``.
    IDLE              TRAINING  training thread  It has received another batch.
    TRAINING or IDLE  ENDED     exchange thread  Training is over, or the exchange thread has failed.
    ================  ========  ===============  ===================================================
    """

    TRAINING = auto()
    IDLE = auto()  # It applies updates and snapshots all fragments without delay.
    ENDED = auto()


class SnapshotPolicy(Enum):
    """When the training thread takes a snapshot. The exchange thread sets it in ``lock_next_fragment``."""

    WHEN_DUE = auto()  # of the requested fragment, once enough inner steps have passed
    NOW = auto()  # of the requested fragment, after the current step, because its exchange is starting
    EVERY_STEP = auto()  # of all fragments, because this member is too slow for an exchange to wait for it


class StreamingDiLoCo:
    """One member's side of streaming DiLoCo, from the first inner step to ``finish``.

    Args:
        state: The replicated state. Its lock also guards this object.
        lockstep: If true, all members take their snapshots at the same inner steps and wait for each other.
            Otherwise an exchange starts once a quorum is due, and training never waits for it.
        timeout_s: How long the training thread may wait.
        speed: Turns the duration of inner steps into this member's speed.
        on_reset: If given, non-finite parameters are reset to the anchor instead of causing an error. The
            training thread then calls this, with the lock held, with the number of inner steps since this
            member's last contribution or reset.

    Attributes:
        steps: The number of inner steps so far.
        buffers: The model's buffers as of the last snapshot of the first fragment.
        wakeup: Set when the exchange thread should check this member's readiness again.
        waiting_for: The members to name in a timeout error.
        handoff: Runs the jobs that use the state's frozen parameters, which stay on their device.
    """

    def __init__(
        self,
        state: OuterState,
        *,
        lockstep: bool,
        timeout_s: float,
        speed: SpeedSource,
        on_reset: Callable[[int], None] | None = None,
    ) -> None:
        self.state = state
        self.lockstep = lockstep
        self.timeout_s = timeout_s
        self.steps = 0
        self.buffers = state.buffers
        self.wakeup = threading.Event()
        self.waiting_for = "the other members"
        self.handoff = Handoff(state.read()["model"].values(), self._wake_training_thread)
        self._speed = speed
        self._on_reset = on_reset
        self._activity = Activity.TRAINING
        self._failure: BaseException | None = None
        self._policy = SnapshotPolicy.WHEN_DUE
        self._requested: Fragment | None = None  # the fragment that the exchange thread is waiting for
        self._due_step = state.settings.steps_per_exchange  # when that fragment is due, without lockstep
        self._lockstep_exchanges = 0  # how many exchanges have become due, with lockstep
        self._settled_step = 0  # the inner step of the last contribution or reset
        self._resets = 0  # since the last contribution
        self._step_durations: deque[float] = deque(maxlen=TIMED_STEPS)
        self._step_started = time.perf_counter()
        self._model_changed = False

    @property
    def speed(self) -> float:
        """Inner steps per second, or 0 before the first step."""
        return self._speed(1, fmean(self._step_durations)) if self._step_durations else 0.0

    @property
    def is_idle(self) -> bool:
        return self._activity is Activity.IDLE

    @property
    def has_ended(self) -> bool:
        return self._activity is Activity.ENDED

    def _wake_training_thread(self) -> None:
        with self.state.lock:
            self.state.lock.notify_all()

    def _set_activity(self, activity: Activity) -> None:
        if not self.has_ended:
            self._activity = activity

    # ------------------------------------------------------------------------- training thread
    def step(self, *, idle: bool = False) -> bool:
        """Count one inner step, and return whether this call changed the model's parameters.

        Args:
            idle: Whether there is no further batch to train on. All fragments are then snapshotted.
        """
        with self.state.lock:
            self._step_durations.append(time.perf_counter() - self._step_started)
            self.steps += 1
            self._model_changed = False
            self._set_activity(Activity.IDLE if idle else Activity.TRAINING)
            self._sync_fragments()
            if self.lockstep:
                self._keep_lockstep()
            self._step_started = time.perf_counter()
            return self._model_changed

    def skip_step(self, *, idle: bool) -> None:
        """Handle a batch without training. It adds no weight to this member's contribution."""
        with self.state.lock:
            self._set_activity(Activity.IDLE if idle else Activity.TRAINING)
            self._sync_fragments()
            self._step_started = time.perf_counter()

    def finish(self) -> int:
        """Wait for the final exchanges, and overwrite the model with their result.

        Returns:
            The number of inner steps that came too late to be included.
        """
        with self.state.lock:
            self.idle_until(lambda: self.has_ended)
            dropped = self.steps - max(fragment.merged_step for fragment in self.state.fragments)
            self.state.discard_local_progress()
            for fragment in self.state.fragments:
                fragment.apply_update(0)
            self.state.restore_untrained()
            return dropped

    def idle_until(self, condition: Callable[[], bool]) -> None:
        """Wait for ``condition``. Meanwhile, exchanges do not wait for this member's inner steps."""
        with self.state.lock:
            if not condition():
                self._set_activity(Activity.IDLE)
                self.wakeup.set()
            self.wait_until(condition)
            self._set_activity(Activity.TRAINING)
            self._step_started = time.perf_counter()

    def wait_until(self, condition: Callable[[], bool], timeout_s: float | None = None) -> None:
        """Apply updates and take snapshots until ``condition`` holds. It is evaluated with the lock held.

        Raises:
            DeadlineExceeded: After the timeout.
            BaseException: The error that ended the exchange thread, if any.
        """
        timeout_s = timeout_s or self.timeout_s
        deadline = time.monotonic() + timeout_s
        with self.state.lock:
            self._sync_fragments()
            while not condition():
                now = time.monotonic()
                if now >= deadline:
                    raise DeadlineExceeded(
                        f"DiLoCo: Timed out after waiting {timeout_s:g} s for {self.waiting_for} at inner "
                        f"step {self.steps}. All members must either keep taking steps or finish."
                    )
                self.state.lock.wait(deadline - now)
                progress.waited_s += time.monotonic() - now
                self._sync_fragments()

    def _keep_lockstep(self) -> None:
        """Snapshot the fragment that is due at this step, and wait for results whose delay has passed."""
        settings = self.state.settings
        fragments = self.state.fragments
        if self.steps >= settings.due_step(self._lockstep_exchanges):
            fragment = fragments[self._lockstep_exchanges % len(fragments)]
            self.wait_until(lambda: fragment.can_snapshot and not fragment.is_due)
            self._take_snapshot(fragment, due=True)
            self._lockstep_exchanges += 1
        if settings.delay is not None:
            self.wait_until(
                lambda: not any(other.is_due and self._delay_has_passed(other) for other in fragments)
            )

    def _sync_fragments(self) -> None:
        """Apply the updates that have arrived, and take the snapshots that are needed."""
        if self._failure is not None:
            raise self._failure
        if self.has_ended:
            return
        self.handoff.serve()
        if self.state.restore_pending:
            self.state.restore_untrained()
        for fragment in self.state.fragments:
            if fragment.update is not None and not fragment.is_locked and self._delay_has_passed(fragment):
                fragment.apply_update(self.steps)
                self._model_changed = True
                self.state.lock.notify_all()
            if (
                fragment.can_snapshot
                and fragment.snapshot_step < self.steps
                and self._needs_snapshot(fragment)
            ):
                self._take_snapshot(fragment, due=self._has_reached_due_step(fragment))

    def _delay_has_passed(self, fragment: Fragment) -> bool:
        return self.is_idle or self.steps >= fragment.snapshot_step + (self.state.settings.delay or 0)

    def _has_reached_due_step(self, fragment: Fragment) -> bool:
        return not self.lockstep and fragment is self._requested and self.steps >= self._due_step

    def _needs_snapshot(self, fragment: Fragment) -> bool:
        if self.lockstep:
            return self.is_idle and not fragment.is_due
        if self.is_idle or self._policy is SnapshotPolicy.EVERY_STEP:
            return True
        if self._policy is SnapshotPolicy.NOW:
            return fragment is self._requested
        return self._has_reached_due_step(fragment) and not fragment.is_due

    def _take_snapshot(self, fragment: Fragment, *, due: bool) -> None:
        fragment.take_snapshot(self.steps, due=due)
        # At the limit, the snapshot is kept, and the exchange thread raises an error instead of sending it.
        may_reset = self._on_reset is not None and self._resets + 1 < NON_FINITE_LIMIT
        if may_reset and not fragment.snapshot_is_finite():
            self._reset_model()
        elif fragment is self.state.fragments[0]:
            self.buffers = self._snapshot_buffers()
        self.state.lock.notify_all()
        self.wakeup.set()

    def _reset_model(self) -> None:
        """Discard all local progress that is not being exchanged already."""
        assert self._on_reset is not None
        for fragment in self.state.fragments:
            fragment.reset(self.steps)
        self.state.restore_untrained()
        suspect_steps = self.steps - self._settled_step
        self._settled_step = self.steps
        self._resets += 1
        self._model_changed = True
        self._on_reset(suspect_steps)

    def _snapshot_buffers(self) -> dict[str, Tensor]:
        """Copy the model's buffers. In a team, non-finite ones are first replaced by the team's.

        Buffers can become non-finite on their own, as when a ``GradScaler`` skips the optimizer step.
        """
        buffers = self.state.copy_buffers()
        if self._on_reset is None:
            return buffers
        restored = {
            name: shared
            for name, shared in self.state.buffers.items()
            if name in buffers and became_non_finite(buffers[name], shared)
        }
        if restored:
            self.state.write_to_model(restored)
            logger.warning(
                "DiLoCo: %d of this member's buffers, including %s, contained NaN or infinity. They were "
                "reset to the team's values.",
                len(restored),
                next(iter(restored)),
            )
        return buffers | restored

    # ------------------------------------------------------------------------- exchange thread
    def unlock_next_fragment(self) -> None:
        """Undo the lock of a failed exchange, so that its retry can include the inner steps since then."""
        with self.state.lock:
            self.state.next_fragment.unlock()
            self.state.lock.notify_all()

    def request_next_fragment(self) -> Fragment:
        """Ask the training thread to snapshot the next fragment when it is due, and return that fragment."""
        with self.state.lock:
            self._requested = self.state.next_fragment
            return self._requested

    def lock_next_fragment(self, *, starting: bool, quorum_speed: float) -> int:
        """Lock the next fragment if it has a snapshot, and return the number of inner steps in it.

        Args:
            starting: Whether the exchange is about to start. A member that is in the middle of an inner step
                then gets a grace period to complete it.
            quorum_speed: The inner steps per second of the slowest member that the quorum needs, or 0.
        """
        fragment = self.state.next_fragment
        with self.state.lock:
            speed = max(self.speed, quorum_speed)
            grace_s = min(max(GRACE_STEPS / speed if speed else 0.0, MIN_GRACE_S), MAX_GRACE_S)
            too_slow = 0 < self.speed * grace_s < 1
            policy = self._policy = SnapshotPolicy.EVERY_STEP if too_slow else SnapshotPolicy.WHEN_DUE
            if starting and not (self.lockstep or too_slow or fragment.is_locked):
                self._policy = SnapshotPolicy.NOW
                self.state.lock.wait_for(
                    lambda: (
                        self.is_idle or (fragment.unmerged_steps and fragment.snapshot_step + 1 >= self.steps)
                    ),
                    grace_s,
                )
            self.state.lock.wait_for(lambda: not self._awaits_idle_snapshot(fragment), MAX_GRACE_S)
            self._policy = policy
            if fragment.unmerged_steps:
                fragment.lock()
            return fragment.unmerged_steps

    def _awaits_idle_snapshot(self, fragment: Fragment) -> bool:
        """Return whether an idle training thread is about to update the fragment or to snapshot it."""
        if not self.is_idle or fragment.is_locked:
            return False
        outdated = fragment.snapshot_step < self.steps and self._needs_snapshot(fragment)
        return outdated or fragment.update is not None

    def schedule_next_exchange(self) -> None:
        """Set the inner step at which the following fragment is due. Call it when an exchange starts."""
        interval = self.state.settings.steps_per_exchange
        with self.state.lock:
            on_time = 0 <= self.steps - self._due_step < interval
            self._requested = None
            self._due_step = (self._due_step if on_time else self.steps) + interval

    def update_anchor(self, rows: Tensor, *, contributed: bool, final: bool) -> None:
        """Take the next fragment's outer step. Call it without the lock, so that training can continue."""
        fragment = self.state.next_fragment
        with self.state.lock:
            self._requested = None
            fragment.lock()
        fragment.update_anchor(rows, contributed=contributed, final=final)

    def complete_exchange(
        self, buffers: dict[str, Tensor], *, exchanged: bool, own_steps: int, final: bool
    ) -> None:
        """Return the fragment to the training thread, and advance to the next one if it is done.

        Args:
            buffers: The team's new buffers, or an empty dictionary if they were not exchanged.
            exchanged: Whether ``update_anchor`` was called.
            own_steps: The number of inner steps that this member contributed.
            final: Whether this was one of the exchanges that end the training run.
        """
        state = self.state
        fragment = state.next_fragment
        with state.lock:
            if own_steps:
                # The result of a failed attempt can still arrive after a newer snapshot was taken.
                fragment.snapshot_step = min(fragment.snapshot_step, fragment.merged_step + own_steps)
                if fragment.snapshot_step > self._settled_step:
                    self._settled_step = fragment.snapshot_step
                    self._resets = 0
            if exchanged:
                fragment.complete(Update.MIX if own_steps else Update.SHIFT)
            else:
                fragment.unlock()
            if exchanged or final:
                state.exchanges += 1
            state.final_exchanges = state.final_exchanges + 1 if final else 0
            state.buffers = buffers or state.buffers
            state.lock.notify_all()

    def end(self, failure: BaseException | None = None) -> None:
        """Tell the training thread that there are no further exchanges. It raises ``failure``, if given."""
        with self.state.lock:
            self._activity = Activity.ENDED
            self._failure = failure
            self.state.lock.notify_all()
