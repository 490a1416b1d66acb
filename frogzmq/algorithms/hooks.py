"""The DDP communication hooks. `frogzmq.hooks` exports them and gives an overview."""

# Do not add `from __future__ import annotations`: DDP compares a hook's annotations with the actual classes.
# Hook states are pickled in users' checkpoints, with their helper classes and the methods that are passed to
# `Passes`. See `frogzmq.pickles` before you rename any of them.

import time
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import GradBucket

from frogzmq import pickles
from frogzmq.algorithms.all_reduce import QuantizedAllReduce, TorchTransport, WaitForShards
from frogzmq.algorithms.quantize import BLOCK, decode_into
from frogzmq.algorithms.report import Report
from frogzmq.backend.errors import in_nested_backward, untraced

POLL_INTERVAL_S = 0.0005

Future = torch.futures.Future[torch.Tensor]


# ------------------------------------------------------------------------------------- every_k
@untraced
class EveryKState:
    """State of the `every_k` hook, which accumulates gradients and exchanges them once every `k` steps.

    In the other `k - 1` steps, nothing is sent and the gradients are zero on every rank. In every `k`-th
    step, they are the mean over all ranks and over the `k` steps. Call `state.step(optimizer)` instead of
    `optimizer.step()`, and the result is one step with a batch that is `k` times as large. Parameters stay
    identical on all ranks. Use one state per model.

    Args:
        k: The number of backward passes per exchange.
        group: The process group that exchanges gradients. Defaults to all ranks.

    Attributes:
        exchanged (bool): Whether the last backward pass ended with an exchange.
        report (Report): The contributions used so far. This hook never skips any.

    Raises:
        ValueError: If `k` is less than 1.

    Example:
        ```python
        from frogzmq.hooks import EveryKState, every_k

        state = EveryKState(k=8)
        ddp.register_comm_hook(state, every_k)
        for x, y in loader:
            optimizer.zero_grad()
            loss_fn(ddp(x), y).backward()
            state.step(optimizer)
        ```
    """

    def __init__(self, k: int, group: dist.ProcessGroup | None = None) -> None:
        if k < 1:
            raise ValueError(f"EveryKState: k must be at least 1, but got {k}.")
        self.k = k
        self.group = group
        self.report = Report()
        self.exchanged = False
        self._count = self._used = 0  # finished backward passes; contributions used in the current one
        self._passes = Passes(self._ends)
        # Keyed by parameter instead of bucket, because DDP rebuilds its buckets after the first pass.
        self._sums: dict[torch.Tensor, torch.Tensor] = {}
        self._released: list[tuple[torch.Tensor, torch.Tensor]] = []
        """``(parameter, view of the bucket that will hold its mean gradient)`` for the current exchange."""

    def step(self, optimizer: torch.optim.Optimizer) -> bool:
        """Call `optimizer.step()` if the last backward pass exchanged gradients.

        Stepping on the zero gradients in between would still move the parameters, through momentum and weight
        decay.

        Args:
            optimizer: The model's optimizer.

        Returns:
            Whether the optimizer was stepped.
        """
        if self.exchanged:
            optimizer.step()
        return self.exchanged

    def _process_bucket(self, bucket: GradBucket) -> Future:
        """Accumulate the bucket. In every k-th pass, start the all-reduce of the accumulated gradients."""
        pairs = list(zip(bucket.parameters(), bucket.gradients(), strict=True))
        for parameter, gradient in pairs:
            accumulated = self._sums.get(parameter)
            if accumulated is None:
                self._sums[parameter] = gradient.clone()
            else:
                accumulated.add_(gradient)
        if (self._count + 1) % self.k:
            future: Future = torch.futures.Future()
            future.set_result(bucket.buffer().zero_())
            return future
        contributions = dist.get_world_size(self.group) * self.k
        self._used += contributions
        for parameter, gradient in pairs:
            gradient.copy_(self._sums.pop(parameter)).div_(contributions)
            self._released.append((parameter, gradient))
        work: Any = dist.all_reduce(bucket.buffer(), group=self.group, async_op=True)
        result: Future = work.get_future().then(lambda done: done.value()[0])
        return result

    def _ends(self) -> None:
        """Count a finished backward pass."""
        if self._released and torch._C._current_graph_task_id() >= 0:
            # DDP copies the gradients out in an end-of-backward callback. Queuing twice runs ours after it.
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._set_unused_gradients))
        else:
            self._released.clear()  # a rank that ran out of inputs (``Join``) has no backward pass
        self._count += 1
        self.exchanged = self._count % self.k == 0
        self.report.add(self._used, 0)
        self._used = 0

    def _set_unused_gradients(self) -> None:
        """Set the gradients of parameters that no rank used in this pass, which DDP leaves untouched."""
        released = self._released
        self._released = []
        for parameter, mean in released:
            if parameter.grad is None:
                if mean.any():
                    parameter.grad = mean.clone()
            elif parameter.grad.data_ptr() != mean.data_ptr():
                parameter.grad.copy_(mean)


@untraced
def every_k(state: EveryKState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """DDP communication hook that exchanges accumulated gradients once every k steps. See `EveryKState`.

    Pass it to `register_comm_hook`. DDP calls it for every bucket of every backward pass.

    Args:
        state: The hook's state for this model.
        bucket: The gradient bucket.

    Returns:
        A future for the bucket's mean gradients, or for zeros in a step without an exchange.
    """
    return state._passes.handle_bucket(bucket, state._process_bucket)


# ---------------------------------------------------------------------------------- fresh_only
class _Exchange(NamedTuple):
    """The broadcasts of one bucket in one step. ``inputs`` has a tensor per rank, which may be in flight."""

    buffer: torch.Tensor
    future: Future
    inputs: list[torch.Tensor]
    works: list[dist.Work]  # indexed by group rank, including this rank


@untraced
class FreshState:
    """State of the `fresh_only` hook, which does not wait for stragglers.

    Each rank averages the gradients that have arrived by the end of its backward pass, always including its
    own. Late gradients are dropped and never applied to a later step. Ranks can therefore use different
    gradients, and their parameters drift apart. Call `resync` to make them identical again, at least at the
    end of training and before saving. Use one state per model.

    This helps if a machine computes slowly. It does not help with a slow link.

    Args:
        group: The process group that exchanges gradients. By default a new group of all ranks is created, so
            that late gradients do not delay other collectives. All ranks must then construct the state
            together, as with `new_group`.
        grace_s: How many seconds to wait for stragglers at the end of each backward pass.
        max_behind: How many steps may have late gradients in flight before this rank waits for them. This
            bounds memory use.

    Attributes:
        report (Report): The contributions used and skipped so far, and the ranks that were late.

    Raises:
        ValueError: If `grace_s` is negative or `max_behind` is less than 1.

    Example:
        ```python
        from frogzmq.hooks import FreshState, fresh_only

        state = FreshState()
        ddp.register_comm_hook(state, fresh_only)
        train(ddp)
        state.resync(ddp.module)
        print(state.report)
        ```
    """

    def __init__(
        self, group: dist.ProcessGroup | None = None, *, grace_s: float = 0.0, max_behind: int = 4
    ) -> None:
        if grace_s < 0 or max_behind < 1:
            raise ValueError(
                "FreshState: grace_s must be at least 0 and max_behind at least 1, but got "
                f"grace_s={grace_s} and max_behind={max_behind}."
            )
        self.group = dist.new_group() if group is None else group
        self.rank = dist.get_rank(self.group)
        self.size = dist.get_world_size(self.group)
        self.grace_s = grace_s
        self.max_behind = max_behind
        self.report = Report()
        self._sources = dist.get_process_group_ranks(self.group)
        self._step: list[_Exchange] = []
        self._passes = Passes(self._consume, self._step.clear)
        self._late: deque[list[tuple[dist.Work, torch.Tensor]]] = deque()

    def resync(self, module: torch.nn.Module) -> None:
        """Wait for all late gradients, then replace each rank's parameters with the mean over all ranks.

        This is a collective call. Floating-point buffers are averaged too. Other buffers are copied from the
        group's first rank.

        Args:
            module: The model to synchronize in place.
        """
        self.drain()
        with torch.no_grad():
            for tensor in [*module.parameters(), *module.buffers()]:
                if tensor.is_floating_point() or tensor.is_complex():
                    dist.all_reduce(tensor, group=self.group)
                    tensor.div_(self.size)
                else:
                    dist.broadcast(tensor, self._sources[0], group=self.group)

    def drain(self) -> None:
        """Wait for all late gradients to arrive, and discard them."""
        while self._late:
            self._wait_oldest()

    def _process_bucket(self, bucket: GradBucket) -> Future:
        """Start one broadcast per rank for this bucket, so that each can complete independently."""
        buffer = bucket.buffer()
        future = Future()
        # Send a copy, because the result overwrites the buffer while other ranks may still be receiving it.
        inputs = [buffer.clone() if r == self.rank else torch.empty_like(buffer) for r in range(self.size)]
        works: list[Any] = [
            dist.broadcast(tensor, source, group=self.group, async_op=True)
            for tensor, source in zip(inputs, self._sources, strict=True)
        ]
        self._step.append(_Exchange(buffer, future, inputs, works))
        return future

    def _consume(self) -> None:
        """End a backward pass: average the gradients that have arrived, and track those that are late."""
        exchanges = self._step.copy()
        self._step.clear()
        deadline = time.monotonic() + self.grace_s
        remote_works = [w for exchange in exchanges for r, w in enumerate(exchange.works) if r != self.rank]
        while not all([work.is_completed() for work in remote_works]) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
        used = skipped = 0
        missing: set[int] = set()
        late = []
        for exchange in exchanges:
            fresh = [r == self.rank or work.is_completed() for r, work in enumerate(exchange.works)]
            self._average(exchange, fresh)
            used += sum(fresh)
            skipped += self.size - sum(fresh)
            missing |= {r for r, arrived in enumerate(fresh) if not arrived}
            for work, tensor, arrived in zip(exchange.works, exchange.inputs, fresh, strict=True):
                if not arrived or not work.is_completed():
                    late.append((work, tensor))
        self.report.add(used, skipped, tuple(sorted(missing)))
        self._late.append(late)
        while self._late and all(work.is_completed() for work, _ in self._late[0]):
            self._wait_oldest()
        while len(self._late) > self.max_behind:
            self._wait_oldest()

    def _average(self, exchange: _Exchange, fresh: list[bool]) -> None:
        """Write the mean of the gradients that have arrived to the bucket, summing in rank order."""
        for r, arrived in enumerate(fresh):
            if arrived and r != self.rank:
                exchange.works[r].wait()  # already completed, so this only raises its error if it failed
        inputs = [tensor for tensor, arrived in zip(exchange.inputs, fresh, strict=True) if arrived]
        exchange.buffer.copy_(inputs[0])
        for tensor in inputs[1:]:
            exchange.buffer.add_(tensor)
        exchange.buffer.div_(len(inputs))
        exchange.future.set_result(exchange.buffer)

    def _wait_oldest(self) -> None:
        for work, _ in self._late.popleft():
            work.wait()


@untraced
def fresh_only(state: FreshState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """DDP communication hook that averages only the gradients that arrive in time. See `FreshState`.

    Pass it to `register_comm_hook`. DDP calls it for every bucket of every backward pass.

    Args:
        state: The hook's state for this model.
        bucket: The gradient bucket.

    Returns:
        A future for the mean of the gradients that have arrived by the end of the backward pass.
    """
    return state._passes.handle_bucket(bucket, state._process_bucket)


# ----------------------------------------------------------------------------------- quantized
class _Kept(NamedTuple):
    """The quantization error of one bucket, which error feedback carries into the next step."""

    parameters: list[torch.Tensor]
    input_error: torch.Tensor  # error in this rank's gradient, shaped (world size, blocks per shard, BLOCK)
    sum_error: torch.Tensor  # error in the sum of the shard that this rank reduces


class _SentBucket(NamedTuple):
    """A quantized bucket whose shards are in flight to the ranks that reduce them."""

    buffer: torch.Tensor
    future: Future
    all_reduce: QuantizedAllReduce
    wait_for_shards: WaitForShards


@untraced
class QuantizedState:
    """State of the `quantized` hook, which sends gradients as 8-bit or 4-bit numbers.

    Gradients are quantized in blocks of 256 values, each scaled by its largest magnitude. Each rank sums one
    shard of all ranks' gradients, quantizes the sum in the same way, and sends it to the others. Both stages
    use error feedback (Seide et al. 2014; Tang et al. 2019, "DoubleSqueeze"): the quantization error is added
    to the next step's values, so small gradients are delayed but not lost.

    All ranks get bitwise identical gradients, so their parameters stay identical, but each step differs from
    that of plain DDP. Use one state per model. It can also be passed to `Team` as `exchange`.

    Args:
        group: The process group that exchanges gradients. Defaults to all ranks.
        bits: `8` for 255 integer levels and about a quarter of the bytes of float32, or `4` for 15
            floating-point levels (E2M1) and about an eighth.

    Raises:
        ValueError: If `bits` is neither 8 nor 4.

    Example:
        ```python
        from frogzmq.hooks import QuantizedState, quantized

        ddp.register_comm_hook(QuantizedState(bits=4), quantized)
        ```
    """

    def __init__(self, group: dist.ProcessGroup | None = None, *, bits: int = 8) -> None:
        if not isinstance(bits, int) or bits not in (4, 8):
            raise ValueError(f"QuantizedState: bits must be 8 or 4, but got {bits!r}.")
        self.group = group
        self.bits = bits
        self._kept: dict[int, _Kept] = {}
        self._step: list[_SentBucket] = []
        self._passes = Passes(self._finish, self._step.clear)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(pickles.migrate_quantized_state(state))

    def _residual_of(self, bucket: GradBucket, world_size: int) -> _Kept:
        """Return the bucket's quantization error, or zeros if the bucket is new.

        DDP rebuilds its buckets after the first pass, so the error of that pass is lost.
        """
        residual = self._kept.get(bucket.index())
        parameters = bucket.parameters()
        if (
            residual is None
            or len(residual.input_error) != world_size
            or [*map(id, residual.parameters)] != [*map(id, parameters)]
        ):
            shard_blocks = -(-bucket.buffer().numel() // (world_size * BLOCK))
            zeros = torch.zeros(
                world_size + 1, shard_blocks, BLOCK, dtype=torch.float32, device=bucket.buffer().device
            )
            residual = self._kept[bucket.index()] = _Kept(parameters, zeros[:world_size], zeros[world_size])
        return residual

    def _process_bucket(self, bucket: GradBucket) -> Future:
        """Quantize the bucket and start sending each shard to the rank that reduces it."""
        transport = TorchTransport(self.group)
        buffer = bucket.buffer()
        residual = self._residual_of(bucket, transport.size)
        errors = residual.input_error.view(-1, BLOCK), residual.sum_error
        all_reduce = QuantizedAllReduce(buffer.numel(), self.bits, errors)
        all_reduce.input.add_(buffer.float().div_(transport.size))
        wait_for_shards = all_reduce.send(transport, all_reduce.quantize(), range(transport.size))
        self._step.append(_SentBucket(buffer, Future(), all_reduce, wait_for_shards))
        return self._step[-1].future

    def _finish(self) -> None:
        """End a backward pass: sum this rank's shard of each bucket, quantize it, and gather all shards."""
        sent_buckets = self._step.copy()
        self._step.clear()
        transport = TorchTransport(self.group)
        weights = dict.fromkeys(range(transport.size), 1.0)
        gathers = [
            sent.all_reduce.reduce(transport, sent.wait_for_shards(), weights) for sent in sent_buckets
        ]
        for sent, wait_for_result in zip(sent_buckets, gathers, strict=True):
            decode_into(sent.buffer, [wait_for_result()], self.bits)
            sent.future.set_result(sent.buffer)


@untraced
def quantized(state: QuantizedState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """DDP communication hook that sends gradients as 8-bit or 4-bit numbers. See `QuantizedState`.

    Pass it to `register_comm_hook`. DDP calls it for every bucket of every backward pass.

    Args:
        state: The hook's state for this model.
        bucket: The gradient bucket.

    Returns:
        A future for the bucket's dequantized mean gradients.
    """
    return state._passes.handle_bucket(bucket, state._process_bucket)


# ------------------------------------------------------------------------------- backward passes
# Sentinels in place of an autograd graph task id. torch itself uses -1 outside of a backward pass.
_NO_PASS = -3  # no backward pass has been seen yet
_NESTED_PASS = -2  # a reentrant pass, nested in an outer pass whose id is unknown


class Passes:
    """Calls ``begin`` before the first and ``end`` after the last bucket of each DDP backward pass.

    DDP marks the last bucket, but with ``skip_all_reduce_unused_params`` it does not pass that bucket to the
    hook if no rank used any of its parameters. The end of the autograd pass then triggers ``end``. Nested
    passes from reentrant activation checkpointing (``use_reentrant``) count as part of the outer pass.
    """

    def __init__(self, end: Callable[[], None], begin: Callable[[], None] | None = None) -> None:
        self._begin = begin
        self._end = end
        self._task = _NO_PASS
        self._count = 0
        self._open = False

    def handle_bucket(self, bucket: GradBucket, process: Callable[[GradBucket], Future]) -> Future:
        """Call ``process(bucket)``, preceded by ``begin`` or followed by ``end`` as needed.

        Raises:
            RuntimeError: If DDP waits for the results of buckets before it has passed the last one, which
                ``static_graph=True`` can cause.
        """
        task: int = torch._C._current_graph_task_id()
        repeated = bucket.index() < self._count
        if task >= 0 and in_nested_backward():
            task = _NESTED_PASS
        # The previous pass may have failed before it ended. A nested pass does not identify its outer pass,
        # but buckets arrive in order, so a repeated bucket index means that a new pass has begun.
        same_pass = not repeated if _NESTED_PASS in (task, self._task) else task == self._task
        if not self._open or not same_pass:
            if self._begin is not None:
                self._begin()
            self._task = _NO_PASS
            self._count = 0
            self._open = True
        elif repeated:
            raise RuntimeError(
                "This communication hook does not support static_graph=True if the first backward pass has "
                "more than one bucket, which can happen with parameters of several dtypes. Remove "
                "static_graph=True."
            )
        if task >= 0 and task != self._task:  # a rank that ran out of inputs (``Join``) has no backward pass
            torch.autograd.Variable._execution_engine.queue_callback(self._end_pass)
        if task != _NESTED_PASS or self._task == _NO_PASS:
            self._task = task
        self._count += 1
        future = process(bucket)
        if bucket.is_last():
            self._end_pass()
        return future

    def _end_pass(self) -> None:
        if self._open:
            self._open = False
            self._end()
