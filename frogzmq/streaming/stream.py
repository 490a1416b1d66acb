"""Brings the weights of a model's streamed blocks to its device, one block ahead of the computation."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from time import monotonic, perf_counter
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn

from frogzmq.backend.errors import untraced
from frogzmq.base.platform import forks
from frogzmq.devices.accelerator import accelerator_of
from frogzmq.errors import DeadlineExceeded
from frogzmq.streaming.buffers import HeapTrimmer
from frogzmq.streaming.files import Region
from frogzmq.streaming.prefetch import Block, Prefetcher, Values, Weight
from frogzmq.streaming.waits import WaitMeter

logger = logging.getLogger(__name__)

READ_TIMEOUT_S = 600.0  # for one block
DEVICE_POLL_INTERVAL_S = 0.001
# Placeholder weights are small but not zero, so that a loss stays finite even if it divides by their norm.
PLACEHOLDER_FLOAT = 2.0**-10
PLACEHOLDER_INTEGER = 0x78  # two 4-bit codes near zero


@untraced
class WeightStream:
    """Supplies the values of streamed weights.

    It expects the blocks in their order during a forward pass, and in reverse during a backward pass. Any
    other order is correct too, but slower.

    Attributes:
        waited_s: The total time for which the device has been idle because weights had not arrived.
    """

    def __init__(self, blocks: Sequence[Block], device: torch.device) -> None:
        self.blocks = blocks
        self.device = device
        self.waited_s = 0.0
        self._lock = forks.lock()
        self._prefetcher = Prefetcher(device)
        self._heap = HeapTrimmer()
        self._meter = WaitMeter()
        self._has_logged_advice = False
        self._position: tuple[int, bool] | None = None  # the current block, and whether the pass is backward
        self._values: Values = {}  # of the current block
        self._resumed_at = 0.0  # when they arrived
        self._forward_needs_gradients = False  # false outside a forward pass
        self._samples = 0  # in the latest forward pass that needed gradients
        self._callers: WeakSet[nn.Module] = WeakSet()
        self._usual_modes: dict[nn.Module, bool] = {}  # of the callers, while placeholders are allowed
        self._wants_placeholders = False  # in the current forward pass
        self._has_used_placeholders = False

    @property
    def bytes_read(self) -> int:
        """The total bytes that have been read from disk since the model was loaded."""
        return self._prefetcher.bytes_read

    @property
    def busy_s(self) -> float:
        """The total time of the reads from disk, or of the copies to the device if those took longer."""
        return max(self._prefetcher.read_s, self._prefetcher.upload_s)

    @property
    def advice(self) -> str:
        """How long micro-batches wait for weights and how to hide that, or "" if they hardly wait."""
        return self._meter.advice

    # ------------------------------------------------------------------------------------ forward passes
    def observe(self, caller: nn.Module) -> None:
        """Watch a module that calls the blocks.

        Only there is it known whether a pass needs gradients. Within a block, custom autograd functions and
        reentrant checkpointing turn the grad mode off.
        """
        self._callers.add(caller)
        caller.register_forward_pre_hook(_Hook(self._start_forward), with_kwargs=True)
        caller.register_forward_hook(_Hook(self._end_forward), always_call=True)

    def _start_forward(self, caller: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._forward_needs_gradients = torch.is_grad_enabled()
        if self._forward_needs_gradients:
            is_evaluation = self._usual_modes.get(caller) and not caller.training
            self._wants_placeholders = caller in self._usual_modes and not is_evaluation
            tensors = filter(torch.is_tensor, (*args, *kwargs.values()))
            self._samples = next((len(tensor) for tensor in tensors if tensor.ndim >= 2), 0)

    def _end_forward(self, *_: object) -> None:
        self._forward_needs_gradients = self._wants_placeholders = False

    @contextmanager
    def placeholders(self) -> Iterator[None]:
        """Use constants instead of reading weights, in passes whose gradients will be discarded.

        An evaluation still gets the real weights: a forward pass without gradients, or one for which the
        model has been switched to evaluation mode.
        """
        self._usual_modes = {caller: caller.training for caller in self._callers}
        try:
            yield
        finally:
            self._usual_modes = {}
            self._wants_placeholders = self._has_used_placeholders = False

    # -------------------------------------------------------------------------------------------- values
    def values(self, weight: Weight) -> Tensor:
        """Return a weight's values, on the device if possible. They must not be modified.

        Raises:
            IntegrityError: If its file has changed or disappeared.
            DeadlineExceeded: If its disk does not respond.
        """
        is_backward = torch._C._current_graph_task_id() != -1
        is_placeholder = self._has_used_placeholders if is_backward else self._wants_placeholders
        if is_placeholder:
            self._has_used_placeholders = True
            self._heap.check()
            value = PLACEHOLDER_FLOAT if weight.dtype.is_floating_point else PLACEHOLDER_INTEGER
            return torch.full(weight.shape, value, dtype=weight.dtype, device=self.device)
        with self._lock:
            if self._prefetcher.pid != forks.current_pid():
                self._prefetcher, self._position = Prefetcher(self.device), None
            if self._position != (weight.block, is_backward):
                self._move_to(weight.block, is_backward)
            return self._values[weight]

    def reset(self) -> None:
        """Release the blocks that have been read."""
        with self._lock:
            self._position, self._values = None, {}
            self._prefetcher.clear()

    def _move_to(self, index: int, is_backward: bool) -> None:
        previous, self._position, self._values = self._position, None, {}
        self._heap.check()
        # At the end of a pass, the next one most likely returns through the same blocks.
        later, earlier = self.blocks[index + 1 :], self.blocks[:index][::-1]
        following = [*earlier, *later] if is_backward else [*later, *earlier]
        upcoming = [self.blocks[index], *following]
        try:
            self._values, waited_s = self._wait(self._prefetcher.advance(upcoming), upcoming[0])
        except BaseException:
            self._prefetcher.clear()  # another attempt must read again
            raise
        self._position = index, is_backward
        self.waited_s += waited_s
        now = perf_counter()
        if previous is not None and previous[1] == is_backward:
            is_in_order = previous[0] == index + (1 if is_backward else -1)
            if is_in_order and (is_backward or self._forward_needs_gradients):
                self._meter.record(is_backward, now - waited_s - self._resumed_at, waited_s)
        elif is_backward:
            self._end_micro_batch()
        self._resumed_at = now

    def _end_micro_batch(self) -> None:
        self._meter.end_micro_batch(self._samples)
        if self.advice and not self._has_logged_advice:
            self._has_logged_advice = True
            remedy = "A larger max_memory or a faster disk" if self.bytes_read else "A larger max_memory"
            logger.warning("%s %s would also help.", self.advice, remedy)

    def _wait(self, future: Future[Values], block: Block) -> tuple[Values, float]:
        """Return a block's values, and for how long the device was idle until they arrived."""
        deadline = monotonic() + READ_TIMEOUT_S
        if self._prefetcher.uploads and not future.done():
            computing = accelerator_of(self.device).record_event()
            while not (future.done() or computing.query()) and monotonic() < deadline:
                wait([future], DEVICE_POLL_INTERVAL_S)
        idle_since = perf_counter()
        if not wait([future], max(deadline - monotonic(), 0)).done:
            files = {weight.source.file.name for weight in block.weights if isinstance(weight.source, Region)}
            remedy = f"They are in RAM, so check {self.device} with `frogzmq doctor --device`."
            if files:
                remedy = f"Check the disk that holds the file {min(files)}, and prefer a local disk."
            raise DeadlineExceeded(
                f"The weights of {block.name} have not arrived after {READ_TIMEOUT_S:g} s. {remedy}"
            )
        return future.result(), perf_counter() - idle_since


@untraced
class _Hook:
    """A module's hook that does nothing in a copy of the module, because a stream cannot be copied."""

    def __init__(self, function: Callable[..., None] | None = None) -> None:
        self._function = function

    def __call__(self, *args: Any) -> None:
        if self._function is not None:
            self._function(*args)

    def __reduce__(self) -> tuple[type[_Hook], tuple[()]]:
        return _Hook, ()
