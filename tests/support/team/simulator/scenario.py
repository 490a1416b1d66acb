"""The parameters of a simulated team."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace

from frogzmq.base.compat import Self
from frogzmq.fabric.wire.team import Position
from frogzmq.team.schedule import Spans, count, first, split

UNEQUAL_STEPS = 150  # enough for followers to be chosen several times


@dataclass(frozen=True)
class TeamScenario:
    """A training run and the options of its members.

    Attributes:
        checkpoint_steps: How often each machine saves a checkpoint; 0 for never.
        seeded_alike: Whether all members start with the same weights.
        evaluates: Whether the loop calls ``Team.evaluate`` after each epoch.
        skip_probability: How often a loop skips its batch.
        whole_size: The size of the micro-batches that stay whole, so that members can be idle; 0 for none.
        links_s: How long each machine's link takes to carry the gradients; empty if all are fast.
        sites: The site of each machine; empty if there are none.
        slow_host: A machine that computes 100 times as slowly as the others, if any.
        follow: The option of ``Team``.
    """

    hosts: Sequence[str] = "ABC"
    samples: int = 60
    batch_size: int = 16
    epochs: int = 12
    timeout_s: float = 90.0
    machines: tuple[int, int] | None = None
    majority: bool = False
    checkpoint_steps: int = 0
    seeded_alike: bool = True
    evaluates: bool = False
    skip_probability: float = 0.0
    whole_size: int = 0
    links_s: tuple[float, ...] = ()
    sites: tuple[int, ...] = ()
    slow_host: str = ""
    follow: bool = True

    @classmethod
    def draw(cls, rng: random.Random) -> Self:
        checkpoint_steps = rng.choice([0, 0, 5])
        scenario = cls(
            hosts="ABCDE"[: rng.randint(2, 5)],
            samples=rng.randint(30, 70),
            batch_size=rng.choice([3, 16, 16, 24]),
            epochs=rng.randint(8, 16),
            machines=rng.choice([None, None, (2, 8), (1, 2)]),
            majority=rng.random() < 0.25,
            checkpoint_steps=checkpoint_steps,
            seeded_alike=bool(checkpoint_steps) or rng.random() < 0.5,
            evaluates=rng.random() < 0.5,
            skip_probability=rng.choice([0.0, 0.0, 0.05, 0.4]),
        )
        # Another random number would change the faults of every seed.
        return replace(scenario, whole_size=(0, 0, 4, 8)[scenario.samples % 4])

    def with_unequal_machines(self, rng: random.Random) -> Self:
        """Return a longer run of at least three machines, some of which are worth leaving out."""
        hosts = "ABCDEF"[: rng.randint(3, 6)]
        sites = (0, 0, *sorted(rng.choices(range(3), k=len(hosts) - 3)), 2)
        site_links_s = [0.1, rng.choice([0.1, 2.0]), rng.choice([2.0, 4.0])]
        return replace(
            self,
            hosts=hosts,
            epochs=UNEQUAL_STEPS * self.batch_size // self.samples,
            machines=rng.choice([None, None, (2, 8), (3, 8), (1, 3)]),
            links_s=tuple(site_links_s[site] for site in sites),
            sites=rng.choice([sites, ()]),
            slow_host=rng.choice(["", "", rng.choice(hosts)]) if self.whole_size else "",
        )

    def is_complete(self, position: Position) -> bool:
        return position.epoch >= self.epochs

    # ---------------------------------------------------------------------- the planner's ``Pieces``
    def next_pieces(self, epoch: int, pool: Spans) -> list[Spans]:
        return split(first(pool, sum(self.typical_sizes())), self.whole_size)

    def typical_sizes(self) -> list[int]:
        size = self.whole_size or 1
        return [size] * max(self.batch_size // size, 1)

    def cost(self, epoch: int, spans: Spans) -> float:
        return count(spans)
