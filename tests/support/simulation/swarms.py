"""Small simulated clusters for tests of the membership protocol."""

from __future__ import annotations

from typing import Any

from frogzmq.fabric.core.gossip.runtime import Notice
from frogzmq.workbench.simulator.scenario import Links
from frogzmq.workbench.simulator.swarm import Node, Swarm


class RecordingSwarm(Swarm):
    """A cluster whose members all know each other from the start. It records every membership notice."""

    def __init__(self, count: int, seed: str = "1", **links: Any) -> None:
        super().__init__(count, Links(**links), seed)
        self.notice_log: list[tuple[float, Node, Notice]] = []
        self.notify = lambda node, notice, now: self.notice_log.append((now, node, notice))
        for node in self.nodes:
            self.start_node(node)
        self.introduce_all()

    def notices(self, kind: type, node: Node | None = None) -> list[Any]:
        """Return the notices of type ``kind`` that ``node`` emitted, or that any node emitted by default."""
        return [
            notice
            for _, observer, notice in self.notice_log
            if type(notice) is kind and node in (None, observer)
        ]

    def check(self) -> None:
        """Check the invariants of every live peer."""
        for node in self.live_nodes():
            node.swim.check()
