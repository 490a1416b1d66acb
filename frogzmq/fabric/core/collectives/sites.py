"""Combines the neighbors that each machine of a group has found into the group's sites."""

from __future__ import annotations

from collections.abc import Mapping

from frogzmq.base.types import OpKind
from frogzmq.fabric.core.connections.sites import SiteFinder, number_sites
from frogzmq.fabric.core.effects import Effect, NotifySites, Send, SendNotice
from frogzmq.fabric.core.group_state import GroupState
from frogzmq.fabric.core.plan.model import Plan
from frogzmq.fabric.core.plan.routes import Router, Sites
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.collectives import SiteReport

MIN_ADVISED_SAVING = 1.1  # Another order of the ranks is suggested if it reduces the traffic by this factor.


class GroupSites:
    """The neighbors of each machine of a group, as host indices. None stands for unknown neighbors.

    All machines exchange their neighbors while the group forms, so that its first operation can use
    them. Changes are reported only to the group's first machine, which proposes a new bandwidth table.
    """

    def __init__(self, group: GroupState, finder: SiteFinder) -> None:
        self._group = group
        self._finder = finder
        self._may_have_sites = 2 < len(group.hosts) <= limits.BANDWIDTH_ROWS
        self.neighbors: dict[int, list[int] | None] = {}
        self._announced: tuple[int, ...] = ()
        self._has_formed = self._has_advised = False

    def own_neighbors(self) -> list[int] | None:
        return self._finder.neighbors(self._group.identities) if self._may_have_sites else None

    @property
    def is_measuring(self) -> bool:
        """Whether this machine is about to find its neighbors."""
        return self._may_have_sites and self._finder.is_running and self.own_neighbors() is None

    def on_formed(self, initial: Mapping[int, list[int] | None]) -> None:
        """Record every machine's initial neighbors. A report that has already arrived is newer."""
        self.neighbors = {**initial, **self.neighbors}
        self._has_formed = True

    def refresh(self, out: list[Effect], *, resend: bool = False) -> bool:
        """Report this machine's neighbors if they have changed, and return whether they were reported."""
        group = self._group
        neighbors = self.own_neighbors()
        if not self._has_formed or neighbors is None:
            return False
        if neighbors == self.neighbors[group.my_host] and not resend:
            return False
        self.neighbors[group.my_host] = neighbors
        if group.my_host != 0:
            out.append(Send(group.hosts[0].peer, SiteReport(gid=group.gid_hex, neighbors=neighbors)))
        return True

    def site_of(self, neighbors: Mapping[int, list[int] | None]) -> tuple[int, ...]:
        """Return each machine's site, or an empty tuple if the sites are unknown or do not affect plans."""
        site_of = self._number_sites(neighbors)
        return site_of if 1 < len(set(site_of)) < len(site_of) else ()

    def is_one_site(self, neighbors: Mapping[int, list[int] | None]) -> bool:
        return set(self._number_sites(neighbors)) == {0}

    def _number_sites(self, neighbors: Mapping[int, list[int] | None]) -> tuple[int, ...]:
        known = [set(row) for _, row in sorted(neighbors.items()) if row is not None]
        return number_sites(known) if len(known) == len(self._group.identities) else ()

    def announce(self, site_of: tuple[int, ...], first_seq: int, out: list[Effect]) -> None:
        """Tell the local ranks if a table that starts with operation `first_seq` changes the sites."""
        if not self._has_formed or site_of == self._announced:
            return
        self._announced = site_of
        group = self._group
        by_rank = {
            rank: site for host, site in zip(group.hosts, site_of, strict=False) for rank in host.ranks
        }
        sites = tuple(by_rank[rank] for rank in sorted(by_rank))
        out.extend(NotifySites(group.gid, rank, first_seq, sites) for rank in group.live_ranks)

    def advise_on_order(self, plan: Plan, sites: Sites, out: list[Effect]) -> None:
        """Tell rank 0 once if an all_reduce is expensive because the ranks alternate between sites."""
        group = self._group
        if self._has_advised or group.my_host != 0 or group.options.site_order:
            return
        if plan.descriptor.kind != OpKind.ALL_REDUCE or not plan.routes:
            return
        copies, best_copies = (
            max(Router(plan, sites, group.options.mode, site_order).traffic.up) / plan.descriptor.nbytes
            for site_order in (False, True)
        )
        if copies < MIN_ADVISED_SAVING * best_copies:
            return
        self._has_advised = True
        hosts = sorted(range(len(group.hosts)), key=sites.site_of.__getitem__)
        names = ", ".join(group.identities[host].name for host in hosts)
        text = (
            "The ranks alternate between sites (machines that share an uplink), so a site uploads "
            f"{copies:.1f} copies of each all-reduce instead of {best_copies:.1f}. To avoid that, number the "
            f"machines in this order: {names}. Use --node-rank or RANK. Without those, `frogzmq run` orders "
            "the machines by their `name` settings. A new order can change how sums are rounded."
        )
        out.append(SendNotice(group.gid, 0, text))
