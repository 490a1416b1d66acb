"""Selects the plan for each operation of a group, based on bandwidths that all machines have agreed on.

Every machine must make the same plan, so measured bandwidths (*rates*) take effect through a versioned table
with one rate per machine. The table determines the *shares*, which are the relative shard sizes, and the turn
size (see `plan.split_spans`). The group's first machine (host 0) coordinates each change:

1. Every machine sends its measured bandwidth to the coordinator (`BandwidthReport`).
2. The coordinator proposes a new table if the gain is large enough (`BandwidthProposal`).
3. Every machine holds back new sharded operations and reports the first one held (`BandwidthHold`).
4. The coordinator announces the first operation that uses the new table (`BandwidthStart`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TypeAlias

from frogzmq.core.connections.contact import AMPLE_BPS, AMPLE_MIN_BPS
from frogzmq.core.effects import Effect, Send
from frogzmq.core.group_state import FINAL_WATERMARK, GroupState
from frogzmq.core.plan import (
    LocalPlan,
    bottleneck_time,
    is_sharded,
    make_plan,
    min_turn_bytes,
    owner_shares,
    rooted_shares,
)
from frogzmq.types import Descriptor, OpKind
from frogzmq.wire import limits
from frogzmq.wire.messages.collectives import (
    BandwidthHold,
    BandwidthProposal,
    BandwidthReport,
    BandwidthStart,
)

BandwidthMessage: TypeAlias = BandwidthReport | BandwidthProposal | BandwidthHold | BandwidthStart

MIN_GAIN_FRACTION = 0.8
"""A new table is proposed if it achieves this fraction of the maximum gain from unequal shares.

Measurements are not accurate enough to justify a lower threshold.
"""
MAX_SLOWDOWN_FACTOR = 1.05
"""A new table is also proposed if the current shares are slower than equal shares by this factor."""
WRONG_RATE_FACTOR = 2
"""A rate is considered wrong if the measurement differs from it by this factor. The current shares are then
compared with the best new shares instead of with equal shares."""
TURN_CHANGE_FACTOR = 4
"""A new table is also proposed if the minimum turn size would change by this factor."""
# A machine reports its bandwidth immediately if it differs from its last report by this factor.
REPORT_CHANGE_FACTOR = 1.1
# Unanswered messages are retransmitted at this interval, since a connection may have broken.
RETRANSMIT_INTERVAL_S = 1.0
MIN_TABLE_INTERVAL_S = 2.0  # Minimum time between two tables.
REPORT_BATCH_S = 0.3  # Delay after a report, so that the reports of the other machines are evaluated with it.
INITIAL_PERIOD_S = 4.0
"""For this long after a link is first measured, a clearly better table is proposed immediately."""
CONFIRMATION_PERIOD_S = 3.0
"""Outside `INITIAL_PERIOD_S`, a new table must remain worthwhile for this long before it is proposed.

The delay filters out measurements that are occasionally too low. The first measurements can be too low by up
to half while connections ramp up. The delay therefore applies during the initial period too, if the table has
unequal shares and the rates differ by less than a factor of `WRONG_RATE_FACTOR`.
"""
# A link with spare capacity is assumed to be this many times the fastest measured link.
SPARE_CAPACITY_FACTOR = 1.25
ASSUMED_RATE_DISCOUNT = 1.5  # An assumed rate may be too high by this factor, so early decisions discount it.
MAX_CACHED_PLANS = 256  # Cached plans per table.
# Limits the total pieces in all cached plans. Plans with uneven splits rarely repeat and may be large.
MAX_CACHED_PIECES = 1 << 16


@dataclass(slots=True)
class BandwidthTable:
    """The bandwidth of each machine, in effect from operation `first_seq` onward.

    `rates` is in bits per second, with 0 for unknown. Version 0 holds the rates declared at group creation.
    """

    version: int
    first_seq: int
    rates: list[float]
    shares: list[int] | None = field(init=False)  # Shard sizes for all_reduce, or None for equal shards.
    rooted_shares: list[int] | None = field(init=False)  # Shard sizes for broadcast and reduce.
    turn_bytes: int | None = field(init=False)
    plans: dict[Descriptor, LocalPlan] = field(default_factory=dict)  # Training repeats a handful of plans.
    cached_pieces: int = 0  # Total number of pieces in `plans`.

    def __post_init__(self) -> None:
        declared = self.version == 0
        self.shares = owner_shares(self.rates) if declared else shares_if_worthwhile(self.rates)
        self.rooted_shares = rooted_shares(self.rates)
        self.turn_bytes = min_turn_bytes(self.rates)


def gains_enough(rates: list[float], shares: list[int] | None, new_shares: list[int] | None) -> bool:
    """Return whether `new_shares` speeds up the slowest machine enough compared with `shares`."""
    # The maximum speedup, reached if one link is slow and the other machines can take over its whole share.
    max_speedup = 1 + (len(rates) - 2) / len(rates)
    return bottleneck_time(rates, shares) > (1 + MIN_GAIN_FRACTION * (max_speedup - 1)) * bottleneck_time(
        rates, new_shares
    )


def shares_if_worthwhile(rates: list[float]) -> list[int] | None:
    """Return bandwidth-based shares if the rates clearly differ, or else None for equal shares."""
    shares = owner_shares(rates)
    return shares if gains_enough(rates, None, shares) else None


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
    for two round trips, while other operations continue. The hold could be avoided by switching a full window
    (64 operations) ahead, but on a slow link that point can be minutes away.
    """

    def __init__(self, group: GroupState) -> None:
        self.group = group
        identities = [group.members[host.ranks[0]].who for host in group.hosts]
        declared = [_slower(identity.uplink, identity.downlink) for identity in identities]
        # Oldest first. An older table is kept while operations may still use it.
        self.tables = [BandwidthTable(0, 0, declared)]
        self.latest_rates = list(declared)  # On the coordinator, the latest rate of each machine.
        # Whether measurements can change the table. With one or two machines, shares make no difference.
        self.adaptive = 2 < len(declared) <= limits.BANDWIDTH_ROWS
        self.hold_from: float = math.inf  # The first operation that must wait for the next table.
        self.deadline = math.inf
        self._offer: TableOffer | None = None  # On the coordinator, the proposal in progress.
        # On the other machines, the proposal in progress.
        self._received_offer: BandwidthProposal | None = None
        self._reported_rate = 0.0
        self._reported_at = -math.inf
        self._next_table_at = -math.inf
        self._new_link_at = math.inf  # The last time that a link was measured for the first time.
        self._worthwhile_since = math.inf  # The time since which a new table has been worthwhile.
        self._last_report_at = -math.inf  # The time of the latest report from any machine.

    def local_plan(self, seq: int, descriptor: Descriptor) -> LocalPlan:
        """Return this machine's `LocalPlan` for operation `seq`, from the cache if possible.

        Raises:
            Mismatch: If this group cannot run the operation.
        """
        table = self.tables[-1]
        if seq < table.first_seq:
            table = next((table for table in reversed(self.tables) if seq >= table.first_seq), self.tables[0])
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
                shares=table.shares if descriptor.kind == OpKind.ALL_REDUCE else table.rooted_shares,
                turn_bytes=table.turn_bytes,
            )
            if len(table.plans) >= MAX_CACHED_PLANS or table.cached_pieces >= MAX_CACHED_PIECES:
                table.plans.clear()
                table.cached_pieces = 0
            local = table.plans[descriptor] = LocalPlan(plan, group.my_host)
            table.cached_pieces += plan.num_pieces
        return local

    def must_hold(self, seq: int, descriptor: Descriptor) -> bool:
        """Return whether an operation must wait until the next table takes effect."""
        if seq < self.hold_from:
            return False
        settings = self.group.settings
        group = self.group
        return is_sharded(descriptor, len(group.hosts), group.options.mode, settings.small_bytes)

    def on_measurement(self, rate: float, now: float, out: list[Effect]) -> None:
        """Handle a measurement of this machine's bandwidth, in bits per second."""
        if not self.adaptive:
            return
        if self.group.my_host == 0:
            self._record_rate(0, rate, now)
        elif (
            not self._reported_rate / REPORT_CHANGE_FACTOR < rate < self._reported_rate * REPORT_CHANGE_FACTOR
            or now - self._reported_at > 3 * RETRANSMIT_INTERVAL_S
        ):
            self._reported_rate = rate
            self._reported_at = now
            out.append(Send(self.group.hosts[0].peer, BandwidthReport(gid=self.group.gid_hex, rate=rate)))

    def handle(self, host: int, message: BandwidthMessage, now: float, out: list[Effect]) -> bool:
        """Handle a bandwidth message from another machine. Returns True if held operations can resume."""
        if not self.adaptive:
            return False
        if isinstance(message, BandwidthReport):
            if self.group.my_host == 0:
                self._record_rate(host, message.rate, now)
            return False
        if isinstance(message, BandwidthHold):
            return self.group.my_host == 0 and self._on_hold(host, message, now, out)
        if host != 0:
            return False  # Only the coordinator proposes and activates tables.
        if isinstance(message, BandwidthProposal):
            self._on_offer(message, now, out)
            return False
        return self._on_start(message)

    def _record_rate(self, host: int, rate: float, now: float) -> None:
        """Record a measured uplink. Downlinks cannot be measured, so a declared one still applies."""
        group = self.group
        self._new_link_at = min(self._new_link_at, now) if self.latest_rates[host] else now
        self._last_report_at = now
        self.latest_rates[host] = _slower(rate, group.members[group.hosts[host].ranks[0]].who.downlink)
        if self._offer is None:  # During a proposal, `_activate` schedules the next evaluation.
            self.deadline = min(self.deadline, max(now + REPORT_BATCH_S, self._next_table_at))

    def _maybe_propose(self, now: float, out: list[Effect]) -> None:
        """Propose a table with the current rates if it would improve the plans enough.

        Some links may not have been measured yet. A link is not necessarily slow just because it was measured
        first, so the proposal waits. If one link keeps saturating for `INITIAL_PERIOD_S` while the others,
        which carry the same traffic, never do, the others are assumed to be faster. Small tensors cross such
        links too quickly to yield a measurement.
        """
        self.deadline = math.inf
        if not all(self.latest_rates) and self._last_report_at < self._new_link_at + INITIAL_PERIOD_S:
            return
        rates = self._normalized_rates()
        if self.group.first_failure is not None or not self._is_worthwhile(rates):
            self._worthwhile_since = math.inf
            return
        self._worthwhile_since = min(self._worthwhile_since, now)
        pairs = zip(rates, self.latest_rates, strict=True)
        fastest_lower_bound = max(
            rate if rate == measured else rate / ASSUMED_RATE_DISCOUNT for rate, measured in pairs
        )
        is_clear_cut = (
            fastest_lower_bound >= WRONG_RATE_FACTOR * min(rates) or shares_if_worthwhile(rates) is None
        )
        if (
            is_clear_cut and now < self._new_link_at + INITIAL_PERIOD_S
        ) or now >= self._worthwhile_since + CONFIRMATION_PERIOD_S:
            self._worthwhile_since = math.inf
            self._offer = TableOffer(self.tables[-1].version + 1, rates, {0: self._start_hold()})
            self._send_pending(now, out)
        else:
            self.deadline = self._worthwhile_since + CONFIRMATION_PERIOD_S

    def _normalized_rates(self) -> list[float]:
        """Return the latest rates, with very fast or never saturated links set slightly above the others."""
        measured = [rate for rate in self.latest_rates if 0 < rate < AMPLE_BPS]
        ceiling = max(AMPLE_MIN_BPS, SPARE_CAPACITY_FACTOR * max(measured, default=AMPLE_BPS))
        return [min(rate or ceiling, ceiling) for rate in self.latest_rates]

    def _is_worthwhile(self, rates: list[float]) -> bool:
        """Return whether `rates` differs enough from the current table to justify a new one."""
        current = self.tables[-1]
        current_turn = current.turn_bytes or 1
        best_turn = min_turn_bytes(rates) or 1
        if not current_turn / TURN_CHANGE_FACTOR < best_turn < current_turn * TURN_CHANGE_FACTOR:
            return True
        shares = shares_if_worthwhile(rates)
        pairs = zip(current.rates, rates, strict=True)
        has_wrong_rate = any(
            old_rate and not old_rate / WRONG_RATE_FACTOR < rate < old_rate * WRONG_RATE_FACTOR
            for old_rate, rate in pairs
        )
        if bottleneck_time(rates, current.shares) > MAX_SLOWDOWN_FACTOR * bottleneck_time(
            rates, shares if has_wrong_rate else None
        ):
            return True
        return gains_enough(rates, current.shares, shares)

    def _start_hold(self) -> int:
        """Start holding back new sharded operations, and return the first sequence number affected."""
        self.hold_from = first_seq = max(self.group.next_seq_by_rank.values(), default=1)
        return first_seq

    def _send_pending(self, now: float, out: list[Effect]) -> None:
        """Send or retransmit the coordinator's proposal, or this machine's response to it."""
        self.deadline = now + RETRANSMIT_INTERVAL_S
        group = self.group
        if self._offer is not None:
            message = BandwidthProposal(
                gid=group.gid_hex, version=self._offer.version, rates=self._offer.rates
            )
            for index, host in enumerate(group.hosts):
                if index not in self._offer.holds:
                    out.append(Send(host.peer, message))
        elif self._received_offer is not None:
            response = BandwidthHold(
                gid=group.gid_hex, version=self._received_offer.version, first=int(self.hold_from)
            )
            out.append(Send(group.hosts[0].peer, response))

    def _on_offer(self, message: BandwidthProposal, now: float, out: list[Effect]) -> None:
        if len(message.rates) != len(self.group.hosts):
            return
        if self._received_offer is None and message.version > self.tables[-1].version:
            self._received_offer = message
            self._start_hold()
        # This machine may have missed the `BandwidthStart` of an older proposal. It then repeats its response
        # to that proposal, and the coordinator replies with the missing `BandwidthStart`.
        self._send_pending(now, out)

    def _on_hold(self, host: int, message: BandwidthHold, now: float, out: list[Effect]) -> bool:
        """Handle a `BandwidthHold` on the coordinator. Returns True if the proposed table took effect."""
        offer = self._offer
        current = self.tables[-1]
        if offer is not None and message.version == offer.version:
            offer.holds[host] = message.first
            return self._try_commit(offer, now, out)
        if message.version == current.version:  # The sender missed the `BandwidthStart`.
            start = BandwidthStart(gid=self.group.gid_hex, version=current.version, first=current.first_seq)
            out.append(Send(self.group.hosts[host].peer, start))
        return False

    def _try_commit(self, offer: TableOffer, now: float, out: list[Effect]) -> bool:
        """Activate the proposed table if every machine has responded, and return whether it was activated.

        Machines that have closed the group do not need to respond.
        """
        group = self.group
        if any(
            i not in offer.holds and group.host_watermarks[i] < FINAL_WATERMARK
            for i in range(len(group.hosts))
        ):
            return False
        first_seq = max(offer.holds.values())
        start = BandwidthStart(gid=group.gid_hex, version=offer.version, first=first_seq)
        out.extend(Send(other.peer, start) for other in group.hosts[1:])
        self._next_table_at = now + MIN_TABLE_INTERVAL_S
        self._activate(BandwidthTable(offer.version, first_seq, offer.rates))
        return True

    def _on_start(self, message: BandwidthStart) -> bool:
        """Handle a `BandwidthStart` from the coordinator. Returns True if the table took effect."""
        offer = self._received_offer
        if offer is None or offer.version != message.version or message.first < self.hold_from:
            return False
        self._activate(BandwidthTable(offer.version, message.first, offer.rates))
        return True

    def _activate(self, table: BandwidthTable) -> None:
        """Make `table` the current table, and drop the tables that no operation can still use."""
        successors = [*self.tables[1:], table]
        kept = [
            old
            for old, new in zip(self.tables, successors, strict=True)
            if new.first_seq > self.group.watermark
        ]
        self.tables = [*kept, table]
        self._release_hold()
        if self.group.my_host == 0 and self._normalized_rates() != table.rates:
            self.deadline = self._next_table_at

    def _release_hold(self) -> None:
        self.hold_from = self.deadline = math.inf
        self._offer = self._received_offer = None

    def tick(self, now: float, out: list[Effect]) -> bool:
        """Evaluate new rates or retransmit pending messages. Returns True if held operations can resume."""
        if now < self.deadline:
            return False
        if self._offer is not None and self._try_commit(self._offer, now, out):
            return True
        if self._received_offer is not None and self.group.host_watermarks[0] >= FINAL_WATERMARK:
            self._release_hold()
            return True
        if self._offer is None and self._received_offer is None:
            self._maybe_propose(now, out)
        else:
            self._send_pending(now, out)
        return False
