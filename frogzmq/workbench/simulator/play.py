"""Runs a membership scenario and measures dissemination times, false positives and traffic."""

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
"""The virtual time between checks of whether all member lists agree."""
LOOK_S = 0.01
"""The virtual time between checks of which peers have received an announcement."""
KNOWN = 3
"""The number of members whose addresses a joining peer knows."""
CHECKED = 50
"""The approximate number of peers whose invariants are checked at the end."""


@dataclass
class Spreading:
    """Tracks one membership update as it spreads to all live peers."""

    at: float
    waiting: set[int]
    """The indices of the live peers that have not received the update yet."""
    last: float = 0.0

    def hear(self, node: Node, now: float) -> None:
        if node.index in self.waiting:
            self.waiting.discard(node.index)
            self.last = now

    @property
    def took(self) -> float:
        """Seconds until the last peer received the update, or infinity if some peer has not received it."""
        return math.inf if self.waiting else max(0.0, self.last - self.at)


@dataclass
class PlayReport:
    """The results of a simulation. A scenario's ``expect`` table can set upper bounds on ``metrics``."""

    scenario: Scenario
    measures: dict[str, float] = field(default_factory=dict)
    kinds: dict[str, tuple[float, float]] = field(default_factory=dict)
    """(messages, bytes) per peer per second, by message type."""
    broken: list[str] = field(default_factory=list)
    """A description of each expectation that was not met."""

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
    """One run of a scenario. ``progress`` is called periodically with the virtual time in seconds."""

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
        """Keyed by the announcing peer and its new incarnation."""
        self.merges: list[float] = []  # How long each convergence of the member lists took.
        self._apart_since = math.inf  # When the wait for convergence began, or infinity if none is pending.
        self.false_suspicions = 0
        self.wronged: set[PeerId] = set()
        self.living_s = 0.0  # The sum of all peers' uptime.

    def run(self) -> PlayReport:
        """Run the scenario to its end. Raises ``AssertionError`` if an invariant is violated."""
        swarm = self.swarm
        scenario = self.scenario
        gc_was_enabled = gc.isenabled()
        gc.disable()  # The run allocates millions of tuples but creates no reference cycles.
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
                for occurrence in range(event.times):
                    swarm.at(event.at + occurrence * event.again, partial(self._happen, event))
            while swarm.now < scenario.lasts:
                swarm.run(min(scenario.lasts, swarm.now + SURVEY_S))
                self._survey()
        finally:
            if gc_was_enabled:
                gc.enable()
        live_nodes = swarm.living()
        for node in live_nodes[:: max(1, len(live_nodes) // CHECKED)]:
            node.swim.check()
        return self._report()

    def _survey(self) -> None:
        self.living_s += SURVEY_S * len(self.swarm.living())
        self.progress(self.swarm.now)
        if self._apart_since < math.inf and self.swarm.agreed():
            self.merges.append(self.swarm.now - self._apart_since)
            self._apart_since = math.inf

    # ----------------------------------------------------------------- scenario events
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
            stopped = [node for node in swarm.nodes if not node.alive]
            for node in self._pick.sample(stopped, min(event.peers, len(stopped))):
                swarm.begin(node)
                self._born(node)
        else:
            self._to_the_living(event, now)

    def _to_the_living(self, event: Happening, now: float) -> None:
        """Apply a crash, leave or announce event to randomly chosen live peers."""
        swarm = self.swarm
        live_nodes = swarm.living()
        chosen = self._pick.sample(live_nodes, min(event.peers, len(live_nodes) - 1))
        for node in chosen:
            if event.do == "announce":
                self._announce(node, now)
                continue
            self.deaths[node.peer] = self._news(node)
            if event.do == "leave":
                node.swim.dissemination.leave("told to")
                swarm.carry(node)
            swarm.stop(node, closes=event.closes)
            for update in (*self.deaths.values(), *self.births.values(), *self.told.values()):
                update.waiting.discard(node.index)

    def _announce(self, node: Node, now: float) -> None:
        """Make a peer announce a new incarnation, an update that must reach every other peer."""
        dissemination = node.swim.dissemination
        dissemination.renew(dissemination.incarnation, now)
        self.told[node.peer, dissemination.incarnation] = self._news(node)
        self.swarm.carry(node)
        self._look((node.peer, dissemination.incarnation), now)

    def _look(self, key: tuple[PeerId, int], now: float) -> None:
        """Record which peers have received an announcement, and poll again until all of them have."""
        update = self.told[key]
        (peer, incarnation) = key
        for node in [self.swarm.nodes[index] for index in sorted(update.waiting)]:
            member = node.swim.members.records.get(peer)
            if member is not None and member.incarnation >= incarnation:
                update.hear(node, now)
        if update.waiting:
            self.swarm.at(now + LOOK_S, partial(self._look, key))

    def _cut(self, event: Happening) -> None:
        live_nodes = self.swarm.living()
        self._pick.shuffle(live_nodes)
        if event.parts > 2:
            for index, node in enumerate(live_nodes):
                node.side = index % event.parts
        else:
            for node in live_nodes[: event.peers]:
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
            failure = self.deaths.get(notice.peer)
            if failure is not None and (not other.alive or node.index in failure.waiting):
                failure.hear(node, now)  # The failed peer may have restarted by now.
            elif reachable and notice.standing == DEAD and self._apart_since == math.inf:
                self.wronged.add(notice.peer)
        elif isinstance(notice, Doubted):
            self.false_suspicions += reachable
        elif isinstance(notice, Arrived) and notice.peer in self.births:
            self.births[notice.peer].hear(node, now)
            if notice.peer in self.deaths:  # Learning of the restart supersedes learning of the failure.
                self.deaths[notice.peer].hear(node, now)

    # -------------------------------------------------------------------------- report
    def _report(self) -> PlayReport:
        swarm = self.swarm
        report = PlayReport(self.scenario)
        metrics = report.measures
        for name, updates in (("death", self.deaths), ("birth", self.births), ("announcement", self.told)):
            if updates:
                durations = [item.took for item in updates.values()]
                metrics[f"{name}s"] = len(durations)
                metrics[f"{name}_known_median_s"] = median(durations)
                metrics[f"{name}_known_s"] = max(durations)
        if self.told:
            diameter = metrics["diameter_s"] = swarm.diameter()
            metrics["announcement_median_diameters"] = metrics["announcement_known_median_s"] / diameter
            metrics["announcement_diameters"] = metrics["announcement_known_s"] / diameter
        if self.merges or self._apart_since < math.inf:
            metrics["one_swarm_s"] = max(self.merges) if self._apart_since == math.inf else math.inf
        metrics["false_suspicions"] = self.false_suspicions
        metrics["false_deaths"] = len(self.wronged)
        metrics["agreed"] = float(swarm.agreed())
        metrics["messages_per_peer_s"] = sum(node.messages for node in swarm.nodes) / self.living_s
        metrics["bytes_per_peer_s"] = sum(node.bytes for node in swarm.nodes) / self.living_s
        links = [len(node.swim.members.watched) for node in swarm.living()]
        metrics["links_per_peer"] = sum(links) / len(links)
        report.kinds = {
            kind: (count / self.living_s, size / self.living_s)
            for kind, (count, size) in sorted(swarm.kinds.items(), key=lambda item: -item[1][1])
        }
        for name, limit in self.scenario.expect.items():
            value = metrics.get(name, math.inf)
            if value > limit:
                report.broken.append(f"{name} is {value:.4g}, but at most {limit:.4g} was expected.")
        return report
