"""The iterators that ``Team.batches`` hands to the training script."""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from frogzmq.errors import ConfigError
from frogzmq.team.data.feed import BatchFeed
from frogzmq.team.progress_bars import bar_around
from frogzmq.team.schedule import Spans, count, union

_LIGHTNING_MODULES = ("lightning.pytorch.", "pytorch_lightning.")


def _check_caller(module: str) -> None:
    """Point to the integration if a framework's own loop is iterating over a team's batches."""
    if module.startswith(_LIGHTNING_MODULES):
        raise ConfigError(
            "team.batches() cannot be the loader of a Lightning Trainer, which would count steps and epochs "
            "wrongly on a joining member and never finish the team's loop. Remove the Team, pass an ordinary "
            "DataLoader, and use Trainer(strategy=frogzmq.integrations.lightning.TeamStrategy())."
        )
    if module == "transformers.trainer":
        raise ConfigError(
            "With team.batches() as its loader, a Trainer cannot accumulate gradients, and counts steps "
            "wrongly on a joining member. Remove the Team, and call "
            "frogzmq.integrations.transformers.prepare_trainer(trainer) instead."
        )


@dataclass(eq=False, repr=False)
class Batches(Generator[Any, None, None]):
    """A member's batches for the whole run. Its length is the run's number of steps without failures."""

    _batches: Generator[Any, None, None]
    _steps: int
    _was_interrupted: Callable[[], bool]
    _completed_steps: Callable[[], int]

    def __len__(self) -> int:
        if not 0 < self._steps <= sys.maxsize:
            raise TypeError("The number of steps is unknown. Pass steps=, or give the dataset a __len__.")
        return self._steps

    def __bool__(self) -> bool:
        return True

    def __iter__(self) -> Generator[Any, None, None]:
        _check_caller(sys._getframe(1).f_globals.get("__name__", ""))
        bar = bar_around(self, self._steps)
        taken = 0
        # A notebook keeps this object alive after Ctrl-C, in a variable or in the last traceback. Only the
        # `for` statement refers to this generator, so it is closed at once and can leave the team.
        try:
            for batch in self._batches:  # `yield from` would also close it after a `break`
                self._fit(bar, taken, at_least=1)
                yield batch
                taken += 1
            self._fit(bar, taken, at_least=0)
        finally:
            if self._was_interrupted():
                self.close()

    def _fit(self, bar: Any, taken: int, at_least: int) -> None:
        """Make a bar's total the number of this member's iterations, which resumes and failures change."""
        if bar is not None:
            bar.total = taken + max(self._steps - self._completed_steps(), at_least)
            if hasattr(bar, "container"):  # the widget of tqdm.notebook has its own maximum
                bar.container.children[1].max = bar.total

    def send(self, value: None) -> Any:
        return self._batches.send(value)

    def throw(self, *args: Any) -> Any:
        return self._batches.throw(*args)

    def close(self) -> None:
        self._batches.close()


class Loop(Protocol):
    """The parts of a ``TrainingLoop`` that an integration uses within a step."""

    feed: BatchFeed
    counted: dict[str, Spans]
    skipped: Spans
    is_undone: bool

    @property
    def epoch(self) -> int: ...

    def accumulate(
        self, compute: Callable[[float], Tensor], weight: float, unit: float, may_scale: bool
    ) -> None: ...

    def shrink_micro_batches(self) -> bool: ...

    def log(self, values: Mapping[str, Any]) -> None: ...


class MicroBatches:
    """A member's micro-batches in one step. They are loaded on demand, and can be iterated over once.

    Attributes:
        loop: The loop that they belong to, for the integrations.
        parts: The samples of each. They change during the step if a member is overdue or runs out of memory.
        is_whole: Whether they are micro-batches of a single process.
    """

    def __init__(self, batches: Iterator[Any], loop: Loop) -> None:
        self._batches = batches
        self.loop = loop
        self.parts = loop.feed.parts
        self.is_whole = loop.feed.batcher.is_whole

    @property
    def sizes(self) -> list[int]:
        """The number of samples in each."""
        return [count(part) for part in self.parts]

    @property
    def total(self) -> int:
        """The number of whole micro-batches in the step, across all members."""
        return self.loop.feed.total

    def count_consumed(self) -> int:
        """Return how many whole micro-batches the step has used or skipped. Valid once it has its result."""
        loop = self.loop
        spans = union(span for spans in (loop.skipped, *loop.counted.values()) for span in spans)
        return len(loop.feed.batcher.micro_batches(loop.epoch, spans))

    def __len__(self) -> int:
        return len(self.parts)

    def __bool__(self) -> bool:
        return True  # even an empty step must be iterated over

    def __iter__(self) -> Iterator[Any]:
        return self._batches
