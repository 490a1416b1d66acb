"""The source for map-style datasets."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import TensorDataset

from frogzmq.team.data.base import BatchRequest, Source
from frogzmq.team.data.inspection import SampleInspector, Verdict, probe_indices
from frogzmq.team.data.loaders import BatchLoader
from frogzmq.team.data.orders import Indices, SampleOrder
from frogzmq.team.data.sandbox import InspectorProcess, StartupError
from frogzmq.team.schedule import Spans
from frogzmq.wire.team import Position

logger = logging.getLogger(__name__)

SLOW_PROBE_S = 10.0
_SLOW_PROBE_MESSAGE = (
    "Still loading the samples %s, to compare the dataset with other members'. This process joins the team "
    "afterward. If this persists, check the dataset's storage."
)


class IndexedSource(Source):
    """A map-style dataset, read in the given order by a DataLoader with the given options."""

    def __init__(self, dataset: Any, order: SampleOrder, options: dict[str, Any]) -> None:
        self._dataset = dataset
        self._order = order
        self._loader = BatchLoader(dataset, order, options)
        dataloader = self._loader.dataloader
        self._inspector = SampleInspector(dataset, dataloader.collate_fn)
        self._sandbox = InspectorProcess(dataloader) if dataloader.num_workers else None
        self.length = order.length
        self.expected_length = order.length
        self.description = order.description
        self.has_workers = dataloader.num_workers > 0
        is_plain = type(dataset) in (TensorDataset, torch.Tensor, np.ndarray, list)
        self.is_in_memory = is_plain and not self.has_workers and options.get("collate_fn") is None

    def epoch_size(self, position: Position, limit: int) -> int:
        ends = self._order.batch_ends(position.epoch)
        return self.length if ends is None else int(ends[-1])

    def batch_ends(self, epoch: int) -> Indices | None:
        return self._order.batch_ends(epoch)

    def indices(self, epoch: int, spans: Spans) -> list[int]:
        return self._order.indices(epoch, spans)

    def order_digest(self, epoch: int) -> int:
        return self._order.digest(epoch)

    def load(self, request: BatchRequest, upcoming: Iterator[BatchRequest]) -> Any:
        self._inspector.set_epoch(request.epoch)
        return self._loader.load(request, upcoming)

    def in_flight(self) -> list[BatchRequest]:
        return self._loader.in_flight()

    def worker_died(self) -> bool:
        return self._loader.worker_died()

    def is_loadable(self, epoch: int, *positions: int) -> bool:
        indices = self.indices(epoch, [(position, position + 1) for position in positions])
        if self._sandbox is None:
            return self._inspector.is_loadable(epoch, *indices)
        try:
            return bool(self._sandbox.call(SampleInspector.is_loadable, epoch, *indices))
        except StartupError:
            return True  # the sample is not at fault, and the DataLoader's workers will report the cause
        except (ChildProcessError, TimeoutError):
            return False

    def probe(self) -> dict[str, list[float]]:
        fingerprints = {}
        indices = probe_indices(len(self._dataset))
        # A load in this process cannot be interrupted, so a hang can only be reported.
        timer = threading.Timer(SLOW_PROBE_S, logger.warning, (_SLOW_PROBE_MESSAGE, indices))
        timer.start()
        try:
            for index in indices:
                result = self._fingerprint(index)
                if result is Verdict.RANDOM:
                    return {}
                if isinstance(result, list):
                    fingerprints[f"dataset[{index}]"] = result
        except (StartupError, TimeoutError):
            return {}
        finally:
            timer.cancel()
            timer.join()
            if self._sandbox is not None:
                self._sandbox.stop()  # most runs never need this copy of the dataset again
        return fingerprints

    def _fingerprint(self, index: int) -> list[float] | Verdict:
        if self._sandbox is None:
            return self._inspector.fingerprint(index)
        try:
            return self._sandbox.call(SampleInspector.fingerprint, index)
        except ChildProcessError:
            return Verdict.UNUSABLE

    def close(self) -> None:
        if self._sandbox is not None:
            self._sandbox.stop()
        self._loader.close()
