"""Routes the pieces of a plan between sites, so that data crosses each shared uplink as rarely as possible.

A reduction is a left fold over the parts. A site that has consecutive parts can therefore fold them into the
*prefix* that it has received, and send one new prefix instead of its parts. The result keeps its bits.

Two choices remain for each piece: the site that finishes the fold, and the site that distributes the result
to the others. Both go to the site that keeps the uplinks' loads most even. All arithmetic is on integers, so
that every machine makes the same choices.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from frogzmq.base.types import REDUCING, Mode, OpKind
from frogzmq.fabric.core.plan.chunk_size import best_chunk_bytes, slowest_rate
from frogzmq.fabric.core.plan.model import Fold, Plan, Route

PACED_SPAN_BYTES = 64 << 10  # Even after compression, a chunk of this size is large enough to be paced.
MAX_SPAN_BYTES = 1 << 20  # The prefix of a float8 span is four times as large, and must fit in a chunk.
MIN_SPANS = 12  # Spans grow to `PACED_SPAN_BYTES` only if a part keeps this many, so that all links are busy.
MAX_GATEWAY_BPS = 500e6
"""If one gateway would have to send more than this to its own site, all machines take turns instead."""
UNEQUAL_RATE_FACTOR = 1.5  # Measurements are noisy, so uplinks that differ by less are treated as equal.
LOAD_EXPONENT = 8  # The sum of the loads to this power is dominated by the highest load.


@dataclass(frozen=True)
class Sites:
    """The sites of a group, numbered in the order of their first machines."""

    site_of: tuple[int, ...]  # By host index.
    rates: tuple[float, ...]  # Each site's uplink in bits per second, or 0 if it is unknown.

    @cached_property
    def slowest_rate(self) -> float:
        return min(filter(None, self.rates), default=0.0)

    @property
    def has_equal_rates(self) -> bool:
        return max(self.rates) <= UNEQUAL_RATE_FACTOR * self.slowest_rate

    @cached_property
    def gateways(self) -> list[list[int]]:
        """For each site, the machines that take turns at exchanging chunks with the other sites.

        A single gateway is preferred, because it can measure the whole uplink and pace all chunks on it.
        """
        gateways = []
        for site in range(len(self.rates)):
            hosts = [host for host, host_site in enumerate(self.site_of) if host_site == site]
            overloads_one = self.slowest_rate * (len(hosts) - 1) > MAX_GATEWAY_BPS
            gateways.append(hosts if overloads_one else hosts[:1])
        return gateways

    @cached_property
    def byte_costs(self) -> list[int]:
        """The relative time that each site needs to upload a byte."""
        if self.has_equal_rates:
            return [1] * len(self.rates)
        fastest = max(self.rates)
        return [round(16 * fastest / max(rate or fastest, 1.0)) for rate in self.rates]

    def span_bytes(self, part_bytes: int) -> int:
        """Return the size of the spans into which a part of this size is split."""
        stages = 2 * sum(map(len, self.gateways))  # Each gateway passes on prefixes and results.
        best_bytes = best_chunk_bytes(part_bytes, stages, slowest_rate(self.rates, is_lan=False))
        return min(max(best_bytes, min(PACED_SPAN_BYTES, part_bytes // MIN_SPANS)), MAX_SPAN_BYTES)


class Stage(NamedTuple):
    """A site that folds the parts from position `first` of the reduction order up to the next stage."""

    site: int
    first: int


def cheapest_folds(part_sites: Sequence[int], num_sites: int, prefix_cost: int) -> list[tuple[Stage, ...]]:
    """For each site, return the stages of the fold that ends there and sends the fewest bytes between sites.

    `part_sites` is the site of each part, in reduction order. Sending a prefix costs as much as sending
    `prefix_cost` parts. Among folds of equal cost, the one with the fewest stages is chosen.
    """
    costs = [0] * num_sites
    folds: list[tuple[Stage, ...]] = [(Stage(site, 0),) for site in range(num_sites)]
    for position, part_site in enumerate(part_sites):
        for site in range(num_sites):
            if site != part_site:
                costs[site] += 1
        best = min(range(num_sites), key=lambda site: (costs[site], len(folds[site])))
        for site in range(num_sites):
            if (costs[best] + prefix_cost, len(folds[best]) + 1) < (costs[site], len(folds[site])):
                costs[site] = costs[best] + prefix_cost
                folds[site] = (*folds[best], Stage(site, position + 1))
    return folds


class Traffic(NamedTuple):
    """How much each site uploads and downloads."""

    up: list[int]
    down: list[int]

    @classmethod
    def zero(cls, num_sites: int) -> Traffic:
        return cls([0] * num_sites, [0] * num_sites)

    def send(self, source: int, target: int, amount: int) -> None:
        if source != target:
            self.up[source] += amount
            self.down[target] += amount

    def plus(self, other: Traffic, factor: int) -> Traffic:
        return Traffic(
            [own + factor * added for own, added in zip(self.up, other.up, strict=True)],
            [own + factor * added for own, added in zip(self.down, other.down, strict=True)],
        )


class Router:
    """Chooses the route of each piece of a flat plan.

    Args:
        plan: The plan without routes.
        sites: The group's sites.
        mode: The group's mode, which may be `AUTO`. In mode `faithful`, no site folds for another.
        site_order: Whether to reduce the parts site by site instead of in the plan's order.

    Attributes:
        routed: The plan with routes.
        traffic: The bytes that it sends between sites.
    """

    def __init__(self, plan: Plan, sites: Sites, mode: Mode, site_order: bool) -> None:
        self._plan = plan
        self._sites = sites
        self._num_sites = len(sites.rates)
        self._part_sites = [sites.site_of[part.host] for part in plan.parts]
        self._order = list(range(len(plan.parts)))
        if site_order:
            self._order.sort(key=self._part_sites.__getitem__)
        self._folds: list[tuple[Stage, ...]] = [(Stage(site, 0),) for site in range(self._num_sites)]
        is_reduction = plan.descriptor.kind in REDUCING and mode != Mode.FAITHFUL
        if is_reduction and not plan.ring_chunks:  # Gloo's order starts at another rank for each ring chunk.
            ordered_sites = [self._part_sites[part] for part in self._order]
            self._folds = cheapest_folds(ordered_sites, self._num_sites, plan.prefix_factor)
        self._fold_traffic = [self._traffic_of(stages) for stages in self._folds]
        self.traffic = Traffic.zero(self._num_sites)
        route = self._route_reduction if is_reduction else self._route_copies
        self.routed = replace(plan, site_of=sites.site_of, routes=tuple(map(route, range(plan.num_pieces))))

    def _parts_of(self, stages: Sequence[Stage]) -> list[list[int]]:
        """Return the parts that each stage folds."""
        stops = [*(stage.first for stage in stages[1:]), len(self._order)]
        return [self._order[stage.first : stop] for stage, stop in zip(stages, stops, strict=True)]

    def _traffic_of(self, stages: Sequence[Stage]) -> Traffic:
        """Return the traffic for each byte that these stages reduce, including one copy of the result."""
        traffic = Traffic.zero(self._num_sites)
        previous_site = stages[0].site
        for stage, parts in zip(stages, self._parts_of(stages), strict=True):
            traffic.send(previous_site, stage.site, self._plan.prefix_factor)
            for part in parts:
                traffic.send(self._part_sites[part], stage.site, 1)
            previous_site = stage.site
        kind = self._plan.descriptor.kind
        if kind == OpKind.REDUCE:
            traffic.send(previous_site, self._sites.site_of[self._plan.root_host], 1)
        elif kind == OpKind.ALL_REDUCE:
            traffic.up[previous_site] += 1
        return traffic

    def _gateways(self, piece: int) -> tuple[int, ...]:
        """Return each site's gateway for a piece. The root replaces a single gateway, to save a hop."""
        gateways = [hosts[piece % len(hosts)] for hosts in self._sites.gateways]
        root = self._plan.root_host
        if root >= 0 and len(self._sites.gateways[self._sites.site_of[root]]) == 1:
            gateways[self._sites.site_of[root]] = root
        return tuple(gateways)

    def _route_copies(self, piece: int) -> Route:
        """Route a piece that every machine computes from its own copy of the sources."""
        start, stop = self._plan.bounds(piece)
        origins = [self._part_sites[part] for part, _ in self._plan.sources(piece)]
        for origin in origins:
            self.traffic.up[origin] += stop - start
        distributor = self._choose_distributor((stop - start) * len(origins), origins[0])
        return Route(tuple(range(len(self._plan.hosts))), self._gateways(piece), distributor)

    def _route_reduction(self, piece: int) -> Route:
        """Route a piece that one machine finishes."""
        plan = self._plan
        start, stop = plan.bounds(piece)
        gateways = self._gateways(piece)
        if plan.layout is None:
            site = min(range(self._num_sites), key=lambda site: self._load_after(site, stop - start))
            owner = gateways[site]
        else:
            (owner,) = plan.reducers(piece)
            site = self._sites.site_of[owner]
        self.traffic = self.traffic.plus(self._fold_traffic[site], stop - start)
        distributor = None
        if plan.descriptor.kind == OpKind.ALL_REDUCE:
            distributor = self._choose_distributor(stop - start, site)
        if plan.ring_chunks:
            return Route((owner,), gateways, distributor)
        folds: list[Fold] = []
        for stage, parts in zip(self._folds[site], self._parts_of(self._folds[site]), strict=True):
            if folds:
                parts.insert(0, len(plan.parts) + len(folds) - 1)  # The previous stage's prefix.
            folds.append(Fold(gateways[stage.site], tuple(parts)))
        return Route((owner,), gateways, distributor, tuple(folds[:-1]), folds[-1].inputs)

    def _load_after(self, site: int, nbytes: int) -> list[int]:
        """Rate the uplinks' load, and then the downlinks', if `site` finished `nbytes` more."""
        costs = self._sites.byte_costs
        return [
            sum((amount * cost) ** LOAD_EXPONENT for amount, cost in zip(amounts, costs, strict=True))
            for amounts in self.traffic.plus(self._fold_traffic[site], nbytes)
        ]

    def _choose_distributor(self, nbytes: int, origin: int) -> int:
        """Choose the site that sends `nbytes` on to the other sites, and add that to its traffic."""
        up = self.traffic.up
        forwarded = nbytes * (self._num_sites - 2)
        site = min(
            range(self._num_sites),
            key=lambda site: ((up[site] + forwarded) * self._sites.byte_costs[site], site != origin),
        )
        up[site] += forwarded
        return site
