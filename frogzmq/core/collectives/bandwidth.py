"""Selects the plan for each operation of a group, based on bandwidths that all machines have agreed on.

Every machine must make the same plan, so measured bandwidths take effect through a versioned table. The
group's first machine (host 0) coordinates each change:

1. Every machine sends its measured bandwidth to the coordinator (`BandwidthReport`).
2. The coordinator proposes a new table if the gain is large enough (`BandwidthOffer`).
3. Every machine holds back new sharded operations and reports the first one held (`BandwidthHold`).
4. The coordinator announces the first operation that uses the new table (`BandwidthStart`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TypeAlias

from frogzmq.core.connections.contact import PLENTY_BPS, PLENTY_LEAST_BPS
from frogzmq.core.effects import Effect, Send
from frogzmq.core.group_state import PAST_ALL, GroupState
from frogzmq.core.plan import (
    LocalPlan,
    has_owners,
    make_plan,
    owner_shares,
    passing_shares,
    slowest,
    turn_bytes,
)
from frogzmq.types import Descriptor, OpKind
from frogzmq.wire import limits
from frogzmq.wire.messages import BandwidthHold, BandwidthOffer, BandwidthReport, BandwidthStart

AboutBandwidth: TypeAlias = BandwidthReport | BandwidthOffer | BandwidthHold | BandwidthStart

WORTH = 0.8
"""A new table is proposed if it achieves this fraction of the maximum gain from unequal shares.
Measurements are not accurate enough to justify a lower threshold."""
EVEN = 1.05
"""A new table is also proposed if the current shares are slower than equal shares by this factor."""
REFUTED = 2
"""A rate is considered wrong if the measurement differs from it by this factor. The current shares are then
compared with the best new shares instead of with equal shares."""
COARSER = 4
"""A new table is also proposed if the minimum turn size would change by this factor."""
# A machine reports its bandwidth immediately if it differs from its last report by this factor.
CHANGED = 1.1
REPEAT_S = 1.0  # Unanswered messages are retransmitted at this interval, since a connection may have broken.
REST_S = 2.0  # Minimum time between two tables.
GATHER_S = 0.3  # Delay after a report, so that the reports of the other machines are evaluated with it.
FIRST_S = 4.0
"""For this long after a link is first measured, a clearly better table is proposed immediately."""
PERSIST_S = 3.0
"""In all other cases, a new table must remain worthwhile for this long before it is proposed.

Measurements are occasionally too low during a job. The first ones can be too low by up to half while
connections ramp up, so the delay also applies to early unequal shares for links that differ by less than
that.
"""
BETTER = 1.25  # A link with spare capacity is assumed to be this many times the fastest measured link.
GUESSED = 1.5  # An assumed rate may be too high by this factor, so early decisions discount it.
MAX_PLANS = 256  # Cached plans per table.
MAX_PIECES = 1 << 16  # Pieces in all cached plans. Plans with uneven splits rarely repeat and may be large.


@dataclass(slots=True)
class BandwidthTable:
    """The bandwidth of each machine, in effect from operation `first_seq` onward.

    `rates` is in bits per second, with 0 for unknown. Version 0 holds the rates declared at group creation.
    """

    version: int
    first: int
    rates: list[float]
    shares: list[int] | None = field(init=False)  # Shard sizes for all_reduce, or None for equal shards.
    passing: list[int] | None = field(init=False)  # Shard sizes for broadcast and reduce.
    turn_bytes: int | None = field(init=False)
    plans: dict[Descriptor, LocalPlan] = field(default_factory=dict)  # Training repeats a handful of plans.
    pieces: int = 0  # Total number of pieces in `plans`.

    def __post_init__(self) -> None:
        declared = self.version == 0
        self.shares = owner_shares(self.rates) if declared else worthy_shares(self.rates)
        self.passing = passing_shares(self.rates)
        self.turn_bytes = turn_bytes(self.rates)


def frees(rates: list[float], shares: list[int] | None, new_shares: list[int] | None) -> bool:
    """Return whether `new_shares` speeds up the slowest machine enough compared with `shares`."""
    # The maximum speedup, reached if one link is slow and the other machines can take over its whole share.
    max_speedup = 1 + (len(rates) - 2) / len(rates)
    return slowest(rates, shares) > (1 + WORTH * (max_speedup - 1)) * slowest(rates, new_shares)


def worthy_shares(rates: list[float]) -> list[int] | None:
    """Return bandwidth-based shares if the rates clearly differ, or else None for equal shares."""
    shares = owner_shares(rates)
    return shares if frees(rates, None, shares) else None


def _slower(uplink: float, downlink: float) -> float:
    """Return the lower of two rates, ignoring unknown ones (0)."""
    return min((rate for rate in (uplink, downlink) if rate > 0), default=0.0)


@dataclass(slots=True)
class TableOffer:
    """The coordinator's record of a proposed table that has not taken effect yet."""

    version: int
    rates: list[float]
    holds: dict[int, int]  # Maps each machine that has responded to the first operation that it holds back.


class GroupPlans:
    """The bandwidth tables and cached plans of one group on one machine.

    The first table holds the rates that the machines declared. Switching tables holds back sharded operations
    for two round trips, while other operations continue. A table that took effect 64 operations ahead would
    need no hold, but on a slow link that point can be minutes away.
    """

    def __init__(self, group: GroupState) -> None:
        self.group = group
        identities = [group.members[host.ranks[0]].who for host in group.hosts]
        declared = [_slower(identity.uplink, identity.downlink) for identity in identities]
        # Oldest first. An older table is kept while operations may still use it.
        self.tables = [BandwidthTable(0, 0, declared)]
        self.known = list(declared)  # On the coordinator, the latest rate of each machine.
        self.used = 2 < len(declared) <= limits.LINE_ROWS
        self.hold_from: float = math.inf  # The first operation that must wait for the next table.
        self.deadline = math.inf
        self._offer: TableOffer | None = None  # On the coordinator, the proposal in progress.
        self._held: BandwidthOffer | None = None  # On the other machines, the proposal in progress.
        self._told = 0.0
        self._told_at = -math.inf
        self._rest_until = -math.inf
        self._new_line_at = math.inf  # The last time that a link was measured for the first time.
        self._worth_at = math.inf  # The time since which a new table has been worthwhile.
        self._last_at = -math.inf  # The time of the latest report from any machine.

    def local_plan(self, seq: int, descriptor: Descriptor) -> LocalPlan:
        """Return this machine's view of the plan for operation `seq`.

        Raises:
            Mismatch: If this group cannot run the operation.
        """
        table = self.tables[-1]
        if seq < table.first:
            table = next((table for table in reversed(self.tables) if seq >= table.first), self.tables[0])
        local = table.plans.get(descriptor)
        if local is None:
            group = self.group
            settings = self.group.settings
            plan = make_plan(
                descriptor,
                group.hosts,
                group.options.mode,
                group.options.order,
                chunk_bytes=settings.chunk_bytes,
                small_bytes=settings.small_bytes,
                shares=table.shares if descriptor.kind == OpKind.ALL_REDUCE else table.passing,
                turn_bytes=table.turn_bytes,
            )
            if len(table.plans) >= MAX_PLANS or table.pieces >= MAX_PIECES:
                table.plans.clear()
                table.pieces = 0
            local = table.plans[descriptor] = LocalPlan(plan, group.here)
            table.pieces += plan.pieces
        return local

    def holds(self, seq: int, descriptor: Descriptor) -> bool:
        """Return whether an operation must wait until the next table takes effect."""
        if seq < self.hold_from:
            return False
        settings = self.group.settings
        group = self.group
        return has_owners(descriptor, len(group.hosts), group.options.mode, settings.small_bytes)

    def measured(self, rate: float, now: float, out: list[Effect]) -> None:
        """Handle a measurement of this machine's bandwidth, in bits per second."""
        if not self.used:
            return
        if self.group.here == 0:
            self._learn(0, rate, now)
        elif not self._told / CHANGED < rate < self._told * CHANGED or now - self._told_at > 3 * REPEAT_S:
            self._told = rate
            self._told_at = now
            out.append(Send(self.group.hosts[0].peer, BandwidthReport(gid=self.group.hex, rate=rate)))

    def handle(self, host: int, message: AboutBandwidth, now: float, out: list[Effect]) -> bool:
        """Handle a bandwidth message from another machine. Returns True if held operations can resume."""
        if not self.used:
            return False
        if isinstance(message, BandwidthReport):
            if self.group.here == 0:
                self._learn(host, message.rate, now)
            return False
        if isinstance(message, BandwidthHold):
            return self.group.here == 0 and self._held_there(host, message, now, out)
        if host != 0:
            return False  # Only the coordinator proposes and activates tables.
        if isinstance(message, BandwidthOffer):
            self._offered(message, now, out)
            return False
        return self._started(message)

    def _learn(self, host: int, rate: float, now: float) -> None:
        """Record a measured uplink. Downlinks cannot be measured, so a declared one still applies."""
        group = self.group
        self._new_line_at = min(self._new_line_at, now) if self.known[host] else now
        self._last_at = now
        self.known[host] = _slower(rate, group.members[group.hosts[host].ranks[0]].who.downlink)
        if self._offer is None:  # Otherwise `_activate` schedules the next evaluation.
            self.deadline = min(self.deadline, max(now + GATHER_S, self._rest_until))

    def _consider(self, now: float, out: list[Effect]) -> None:
        """Propose a table with the current rates if it would improve the plans enough.

        A link is not necessarily slow just because it was measured first. It is treated as slow if it keeps
        saturating while links with the same traffic never do. Small tensors leave those faster links too
        quickly to yield a measurement.
        """
        self.deadline = math.inf
        if not all(self.known) and self._last_at < self._new_line_at + FIRST_S:
            return
        rates = self._comparable()
        if self.group.limit is not None or not self._is_worth(rates):
            self._worth_at = math.inf
            return
        self._worth_at = min(self._worth_at, now)
        pairs = zip(rates, self.known, strict=True)
        fastest_lower_bound = max(rate if rate == measured else rate / GUESSED for rate, measured in pairs)
        is_clear_cut = fastest_lower_bound >= REFUTED * min(rates) or worthy_shares(rates) is None
        if (is_clear_cut and now < self._new_line_at + FIRST_S) or now >= self._worth_at + PERSIST_S:
            self._worth_at = math.inf
            self._offer = TableOffer(self.tables[-1].version + 1, rates, {0: self._hold()})
            self._repeat(now, out)
        else:
            self.deadline = self._worth_at + PERSIST_S

    def _comparable(self) -> list[float]:
        """Return the latest rates, with very fast or never saturated links set slightly above the others."""
        measured = [rate for rate in self.known if 0 < rate < PLENTY_BPS]
        ceiling = max(PLENTY_LEAST_BPS, BETTER * max(measured, default=PLENTY_BPS))
        return [min(rate or ceiling, ceiling) for rate in self.known]

    def _is_worth(self, rates: list[float]) -> bool:
        """Return whether `rates` differs enough from the current table to justify a new one."""
        current = self.tables[-1]
        current_turn = current.turn_bytes or 1
        best_turn = turn_bytes(rates) or 1
        if not current_turn / COARSER < best_turn < current_turn * COARSER:
            return True
        shares = worthy_shares(rates)
        pairs = zip(current.rates, rates, strict=True)
        has_wrong_rate = any(
            old_rate and not old_rate / REFUTED < rate < old_rate * REFUTED for old_rate, rate in pairs
        )
        if slowest(rates, current.shares) > EVEN * slowest(rates, shares if has_wrong_rate else None):
            return True
        return frees(rates, current.shares, shares)

    def _hold(self) -> int:
        """Start holding back new sharded operations, and return the first sequence number affected."""
        self.hold_from = first_seq = max(self.group.next_post.values(), default=1)
        return first_seq

    def _repeat(self, now: float, out: list[Effect]) -> None:
        """Send or retransmit the coordinator's proposal, or this machine's response to it."""
        self.deadline = now + REPEAT_S
        group = self.group
        if self._offer is not None:
            message = BandwidthOffer(gid=group.hex, version=self._offer.version, rates=self._offer.rates)
            for index, host in enumerate(group.hosts):
                if index not in self._offer.holds:
                    out.append(Send(host.peer, message))
        elif self._held is not None:
            response = BandwidthHold(gid=group.hex, version=self._held.version, first=int(self.hold_from))
            out.append(Send(group.hosts[0].peer, response))

    def _offered(self, message: BandwidthOffer, now: float, out: list[Effect]) -> None:
        if len(message.rates) != len(self.group.hosts):
            return
        if self._held is None and message.version > self.tables[-1].version:
            self._held = message
            self._hold()
        # If the hold is for an older table whose `BandwidthStart` was lost, that table is activated first.
        self._repeat(now, out)

    def _held_there(self, host: int, message: BandwidthHold, now: float, out: list[Effect]) -> bool:
        """Handle a `BandwidthHold` on the coordinator. Returns True if the proposed table took effect."""
        offer = self._offer
        current = self.tables[-1]
        if offer is not None and message.version == offer.version:
            offer.holds[host] = message.first
            return self._settle(offer, now, out)
        if message.version == current.version:  # The sender missed the `BandwidthStart`.
            start = BandwidthStart(gid=self.group.hex, version=current.version, first=current.first)
            out.append(Send(self.group.hosts[host].peer, start))
        return False

    def _settle(self, offer: TableOffer, now: float, out: list[Effect]) -> bool:
        """Activate the proposed table if every machine has responded, and return whether it was activated.

        Machines that have closed the group do not need to respond.
        """
        group = self.group
        if any(i not in offer.holds and group.done_there[i] < PAST_ALL for i in range(len(group.hosts))):
            return False
        first_seq = max(offer.holds.values())
        start = BandwidthStart(gid=group.hex, version=offer.version, first=first_seq)
        out.extend(Send(other.peer, start) for other in group.hosts[1:])
        self._rest_until = now + REST_S
        self._begin(BandwidthTable(offer.version, first_seq, offer.rates))
        return True

    def _started(self, message: BandwidthStart) -> bool:
        """Handle a `BandwidthStart` from the coordinator. Returns True if the table took effect."""
        offer = self._held
        if offer is None or offer.version != message.version or message.first < self.hold_from:
            return False
        self._begin(BandwidthTable(offer.version, message.first, offer.rates))
        return True

    def _begin(self, table: BandwidthTable) -> None:
        """Make `table` the current table, and drop the tables that no operation can still use."""
        successors = [*self.tables[1:], table]
        kept = [old for old, new in zip(self.tables, successors, strict=True) if new.first > self.group.done]
        self.tables = [*kept, table]
        self._release()
        if self.group.here == 0 and self._comparable() != table.rates:
            self.deadline = self._rest_until

    def _release(self) -> None:
        self.hold_from = self.deadline = math.inf
        self._offer = self._held = None

    def tick(self, now: float, out: list[Effect]) -> bool:
        """Evaluate new rates or retransmit pending messages. Returns True if held operations can resume."""
        if now < self.deadline:
            return False
        if self._offer is not None and self._settle(self._offer, now, out):
            return True
        if self._held is not None and self.group.done_there[0] >= PAST_ALL:
            self._release()
            return True
        if self._offer is None and self._held is None:
            self._consider(now, out)
        else:
            self._repeat(now, out)
        return False
