"""Host buffers that stand in for the tensors of a collective, if those are not plain (see ``conversion``).

Two threads copy them, one for each direction, so that neither the caller nor the thread that reads the peer's
socket waits for a device. On a device that allows only one thread, such as MPS, the caller copies.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from functools import cache

import torch
from torch import Tensor

from frogzmq.base.background import BackgroundThread
from frogzmq.base.platform import forks
from frogzmq.devices.accelerator import need_one_thread
from frogzmq.devices.conversion import Bytes, as_bytes, as_carrier_dtype
from frogzmq.devices.streams import QueuedWork, current_streams
from frogzmq.devices.transfers import CPU, download, overwrite, pinned_buffer, upload
from frogzmq.errors import DeadlineExceeded, FrogError

_deferred_write_backs: deque[Callable[[], None]] = deque()


@cache
def _copier(direction: str) -> BackgroundThread:
    return BackgroundThread(f"frogzmq-{direction}")


forks.in_child(_copier.cache_clear)  # a forked child does not inherit the threads


def _views(buffer: Bytes, tensors: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Pair the tensors with consecutive parts of ``buffer``."""
    pairs = []
    for tensor in (as_carrier_dtype(tensor.detach()) for tensor in tensors if tensor.numel()):
        part = torch.frombuffer(buffer[: tensor.nbytes], dtype=tensor.dtype)
        pairs.append((tensor, part.view(tensor.shape)))
        buffer = buffer[tensor.nbytes :]
    return pairs


class Staging:
    """The host buffers of one operation. Their copies follow the kernels that have been queued so far."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._device = next((tensor.device for tensor in tensors if not tensor.is_cpu), CPU)
        streams = current_streams(tensor.device for tensor in tensors)
        self._queued = QueuedWork(streams)
        self._needs_caller = need_one_thread(tensors)
        self._allows_threads = (bool(streams) or not tensors) and not self._needs_caller
        self._inputs: list[tuple[Tensor, Tensor]] = []  # each with its part of a buffer
        self._outputs: list[tuple[Tensor, Tensor]] = []
        self._reading: list[Future[None]] = []
        self._writing: Future[None] | None = None
        run_deferred_write_backs(tensors)  # bounds the queue if the caller never waits

    @classmethod
    def for_barrier(cls) -> Staging | None:
        """Return a staging that is done once the earlier results are on their devices, if that needs one."""
        return cls([]) if _copier.cache_info().currsize else None

    def _allocate(self, tensors: Sequence[Tensor]) -> Bytes:
        nbytes = sum(tensor.nbytes for tensor in tensors)
        pinned = pinned_buffer(self._device, nbytes, torch.uint8)
        return as_bytes(torch.empty(nbytes, dtype=torch.uint8, device="cpu") if pinned is None else pinned)

    def add_inputs(self, tensors: Sequence[Tensor]) -> Bytes:
        """Return the buffer into which the tensors will be read, one after the other."""
        buffer = self._allocate(tensors)
        self._inputs += _views(buffer, tensors)
        return buffer

    def add_outputs(self, tensors: Sequence[Tensor], buffer: Bytes | None = None) -> Bytes:
        """Return the buffer that ``write_back`` distributes to the tensors. It may be that of the inputs."""
        buffer = self._allocate(tensors) if buffer is None else buffer
        self._outputs += _views(buffer, tensors)
        return buffer

    def read_unless_deferred(self, waits: bool) -> bool:
        """Read the inputs now, or return False to leave them to ``read_in_background``.

        ``waits`` says that the caller will wait for the operation right away.
        """
        if self._inputs and self._allows_threads and not waits:
            return False
        self._read()
        return True

    def _read(self) -> None:
        inputs, self._inputs = self._inputs, []
        for tensor, part in inputs:
            download(tensor, part)

    def read_in_background(self, then: Callable[[FrogError | None], None]) -> None:
        """Start reading the inputs. ``then`` is called afterward, with the error if that has failed."""

        def read() -> None:
            try:
                with self._queued.followed(to_host=True):
                    self._read()
            except Exception as error:
                then(FrogError(f"Failed to copy a collective's input from {self._device}: {error}"))
            else:
                then(None)

        self._reading.append(_copier("download").submit(read))

    def write_back(self) -> None:
        """Start copying the result to the outputs. Any thread may call this, and none waits for a device."""
        if self._allows_threads:
            self._writing = _copier("upload").submit(self._write)
        elif self._needs_caller:
            _deferred_write_backs.append(self._write)
        else:
            self._write()

    def _write(self) -> None:
        outputs, self._outputs = self._outputs, []
        with self._queued.followed(to_host=False):  # earlier kernels may still use the old contents
            for tensor, part in outputs:
                if tensor.is_cpu:
                    overwrite(tensor, part)
                else:
                    upload([part], tensor)

    def wait_for_inputs(self, timeout_s: float) -> None:
        """Wait for ``read_in_background``. The operation itself reports a failure or a timeout."""
        wait(self._reading, timeout_s)

    @property
    def is_writing(self) -> bool:
        return self._writing is not None and not self._writing.done()

    def wait_for_outputs(self, timeout_s: float) -> None:
        """Wait for ``write_back``, so that any stream may use the outputs."""
        if self._writing is None:
            return
        if not wait([self._writing], timeout_s).done:
            raise DeadlineExceeded(f"Timed out after {timeout_s:g} s while waiting for {self._device}.")
        if error := self._writing.exception():
            raise FrogError(f"Failed to copy a collective's result to {self._device}: {error}")


def run_deferred_write_backs(outputs: Sequence[Tensor]) -> None:
    """Copy the results that have reached the host to their devices, if this thread may use those.

    ``outputs`` are the tensors that the caller is dealing with. The main thread also copies the results when
    it deals with others, so that a barrier completes earlier operations as it does on the CPU.
    """
    if _deferred_write_backs and (
        threading.current_thread() is threading.main_thread() or need_one_thread(outputs)
    ):
        while _deferred_write_backs:
            _deferred_write_backs.popleft()()
