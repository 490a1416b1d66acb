"""Links between simulated peers, with delay, bandwidth, loss, corruption, duplication and partitions.

Control messages are delivered reliably, as with TCP, and in order unless there is jitter. Unlike with TCP,
a message is lost permanently if a partition is in effect when it is sent or when it would arrive. A partition
also blocks new connections. It does not close existing connections; use
``SimPeer.close_connections`` to make a peer see ``LinkDown``, followed by ``LinkUp`` once it reconnects.

Chunks can also be lost, duplicated or corrupted individually. On a real connection, that happens only if
something is broken, but the peers must still recover from it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from support.simulation.world import World


@dataclass(frozen=True, slots=True)
class LinkModel:
    """One direction of a link.

    ``loss``, ``duplicate`` and ``damage`` are the probabilities that a chunk is dropped, is delivered twice,
    or has a bit flipped.
    """

    delay_s: float = 0.001
    jitter_s: float = 0.0
    rate: float = 1e9
    """Bytes per second."""
    loss: float = 0.0
    duplicate: float = 0.0
    damage: float = 0.0


class SimNetwork:
    """The directed links between all machines. A link uses ``default`` unless it is overridden by ``set``."""

    def __init__(self, world: World, default: LinkModel | None = None) -> None:
        self.world = world
        self.default = default or LinkModel()
        self._links: dict[tuple[str, str], LinkModel] = {}
        self._free_at: dict[tuple[str, str], float] = {}
        self._partitioned: dict[tuple[str, str], bool] = {}
        self._rng = world.rng("network")
        self.sent_bytes: dict[tuple[str, str], int] = {}

    def set(self, source: str, target: str, model: LinkModel) -> None:
        self._links[source, target] = model

    def partition(self, a: str, b: str) -> None:
        self._partitioned[a, b] = self._partitioned[b, a] = True

    def heal(self, a: str, b: str) -> None:
        self._partitioned[a, b] = self._partitioned[b, a] = False

    def is_partitioned(self, a: str, b: str) -> bool:
        return self._partitioned.get((a, b), False)

    def send(
        self, source: str, target: str, nbytes: int, deliver: Callable[[bool], None], *, lossy: bool
    ) -> None:
        """Send ``nbytes`` and call ``deliver(corrupted)`` on arrival.

        Loss, duplication and corruption apply only if ``lossy`` is true.
        """
        model = self._links.get((source, target), self.default)
        key = (source, target)
        self.sent_bytes[key] = self.sent_bytes.get(key, 0) + nbytes
        if self.is_partitioned(source, target):
            return
        start = max(self._free_at.get(key, 0.0), self.world.now)
        self._free_at[key] = start + nbytes / model.rate
        copies = 1
        corrupted = False
        if lossy:
            copies = 0 if self._rng.random() < model.loss else 1
            if self._rng.random() < model.duplicate:
                copies += 1
            corrupted = self._rng.random() < model.damage
        jitter = self._rng.random() * model.jitter_s
        arrival_delay_s = self._free_at[key] + model.delay_s + jitter - self.world.now
        for _ in range(copies):
            self.world.after(arrival_delay_s, lambda: self._arrive(source, target, corrupted, deliver))

    def _arrive(self, source: str, target: str, corrupted: bool, deliver: Callable[[bool], None]) -> None:
        if not self.is_partitioned(source, target):
            deliver(corrupted)
