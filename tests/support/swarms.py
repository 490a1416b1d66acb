"""Small simulated swarms for tests of membership."""

from __future__ import annotations

from typing import Any

from frogzmq.core.gossip.runtime import Notice
from frogzmq.workbench.simulator.scenario import Links
from frogzmq.workbench.simulator.swarm import Node, Swarm


class Watched(Swarm):
    """A swarm in which everyone knows everyone, and what its peers were told."""

    def __init__(self, count: int, seed: str = "1", **links: Any) -> None:
        super().__init__(count, Links(**links), seed)
        self.said: list[tuple[float, Node, Notice]] = []
        self.notify = lambda node, notice, now: self.said.append((now, node, notice))
        for node in self.nodes:
            self.start_node(node)
        self.introduce_all()

    def told(self, kind: type, node: Node | None = None) -> list[Any]:
        """Notices of one kind, to everyone or to one peer."""
        return [notice for _, who, notice in self.said if type(notice) is kind and node in (None, who)]

    def check(self) -> None:
        """Invariants of every living peer."""
        for node in self.live_nodes():
            node.swim.check()
