"""The training loop of a ``Team`` with DiLoCo."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from itertools import repeat
from typing import Any

from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.algorithms.report import Report
from frogzmq.errors import ConfigError
from frogzmq.team.data import Batch, IndexedSource, StreamSource
from frogzmq.team.diloco.exchange import Recovery
from frogzmq.team.diloco.member import DiLoCoMember
from frogzmq.team.member import TeamSettings
from frogzmq.team.schedule import Spans

LOGGED_SAMPLES = 32


class LeasedBatches(DiLoCoMember):
    """A member that loads the batches that it has leased. Batch sizes differ by at most one sample.

    Attributes:
        number: The number of the current batch, counted through all epochs.
    """

    def __init__(
        self,
        state: OuterState,
        source: IndexedSource | StreamSource,
        batch_size: int,
        epochs: int,
        steps: int | None,
        settings: TeamSettings,
        report: Report,
        reset_optimizer: Callable[[], None],
    ) -> None:
        if not source.length:
            raise ConfigError("batches(): DiLoCo needs a non-empty dataset with __getitem__ and __len__.")
        self.source = source
        self._per_epoch = -(-source.length // batch_size)
        total = min(epochs * self._per_epoch, steps or epochs * self._per_epoch)
        data = f"{source.about}, {batch_size} at a time"
        recovery = Recovery(self._warn_non_finite, reset_optimizer)
        super().__init__(state, settings, report, data=data, batches=total, recovery=recovery)
        self.number = 0
        self.syncs = True

    def run(self) -> Generator[Any, None, None]:
        """Join the team, and yield this member's batches until the run ends."""
        self.start()
        try:
            while (number := self.exchange.next_batch()) is not None:
                self.number = number
                yield self.source.load(self._batch(number), self._forecast())
                self.step()
            self.exchange.streaming.finish()
            self.number = self.finished
        finally:
            self.stop()
            self.source.close()

    def _batch(self, number: int) -> Batch:
        epoch, index = divmod(number, self._per_epoch)
        samples = self.source.length
        return epoch, [(samples * index // self._per_epoch, samples * (index + 1) // self._per_epoch)]

    def _forecast(self) -> Iterator[Batch]:
        """Yield the batches to prefetch, without end."""
        yield from (self._batch(number) for span in self.exchange.queued_batches for number in range(*span))
        yield from repeat(self._batch(self.number))

    def _warn_non_finite(self, batches: list[int]) -> None:
        samples = [index for number in batches for index in self.source.indices(*self._batch(number))]
        self._session.tell(
            "This member's parameters contained NaN or infinity, so its progress was left out and its model "
            f"was reset to the team's. It had trained on {len(samples)} samples since its last contribution, "
            f"starting with the dataset indices {samples[:LOGGED_SAMPLES]}."
        )

    @property
    def epoch(self) -> int:
        return self.number // self._per_epoch

    @property
    def epoch_ends(self) -> bool:
        return (self.number + 1) % self._per_epoch == 0

    @property
    def loaded(self) -> Spans:
        return self._batch(self.number)[1]

    @property
    def counted(self) -> dict[str, Spans]:
        return {self._session.id: self.loaded}
