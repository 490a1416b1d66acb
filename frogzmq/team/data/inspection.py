"""Tests or fingerprints single samples outside of training."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from typing import Any, NamedTuple

from torch.utils.data import get_worker_info

from frogzmq.team.data.base import SampleProbe
from frogzmq.team.data.fingerprints import field_fingerprints, fingerprint
from frogzmq.team.data.seeding import GeneratorStates, derive_seed, isolated_generators, seed_generators

# Different subsets of one dataset often share their first, middle or last sample.
_PROBED_PERCENTILES = (13, 41, 67, 89)

# A rare augmentation that uses a private generator shows only in repeated loads.
_MIN_LOADS = 3
_MAX_LOADS = 32
_REPEAT_BUDGET_S = 0.05  # per sample

# A label says little about its sample, so a random dataset is compared in more samples, with fewer numbers.
_RANDOM_SAMPLES = 16
_NUMBERS_PER_FIELD = 8
_MAX_FIELDS = 4  # of each kind
_GOLDEN_RATIO = 0.6180339887  # spreads indices without a period, which the labels could share


class Verdict(Enum):
    """The reason why a sample has no fingerprint."""

    RANDOM = auto()  # the sample can differ from one load to the next
    UNUSABLE = auto()  # the sample fails to load, or contains nothing that can be compared


def probe_indices(dataset_length: int) -> list[int]:
    """Return the indices of the samples that members compare."""
    last = dataset_length - 1
    indices = {dataset_length * percentile // 100 for percentile in _PROBED_PERCENTILES}
    return sorted(indices - {0, last // 2, dataset_length // 2, last})


def field_probe_indices(dataset_length: int) -> list[int]:
    """Return the indices of the samples whose fields members compare if the dataset is random."""
    fractions = [number * _GOLDEN_RATIO % 1 for number in range(1, _RANDOM_SAMPLES + 1)]
    return sorted({int(fraction * dataset_length) for fraction in fractions})


class FieldLoads(NamedTuple):
    """The fingerprints of a sample's fields in three loads."""

    first: dict[str, list[float]]
    other_seed: dict[str, list[float]]
    same_seed: dict[str, list[float]]


def probe_fields(samples: list[FieldLoads]) -> SampleProbe:
    """Combine each field's fingerprints. A field that varies in one sample counts as random in all."""
    probe = SampleProbe({}, {})
    fields = {field for sample in samples for field in sample.first}
    for field in sorted(fields, key=lambda field: ("label" not in field, len(field), field)):
        if any(sample.first.get(field) != sample.same_seed.get(field) for sample in samples):
            continue  # it depends on a generator that the team cannot seed
        is_stable = all(sample.first.get(field) == sample.other_seed.get(field) for sample in samples)
        fingerprints = probe.stable if is_stable else probe.augmented
        if len(fingerprints) < _MAX_FIELDS:
            rows = [sample.first.get(field, [])[:_NUMBERS_PER_FIELD] for sample in samples]
            # With the count in the name, a sample that fails to load on one member is not a difference.
            name = f"dataset[i]{field} (compared in {len(samples)} samples)"
            fingerprints[name] = [round(number, 3) for row in rows for number in row]
    return probe


def _set_worker_seed(seed: int) -> None:
    """Change ``get_worker_info().seed``, which reveals a dataset that seeds its augmentation with it."""
    if (worker := get_worker_info()) is not None:
        object.__setattr__(worker, "seed", seed)  # WorkerInfo is frozen


class SampleInspector:
    """Loads single samples in this process, without disturbing the global generators or the current epoch."""

    def __init__(self, dataset: Any, collate: Callable[[Any], Any]) -> None:
        self._dataset = dataset
        self._collate = collate
        self._training_epoch: int | None = None

    def set_epoch(self, epoch: int) -> None:
        """Pass a new epoch to the dataset. The dataset returns to this epoch after each inspection."""
        if epoch != self._training_epoch:
            self._notify_dataset(epoch)
            self._training_epoch = epoch

    def is_loadable(self, epoch: int, *indices: int) -> bool:
        """Return whether the samples can be loaded, and collated into one batch."""
        with self._inspecting(epoch, indices[0]), suppress(Exception):
            self._collate(self._fetch(*indices))
            return True
        return False

    def fingerprint(self, index: int) -> list[float] | Verdict:
        """Return the fingerprint of the sample as it is in epoch 0."""
        with self._inspecting(0, index), suppress(Exception):
            return self._stable_fingerprint(index)
        return Verdict.UNUSABLE

    def _stable_fingerprint(self, index: int) -> list[float] | Verdict:
        states = GeneratorStates.capture()
        deadline = time.monotonic() + _REPEAT_BUDGET_S
        _set_worker_seed(0)
        first = fingerprint(self._fetch(index))
        if GeneratorStates.capture() != states:
            return Verdict.RANDOM
        for loads in range(1, _MAX_LOADS):
            if loads >= _MIN_LOADS and time.monotonic() > deadline:
                break
            _set_worker_seed(loads)
            if fingerprint(self._fetch(index)) != first:
                return Verdict.RANDOM
        return first or Verdict.UNUSABLE

    def load_fields(self, index: int) -> FieldLoads | Verdict:
        """Fingerprint the fields of a random sample in epoch 0, with seeds that are equal on all members."""
        with self._inspecting(0, index), suppress(Exception):
            return FieldLoads(*(self._fields_with_seed(index, seed) for seed in (0, 1, 0)))
        return Verdict.UNUSABLE

    def _fields_with_seed(self, index: int, seed: int) -> dict[str, list[float]]:
        seed_generators(derive_seed("fields", index, seed))
        _set_worker_seed(seed)
        batch = self._fetch(index)
        is_list_of_samples = isinstance(batch, list) and len(batch) == 1  # __getitems__ may collate them
        return field_fingerprints(batch[0] if is_list_of_samples else batch)

    @contextmanager
    def _inspecting(self, epoch: int, index: int) -> Iterator[None]:
        with isolated_generators(derive_seed("inspection", epoch, index)):
            if epoch != self._training_epoch:
                self._notify_dataset(epoch)
            try:
                yield
            finally:
                if self._training_epoch is not None and self._training_epoch != epoch:
                    self._notify_dataset(self._training_epoch)

    def _notify_dataset(self, epoch: int) -> None:
        if hasattr(self._dataset, "set_epoch"):
            self._dataset.set_epoch(epoch)

    def _fetch(self, *indices: int) -> Any:
        """Load an uncollated batch, in the same way as a DataLoader."""
        if getattr(self._dataset, "__getitems__", None):
            return self._dataset.__getitems__(list(indices))
        return [self._dataset[index] for index in indices]
