"""Runs a membership scenario and measures dissemination times, false positives and traffic.

The scenario runs on a ``Swarm``, a simulated cluster whose peers run only the membership protocol.
An *incarnation* is the version number of a peer's membership entry. In an *announcement*, a peer increases
its incarnation, so that the simulation can measure how fast the update spreads.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import Any

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.members import DEAD
from frogzmq.fabric.core.gossip.runtime import MemberDeparted, MemberJoined, MemberSuspected, Notice
from frogzmq.workbench.simulator.scenario import Event, Scenario
from frogzmq.workbench.simulator.swarm import Node, Swarm

CONVERGENCE_POLL_INTERVAL_S = 0.5
"""The virtual time between checks of whether all member lists agree."""
ANNOUNCEMENT_POLL_INTERVAL_S = 0.01
"""The virtual time between checks of which peers have received an announcement."""
NUM_SEED_PEERS = 3
"""The number of members whose addresses a joining peer knows."""
NUM_CHECKED_PEERS = 50
"""The approximate number of peers whose invariants are checked at the end."""


@dataclass
class UpdateTracker:
    """Tracks one membership update as it spreads to all live peers."""

    started_at: float
    waiting: set[int]
    """The indices of the live peers that have not received the update yet."""
    last_received_at: float = 0.0

    def mark_received(self, node: Node, now: float) -> None:
        if node.index in self.waiting:
            self.waiting.discard(node.index)
            self.last_received_at = now

    @property
    def duration_s(self) -> float:
        """Seconds until the last peer received the update, or infinity if some peer has not received it."""
        return math.inf if self.waiting else max(0.0, self.last_received_at - self.started_at)


@dataclass
class SimulationReport:
    """The results of a simulation. A scenario's ``expect`` table can set upper bounds on ``metrics``."""

    scenario: Scenario
    metrics: dict[str, float] = field(default_factory=dict)
    traffic_by_type: dict[str, tuple[float, float]] = field(default_factory=dict)
    """(messages, bytes) per peer per second, by message type."""
    failed_expectations: list[str] = field(default_factory=list)
    """A description of each expectation that was not met."""

    def as_json(self) -> dict[str, Any]:
        """Return the report as JSON values. ``broken`` lists the expectations that were not met."""
        return {
            "about": self.scenario.about,
            "peers": self.scenario.peers,
            "seed": self.scenario.seed,
            "measures": {k: v if math.isfinite(v) else None for k, v in self.metrics.items()},
            "per_peer_and_second": {
                k: {"messages": m, "bytes": b} for k, (m, b) in self.traffic_by_type.items()
            },
            "broken": self.failed_expectations,
        }


class Simulation:
    """One run of a scenario. ``progress`` is called periodically with the virtual time in seconds."""

    def __init__(self, scenario: Scenario, progress: Callable[[float], None] = lambda now: None) -> None:
        self.scenario = scenario
        self.progress = progress
        self.swarm = Swarm(scenario.peers, scenario.links, scenario.seed)
        self.swarm.notify = self._on_notice
        self._event_rng = self.swarm.rng("events")
        self._position_rng = self.swarm.rng("joiners")  # places joining peers in the simulated network
        self.failures: dict[PeerId, UpdateTracker] = {}
        self.joins: dict[PeerId, UpdateTracker] = {}
        self.announcements: dict[tuple[PeerId, int], UpdateTracker] = {}
        """Keyed by the announcing peer and its new incarnation."""
        self.convergence_times: list[float] = []  # How long each convergence of the member lists took.
        # When the wait for convergence began, or infinity if none is pending.
        self._converging_since = math.inf
        self.false_suspicions = 0
        self.falsely_failed: set[PeerId] = set()
        self.peer_seconds = 0.0  # The sum of all peers' uptime.

    def run(self) -> SimulationReport:
        """Run the scenario to its end. Raises ``AssertionError`` if an invariant is violated."""
        swarm = self.swarm
        scenario = self.scenario
        gc_was_enabled = gc.isenabled()
        gc.disable()  # The run allocates millions of tuples but creates no reference cycles.
        try:
            for node in swarm.nodes:
                swarm.start_node(node)
            if scenario.start == "known":
                swarm.introduce_all()
            else:
                self._converging_since = 0.0
                for node in swarm.nodes[1:]:
                    self._introduce(node, swarm.nodes[: node.index])
            for event in scenario.events:
                for occurrence in range(event.times):
                    swarm.schedule_at(event.at + occurrence * event.again, partial(self._apply_event, event))
            while swarm.now < scenario.lasts:
                swarm.run(min(scenario.lasts, swarm.now + CONVERGENCE_POLL_INTERVAL_S))
                self._poll_convergence()
        finally:
            if gc_was_enabled:
                gc.enable()
        live_nodes = swarm.live_nodes()
        for node in live_nodes[:: max(1, len(live_nodes) // NUM_CHECKED_PEERS)]:
            node.swim.check()
        return self._report()

    def _poll_convergence(self) -> None:
        self.peer_seconds += CONVERGENCE_POLL_INTERVAL_S * len(self.swarm.live_nodes())
        self.progress(self.swarm.now)
        if self._converging_since < math.inf and self.swarm.has_converged():
            self.convergence_times.append(self.swarm.now - self._converging_since)
            self._converging_since = math.inf

    # ----------------------------------------------------------------- scenario events
    def _apply_event(self, event: Event, now: float) -> None:
        swarm = self.swarm
        if event.do == "cut":
            self._partition(event)
        elif event.do == "heal":
            for node in swarm.nodes:
                node.partition = 0
            self._converging_since = now
        elif event.do == "join":
            for _ in range(event.peers):
                node = swarm.add(self._position_rng)
                swarm.start_node(node)
                self._on_started(node)
        elif event.do == "restart":
            stopped = [node for node in swarm.nodes if not node.alive]
            for node in self._event_rng.sample(stopped, min(event.peers, len(stopped))):
                swarm.start_node(node)
                self._on_started(node)
        else:
            self._apply_to_live_peers(event, now)

    def _apply_to_live_peers(self, event: Event, now: float) -> None:
        """Apply a crash, leave or announce event to randomly chosen live peers."""
        swarm = self.swarm
        live_nodes = swarm.live_nodes()
        affected_nodes = self._event_rng.sample(live_nodes, min(event.peers, len(live_nodes) - 1))
        for node in affected_nodes:
            if event.do == "announce":
                self._announce(node, now)
                continue
            self.failures[node.peer] = self._track_update(node)
            if event.do == "leave":
                node.swim.dissemination.leave("told to")
                swarm.flush(node)
            swarm.stop(node, closes=event.closes)
            for update in (*self.failures.values(), *self.joins.values(), *self.announcements.values()):
                update.waiting.discard(node.index)

    def _announce(self, node: Node, now: float) -> None:
        """Make a peer announce a new incarnation, an update that must reach every other peer."""
        dissemination = node.swim.dissemination
        dissemination.refute(dissemination.incarnation, now)  # Refuting an incarnation increments it.
        self.announcements[node.peer, dissemination.incarnation] = self._track_update(node)
        self.swarm.flush(node)
        self._poll_announcement((node.peer, dissemination.incarnation), now)

    def _poll_announcement(self, key: tuple[PeerId, int], now: float) -> None:
        """Record which peers have received an announcement, and poll again until all of them have."""
        update = self.announcements[key]
        (peer, incarnation) = key
        for node in [self.swarm.nodes[index] for index in sorted(update.waiting)]:
            member = node.swim.members.records.get(peer)
            if member is not None and member.incarnation >= incarnation:
                update.mark_received(node, now)
        if update.waiting:
            self.swarm.schedule_at(now + ANNOUNCEMENT_POLL_INTERVAL_S, partial(self._poll_announcement, key))

    def _partition(self, event: Event) -> None:
        live_nodes = self.swarm.live_nodes()
        self._event_rng.shuffle(live_nodes)
        if event.parts > 2:
            for index, node in enumerate(live_nodes):
                node.partition = index % event.parts
        else:
            for node in live_nodes[: event.peers]:
                node.partition = 1

    def _on_started(self, node: Node) -> None:
        self.joins[node.peer] = self._track_update(node)
        self._introduce(node, [other for other in self.swarm.live_nodes() if other is not node])

    def _track_update(self, about: Node) -> UpdateTracker:
        return UpdateTracker(
            self.swarm.now, {node.index for node in self.swarm.live_nodes() if node is not about}
        )

    def _introduce(self, node: Node, others: list[Node]) -> None:
        for other in self._event_rng.sample(others, min(NUM_SEED_PEERS, len(others))):
            self.swarm.introduce(node, other)

    # ------------------------------------------------------------------------- notices
    def _on_notice(self, node: Node, notice: Notice, now: float) -> None:
        other = self.swarm.by_peer[notice.peer]
        reachable = other.alive and other.partition == node.partition
        if isinstance(notice, MemberDeparted):
            failure = self.failures.get(notice.peer)
            # Count an awaited notice even if the failed peer has restarted since.
            if failure is not None and (not other.alive or node.index in failure.waiting):
                failure.mark_received(node, now)
            elif reachable and notice.status == DEAD and self._converging_since == math.inf:
                self.falsely_failed.add(notice.peer)
        elif isinstance(notice, MemberSuspected):
            self.false_suspicions += reachable
        elif isinstance(notice, MemberJoined) and notice.peer in self.joins:
            self.joins[notice.peer].mark_received(node, now)
            if notice.peer in self.failures:  # Learning of the restart supersedes learning of the failure.
                self.failures[notice.peer].mark_received(node, now)

    # -------------------------------------------------------------------------- report
    def _report(self) -> SimulationReport:
        """Compute the metrics. Their names are part of the JSON output and of scenario files.

        ``death`` stands for failures and ``birth`` for joins. ``*_known_s`` is the longest time until all
        peers knew of one. ``diameter_s`` is the largest delay between two peers, and ``*_diameters`` are
        times in multiples of it. ``one_swarm_s`` is the longest time to convergence, and ``agreed`` is 1 if
        all member lists match at the end. ``*_per_peer_s`` means per peer per second.
        """
        swarm = self.swarm
        report = SimulationReport(self.scenario)
        metrics = report.metrics
        for name, updates in (
            ("death", self.failures),
            ("birth", self.joins),
            ("announcement", self.announcements),
        ):
            if updates:
                durations = [item.duration_s for item in updates.values()]
                metrics[f"{name}s"] = len(durations)
                metrics[f"{name}_known_median_s"] = median(durations)
                metrics[f"{name}_known_s"] = max(durations)
        if self.announcements:
            diameter = metrics["diameter_s"] = swarm.diameter()
            metrics["announcement_median_diameters"] = metrics["announcement_known_median_s"] / diameter
            metrics["announcement_diameters"] = metrics["announcement_known_s"] / diameter
        if self.convergence_times or self._converging_since < math.inf:
            metrics["one_swarm_s"] = (
                max(self.convergence_times) if self._converging_since == math.inf else math.inf
            )
        metrics["false_suspicions"] = self.false_suspicions
        metrics["false_deaths"] = len(self.falsely_failed)
        metrics["agreed"] = float(swarm.has_converged())
        metrics["messages_per_peer_s"] = sum(node.messages for node in swarm.nodes) / self.peer_seconds
        metrics["bytes_per_peer_s"] = sum(node.bytes for node in swarm.nodes) / self.peer_seconds
        links = [len(node.swim.members.monitored) for node in swarm.live_nodes()]
        metrics["links_per_peer"] = sum(links) / len(links)
        report.traffic_by_type = {
            kind: (count / self.peer_seconds, size / self.peer_seconds)
            for kind, (count, size) in sorted(swarm.traffic_by_type.items(), key=lambda item: -item[1][1])
        }
        for name, limit in self.scenario.expect.items():
            value = metrics.get(name, math.inf)
            if value > limit:
                report.failed_expectations.append(
                    f"{name} is {value:.4g}, but at most {limit:.4g} was expected."
                )
        return report
