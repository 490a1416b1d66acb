"""Training that changes DDP's meaning on purpose: never a mode of the backend, always asked for by name.

``fresh_only``: a step uses the gradients that have arrived, and nobody waits for a straggler.
``every_k``: gradients gather for k steps before they are exchanged.
``quantized``: gradients travel as numbers of 8 or 4 bits.
These are communication hooks of ``DistributedDataParallel``; DiLoCo is in ``frogzmq.diloco``. Where
contributions may be left out, a report says how many. None of them equals a DDP run, and no figure of this
project counts them as one.
"""

# No postponed annotations here: DDP compares those of a hook with its classes.

import sys
import time
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import GradBucket

from frogzmq.backend.errors import is_inner_pass, untraced
from frogzmq.quantize import BLOCK, decode, decode_into, encode, runs

__all__ = [
    "EveryKState",
    "FreshState",
    "QuantizedState",
    "Report",
    "StepReport",
    "every_k",
    "fresh_only",
    "quantized",
]

KEPT_STEPS = 4096  # steps whose report is kept one by one; the totals cover all
POLL_S = 0.0005

Future = torch.futures.Future[torch.Tensor]

for _old in ("every", "fresh", "passes", "quantized", "report"):  # the modules that pickles of 0.1.0 name
    sys.modules[f"{__name__}.{_old}"] = sys.modules[__name__]


class StepReport(NamedTuple):
    """One step of one rank.

    A contribution is what one rank gave to one exchange: one bucket of gradients, or one outer step.
    """

    step: int  # counted from 1
    used: int  # contributions in the outcome, this rank's own included
    skipped: int  # contributions that would have been in a DDP step and are not in this one
    missing: tuple[int, ...]  # group ranks of which at least one contribution was skipped


class Report:
    """``steps``: the last reports, oldest first; ``used`` and ``skipped``: totals since the start."""

    def __init__(self) -> None:
        self.steps: deque[StepReport] = deque(maxlen=KEPT_STEPS)
        self.used = self.skipped = self.count = 0

    def add(self, used: int, skipped: int, missing: tuple[int, ...] = ()) -> None:
        self.count += 1
        self.used += used
        self.skipped += skipped
        self.steps.append(StepReport(self.count, used, skipped, missing))

    def __str__(self) -> str:
        total = self.used + self.skipped
        share = f" ({self.used / total:.1%})" if total else ""
        return f"{self.count} steps: {self.used} contributions used{share}, {self.skipped} skipped"


# ------------------------------------------------------------------------------------- every_k
@untraced
class EveryKState:
    """State of ``every_k`` for one model: ``ddp.register_comm_hook(EveryKState(k=8), every_k)``.

    On k - 1 steps of k the gradients that DDP hands to the optimizer are zero on every rank, and nothing is
    sent. On the k-th they are the mean over all ranks and over the k steps. With an optimizer that steps only
    then (``step`` sees to it), that is a step with a batch k times as large.

    ``group``: the ranks that exchange (default: all). Parameters stay equal on all ranks at every step.
    """

    def __init__(self, k: int, group: dist.ProcessGroup | None = None) -> None:
        if k < 1:
            raise ValueError(f"every_k needs k of at least 1, not {k}")
        self.k = k
        self.group = group
        self.report = Report()
        self.exchanged = False  # whether the last backward pass ended with an exchange
        self._count = self._used = 0
        self._passes = Passes(self._ends)
        # By parameter: DDP cuts its buckets anew after the first pass.
        self._sums: dict[torch.Tensor, torch.Tensor] = {}
        self._released: list[tuple[torch.Tensor, torch.Tensor]] = []
        """Parameters of an exchange, and where their outcome will stand."""

    def step(self, optimizer: torch.optim.Optimizer) -> bool:
        """``optimizer.step()`` if gradients were exchanged; whether it was.

        A step on zero gradients would still move parameters by momentum and weight decay.
        """
        if self.exchanged:
            optimizer.step()
        return self.exchanged

    def _give(self, bucket: GradBucket) -> Future:
        pairs = list(zip(bucket.parameters(), bucket.gradients(), strict=True))
        for parameter, gradient in pairs:
            held = self._sums.get(parameter)
            if held is None:
                self._sums[parameter] = gradient.clone()
            else:
                held.add_(gradient)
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
        outcome: Future = work.get_future().then(lambda done: done.value()[0])
        return outcome

    def _ends(self) -> None:
        if self._released and torch._C._current_graph_task_id() >= 0:
            # DDP copies gradients out at the end of the backward pass; this comes after that.
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._hand_out))
        else:
            self._released.clear()  # a rank that has joined early (``Join``) has no backward pass
        self._count += 1
        self.exchanged = self._count % self.k == 0
        self.report.add(self._used, 0)
        self._used = 0

    def _hand_out(self) -> None:
        """Give parameters their gradient where DDP does not: those that nobody used in this very pass."""
        released, self._released = self._released, []
        for parameter, mean in released:
            if parameter.grad is None:
                if mean.any():
                    parameter.grad = mean.clone()
            elif parameter.grad.data_ptr() != mean.data_ptr():
                parameter.grad.copy_(mean)


@untraced
def every_k(state: EveryKState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """The hook: see ``EveryKState``. Called by DDP once for every bucket of every backward pass."""
    return state._passes.give(bucket, state._give)


# ---------------------------------------------------------------------------------- fresh_only
class _Exchange(NamedTuple):
    """One bucket of one step: what every rank gave (or will have given) to it."""

    buffer: torch.Tensor
    future: Future
    given: list[torch.Tensor]
    works: list[dist.Work]  # by group rank; the own one among them


@untraced
class FreshState:
    """State of ``fresh_only`` for one model: ``ddp.register_comm_hook(FreshState(), fresh_only)``.

    A rank's gradient for a step is the plain mean over the ranks whose contribution to that step it holds at
    the end of its backward pass; its own is always among them. What comes later is dropped, never applied to
    another step. Ranks may so use different sets and drift apart: ``resync`` makes their parameters equal
    again, and belongs at least at the end of training and before saving.

    ``group``: the ranks that exchange. Default: a new group of all ranks, so that late contributions hold up
    nobody else's operations; making it is a collective call, like ``new_group``.
    ``grace_s``: seconds to wait for stragglers at the end of a backward pass.
    ``max_behind``: steps whose late contributions may still be on their way before a rank waits for them,
    which bounds memory.
    """

    def __init__(
        self, group: dist.ProcessGroup | None = None, *, grace_s: float = 0.0, max_behind: int = 4
    ) -> None:
        if grace_s < 0 or max_behind < 1:
            raise ValueError(
                f"fresh_only needs grace_s >= 0 and max_behind >= 1, not {grace_s} and {max_behind}"
            )
        self.group = dist.new_group() if group is None else group
        self.rank, self.size = dist.get_rank(self.group), dist.get_world_size(self.group)
        self.grace_s = grace_s
        self.max_behind = max_behind
        self.report = Report()
        self._sources = dist.get_process_group_ranks(self.group)
        self._step: list[_Exchange] = []
        self._passes = Passes(self._consume, self._step.clear)
        self._late: deque[list[tuple[dist.Work, torch.Tensor]]] = deque()

    def resync(self, module: torch.nn.Module) -> None:
        """Take in everything late, then make all ranks' parameters equal to their mean. Collective.

        Floating-point buffers are averaged as well; others are taken from the group's first rank.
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
        """Wait for every late contribution, and drop it."""
        while self._late:
            self._wait_oldest()

    def _give(self, bucket: GradBucket) -> Future:
        """Every rank broadcasts its buckets; broadcasts end in whatever order they arrive."""
        buffer = bucket.buffer()
        future = Future()
        # The own gradient is copied: the buffer takes the outcome while others may still be reading.
        given = [buffer.clone() if r == self.rank else torch.empty_like(buffer) for r in range(self.size)]
        works: list[Any] = [
            dist.broadcast(tensor, source, group=self.group, async_op=True)
            for tensor, source in zip(given, self._sources, strict=True)
        ]
        self._step.append(_Exchange(buffer, future, given, works))
        return future

    def _consume(self) -> None:
        step = self._step.copy()
        self._step.clear()
        until = time.monotonic() + self.grace_s
        others = [w for each in step for r, w in enumerate(each.works) if r != self.rank]
        while not all([work.is_completed() for work in others]) and time.monotonic() < until:
            time.sleep(POLL_S)
        used = skipped = 0
        missing: set[int] = set()
        late = []
        for each in step:
            fresh = [r == self.rank or work.is_completed() for r, work in enumerate(each.works)]
            self._mix(each, fresh)
            used += sum(fresh)
            skipped += self.size - sum(fresh)
            missing |= {r for r, came in enumerate(fresh) if not came}
            for work, tensor, came in zip(each.works, each.given, fresh, strict=True):
                if not came or not work.is_completed():
                    late.append((work, tensor))
        self.report.add(used, skipped, tuple(sorted(missing)))
        self._late.append(late)
        while self._late and all(work.is_completed() for work, _ in self._late[0]):
            self._wait_oldest()
        while len(self._late) > self.max_behind:
            self._wait_oldest()

    def _mix(self, each: _Exchange, fresh: list[bool]) -> None:
        """The mean of what came, added in rank order."""
        for r, came in enumerate(fresh):
            if came and r != self.rank:
                each.works[r].wait()  # done: this only raises its error, if it failed
        chosen = [tensor for tensor, came in zip(each.given, fresh, strict=True) if came]
        each.buffer.copy_(chosen[0])
        for tensor in chosen[1:]:
            each.buffer.add_(tensor)
        each.buffer.div_(len(chosen))
        each.future.set_result(each.buffer)

    def _wait_oldest(self) -> None:
        for work, _ in self._late.popleft():
            work.wait()


@untraced
def fresh_only(state: FreshState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """The hook: see ``FreshState``. Called by DDP once for every bucket of every backward pass."""
    return state._passes.give(bucket, state._give)


# ----------------------------------------------------------------------------------- quantized
class _Kept(NamedTuple):
    """What rounding took from one bucket."""

    parameters: list[torch.Tensor]
    given: torch.Tensor  # of this rank's gradient: blocks for every rank's share
    summed: torch.Tensor  # of the share that this rank adds up


class _SentBucket(NamedTuple):
    """One bucket of one step, on its way to the ranks that add it up."""

    buffer: torch.Tensor
    future: Future
    kept: _Kept
    arriving: torch.Tensor
    work: Any


@untraced
class QuantizedState:
    """State of ``quantized`` for one model: ``ddp.register_comm_hook(QuantizedState(), quantized)``.

    Every rank hands its gradient out in blocks of ``BLOCK`` numbers, each rounded to one of 255 levels of the
    block's largest. A rank adds up one share of all, rounds the sum the same way, and gives it to the others.
    Both keep what their rounding took away and add it to what they give in the next step (error feedback:
    Seide et al. 2014; at both ends: Tang et al. 2019, "DoubleSqueeze"), so over the steps nothing is lost.
    All ranks get the same bits and their parameters stay equal, but no step is the one that plain DDP would
    take.

    ``group``: the ranks that exchange (default: all). ``bits=4``: 15 levels, and half of the bytes.
    """

    def __init__(self, group: dist.ProcessGroup | None = None, *, bits: int = 8) -> None:
        if not isinstance(bits, int) or bits not in (4, 8):
            raise ValueError(f"quantized needs bits=8 or bits=4, not {bits!r}")
        self.group = group
        self.bits = bits
        self._kept: dict[int, _Kept] = {}
        self._step: list[_SentBucket] = []
        self._passes = Passes(self._finish, self._step.clear)

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Release 0.1.0 knew 8 bits only, and kept a share as one row."""
        vars(self).update({"bits": 8, **state})
        for index, (parameters, given, summed) in self._kept.items():
            self._kept[index] = _Kept(parameters, given.view(len(given), -1, BLOCK), summed.view(-1, BLOCK))

    def _of(self, bucket: GradBucket, size: int) -> _Kept:
        """What is kept of a bucket. DDP cuts them anew after the first pass: that one's rounding is lost."""
        kept = self._kept.get(bucket.index())
        parameters = bucket.parameters()
        if kept is None or len(kept.given) != size or [*map(id, kept.parameters)] != [*map(id, parameters)]:
            share = -(-bucket.buffer().numel() // (size * BLOCK))
            zeros = torch.zeros(size + 1, share, BLOCK, dtype=torch.float32, device=bucket.buffer().device)
            kept = self._kept[bucket.index()] = _Kept(parameters, zeros[:size], zeros[size])
        return kept

    def _give(self, bucket: GradBucket) -> Future:
        size = dist.get_world_size(self.group)
        buffer = bucket.buffer()
        kept = self._of(bucket, size)
        kept.given.view(-1)[: buffer.numel()].add_(buffer.float().div_(size))
        leaving = encode(kept.given.view(-1, BLOCK), self.bits)
        arriving = torch.empty_like(leaving)
        work = dist.all_to_all_single(arriving, leaving, group=self.group, async_op=True)
        self._step.append(_SentBucket(buffer, Future(), kept, arriving, work))
        return self._step[-1].future

    def _finish(self) -> None:
        step = self._step.copy()
        self._step.clear()
        whole = []
        for sent in step:
            sent.work.wait()
            summed = sent.kept.summed
            given = sent.arriving.view(*sent.kept.given.shape[:2], -1)
            for run in runs(summed):
                summed[run].add_(decode(given[:, run], self.bits).sum(0))
            leaving = encode(summed, self.bits)
            arriving = torch.empty_like(sent.arriving)
            work: Any = dist.all_gather_single(arriving, leaving, group=self.group, async_op=True)
            whole.append((arriving, work))
        for sent, (arriving, work) in zip(step, whole, strict=True):
            work.wait()
            decode_into(sent.buffer, arriving, self.bits)
            sent.future.set_result(sent.buffer)


@untraced
def quantized(state: QuantizedState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """The hook: see ``QuantizedState``. Called by DDP once for every bucket of every backward pass."""
    return state._passes.give(bucket, state._give)


# ------------------------------------------------------------------------------- backward passes
_NONE = -3
_INNER = -2
"""Instead of a pass's number: there was none yet; it runs within another one, whose number is unknown."""


class Passes:
    """Calls ``begin`` and ``end`` once for every backward pass of DDP, around the buckets that a hook gets.

    DDP says which bucket is the last one, but does not always give it to the hook: not if no rank has used
    any of its parameters (``skip_all_reduce_unused_params``). Then the end of the pass itself is the sign.
    Passes within it, as checkpointed layers have (``use_reentrant``), belong to it.
    """

    def __init__(self, end: Callable[[], None], begin: Callable[[], None] = lambda: None) -> None:
        self._begin = begin
        self._end = end
        self._task = _NONE
        self._count = 0
        self._open = False

    def give(self, bucket: GradBucket, take: Callable[[GradBucket], Future]) -> Future:
        """What a hook does with a bucket: ``take`` it, in its pass.

        ``RuntimeError`` where DDP wants all buckets answered before it gives the last one.
        """
        task: int = torch._C._current_graph_task_id()
        again = bucket.index() < self._count
        if task >= 0 and is_inner_pass():
            task = _INNER
        # A pass that was begun may have failed. An inner one does not tell to which outer one it belongs, but
        # the buckets of a pass come in order.
        same = not again if _INNER in (task, self._task) else task == self._task
        if not self._open or not same:
            self._begin()
            self._task = _NONE
            self._count = 0
            self._open = True
        elif again:
            raise RuntimeError(
                "static_graph=True with more than one bucket in the first pass (parameters of several "
                "dtypes?) does not go with this communication hook: leave static_graph out"
            )
        if task >= 0 and task != self._task:  # a rank that has joined early (``Join``) has no backward pass
            torch.autograd.Variable._execution_engine.queue_callback(self._over)
        if task != _INNER or self._task == _NONE:
            self._task = task
        self._count += 1
        future = take(bucket)
        if bucket.is_last():
            self._over()
        return future

    def _over(self) -> None:
        if self._open:
            self._open = False
            self._end()
