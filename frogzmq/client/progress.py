"""How this process's training goes: for its peer, which shows it, and for ``frogzmq.stats()``."""

from __future__ import annotations

import time
from collections import deque
from contextlib import suppress
from typing import Any

from frogzmq.client.connection import PeerSession, PendingReply
from frogzmq.errors import FrogError
from frogzmq.wire import local

TELL_S = 1.0  # the peer is told, and asked, no more often
MARKS = 6  # a rate is of so many tellings
ANSWER_S = 0.02  # what the peer says later is taken by a later call
COUNTERS = ("ops_done", "ops_failed", "repairs_asked")
OF_PEER = (
    *COUNTERS,
    "machines",
    "sent_bytes",
    "received_bytes",
    "sent_bytes_per_s",
    "received_bytes_per_s",
    "rtt_max_s",
)


class TrainingProgress:
    """``client``: by which the peer is asked. ``waited_s``: spent in waiting for others."""

    def __init__(self) -> None:
        self.client: PeerSession | None = None
        self.waited_s = 0.0
        self._job: str | None = None
        self._steps = 0
        self._done = 0.0
        self._began = 0.0
        self._marks: deque[tuple[float, int, float, float]] = deque(maxlen=MARKS)
        self._of_peer = dict.fromkeys(OF_PEER, 0.0)
        self._asked: tuple[PeerSession, PendingReply] | None = None
        self._ask_at = 0.0

    def joined(self, client: PeerSession) -> None:
        if self.client is None or self.client.forked or self.client.connection.lost is not None:
            # and another training begins
            self.client = client
            self._job = None

    def stepped(self, client: PeerSession, job: str, steps: int | None = None, done: float = 0.0) -> None:
        """One more step, or ``steps`` in all; ``done``: which part of the training, where that is known."""
        now = time.monotonic()
        if job != self._job:
            self._job = job
            self._steps = 0
            self._began = now
            self._marks.clear()
        self._steps = self._steps + 1 if steps is None else steps
        self._done = done
        if not self._marks or now >= self._marks[-1][0] + TELL_S:
            self._marks.append((now, self._steps, done, self.waited_s))
            client.say(local.Stepped(steps=self._steps, **self._rates(now)))

    def _rates(self, now: float) -> dict[str, float]:
        if not self._marks:
            return dict.fromkeys(("elapsed_s", "steps_per_s", "left_s", "waiting_share"), 0.0)
        then, steps, done, waited_s = self._marks[0]
        span = max(now - then, 1e-6)
        gained = self._done - done
        return {
            "elapsed_s": now - self._began,
            "steps_per_s": max(self._steps - steps, 0) / span,
            "left_s": min(max(1 - self._done, 0) * span / gained, 1e9) if gained > 0 else 0.0,
            "waiting_share": min((self.waited_s - waited_s) / span, 1.0),
        }

    def numbers(self) -> dict[str, float]:
        now = time.monotonic()
        client = self.client
        if client is not None and not client.forked and not client.departed:
            with suppress(FrogError):  # the training will tell
                self._ask_peer(client, now)
        return {"steps": self._steps, **self._rates(now), "waited_s": self.waited_s, **self._of_peer}

    def _ask_peer(self, client: PeerSession, now: float) -> None:
        waits = self._asked is not None and self._asked[0] is client
        if waits:
            client.connection.pump()
            self._take_answer()
        if now >= self._ask_at and not (waits and self._asked):
            self._ask_at = now + TELL_S
            self._asked = (client, client.request(local.Peek()))
            client.connection.wait_for(self._asked[1], now + ANSWER_S)
            self._take_answer()

    def _take_answer(self) -> None:
        if self._asked is not None and isinstance(snapshot := self._asked[1].value, dict):
            self._of_peer = _numbers_of(snapshot)
            self._asked = None


def _numbers_of(snapshot: dict[str, Any]) -> dict[str, float]:
    counters = snapshot["counters"]
    links = [row for row in snapshot["peers"] if row["state"] == "up"]
    return {
        **{name: counters[name] for name in COUNTERS},
        "machines": 1 + len(links),
        **snapshot["traffic"],
        "rtt_max_s": max((row["rtt_s"] or 0.0 for row in links), default=0.0),
    }


progress = TrainingProgress()


def stats() -> dict[str, float]:
    """Numbers for wandb, TensorBoard or a print, always under the same keys (docs/LOOKING_INSIDE.md).

    It may be called at any time and on any rank alone. The peer is asked once a second at most.
    """
    return {f"frogzmq/{name}": value for name, value in progress.numbers().items()}
