"""Plays a scenario and measures: who learnt what when, what was wrong, and what it cost."""

from __future__ import annotations

import gc
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import Any

from frogzmq.core.gossip.members import DEAD
from frogzmq.core.gossip.runtime import Arrived, Departed, Doubted, Notice
from frogzmq.types import PeerId
from frogzmq.workbench.simulator.scenario import Happening, Scenario
from frogzmq.workbench.simulator.swarm import Node, Swarm

SURVEY_S = 0.5
"""Virtual time between two looks at whether all lists agree."""
LOOK_S = 0.01
"""... and between two looks at who has heard of an announcement."""
KNOWN = 3
"""Members whose address a newcomer has."""
CHECKED = 50
"""Peers whose invariants are checked at the end."""


@dataclass
class Spreading:
    """Something that everybody should hear of."""

    at: float
    waiting: set[int]
    """Indexes of the living peers that have not heard yet."""
    last: float = 0.0

    def hear(self, node: Node, now: float) -> None:
        if node.index in self.waiting:
            self.waiting.discard(node.index)
            self.last = now

    @property
    def took(self) -> float:
        """Seconds until the last one heard; infinity where somebody never did."""
        return math.inf if self.waiting else max(0.0, self.last - self.at)


@dataclass
class PlayReport:
    """What came out; ``measures`` are numbers that a scenario may set bounds for."""

    scenario: Scenario
    measures: dict[str, float] = field(default_factory=dict)
    kinds: dict[str, tuple[float, float]] = field(default_factory=dict)
    """Messages and bytes per peer and second by kind."""
    broken: list[str] = field(default_factory=list)
    """Expectations that were not met."""

    def as_json(self) -> dict[str, Any]:
        return {
            "about": self.scenario.about,
            "peers": self.scenario.peers,
            "seed": self.scenario.seed,
            "measures": {k: v if math.isfinite(v) else None for k, v in self.measures.items()},
            "per_peer_and_second": {k: {"messages": m, "bytes": b} for k, (m, b) in self.kinds.items()},
            "broken": self.broken,
        }


class Play:
    """One run of a scenario. ``progress(virtual seconds)`` is called every now and then."""

    def __init__(self, scenario: Scenario, progress: Callable[[float], None] = lambda now: None) -> None:
        self.scenario = scenario
        self.progress = progress
        self.swarm = Swarm(scenario.peers, scenario.links, scenario.seed)
        self.swarm.notify = self._on_notice
        self._pick = self.swarm.rng("events")
        self._place = self.swarm.rng("joiners")
        self.deaths: dict[PeerId, Spreading] = {}
        self.births: dict[PeerId, Spreading] = {}
        self.told: dict[tuple[PeerId, int], Spreading] = {}
        """By who announced something, and the incarnation that says so."""
        self.merges: list[float] = []
        self._apart_since = math.inf
        self.false_suspicions = 0
        self.wronged: set[PeerId] = set()
        self.living_s = 0.0

    def run(self) -> PlayReport:
        """From start to end; raises ``AssertionError`` where an invariant is broken."""
        swarm = self.swarm
        scenario = self.scenario
        collecting = gc.isenabled()
        gc.disable()  # millions of tuples, no cycles
        try:
            for node in swarm.nodes:
                swarm.begin(node)
            if scenario.start == "known":
                swarm.introduce_all()
            else:
                self._apart_since = 0.0
                for node in swarm.nodes[1:]:
                    self._introduce(node, swarm.nodes[: node.index])
            for event in scenario.events:
                for turn in range(event.times):
                    swarm.at(event.at + turn * event.again, partial(self._happen, event))
            while swarm.now < scenario.lasts:
                swarm.run(min(scenario.lasts, swarm.now + SURVEY_S))
                self._survey()
        finally:
            if collecting:
                gc.enable()
        living = swarm.living()
        for node in living[:: max(1, len(living) // CHECKED)]:
            node.swim.check()
        return self._report()

    def _survey(self) -> None:
        self.living_s += SURVEY_S * len(self.swarm.living())
        self.progress(self.swarm.now)
        if self._apart_since < math.inf and self.swarm.agreed():
            self.merges.append(self.swarm.now - self._apart_since)
            self._apart_since = math.inf

    # ---------------------------------------------------------------------- happenings
    def _happen(self, event: Happening, now: float) -> None:
        swarm = self.swarm
        if event.do == "cut":
            self._cut(event)
        elif event.do == "heal":
            for node in swarm.nodes:
                node.side = 0
            self._apart_since = now
        elif event.do == "join":
            for _ in range(event.peers):
                node = swarm.add(self._place)
                swarm.begin(node)
                self._born(node)
        elif event.do == "restart":
            down = [node for node in swarm.nodes if not node.alive]
            for node in self._pick.sample(down, min(event.peers, len(down))):
                swarm.begin(node)
                self._born(node)
        else:
            self._to_the_living(event, now)

    def _to_the_living(self, event: Happening, now: float) -> None:
        swarm = self.swarm
        living = swarm.living()
        chosen = self._pick.sample(living, min(event.peers, len(living) - 1))
        for node in chosen:
            if event.do == "announce":
                self._announce(node, now)
                continue
            self.deaths[node.peer] = self._news(node)
            if event.do == "leave":
                node.swim.dissemination.leave("told to")
                swarm.carry(node)
            swarm.stop(node, closes=event.closes)
            for news in (*self.deaths.values(), *self.births.values(), *self.told.values()):
                news.waiting.discard(node.index)

    def _announce(self, node: Node, now: float) -> None:
        """A member says anew that it lives, which is news to everybody."""
        dissemination = node.swim.dissemination
        dissemination.renew(dissemination.incarnation, now)
        self.told[node.peer, dissemination.incarnation] = self._news(node)
        self.swarm.carry(node)
        self._look((node.peer, dissemination.incarnation), now)

    def _look(self, told: tuple[PeerId, int], now: float) -> None:
        """Note who has heard of an announcement, and look again soon."""
        news = self.told[told]
        (peer, incarnation) = told
        for node in [self.swarm.nodes[index] for index in sorted(news.waiting)]:
            member = node.swim.members.records.get(peer)
            if member is not None and member.incarnation >= incarnation:
                news.hear(node, now)
        if news.waiting:
            self.swarm.at(now + LOOK_S, partial(self._look, told))

    def _cut(self, event: Happening) -> None:
        living = self.swarm.living()
        self._pick.shuffle(living)
        if event.parts > 2:
            for index, node in enumerate(living):
                node.side = index % event.parts
        else:
            for node in living[: event.peers]:
                node.side = 1

    def _born(self, node: Node) -> None:
        self.births[node.peer] = self._news(node)
        self._introduce(node, [other for other in self.swarm.living() if other is not node])

    def _news(self, about: Node) -> Spreading:
        return Spreading(self.swarm.now, {node.index for node in self.swarm.living() if node is not about})

    def _introduce(self, node: Node, others: list[Node]) -> None:
        for other in self._pick.sample(others, min(KNOWN, len(others))):
            self.swarm.introduce(node, other)

    # ------------------------------------------------------------------------- notices
    def _on_notice(self, node: Node, notice: Notice, now: float) -> None:
        other = self.swarm.by_peer[notice.peer]
        reachable = other.alive and other.side == node.side
        if isinstance(notice, Departed):
            death = self.deaths.get(notice.peer)
            if death is not None and (not other.alive or node.index in death.waiting):
                death.hear(node, now)  # perhaps after it has come back
            elif reachable and notice.standing == DEAD and self._apart_since == math.inf:
                self.wronged.add(notice.peer)
        elif isinstance(notice, Doubted):
            self.false_suspicions += reachable
        elif isinstance(notice, Arrived) and notice.peer in self.births:
            self.births[notice.peer].hear(node, now)
            if notice.peer in self.deaths:  # who hears that it is back needs no news of its death
                self.deaths[notice.peer].hear(node, now)

    # -------------------------------------------------------------------------- report
    def _report(self) -> PlayReport:
        swarm = self.swarm
        report = PlayReport(self.scenario)
        measures = report.measures
        for name, news in (("death", self.deaths), ("birth", self.births), ("announcement", self.told)):
            if news:
                took = [item.took for item in news.values()]
                measures[f"{name}s"] = len(took)
                measures[f"{name}_known_median_s"] = median(took)
                measures[f"{name}_known_s"] = max(took)
        if self.told:
            diameter = measures["diameter_s"] = swarm.diameter()
            measures["announcement_median_diameters"] = measures["announcement_known_median_s"] / diameter
            measures["announcement_diameters"] = measures["announcement_known_s"] / diameter
        if self.merges or self._apart_since < math.inf:
            measures["one_swarm_s"] = max(self.merges) if self._apart_since == math.inf else math.inf
        measures["false_suspicions"] = self.false_suspicions
        measures["false_deaths"] = len(self.wronged)
        measures["agreed"] = float(swarm.agreed())
        measures["messages_per_peer_s"] = sum(node.messages for node in swarm.nodes) / self.living_s
        measures["bytes_per_peer_s"] = sum(node.bytes for node in swarm.nodes) / self.living_s
        links = [len(node.swim.members.watched) for node in swarm.living()]
        measures["links_per_peer"] = sum(links) / len(links)
        report.kinds = {
            kind: (count / self.living_s, size / self.living_s)
            for kind, (count, size) in sorted(swarm.kinds.items(), key=lambda item: -item[1][1])
        }
        for name, most in self.scenario.expect.items():
            value = measures.get(name, math.inf)
            if value > most:
                report.broken.append(f"{name} is {value:.4g}, expected at most {most:.4g}")
        return report
