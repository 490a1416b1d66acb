"""Loading of arbitrary batches with a DataLoader, in the main process or with prefetching workers."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice, takewhile
from typing import Any, NoReturn

import torch
from torch.utils.data import DataLoader, TensorDataset, get_worker_info

from frogzmq.base.platform import signals
from frogzmq.team.data.base import BatchRequest
from frogzmq.team.data.orders import SampleOrder
from frogzmq.team.data.seeding import derive_seed, seed_generators

# The worker is running, has exited normally, or was stopped together with the main process.
_NOT_A_CRASH = (None, 0, *signals.STOPPED_EXIT_CODES)
# Indexing with a tensor is not implemented for all dtypes.
_INDEXABLE_DTYPES = (
    torch.float64,
    torch.float32,
    torch.float16,
    torch.bfloat16,
    torch.int64,
    torch.int32,
    torch.uint8,
    torch.bool,
)

_worker_epoch: int | None = None  # in a worker process, the last argument of dataset.set_epoch


def _indexable_tensors(dataset: Any) -> tuple[torch.Tensor, ...]:
    """Return the tensors of a ``TensorDataset`` if indexing them gives the same batches as a DataLoader."""
    tensors: tuple[torch.Tensor, ...] = dataset.tensors if type(dataset) is TensorDataset else ()
    are_plain = all(
        type(tensor) is torch.Tensor
        and not tensor.is_nested
        and tensor.layout == torch.strided
        and tensor.dtype in _INDEXABLE_DTYPES
        and tensor.is_contiguous()
        for tensor in tensors
    )
    return tensors if are_plain else ()


class BatchLoader:
    """Loads requested batches with a DataLoader, whose workers restart in each new epoch unless persistent.

    A return to an earlier epoch, as with DiLoCo or after a rollback, keeps the workers.

    A DataLoader reads its batch sampler once for each batch that it returns, so its prefetch depth would
    shrink permanently whenever a forecast ends. This class therefore submits batches itself, which takes
    private members of torch's iterator.
    """

    def __init__(self, dataset: Any, order: SampleOrder, options: dict[str, Any]) -> None:
        self._order = order
        self._has_default_options = not options
        self._feed = _IndexFeed()
        self._generator = torch.Generator()  # without one, the DataLoader draws from the global generator
        options = {**options, "generator": options.get("generator") or self._generator}
        self.dataloader = DataLoader(dataset, batch_sampler=self._feed, **options)
        self._prefetch_depth = self.dataloader.num_workers * (self.dataloader.prefetch_factor or 0)
        self._latest_epoch = 0
        self.prefetches_across_epochs = self.dataloader.persistent_workers and not order.has_sampler
        self._iterator: Any = None
        self._forecast: Iterator[BatchRequest] = iter(())
        self._submitted: deque[BatchRequest] = deque()
        self._unfinished: BatchRequest | None = None  # the argument of a load() that has not returned

    def load(self, request: BatchRequest, upcoming: Iterator[BatchRequest]) -> Any:
        """Return the requested batch, and let the workers prefetch the upcoming ones."""
        tensors = _indexable_tensors(self.dataloader.dataset) if self._has_default_options else ()
        if tensors:  # one operation per tensor instead of one per sample
            indices = torch.tensor(self._order.indices(request.epoch, request.spans), device="cpu")
            return [tensor[indices] for tensor in tensors]
        if request.epoch > self._latest_epoch:
            self._latest_epoch = request.epoch
            if not self.dataloader.persistent_workers:
                self.close()  # new workers get the dataset as the script has left it
        self._unfinished = request
        if self._iterator is None:
            self._generator.manual_seed(derive_seed("workers", request.seed))
            with torch.device(self.dataloader.generator.device):  # torch draws a seed on the default device
                self._iterator = iter(self.dataloader)
        if self.dataloader.num_workers:
            batch = self._load_from_workers(request, upcoming)
        else:
            self._feed.batches.append(self._order.batch(request.epoch, request.spans))
            batch = next(self._iterator)
        self._unfinished = None
        return batch

    def _load_from_workers(self, request: BatchRequest, upcoming: Iterator[BatchRequest]) -> Any:
        if not self.prefetches_across_epochs:
            upcoming = takewhile(lambda later: later.epoch <= self._latest_epoch, upcoming)
        was_prefetched = request in self._submitted
        if not was_prefetched:
            self._forecast = chain([request], upcoming)
        self._prefetch()
        while self._submitted[0] != request:
            self._discard_oldest()
            self._prefetch()
        batch = self._receive_oldest()
        self._prefetch()
        if was_prefetched and len(self._submitted) < self._prefetch_depth:
            # The earlier forecast has ended. The new one may begin with batches that are already submitted.
            overlap = islice(upcoming, len(self._submitted))
            self._forecast = chain([later for later in overlap if later not in self._submitted], upcoming)
            self._prefetch()
        return batch

    def _prefetch(self) -> None:
        for request in islice(self._forecast, self._prefetch_depth - len(self._submitted)):
            indices = self._order.batch(request.epoch, request.spans)
            self._feed.batches.append(_WorkerTask(indices, request.epoch, request.seed))
            self._submitted.append(request)
            self._iterator._try_put_index()

    def _receive_oldest(self) -> Any:
        received_before = self._iterator._rcvd_idx
        try:
            return next(self._iterator)
        finally:
            # A dataset's exception completes the batch, but a timeout or a crash leaves it in flight.
            if self._iterator._rcvd_idx != received_before:
                self._submitted.popleft()

    def _discard_oldest(self) -> None:
        """Drop a prefetched batch that is not needed, even if the dataset raised an exception for it."""
        submitted_before = len(self._submitted)
        try:
            self._receive_oldest()
        except Exception:
            if len(self._submitted) == submitted_before or self.worker_died():
                raise

    def in_flight(self) -> list[BatchRequest]:
        """Return the requests that are being loaded, including one whose ``load`` has just raised."""
        if self._unfinished is None or self._unfinished in self._submitted:
            return list(self._submitted)
        return [self._unfinished, *self._submitted]

    def worker_died(self) -> bool:
        """Return whether a worker process has crashed."""
        return any(worker.exitcode not in _NOT_A_CRASH for worker in getattr(self._iterator, "_workers", ()))

    def close(self) -> None:
        """Stop the workers, even if a traceback still refers to the iterator."""
        iterator, self._iterator = self._iterator, None
        self._forecast = iter(())
        self._submitted.clear()
        if iterator is not None and self.dataloader.num_workers:
            with suppress(RuntimeError):  # raised by torch's SIGCHLD handler if a worker crashes meanwhile
                iterator._shutdown_workers()


class _IndexFeed:
    """A batch sampler that, unlike a generator, can yield more batches after it has run empty."""

    def __init__(self) -> None:
        self.batches: deque[Any] = deque()

    def __iter__(self) -> _IndexFeed:
        return self

    def __next__(self) -> Any:
        if not self.batches:
            raise StopIteration
        return self.batches.popleft()


class _WorkerTask:
    """A batch's indices. Unpickling them in a worker prepares that worker and produces a plain list.

    DataLoader has no per-batch hook, and wrapping the dataset would change ``get_worker_info().dataset``.
    """

    def __init__(self, indices: list[int], epoch: int, seed: int) -> None:
        self._arguments = (indices, epoch, seed)

    def __reduce__(self) -> tuple[Any, ...]:
        return _prepare_worker, self._arguments


def _prepare_worker(indices: list[int], epoch: int, seed: int) -> list[int] | _DeferredError:
    global _worker_epoch
    worker = get_worker_info()
    assert worker is not None
    if epoch != _worker_epoch and hasattr(worker.dataset, "set_epoch"):
        try:
            worker.dataset.set_epoch(epoch)
        except Exception as error:
            return _DeferredError(error)
        _worker_epoch = epoch
    seed_generators(seed)
    return indices


class _DeferredError:
    """Replaces a batch's indices and raises when used. Raising during unpickling would kill the worker."""

    def __init__(self, error: Exception) -> None:
        self._error = error

    def _raise(self, *_: object) -> NoReturn:
        raise self._error

    __iter__ = __len__ = __getitem__ = _raise
