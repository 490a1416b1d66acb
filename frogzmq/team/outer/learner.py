"""The training thread's part: between two inner steps it mixes in what has come and gives what is due."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from statistics import fmean

from frogzmq.client.progress import progress
from frogzmq.errors import DeadlineExceeded
from frogzmq.team.outer.rules import joined
from frogzmq.team.outer.state import Fragment, OuterState
from frogzmq.team.schedule import Spans, first, without

TIMED_STEPS = 5


class Learner:
    """Shared with the thread that exchanges, under ``state.lock``; ``news`` wakes that one.

    ``in_step``: all members give at the same inner steps, and wait for each other. Else it gives when it is
    ``due_at`` or ``called``, and waits for nobody.
    """

    def __init__(self, state: OuterState, *, in_step: bool, timeout_s: float) -> None:
        self._state = state
        self.in_step = in_step
        self._timeout_s = timeout_s
        self.news = threading.Event()
        self.steps = self._turn = 0
        self.due_at = state.settings.every / state.settings.fragments
        self.asked: Fragment | None = None  # of the exchange that is open
        self.called = False  # ... which closes
        self.slow = False  # no exchange waits for a step as long as its own, so it gives after each
        self.idle = self.ended = False  # it has nothing to train; there are no more exchanges
        self.failure: BaseException | None = None
        self.awaited = "the other members"
        self.buffers = state.buffers
        self.held: Spans = []  # batches that it may train, the one that it trains, those not told of yet
        self.current: Spans = []
        self.done: Spans = []
        self._times: deque[float] = deque(maxlen=TIMED_STEPS)
        self._began = time.monotonic()
        self._moved = False

    @property
    def speed(self) -> float:
        """Inner steps per second; 0: not known."""
        return 1 / max(fmean(self._times), 1e-6) if self._times else 0.0

    def step(self) -> bool:
        """An inner step is over. Whether parameters were moved."""
        with self._state.lock:
            self._times.append(time.monotonic() - self._began)
            self.steps = self.steps + 1
            self._moved = False
            self.idle = bool(self.current) and not self.held  # the last batch is told of with all fragments
            self.done = joined(self.done + self.current)
            self.current = []
            self._tend()
            if self.in_step:
                self._keep_step()
            self._began = time.monotonic()
            return self._moved

    def _keep_step(self) -> None:
        settings = self._state.settings
        fragments = self._state.fragments
        if self.steps >= settings.due_at(self._turn):
            fragment = fragments[self._turn % len(fragments)]
            self.wait(lambda: fragment.free and not fragment.due)
            self._give(fragment)
            fragment.due = True
            self._turn = self._turn + 1
        if settings.delay is not None:
            self.wait(lambda: not any(each.due and self._is_ripe(each) for each in fragments))

    def next_batch(self) -> int | None:
        """The number of a batch that nobody else trains; None: the training is over."""
        with self._state.lock:
            self._rest(lambda: bool(self.held) or self.ended)
            self.current = first(self.held, 1)
            self.held = without(self.held, self.current)
            self._began = time.monotonic()
            return None if self.ended else self.current[0][0]

    def finish(self) -> int:
        """Wait for the last exchanges and take their outcome; how many inner steps came too late for them."""
        with self._state.lock:
            self._rest(lambda: self.ended)
            dropped = self.steps - max(each.counted_at for each in self._state.fragments)
            self._state.replace()
            for fragment in self._state.fragments:
                fragment.land(0)
            self._state.land_others()
            return dropped

    def _rest(self, until: Callable[[], bool]) -> None:
        if not until():
            self.idle = True
            self.news.set()
        self.wait(until)
        self.idle = False

    def wait(self, until: Callable[[], bool], timeout_s: float | None = None) -> None:
        timeout_s = timeout_s or self._timeout_s
        deadline = time.monotonic() + timeout_s
        with self._state.lock:
            self._tend()
            while not until():
                began = time.monotonic()
                if began >= deadline:
                    raise DeadlineExceeded(
                        f"DiLoCo: Timed out after waiting {timeout_s:g} s for {self.awaited} at inner step "
                        f"{self.steps}. All members must either keep taking steps or finish."
                    )
                self._state.lock.wait(deadline - began)
                progress.waited_s += time.monotonic() - began
                self._tend()

    def _tend(self) -> None:
        if self.failure is not None:
            raise self.failure
        if self.ended:
            return
        if self._state.replaced:
            self._state.land_others()
        for fragment in self._state.fragments:
            if fragment.lands and not fragment.taken and self._is_ripe(fragment):
                fragment.land(self.steps)
                self._moved = True
                self._state.lock.notify_all()
            if fragment.free and fragment.given_at < self.steps and self._is_wanted(fragment):
                self._give(fragment)
                fragment.due = not self.in_step and fragment is self.asked and self.steps >= self.due_at

    def _is_ripe(self, fragment: Fragment) -> bool:
        return self.idle or self.steps >= fragment.given_at + (self._state.settings.delay or 0)

    def _is_wanted(self, fragment: Fragment) -> bool:
        if self.in_step:
            return self.idle and not fragment.due
        due = self.steps >= self.due_at and not fragment.due
        return self.idle or self.slow or (fragment is self.asked and (due or self.called))

    def _give(self, fragment: Fragment) -> None:
        fragment.give(self.steps)
        if fragment is self._state.fragments[0]:
            self.buffers = self._state.copy_buffers()
        self._state.lock.notify_all()
        self.news.set()
