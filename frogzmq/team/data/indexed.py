"""The source for map-style datasets."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import TensorDataset

from frogzmq.fabric.wire.team import Position
from frogzmq.team.data.base import BatchRequest, SampleProbe, Source
from frogzmq.team.data.inspection import (
    SampleInspector,
    Verdict,
    field_probe_indices,
    probe_fields,
    probe_indices,
)
from frogzmq.team.data.loaders import BatchLoader
from frogzmq.team.data.orders import SampleOrder
from frogzmq.team.data.sandbox import InspectorProcess, Result, StartupError

logger = logging.getLogger(__name__)

SLOW_PROBE_S = 10.0
_SLOW_PROBE_MESSAGE = (
    "Still loading dataset[%d], to compare the dataset with other members'. This process joins the team "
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
        self._probed_index = 0
        self.length = order.length
        self.expected_length = order.length
        self.description = order.description
        self.has_workers = dataloader.num_workers > 0
        self.prefetches_across_epochs = self._loader.prefetches_across_epochs
        is_plain = type(dataset) in (TensorDataset, torch.Tensor, np.ndarray, list)
        self.is_in_memory = is_plain and not self.has_workers and options.get("collate_fn") is None

    def epoch_size(self, position: Position, limit: int) -> int:
        ends = self._order.batch_ends(position.epoch)
        return self.length if ends is None else int(ends[-1])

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

    def probe(self) -> SampleProbe:
        # A load in this process cannot be interrupted, so a hang can only be reported.
        timer = threading.Timer(SLOW_PROBE_S, lambda: logger.warning(_SLOW_PROBE_MESSAGE, self._probed_index))
        timer.start()
        try:
            return self._probe_samples()
        except (StartupError, TimeoutError):
            return SampleProbe({}, {})
        finally:
            timer.cancel()
            timer.join()
            if self._sandbox is not None:
                self._sandbox.stop()  # most runs never need this copy of the dataset again

    def _probe_samples(self) -> SampleProbe:
        fingerprints = {}
        for index in probe_indices(len(self._dataset)):
            result = self._inspect(SampleInspector.fingerprint, index)
            if result is Verdict.RANDOM:
                return self._probe_fields()
            if isinstance(result, list):
                fingerprints[f"dataset[{index}]"] = result
        return SampleProbe(fingerprints, {})

    def _probe_fields(self) -> SampleProbe:
        indices = field_probe_indices(len(self._dataset))
        results = [self._inspect(SampleInspector.load_fields, index) for index in indices]
        return probe_fields([result for result in results if not isinstance(result, Verdict)])

    def _inspect(self, method: Callable[[SampleInspector, int], Result], index: int) -> Result | Verdict:
        self._probed_index = index
        if self._sandbox is None:
            return method(self._inspector, index)
        try:
            return self._sandbox.call(method, index)
        except ChildProcessError:
            return Verdict.UNUSABLE

    def close(self) -> None:
        if self._sandbox is not None:
            self._sandbox.stop()
        self._loader.close()
