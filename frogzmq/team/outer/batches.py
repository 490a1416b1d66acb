"""The loop of a ``Team`` with DiLoCo: batches are numbered through all epochs, and leased to members."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from itertools import repeat
from typing import Any

from frogzmq.errors import ConfigError
from frogzmq.hooks import Report
from frogzmq.team.data import Batch, IndexedSource, StreamSource
from frogzmq.team.member import TeamSettings
from frogzmq.team.outer.member import OuterMember
from frogzmq.team.outer.state import OuterState
from frogzmq.team.schedule import Spans


class LeasedBatches(OuterMember):
    """``number``: of the present batch. An epoch's batches differ in size by one sample at most."""

    def __init__(
        self,
        state: OuterState,
        source: IndexedSource | StreamSource,
        batch: int,
        epochs: int,
        steps: int | None,
        settings: TeamSettings,
        report: Report,
    ) -> None:
        if not source.length:
            raise ConfigError("batches(): DiLoCo needs a non-empty dataset with __getitem__ and __len__.")
        self.source = source
        self._per_epoch = -(-source.length // batch)
        total = min(epochs * self._per_epoch, steps or epochs * self._per_epoch)
        super().__init__(state, settings, report, data=f"{source.about}, {batch} at a time", batches=total)
        self.number = 0
        self.syncs = True

    def run(self) -> Generator[Any, None, None]:
        self.start()
        try:
            while (number := self.learner.next_batch()) is not None:
                self.number = number
                yield self.source.load(self._batch(number), self._forecast())
                self.step()
            self.learner.finish()
            self.number = self._batches or 0
        finally:
            self.stop()
            self.source.close()

    def _batch(self, number: int) -> Batch:
        (epoch, place), samples = divmod(number, self._per_epoch), self.source.length
        return epoch, [(samples * place // self._per_epoch, samples * (place + 1) // self._per_epoch)]

    def _forecast(self) -> Iterator[Batch]:
        yield from (self._batch(number) for span in self.learner.held for number in range(*span))
        yield from repeat(self._batch(self.number))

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
