"""State shared by the parts of the membership protocol: the outbox, notices, timers and timing profile.

A *member* here is a peer in the cluster. Each member probes a few others, which are its *monitored* members.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from random import Random
from typing import Any, NamedTuple, TypeAlias

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire.limits import WORST_HEALTH_SCORE
from frogzmq.fabric.wire.messages.base import Control, Identity

# A median round-trip time (RTT) above ``WAN_RTT_S`` selects the WAN profile, and one below ``LAN_RTT_S``
# selects the LAN profile.
WAN_RTT_S = 0.015
LAN_RTT_S = 0.008


@dataclass(frozen=True, slots=True)
class TimingProfile:
    """The protocol's timing parameters for one type of network. Times are in seconds."""

    name: str = "lan"
    probe_interval_s: float = 1.4  # one monitored member is probed per interval
    # Wait for an ack this long, or four RTTs if that is longer. A second probe and indirect probes follow.
    ack_timeout_s: float = 0.25
    min_suspicion_s: float = 2.6  # minimum time for a suspect to refute the suspicion
    max_suspicion_factor: float = 3.0  # multiplies ``min_suspicion_s`` if no member confirms the suspicion
    batch_interval_s: float = 0.1  # updates that arrive within this interval are pushed together
    settle_s: float = 2.0  # if two member lists' digests differ for this long, entries are exchanged
    # the cluster as a whole probes one dead member about this often
    cluster_reconnect_interval_s: float = 5.0
    member_reconnect_interval_s: float = 15.0  # a single member probes a dead member at most about this often
    forget_s: float = 3600.0  # members that have been gone for this long are removed from the list


LAN = TimingProfile()
# The WAN profile allows for RTTs of 300 ms and for TCP retransmissions after one second. Its longer
# intervals also reduce the traffic, and a failure is still detected within half a minute.
WAN = replace(
    LAN,
    name="wan",
    probe_interval_s=2.8,
    ack_timeout_s=1.0,
    min_suspicion_s=6.0,
    batch_interval_s=0.2,
    settle_s=4.0,
)


def timing_for(rtt_s: float, current: TimingProfile) -> TimingProfile:
    """Return the profile for a median RTT. Between the two thresholds, the current profile is kept."""
    if rtt_s > WAN_RTT_S:
        return WAN
    return LAN if rtt_s < LAN_RTT_S else current


class MemberJoined(NamedTuple):
    """Notice that a member is alive and its identity is known. It is repeated after each restart."""

    peer: PeerId
    who: Identity


class MemberDeparted(NamedTuple):
    """Notice that a member has failed, left or restarted."""

    peer: PeerId
    reason: str
    status: int  # DEAD or LEFT


class MemberSuspected(NamedTuple):
    """Notice that this peer has started to suspect a member that did not respond to it."""

    peer: PeerId
    reason: str


Notice: TypeAlias = MemberJoined | MemberDeparted | MemberSuspected


class Runtime:
    """State shared by the protocol's components within one peer.

    ``Swim.drain`` empties ``out`` and ``notices`` after every call.
    """

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.timing: TimingProfile = LAN
        # The local health score from Lifeguard, an extension of SWIM. 0 is healthy, and timeouts are
        # multiplied by one plus the score.
        self.health_score = 0
        self.out: list[tuple[PeerId, Control]] = []
        self.notices: list[Notice] = []
        self._timers: list[tuple[float, int, list[Any]]] = []
        self._timer_count = 0

    def send(self, to: PeerId, message: Control) -> None:
        self.out.append((to, message))

    def adjust_health(self, change: int) -> None:
        """Change the health score. Timely acks lower it.

        A missed reply raises it, and so does having to refute a suspicion about this peer.
        """
        self.health_score = max(0, min(WORST_HEALTH_SCORE, self.health_score + change))

    def call_at(self, when: float, action: Callable[[Any, float], None], subject: Any = None) -> list[Any]:
        """Schedule ``action(subject, now)`` for time ``when``. Returns a handle for ``cancel``."""
        timer = [action, subject]
        self._timer_count += 1
        heappush(self._timers, (when, self._timer_count, timer))
        return timer

    @staticmethod
    def cancel(timer: list[Any]) -> None:
        timer[0] = None

    @property
    def deadline(self) -> float:
        """The time of the next timer; infinity if there is none."""
        timers = self._timers
        while timers and timers[0][2][0] is None:
            heappop(timers)
        return timers[0][0] if timers else math.inf

    def run(self, now: float) -> None:
        """Run the timers that are due."""
        timers = self._timers
        while timers and timers[0][0] <= now:
            action, subject = heappop(timers)[2]
            if action is not None:
                action(subject, now)
