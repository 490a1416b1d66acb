"""Detects that this member is stuck while others wait for it, so that it can withdraw from the team."""

from __future__ import annotations

import math

from frogzmq.team.protocol.events import MemberInfo

# Loading starts slightly after the step's other work. If both limits are equal, it is still the reason given.
LOADING_PRECEDENCE_S = 3.0
# A member whose speed is unknown is *overdue* once it has needed longer than the others by both of these.
OVERDUE_FACTOR = 2.0  # a multiple of their time
MIN_OVERDUE_S = 3.0
UNCOMPARED_OVERDUE_S = 10.0  # applies instead if it is the only member that has had work


def _has_same_cores(member: MemberInfo, other: MemberInfo) -> bool:
    cores = member.beat.startup.cores
    return bool(cores) and (member.who.peer, cores) == (other.who.peer, other.beat.startup.cores)


class StallDetector:
    """Times the member's own work. Only time during which a teammate is waiting counts.

    Members that are all equally slow therefore never drop each other.
    """

    def __init__(self, loading_grace_s: float) -> None:
        self._loading_grace_s = loading_grace_s
        self._busy_since = math.inf
        self._loading_since = math.inf
        self._awaited_since = math.inf

    @property
    def is_busy(self) -> bool:
        return self._busy_since < math.inf

    def busy_for(self, now: float) -> float:
        return max(now - self._busy_since, 0.0)

    def set_busy(self, busy: bool, now: float) -> None:
        """Record that control has passed to the user's loop, or back to the team."""
        self._busy_since = now if busy else math.inf

    def set_loading(self, loading: bool, now: float) -> None:
        self._loading_since = now if loading else math.inf

    def check(self, waiting: list[MemberInfo], now: float) -> str:
        """Return why this member must withdraw, or an empty string. ``waiting`` are the waiting teammates."""
        self._awaited_since = min(self._awaited_since, now) if waiting else math.inf
        timeout_s = min((member.beat.startup.timeout_s for member in waiting), default=math.inf)
        grace_s = min(self._loading_grace_s, timeout_s)
        if now - max(self._loading_since, self._awaited_since) > grace_s:
            return f"it has been loading a batch for more than {grace_s:g} s. Check its dataset's storage."
        extra_s = LOADING_PRECEDENCE_S if self._loading_since < math.inf else 0.0
        if now - max(self._busy_since, self._awaited_since) > timeout_s + extra_s:
            return f"it has been busy in the training script for more than the timeout of {timeout_s:g} s."
        return ""

    def check_overdue(self, active: list[MemberInfo], me: MemberInfo, now: float) -> str:
        """Return why the ``active`` teammates should take over this member's samples, or an empty string.

        A teammate that has not been measured is not expected to be faster if it computes on the same cores.
        """
        waiting = [member for member in active if member.beat.envelope.waiting and not member.status.overdue]
        times = [member.beat.performance.work_s for member in waiting if member.beat.performance.work_s]
        busy = 1 + sum(not member.beat.envelope.waiting for member in active)
        if times:  # a few fast members need long to take over from many slow ones
            limit_s = max(times) + max(MIN_OVERDUE_S, OVERDUE_FACTOR * max(times) * max(busy / len(times), 1))
        elif busy == 1 and not all(_has_same_cores(member, me) for member in waiting):
            limit_s = UNCOMPARED_OVERDUE_S
        else:
            return ""
        if self.busy_for(now) <= limit_s:
            return ""
        return f"it has needed over {limit_s:.0f} s for one of its first batches. Others compute its samples."
