"""What the parts of membership share: messages to send, notices for the driver, timers, and the pace."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from random import Random
from typing import Any, NamedTuple, TypeAlias

from frogzmq.types import PeerId
from frogzmq.wire.limits import DOUBT
from frogzmq.wire.messages import Control, Identity

# median round trips above which the pace is the internet's, and below a LAN's
FAR_S = 0.015
NEAR_S = 0.008


@dataclass(frozen=True, slots=True)
class Pace:
    """Times for one sort of network, in seconds."""

    name: str = "lan"
    probe_s: float = 1.4  # one watched member is asked in each such period
    answer_s: float = 0.25  # after this or four round trips it is asked again, then through others
    suspect_s: float = 2.6  # least time for a suspect to be heard after all
    patience: float = 3.0  # times as long where nobody confirms the suspicion
    rumour_s: float = 0.1  # news that arrive within this time travel together
    settle_s: float = 2.0  # lists that differ for this long are compared
    recall_s: float = 5.0  # all members together try one of the dead about this often
    recall_least_s: float = 15.0  # each of them no more often than this
    forget_s: float = 3600.0  # members that are gone for so long are forgotten
    forgive_s: float = 120.0  # half of a member's flapping is forgotten in this time
    hold_s: float = 5.0  # a flapping member is announced after this time, doubled for each flap beyond two
    hold_most_s: float = 120.0


LAN = Pace()
# Round trips of 300 ms and lost segments that TCP sends again after a second: three times as slow in all
# costs a third of the bytes, and a death is known in half a minute still.
WAN = replace(LAN, name="wan", probe_s=2.8, answer_s=1.0, suspect_s=6.0, rumour_s=0.2, settle_s=4.0)


def pace_for(rtt_s: float, now: Pace) -> Pace:
    return WAN if rtt_s > FAR_S else LAN if rtt_s < NEAR_S else now


class Arrived(NamedTuple):
    """A member lives and it is known how it is reached; again after each restart."""

    peer: PeerId
    who: Identity


class Departed(NamedTuple):
    peer: PeerId
    reason: str
    standing: int


class Doubted(NamedTuple):
    """This peer itself got no answer from a member, and said so to the others."""

    peer: PeerId
    why: str


Notice: TypeAlias = Arrived | Departed | Doubted


class Runtime:
    """One per member. ``out`` and ``notices`` are taken by the driver after every call."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.pace: Pace = LAN
        self.doubt = 0  # Lifeguard: how little this peer trusts itself; its waits are so many times longer
        self.out: list[tuple[PeerId, Control]] = []
        self.notices: list[Notice] = []
        self._timers: list[tuple[float, int, list[Any]]] = []
        self._count = 0

    def send(self, to: PeerId, message: Control) -> None:
        self.out.append((to, message))

    def judge(self, change: int) -> None:
        """Below 0: an answer came in time. Above: one that should have did not, or others doubt us."""
        self.doubt = max(0, min(DOUBT, self.doubt + change))

    def call_at(self, when: float, action: Callable[[Any, float], None], subject: Any = None) -> list[Any]:
        """Call ``action(subject, now)`` then; hand what is returned to ``cancel`` where it is not needed."""
        timer = [action, subject]
        self._count += 1
        heappush(self._timers, (when, self._count, timer))
        return timer

    @staticmethod
    def cancel(timer: list[Any]) -> None:
        timer[0] = None

    @property
    def deadline(self) -> float:
        """When ``run`` has something to do; infinity for never."""
        timers = self._timers
        while timers and timers[0][2][0] is None:
            heappop(timers)
        return timers[0][0] if timers else math.inf

    def run(self, now: float) -> None:
        timers = self._timers
        while timers and timers[0][0] <= now:
            action, subject = heappop(timers)[2]
            if action is not None:
                action(subject, now)
