"""Selects the plan for each operation of a group, based on bandwidths that all machines have agreed on.

Every machine must make the same plan, so measured bandwidths (*rates*) take effect through a versioned table
with one rate per machine. The table determines the *shares*, which are the relative shard sizes, and the
size of chunks (see `plan.chunk_size`). The group's first machine (host 0) coordinates each change:

1. Every machine sends its measured bandwidth to the coordinator (`BandwidthReport`).
2. The coordinator proposes a new table if the gain is large enough (`BandwidthProposal`).
3. Every machine holds back new operations that depend on the table, and reports the first (`BandwidthHold`).
4. The coordinator announces the first operation that uses the new table (`BandwidthStart`).

If the machines form several sites, the table also lists those, and has one rate per site. A change of the
sites (`SiteReport`) takes effect in the same way. The ranks can read the sites, so such a change holds back
small operations too: all ranks then learn of it before the same result.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from frogzmq.base.types import Descriptor, OpKind, PeerId
from frogzmq.fabric.core.collectives.sites import GroupSites
from frogzmq.fabric.core.connections.contact import AMPLE_BPS, AMPLE_MIN_BPS
from frogzmq.fabric.core.connections.sites import SiteFinder
from frogzmq.fabric.core.effects import Effect, Send
from frogzmq.fabric.core.group_state import FINAL_WATERMARK, GroupState
from frogzmq.fabric.core.plan.build import is_sharded, make_plan, may_compress, uses_sites
from frogzmq.fabric.core.plan.chunk_size import slowest_rate
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.core.plan.routes import Sites
from frogzmq.fabric.core.plan.shares import bottleneck_time, owner_shares, rooted_shares
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.collectives import (
    BandwidthHold,
    BandwidthProposal,
    BandwidthReport,
    BandwidthStart,
    SiteReport,
)

BandwidthMessage: TypeAlias = (
    BandwidthReport | SiteReport | BandwidthProposal | BandwidthHold | BandwidthStart
)

MIN_GAIN_FRACTION = 0.8
"""A new table is proposed if it achieves this fraction of the maximum gain from unequal shares.

Measurements are not accurate enough to justify a lower threshold.
"""
MAX_SLOWDOWN_FACTOR = 1.05
"""A new table is also proposed if the current shares are slower than equal shares by this factor."""
WRONG_RATE_FACTOR = 2
"""A rate is considered wrong if the measurement differs from it by this factor. The current shares are then
compared with the best new shares instead of with equal shares."""
SLOWEST_CHANGE_FACTOR = 4
"""A new table is also proposed if the slowest rate changes by this factor, which halves or doubles chunks."""
SITE_CHANGE_FACTOR = 1.4  # A table with sites is replaced if the rate of a site has changed by this factor.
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
FAST_LINK_BPS = SPARE_CAPACITY_FACTOR * AMPLE_BPS  # The rate in the table for a link that has proved fast.
MAX_CACHED_PLANS = 256  # Cached plans per table.
# Limits the total pieces in all cached plans. Plans with uneven splits rarely repeat and may be large.
MAX_CACHED_PIECES = 1 << 16


@dataclass(slots=True)
class BandwidthTable:
    """The bandwidth of each machine or site, in effect from operation `first_seq` onward.

    `rates` is in bits per second, with 0 for unknown. Version 0 holds the rates declared at group creation.
    """

    version: int
    first_seq: int
    rates: list[float]
    site_of: tuple[int, ...] = ()  # Each machine's index in `rates`. Empty if each machine has its own rate.
    sites: Sites | None = field(init=False)
    shares: list[int] | None = field(init=False)  # Shard sizes for all_reduce, or None for equal shards.
    rooted_shares: list[int] | None = field(init=False)  # Shard sizes for broadcast and reduce.
    plans: dict[Descriptor, LocalPlan] = field(default_factory=dict)  # Training repeats a handful of plans.
    cached_pieces: int = 0  # Total number of pieces in `plans`.

    def __post_init__(self) -> None:
        declared = self.version == 0
        self.shares = owner_shares(self.rates) if declared else shares_if_worthwhile(self.rates)
        self.rooted_shares = rooted_shares(self.rates)
        self.sites = None
        if self.site_of:  # Only small operations still have flat plans, and their shares hardly matter.
            self.sites = Sites(self.site_of, tuple(self.rates))
            self.shares = self.rooted_shares = None

    @property
    def host_rates(self) -> list[float]:
        """The rate of each machine, which is that of its site if there are sites."""
        return [self.rates[site] for site in self.site_of] or self.rates


def gains_enough(rates: list[float], shares: list[int] | None, new_shares: list[int] | None) -> bool:
    """Return whether `new_shares` speeds up the slowest machine enough compared with `shares`."""
    # The maximum speedup, reached if one link is slow and the other machines can take over its whole share.
    max_speedup = 1 + (len(rates) - 2) / len(rates)
    min_speedup = 1 + MIN_GAIN_FRACTION * (max_speedup - 1)
    return bottleneck_time(rates, shares) > min_speedup * bottleneck_time(rates, new_shares)


def shares_if_worthwhile(rates: list[float]) -> list[int] | None:
    """Return bandwidth-based shares if the rates clearly differ, or else None for equal shares."""
    shares = owner_shares(rates)
    return shares if gains_enough(rates, None, shares) else None


def _slower(uplink: float, downlink: float) -> float:
    """Return the lower of two rates, ignoring unknown ones (0)."""
    return min((rate for rate in (uplink, downlink) if rate > 0), default=0.0)


class GroupPlans:
    """The bandwidth tables and cached plans of one group on one machine.

    The first table holds the rates that the machines declared. Switching tables holds back large operations
    for two round trips, while other operations continue. The hold could be avoided by switching a full window
    (64 operations) ahead, but on a slow link that point can be minutes away.
    """

    def __init__(self, group: GroupState, finder: SiteFinder) -> None:
        self.group = group
        self.sites = GroupSites(group, finder)
        self._declared = declared = [_slower(who.uplink, who.downlink) for who in group.identities]
        # Oldest first. An older table is kept while operations may still use it.
        self.tables = [BandwidthTable(0, 0, declared)]
        self.latest_rates = list(declared)  # On the coordinator, the latest rate of each machine.
        # Whether measurements can change the table.
        self.adaptive = 1 < len(declared) <= limits.BANDWIDTH_ROWS
        # Two machines keep each other's links busy with chunks of any size, so they count as a LAN.
        self._is_lan = len(declared) <= 2
        self.hold_from: float = math.inf  # The first operation that must wait for the next table.
        self.deadline = math.inf
        self._offer: BandwidthProposal | None = None  # The proposed table that has not taken effect yet.
        # On the coordinator, the first operation that each machine holds back for it, by host index.
        self._holds: dict[int, int] = {}
        self._reported_rate = 0.0
        self._reported_at = -math.inf
        self._next_table_at = -math.inf
        self._new_link_at = math.inf  # The last time that a link was measured for the first time.
        self._worthwhile_since = math.inf  # The time since which a new table has been worthwhile.
        self._last_report_at = -math.inf  # The time of the latest report from any machine.

    def on_formed(self, neighbors: Mapping[int, list[int] | None], now: float, out: list[Effect]) -> None:
        """Add the sites to the first table, given the neighbors that each machine knew in advance."""
        self.sites.on_formed(neighbors)
        self._is_lan |= self.sites.is_one_site(neighbors)
        site_of = self.sites.site_of(neighbors)
        if site_of and self.tables[0].version == 0:
            self.tables[0] = BandwidthTable(0, 0, self._restart_rates(site_of), site_of)
        for table in self.tables:
            self.sites.announce(table.site_of, table.first_seq, out)
        self.refresh_sites(now, out)
        if self.group.my_host == 0 and self.sites.neighbors != neighbors:
            self._schedule_evaluation(now)

    def refresh_sites(self, now: float, out: list[Effect], *, resend: bool = False) -> None:
        """Handle new distances to other machines. With `resend`, the last report may have been lost."""
        if self.sites.refresh(out, resend=resend) and self.group.my_host == 0:
            self._schedule_evaluation(now)

    def _restart_rates(self, site_of: tuple[int, ...]) -> list[float]:
        """Forget the rates that were measured with other sites, and return the first rates for these."""
        self.latest_rates = list(self._declared)
        if not site_of:
            return list(self._declared)
        # A link that had spare capacity in an earlier job may only have been the LAN.
        self.latest_rates = [rate if rate < AMPLE_BPS else 0.0 for rate in self._declared]
        return [self.latest_rates[site_of.index(site)] for site in range(max(site_of) + 1)]

    def table_for(self, seq: int) -> BandwidthTable:
        for table in reversed(self.tables):
            if seq >= table.first_seq:
                return table
        return self.tables[0]

    def local_plan(self, seq: int, descriptor: Descriptor, out: list[Effect] | None = None) -> LocalPlan:
        """Return this machine's `LocalPlan` for operation `seq`, from the cache if possible.

        Any advice for the user is appended to `out`.

        Raises:
            Mismatch: If this group cannot run the operation.
        """
        table = self.table_for(seq)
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
                rate_bps=slowest_rate(table.rates, is_lan=self._is_lan),
                sites=table.sites,
                site_order=group.options.site_order,
            )
            if table.sites is not None and out is not None:
                self.sites.advise_on_order(plan, table.sites, out)
            if len(table.plans) >= MAX_CACHED_PLANS or table.cached_pieces >= MAX_CACHED_PIECES:
                table.plans.clear()
                table.cached_pieces = 0
            local = table.plans[descriptor] = LocalPlan(plan, group.my_host)
            table.cached_pieces += plan.num_pieces
        return local

    def must_hold(self, seq: int, descriptor: Descriptor) -> bool:
        """Return whether an operation must wait until the next table takes effect."""
        if self._offer is None or seq < self.hold_from:
            return False
        if tuple(self._offer.sites) != self.tables[-1].site_of:
            return True
        mode = self.group.options.mode
        small_bytes = self.group.settings.small_bytes
        if uses_sites(descriptor, mode, small_bytes):
            return True
        return is_sharded(descriptor, len(self.group.hosts), mode, small_bytes)

    def on_measurement(self, rate: float, now: float, out: list[Effect]) -> None:
        """Handle a measurement of this machine's bandwidth, in bits per second."""
        if self.adaptive and len(self.group.hosts) > 2:
            self._report(rate, now, out)

    def on_fast_link(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """Make a group of two machines plan for a link that is too fast to compress.

        Measurements cannot tell that, because compression can leave a much slower link with spare capacity.
        """
        group = self.group
        is_pair = len(group.hosts) == 2 and peer in group.host_of
        if is_pair and may_compress(slowest_rate(self.tables[-1].rates, is_lan=True)):
            self._report(FAST_LINK_BPS, now, out)

    def _report(self, rate: float, now: float, out: list[Effect]) -> None:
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
        if isinstance(message, SiteReport):
            if self.group.my_host == 0:
                self.sites.neighbors[host] = message.neighbors
                self._schedule_evaluation(now)
            return False
        if isinstance(message, BandwidthHold):
            return self.group.my_host == 0 and self._on_hold(host, message, now, out)
        if host != 0:
            return False  # Only the coordinator proposes and activates tables.
        if isinstance(message, BandwidthProposal):
            self._on_offer(message, now, out)
            return False
        return self._on_start(message, out)

    def _record_rate(self, host: int, rate: float, now: float) -> None:
        """Record a measured uplink. Downlinks cannot be measured, so a declared one still applies."""
        group = self.group
        self._new_link_at = min(self._new_link_at, now) if self.latest_rates[host] else now
        self._last_report_at = now
        self.latest_rates[host] = _slower(rate, group.identities[host].downlink)
        self._schedule_evaluation(now)

    def _schedule_evaluation(self, now: float) -> None:
        if self._offer is None:  # During a proposal, `_activate` schedules the next evaluation.
            self.deadline = min(self.deadline, max(now + REPORT_BATCH_S, self._next_table_at))

    def _maybe_propose(self, now: float, out: list[Effect]) -> None:
        """Propose a table if the sites have changed, or if the current rates would improve the plans enough.

        Some links may not have been measured yet. A link is not necessarily slow just because it was measured
        first, so the proposal waits. If one link keeps saturating for `INITIAL_PERIOD_S` while the others,
        which carry the same traffic, never do, the others are assumed to be faster. Small tensors cross such
        links too quickly to yield a measurement.
        """
        self.deadline = math.inf
        site_of = self.sites.site_of(self.sites.neighbors)
        if site_of != self.tables[-1].site_of and self.group.first_failure is None:
            self._propose(self._restart_rates(site_of), site_of, now, out)
            return
        measured_rates = self._measured_rates()
        if not any(measured_rates):
            return
        if not all(measured_rates) and self._last_report_at < self._new_link_at + INITIAL_PERIOD_S:
            return
        rates = self._normalized_rates()
        if self.group.first_failure is not None or not self._is_worthwhile(rates):
            self._worthwhile_since = math.inf
            return
        self._worthwhile_since = min(self._worthwhile_since, now)
        pairs = zip(rates, measured_rates, strict=True)
        fastest_lower_bound = max(
            rate if rate == measured else rate / ASSUMED_RATE_DISCOUNT for rate, measured in pairs
        )
        is_clear_cut = (
            fastest_lower_bound >= WRONG_RATE_FACTOR * min(rates) or shares_if_worthwhile(rates) is None
        )
        if site_of:  # A gateway that waits for another site's chunks seems to have spare capacity at first.
            is_clear_cut = all(0 < rate < AMPLE_BPS for rate in measured_rates)
        is_initial = now < self._new_link_at + INITIAL_PERIOD_S
        if (is_clear_cut and is_initial) or now >= self._worthwhile_since + CONFIRMATION_PERIOD_S:
            self._propose(rates, site_of, now, out)
        else:
            self.deadline = self._worthwhile_since + CONFIRMATION_PERIOD_S

    def _propose(self, rates: list[float], site_of: tuple[int, ...], now: float, out: list[Effect]) -> None:
        self._worthwhile_since = math.inf
        version = self.tables[-1].version + 1
        offer = BandwidthProposal(gid=self.group.gid_hex, version=version, rates=rates, sites=list(site_of))
        self._holds = {0: self._start_hold(offer)}
        self._send_pending(now, out)

    def _measured_rates(self) -> list[float]:
        """Return the latest rate of each machine or site. Each gateway measures its share of the uplink."""
        sites = self.tables[-1].sites
        if sites is None:
            return self.latest_rates
        return [self.latest_rates[gateways[0]] * len(gateways) for gateways in sites.gateways]

    def _normalized_rates(self) -> list[float]:
        """Return the latest rates, with very fast or never saturated links set slightly above the others."""
        rates = self._measured_rates()
        measured = [rate for rate in rates if 0 < rate < AMPLE_BPS]
        ceiling = max(AMPLE_MIN_BPS, SPARE_CAPACITY_FACTOR * max(measured, default=AMPLE_BPS))
        return [min(rate or ceiling, ceiling) for rate in rates]

    def _is_worthwhile(self, rates: list[float]) -> bool:
        """Return whether `rates` differs enough from the current table to justify a new one."""
        current = self.tables[-1]
        if current.sites is not None:
            if Sites(current.site_of, tuple(rates)).has_equal_rates and not current.sites.has_equal_rates:
                return True
            pairs = zip(current.rates, rates, strict=True)
            return any(not old / SITE_CHANGE_FACTOR < new < old * SITE_CHANGE_FACTOR for old, new in pairs)
        slowest = slowest_rate(current.rates, is_lan=self._is_lan)
        if len(rates) == 2:  # Shares make no difference, and neither does the size of chunks.
            return may_compress(min(rates)) != may_compress(slowest)
        change = min(rates) / slowest
        if not 1 / SLOWEST_CHANGE_FACTOR < change < SLOWEST_CHANGE_FACTOR:
            return True
        shares = shares_if_worthwhile(rates)
        pairs = zip(current.rates, rates, strict=True)
        has_wrong_rate = any(
            old_rate and not old_rate / WRONG_RATE_FACTOR < rate < old_rate * WRONG_RATE_FACTOR
            for old_rate, rate in pairs
        )
        reference_time = bottleneck_time(rates, shares if has_wrong_rate else None)
        if bottleneck_time(rates, current.shares) > MAX_SLOWDOWN_FACTOR * reference_time:
            return True
        return gains_enough(rates, current.shares, shares)

    def _start_hold(self, offer: BandwidthProposal) -> int:
        """Start holding back operations that depend on the table, and return the first number affected."""
        self._offer = offer
        self.hold_from = first_seq = max(self.group.next_seq_by_rank.values(), default=1)
        return first_seq

    def _send_pending(self, now: float, out: list[Effect]) -> None:
        """Send or retransmit the coordinator's proposal, or this machine's response to it."""
        self.deadline = now + RETRANSMIT_INTERVAL_S
        group = self.group
        offer = self._offer
        if offer is None:
            return
        if group.my_host == 0:
            out.extend(Send(host.peer, offer) for i, host in enumerate(group.hosts) if i not in self._holds)
        else:
            response = BandwidthHold(gid=group.gid_hex, version=offer.version, first=int(self.hold_from))
            out.append(Send(group.hosts[0].peer, response))

    def _on_offer(self, message: BandwidthProposal, now: float, out: list[Effect]) -> None:
        hosts = range(len(self.group.hosts))
        rate_indices = message.sites or hosts
        if len(rate_indices) != len(hosts) or set(rate_indices) != set(range(len(message.rates))):
            return
        if self._offer is None and message.version > self.tables[-1].version:
            self._start_hold(message)
        # This machine may have missed the `BandwidthStart` of an older proposal. It then repeats its response
        # to that proposal, and the coordinator replies with the missing `BandwidthStart`.
        self._send_pending(now, out)

    def _on_hold(self, host: int, message: BandwidthHold, now: float, out: list[Effect]) -> bool:
        """Handle a `BandwidthHold` on the coordinator. Returns True if the proposed table took effect."""
        offer = self._offer
        current = self.tables[-1]
        if offer is not None and message.version == offer.version:
            self._holds[host] = message.first
            return self._try_commit(offer, now, out)
        if message.version == current.version:  # The sender missed the `BandwidthStart`.
            start = BandwidthStart(gid=self.group.gid_hex, version=current.version, first=current.first_seq)
            out.append(Send(self.group.hosts[host].peer, start))
        return False

    def _try_commit(self, offer: BandwidthProposal, now: float, out: list[Effect]) -> bool:
        """Activate the proposed table if every machine has responded, and return whether it was activated.

        Machines that have closed the group do not need to respond.
        """
        group = self.group
        if any(
            i not in self._holds and group.host_watermarks[i] < FINAL_WATERMARK
            for i in range(len(group.hosts))
        ):
            return False
        first_seq = max(self._holds.values())
        start = BandwidthStart(gid=group.gid_hex, version=offer.version, first=first_seq)
        out.extend(Send(other.peer, start) for other in group.hosts[1:])
        self._next_table_at = now + MIN_TABLE_INTERVAL_S
        self._activate(offer, first_seq, out)
        return True

    def _on_start(self, message: BandwidthStart, out: list[Effect]) -> bool:
        """Handle a `BandwidthStart` from the coordinator. Returns True if the table took effect."""
        offer = self._offer
        if offer is None or offer.version != message.version or message.first < self.hold_from:
            return False
        self._activate(offer, message.first, out)
        return True

    def _activate(self, offer: BandwidthProposal, first_seq: int, out: list[Effect]) -> None:
        """Make the proposed table current, and drop the tables that no operation can still use."""
        table = BandwidthTable(offer.version, first_seq, offer.rates, tuple(offer.sites))
        successors = [*self.tables[1:], table]
        kept = [
            old
            for old, new in zip(self.tables, successors, strict=True)
            if new.first_seq > self.group.watermark
        ]
        self.tables = [*kept, table]
        self.sites.announce(table.site_of, table.first_seq, out)
        self._release_hold()
        if self.group.my_host == 0:  # Reports may have arrived during the proposal.
            self.deadline = self._next_table_at

    def _release_hold(self) -> None:
        self.hold_from = self.deadline = math.inf
        self._offer = None

    def tick(self, now: float, out: list[Effect]) -> bool:
        """Evaluate new rates or retransmit pending messages. Returns True if held operations can resume."""
        if now < self.deadline:
            return False
        if self._offer is None:
            self._maybe_propose(now, out)
            return False
        if self.group.my_host == 0 and self._try_commit(self._offer, now, out):
            return True
        if self.group.my_host != 0 and self.group.host_watermarks[0] >= FINAL_WATERMARK:
            self._release_hold()
            return True
        self._send_pending(now, out)
        return False
