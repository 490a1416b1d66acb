"""Estimates from the timing of a view's steps which of its members cost more time than their work saves.

All members of a view give a ``Payoff`` the same measurements, so they choose the same followers after the
same step. The estimate need not be exact, because a follower returns if the team is no faster without it.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from frogzmq.base.advice import option
from frogzmq.fabric.wire.team import StepReport
from frogzmq.team.protocol.encodings import GradientSize
from frogzmq.team.protocol.events import Choice, MemberInfo, View
from frogzmq.team.schedule import reported_paces

# Members follow only if that is estimated to save both this fraction of a step and this many seconds.
MIN_SAVING_FRACTION = 0.25
MIN_SAVING_S = 1.0
WARM_UP_STEPS = 2  # the reports of a view's first steps include the time that it took to form
MEASURED_STEPS = 3  # each duration is the shortest of this many steps, so a short disturbance has no effect
LEADER_BONUS = 0.9  # of two similar choices, the one that keeps the leader wins
MIN_ADVISED_GAIN = 0.1  # for which the reason names a lossy exchange

Suffices = Callable[[list[MemberInfo]], bool]


class _Estimate(NamedTuple):
    """The parts of a step. ``other_s`` is the time that the slowest member needs besides its ideal share."""

    compute_s: float
    network_s: float
    other_s: float

    @property
    def step_s(self) -> float:
        return self.compute_s + self.network_s + self.other_s


class Payoff:
    """Chooses the followers of one view.

    Args:
        sizes: The number of samples in each piece of a typical step.
        suffices: Returns whether these members may work without the others.
        gradient: The size of the gradient as it is sent.

    Attributes:
        step_s: The measured duration of a step, or 0 until it is known.
    """

    def __init__(self, view: View, sizes: Sequence[int], suffices: Suffices, gradient: GradientSize) -> None:
        self._members = view.members
        self.sizes = sizes
        self._suffices = suffices
        self.gradient = gradient
        self._steps = 0
        self._window: list[Sequence[StepReport]] = []
        self._shortest_step_s = math.inf
        self.step_s = 0.0

    def record(self, reports: Sequence[StepReport], sites: Sequence[int]) -> Choice | None:
        """Add a step, given each rank's report and site. ``sites`` is empty if there are none."""
        self._steps += 1
        if self._steps > WARM_UP_STEPS:
            self._window.append(reports)
        if len(self._window) < MEASURED_STEPS:
            return None
        window, self._window = self._window, []
        self.step_s = min(step[0].step_s for step in window)
        self._shortest_step_s = min(self._shortest_step_s, self.step_s)
        if self.step_s <= MIN_SAVING_S or not all(pace.speed for pace in reported_paces(reports)):
            return None
        machines = [member.who.peer for member in self._members]
        return self._choose(_StepModel(window, machines, sites, self.sizes), reports)

    def _choose(self, model: _StepModel, reports: Sequence[StepReport]) -> Choice | None:
        ranks = range(len(reports))
        needed_s = max(MIN_SAVING_S, MIN_SAVING_FRACTION * self.step_s)
        options = []
        for followers in model.candidates():
            working = [rank for rank in ranks if rank not in followers]
            is_allowed = followers and working and all(reports[rank].may_follow for rank in followers)
            if not is_allowed:
                continue
            estimate = model.estimate(working)
            members = [self._members[rank] for rank in working]
            if self.step_s - estimate.step_s >= needed_s and self._suffices(members):
                score = estimate.step_s * LEADER_BONUS if 0 in working else estimate.step_s
                options.append((score, len(followers), sorted(followers), estimate))
        if not options:
            return None
        *_, chosen, without = min(options)
        by_link = _groups(chosen, model.link_of)
        return Choice(
            [[self._members[rank] for rank in link] for link in by_link],
            self.step_s,
            self.step_s - without.step_s,
            self._explain(model.estimate(ranks), without),
            was_faster=self.step_s - self._shortest_step_s >= needed_s,
        )

    def _explain(self, together: _Estimate, without: _Estimate) -> str:
        """Return why the members follow, and what would make them useful."""
        saved_s = without.compute_s - together.compute_s
        added_s = self.step_s - without.step_s + saved_s
        if together.network_s - without.network_s >= together.other_s - without.other_s:
            text = f"The link adds {added_s:.1f} s to a step"
        else:
            text = f"Slow computing adds {added_s:.1f} s to a step"
        if not saved_s:
            return f"{text}, and the others can compute it just as fast alone."
        limit = without.compute_s / together.compute_s - 1
        text += (
            f", and the work saves only {saved_s:.1f} s. Working would pay with over "
            f"{math.ceil(added_s / saved_s)} times the samples per step, and gain at most {limit:.0%}."
        )
        for name, shortened_s in self.gradient.savings(together.network_s).items():
            gain = without.step_s / (self.step_s - shortened_s) - 1
            if gain >= MIN_ADVISED_GAIN:
                return f"{text} The lossy {option(name)} would gain about {gain:.0%}."
        return text


class _StepModel:
    """Predicts the duration of a step for any subset of the ranks, from a few steps with all of them."""

    def __init__(
        self,
        window: list[Sequence[StepReport]],
        machines: Sequence[str],
        sites: Sequence[int],
        sizes: Sequence[int],
    ) -> None:
        latest = window[-1]
        self._ranks = ranks = range(len(latest))
        self._sizes = sizes
        self._speeds = [pace.top_speed for pace in reported_paces(latest)]
        self._machine_of = [machines.index(machine) for machine in machines]
        self.link_of = list(sites) or self._machine_of
        self._links = _groups(ranks, self.link_of)
        # Only one machine of a site measures the shared uplink. The others see the LAN.
        fastest = max(report.uplink for report in latest) or 1.0
        self._rates = {
            self.link_of[link[0]]: min(latest[rank].uplink or fastest for rank in link)
            for link in self._links
        }
        # The last member to reach the exchange has waited only for the network.
        self._network_s = min(report.waited_s for step in window for report in step)
        self._busy_s = [min(step[rank].step_s - step[rank].waited_s for step in window) for rank in ranks]
        self._ideal_s = self._compute_s(ranks)

    def candidates(self) -> Iterator[set[int]]:
        """Yield the sets of ranks that may be worth leaving out. The ranks of a machine stay together."""
        machines = _groups(self._ranks, self._machine_of)
        by_rate = sorted(self._links, key=lambda link: (self._rates[self.link_of[link[0]]], -link[0]))
        by_time = sorted(machines, key=lambda machine: -max(self._busy_s[rank] for rank in machine))
        for order in (by_rate, by_time):
            slowest: set[int] = set()
            for group in order:
                slowest = slowest.union(group)
                yield slowest
        for link in self._links:
            yield set(link)
            yield set(self._ranks).difference(link)

    def estimate(self, ranks: Sequence[int]) -> _Estimate:
        traffic = self._traffic(self._ranks)
        network_s = self._network_s * self._traffic(ranks) / traffic if traffic else self._network_s
        other_s = max(self._busy_s[rank] for rank in ranks) - self._ideal_s
        return _Estimate(self._compute_s(ranks), network_s, max(other_s, 0.0))

    def _compute_s(self, ranks: Sequence[int]) -> float:
        """Return the time to compute a step, if each piece goes to the rank that would finish it first."""
        size = sum(self._sizes) / len(self._sizes)
        ends = sorted((size / self._speeds[rank], rank) for rank in ranks)
        for _ in self._sizes[1:]:
            end_s, rank = ends[0]
            heapq.heapreplace(ends, (end_s + size / self._speeds[rank], rank))
        return ends[0][0]

    def _traffic(self, ranks: Sequence[int]) -> float:
        """Return the time per bit of an all-reduce. The time within a site counts as 0."""
        rates = [self._rates[link] for link in {self.link_of[rank] for rank in ranks}]
        if len(rates) == 1:
            return 0.0
        return max(1 / min(rates), 2 * (len(rates) - 1) / math.fsum(rates))


def _groups(ranks: Sequence[int], key_of: Sequence[int]) -> list[list[int]]:
    groups: dict[int, list[int]] = {}
    for rank in ranks:
        groups.setdefault(key_of[rank], []).append(rank)
    return list(groups.values())
