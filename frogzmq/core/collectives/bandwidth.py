"""Which plan each op of a group gets: machines agree on measured bandwidths, so all make the same."""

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

WORTH = 0.8  # A new table is offered for so much of the most that shares can gain; measuring is no better.
EVEN = 1.05  # ... or where equal shares are so much better than the present ones, which are by a mistake.
REFUTED = 2  # ... or any shares are, and a line takes so many times more or less than the table says.
COARSER = 4  # ... or where owners should take turns that are so many times longer or shorter.
CHANGED = 1.1  # A machine says what its line takes when it is so many times more or less than it last said.
REPEAT_S = 1.0  # After this long without an answer, words are repeated: a connection may have broken.
REST_S = 2.0  # Time between two tables, at least.
GATHER_S = 0.3  # What one machine says is heard together with what the others say soon after.
FIRST_S = 4.0
PERSIST_S = 3.0
"""Later than so long after the last line became known, a new table must have been worth it for ``PERSIST_S``:
in the course of a job measurements are too low now and then. First ones are so by up to a half, while
connections gather speed: unequal shares for lines that differ by less have to last as well."""
BETTER = 1.25  # A line that has plenty counts as so much faster than the fastest that was measured.
GUESSED = 1.5  # ... which may be so many times too much: first readings do not go by it.
MAX_PLANS = 256
MAX_PIECES = 1 << 16  # Pieces of all remembered plans: uneven ones rarely repeat, and may have thousands.


@dataclass(slots=True)
class BandwidthTable:
    """Rates of the machines' lines in bits per second (0: not known), for ops from ``first`` on."""

    version: int
    first: int
    rates: list[float]
    shares: list[int] | None = field(init=False)  # How much each machine reduces for all; None: the same.
    passing: list[int] | None = field(init=False)  # How much each passes on, or reduces for one.
    turn_bytes: int | None = field(init=False)
    plans: dict[Descriptor, LocalPlan] = field(default_factory=dict)  # Training repeats a handful.
    pieces: int = 0  # Pieces of all these plans.

    def __post_init__(self) -> None:
        declared = self.version == 0
        self.shares = owner_shares(self.rates) if declared else worthy_shares(self.rates)
        self.passing = passing_shares(self.rates)
        self.turn_bytes = turn_bytes(self.rates)


def frees(rates: list[float], shares: list[int] | None, others: list[int] | None) -> bool:
    """Whether ``others`` free the slowest machine of enough of its time, compared with ``shares``."""
    most = 1 + (len(rates) - 2) / len(rates)  # where one line is thin and the others can take it all
    return slowest(rates, shares) > (1 + WORTH * (most - 1)) * slowest(rates, others)


def worthy_shares(rates: list[float]) -> list[int] | None:
    """Shares by measured rates where these clearly differ, else equal ones."""
    shares = owner_shares(rates)
    return shares if frees(rates, None, shares) else None


def _slower(uplink: float, downlink: float) -> float:
    return min((rate for rate in (uplink, downlink) if rate > 0), default=0.0)


@dataclass(slots=True)
class TableOffer:
    """A table that is being settled, on the first machine."""

    version: int
    rates: list[float]
    holds: dict[int, int]  # Machine -> first op that it holds.


class GroupPlans:
    """The plans and tables of one group on one machine. The first table is what configurations declare.

    Holding ops for a new table costs two round trips, and only ops with owners wait. A table that counts from
    op n + 64 on would need no hold, but on a thin line that is minutes away.
    """

    def __init__(self, group: GroupState) -> None:
        self.group = group
        lines = [group.members[host.ranks[0]].who for host in group.hosts]
        declared = [_slower(who.uplink, who.downlink) for who in lines]
        self.tables = [BandwidthTable(0, 0, declared)]  # Latest last; older ones while ops may follow them.
        self.known = list(declared)  # On the first machine: the latest rates that it has heard of.
        self.used = 2 < len(declared) <= limits.LINE_ROWS
        self.hold_from: float = math.inf  # First op that is held here until its table is known.
        self.deadline = math.inf
        self._offer: TableOffer | None = None
        self._held: BandwidthOffer | None = None
        self._told = 0.0
        self._told_at = -math.inf
        self._rest_until = -math.inf
        self._new_line_at = math.inf  # When a line was last heard of for the first time.
        self._worth_at = math.inf  # Since when a new table has been worth it.
        self._last_at = -math.inf  # Latest word of any.

    def local_plan(self, seq: int, descriptor: Descriptor) -> LocalPlan:
        """The plan of op ``seq`` as seen from here. ``Mismatch`` where this group cannot run the op."""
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
        if seq < self.hold_from:
            return False
        settings = self.group.settings
        group = self.group
        return has_owners(descriptor, len(group.hosts), group.options.mode, settings.small_bytes)

    def measured(self, rate: float, now: float, out: list[Effect]) -> None:
        """This machine's line takes ``rate`` bits per second."""
        if not self.used:
            return
        if self.group.here == 0:
            self._learn(0, rate, now)
        elif not self._told / CHANGED < rate < self._told * CHANGED or now - self._told_at > 3 * REPEAT_S:
            self._told = rate
            self._told_at = now
            out.append(Send(self.group.hosts[0].peer, BandwidthReport(gid=self.group.hex, rate=rate)))

    def handle(self, host: int, message: AboutBandwidth, now: float, out: list[Effect]) -> bool:
        """Another machine's word. True: what is held here may go on."""
        if not self.used:
            return False
        if isinstance(message, BandwidthReport):
            if self.group.here == 0:
                self._learn(host, message.rate, now)
            return False
        if isinstance(message, BandwidthHold):
            return self.group.here == 0 and self._held_there(host, message, now, out)
        if host != 0:
            return False  # only the first machine offers and starts tables
        if isinstance(message, BandwidthOffer):
            self._offered(message, now, out)
            return False
        return self._started(message)

    def _learn(self, host: int, rate: float, now: float) -> None:
        """Only uplinks can be measured: a declared downlink goes on counting."""
        group = self.group
        self._new_line_at = min(self._new_line_at, now) if self.known[host] else now
        self._last_at = now
        self.known[host] = _slower(rate, group.members[group.hosts[host].ranks[0]].who.downlink)
        if self._offer is None:  # else again when that table has started: see ``_begin``
            self.deadline = min(self.deadline, max(now + GATHER_S, self._rest_until))

    def _consider(self, now: float, out: list[Effect]) -> None:
        """Offer the rates that are known by now, if a plan by them is worth it.

        A line that was measured first is not thin for that. One that keeps filling is, beside lines that
        carry as much and never do: small tensors leave these too soon for a reading.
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
        sure = max(rate if rate == known else rate / GUESSED for rate, known in pairs)
        clear = sure >= REFUTED * min(rates) or worthy_shares(rates) is None
        if (clear and now < self._new_line_at + FIRST_S) or now >= self._worth_at + PERSIST_S:
            self._worth_at = math.inf
            self._offer = TableOffer(self.tables[-1].version + 1, rates, {0: self._hold()})
            self._repeat(now, out)
        else:
            self.deadline = self._worth_at + PERSIST_S

    def _comparable(self) -> list[float]:
        """The rates that are known, with lines that have plenty, or never filled, a little above the rest."""
        measured = [rate for rate in self.known if 0 < rate < PLENTY_BPS]
        most = max(PLENTY_LEAST_BPS, BETTER * max(measured, default=PLENTY_BPS))
        return [min(rate or most, most) for rate in self.known]

    def _is_worth(self, rates: list[float]) -> bool:
        present = self.tables[-1]
        now_turn = present.turn_bytes or 1
        best_turn = turn_bytes(rates) or 1
        if not now_turn / COARSER < best_turn < now_turn * COARSER:
            return True
        shares = worthy_shares(rates)
        pairs = zip(present.rates, rates, strict=True)
        refuted = any(then and not then / REFUTED < rate < then * REFUTED for then, rate in pairs)
        if slowest(rates, present.shares) > EVEN * slowest(rates, shares if refuted else None):
            return True
        return frees(rates, present.shares, shares)

    def _hold(self) -> int:
        self.hold_from = first = max(self.group.next_post.values(), default=1)
        return first

    def _repeat(self, now: float, out: list[Effect]) -> None:
        self.deadline = now + REPEAT_S
        group = self.group
        if self._offer is not None:
            message = BandwidthOffer(gid=group.hex, version=self._offer.version, rates=self._offer.rates)
            for index, host in enumerate(group.hosts):
                if index not in self._offer.holds:
                    out.append(Send(host.peer, message))
        elif self._held is not None:
            held = BandwidthHold(gid=group.hex, version=self._held.version, first=int(self.hold_from))
            out.append(Send(group.hosts[0].peer, held))

    def _offered(self, message: BandwidthOffer, now: float, out: list[Effect]) -> None:
        if len(message.rates) != len(self.group.hosts):
            return
        if self._held is None and message.version > self.tables[-1].version:
            self._held = message
            self._hold()
        self._repeat(now, out)  # perhaps of an older table, whose start was lost: that comes first

    def _held_there(self, host: int, message: BandwidthHold, now: float, out: list[Effect]) -> bool:
        offer = self._offer
        present = self.tables[-1]
        if offer is not None and message.version == offer.version:
            offer.holds[host] = message.first
            return self._settle(offer, now, out)
        if message.version == present.version:  # it has missed the start
            start = BandwidthStart(gid=self.group.hex, version=present.version, first=present.first)
            out.append(Send(self.group.hosts[host].peer, start))
        return False

    def _settle(self, offer: TableOffer, now: float, out: list[Effect]) -> bool:
        """Start the table if every machine holds its ops; one that has dropped the group has none."""
        group = self.group
        if any(i not in offer.holds and group.done_there[i] < PAST_ALL for i in range(len(group.hosts))):
            return False
        first = max(offer.holds.values())
        start = BandwidthStart(gid=group.hex, version=offer.version, first=first)
        out.extend(Send(other.peer, start) for other in group.hosts[1:])
        self._rest_until = now + REST_S
        self._begin(BandwidthTable(offer.version, first, offer.rates))
        return True

    def _started(self, message: BandwidthStart) -> bool:
        held = self._held
        if held is None or held.version != message.version or message.first < self.hold_from:
            return False
        self._begin(BandwidthTable(held.version, message.first, held.rates))
        return True

    def _begin(self, table: BandwidthTable) -> None:
        following = [*self.tables[1:], table]
        kept = [old for old, new in zip(self.tables, following, strict=True) if new.first > self.group.done]
        self.tables = [*kept, table]
        self._release()
        if self.group.here == 0 and self._comparable() != table.rates:
            self.deadline = self._rest_until

    def _release(self) -> None:
        self.hold_from = self.deadline = math.inf
        self._offer = self._held = None

    def tick(self, now: float, out: list[Effect]) -> bool:
        """Repeat what was not answered. True: what is held here may go on."""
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
