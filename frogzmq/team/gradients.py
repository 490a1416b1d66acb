"""The mean gradient of a step: buckets leave while backward runs, and again where the view breaks.

DDP's reducer is not used. It rebuilds its buckets by what its own process has seen, belongs to one group, and
writes results over what was given. Here buckets follow from the parameters alone, and ``.grad`` stays this
member's own until the whole step has an outcome.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from frogzmq.algorithms.all_reduce import RoundedSum
from frogzmq.algorithms.buffers import share_buffers
from frogzmq.backend.errors import untraced
from frogzmq.backend.tensors import Bytes, as_bytes, dtype_name
from frogzmq.client.group import GroupHandle, OpHandle, Series
from frogzmq.errors import ConfigError, FrogError
from frogzmq.quantize import decode_into
from frogzmq.types import Descriptor, OpKind, ReduceOp

BUCKET_BYTES = 25 << 20  # DDP's
# parameters that members compare, and numbers of each
PROBED = 8
PROBE_VALUES = 8
DRIFT = 1e-3  # unlike processors round an optimizer's step differently, by far less than this
Floats = npt.NDArray[np.float64]


@untraced
class Replica:
    """A model as a team sees it. ``on_gradient(name)`` and ``on_end()`` are called by backward passes."""

    def __init__(
        self, model: nn.Module, on_gradient: Callable[[str], None], on_end: Callable[[], None]
    ) -> None:
        self._model = model
        self._on_gradient = on_gradient
        self._on_end = on_end
        self.parameters = dict(model.named_parameters())
        self._buffers = sorted(dict(model.named_buffers()).keys() & model.state_dict().keys())
        self.trained: list[str] = []
        self.buckets: list[list[str]] = []
        self._hooks: dict[str, Any] = {}
        self._passes: set[int] = set()  # whose end is waited for
        self._taken = False  # no backward pass has come since the last outcome
        self.refresh()

    def refuse_leftovers(self, parameter: Tensor) -> None:
        """Watch one parameter for a gradient that is carried into the next step: a newcomer would lack it."""

        def check(_: Tensor) -> None:
            taken, self._taken = self._taken, False
            if taken and parameter.grad is not None and parameter.grad.any():
                raise ConfigError(
                    "The gradients of the previous step were not cleared. Call optimizer.zero_grad() and "
                    "backward() once in every step. To accumulate gradients, use a larger global_batch_size "
                    "and split each batch into micro-batches under team.no_sync()."
                )

        self._hooks[""] = parameter.register_hook(check)  # type: ignore[no-untyped-call]

    def refresh(self) -> None:
        """Follow ``requires_grad``: layers may be frozen and thawed along the way."""
        trained = [name for name, parameter in self.parameters.items() if parameter.requires_grad]
        if trained == self.trained:
            return
        self.trained = trained
        self.buckets = []
        filling: dict[torch.dtype, tuple[list[str], int]] = {}
        for name in reversed(trained):  # as backward mostly reaches them
            parameter = self.parameters[name]
            bucket, size = filling.get(parameter.dtype, ([], 0))
            if not bucket or size + parameter.nbytes > BUCKET_BYTES:
                bucket = []
                size = 0
                self.buckets.append(bucket)
            bucket.append(name)
            filling[parameter.dtype] = bucket, size + parameter.nbytes
            if name not in self._hooks:
                register: Any = parameter.register_post_accumulate_grad_hook
                self._hooks[name] = register(partial(self._accumulated, name))

    def close(self) -> None:
        for hook in self._hooks.values():
            hook.remove()

    def _accumulated(self, name: str, _: Tensor) -> None:
        self._await_end()
        self._on_gradient(name)

    def _await_end(self, *_: object) -> None:
        task = torch._C._current_graph_task_id()
        if task not in self._passes:
            self._passes.add(task)
            torch.autograd.Variable._execution_engine.queue_callback(self._ended)

    def _ended(self) -> None:
        outer: Any = torch._C._current_autograd_node()
        if outer is not None:  # the pass of a checkpointed layer (``use_reentrant``), within the real one
            outer.register_hook(self._await_end)
        else:
            self._passes.clear()
            self._on_end()

    def synchronize(self) -> None:
        """Wait until GPUs have done what they were given, which is to be timed."""
        for device in {each.device for each in self.parameters.values() if each.is_cuda}:
            torch.cuda.synchronize(device)

    def buffers(self) -> dict[str, Tensor]:
        return {name: self._model.get_buffer(name) for name in self._buffers}

    def probe(self) -> list[float]:
        """A few numbers of the parameters, by which members see that they still have the same."""
        among = self.trained, list(self.parameters)
        names = [some[(len(some) - 1) * each // (PROBED - 1)] for some in among for each in range(PROBED)]
        flat = [self.parameters[name].detach().reshape(-1) for name in names]
        return [x for each in flat for x in each[:: len(each) // PROBE_VALUES + 1].real.tolist()]

    def take(self, gradients: dict[str, Tensor], buffers: dict[str, Tensor]) -> None:
        """Put a step's outcome in place. A parameter that nobody used has no gradient, as in one process."""
        self._taken = True
        with torch.no_grad():
            for name, parameter in self.parameters.items():
                if name not in gradients:
                    parameter.grad = None
                elif parameter.grad is None:
                    parameter.grad = torch.empty_like(parameter).copy_(gradients[name])
                else:
                    parameter.grad.copy_(gradients[name])
            for name, buffer in self.buffers().items():
                buffer.copy_(buffers[name])


def strays(probes: Floats) -> list[int]:
    """Members whose parameters are not those of most, or else of the most senior; NaN never counts."""
    rows = np.nan_to_num(probes, posinf=0.0, neginf=0.0)
    agree = [np.abs(rows - row).max(axis=1, initial=0) <= DRIFT * np.abs(row).max(initial=0) for row in rows]
    best = max(range(len(rows)), key=lambda row: (np.isfinite(probes[row]).all(), agree[row].sum()))
    return [int(member) for member in np.flatnonzero(~agree[best])]


class Exchanged(NamedTuple):
    gradients: dict[str, Tensor]
    buffers: dict[str, Tensor]  # those of the member with most samples
    reports: Floats  # a row for each member


class RoundedGradients:
    """Buckets in few bits, and what rounding took of each."""

    def __init__(self, bits: int) -> None:
        self._bits = bits
        self._sums: dict[tuple[str, ...], RoundedSum] = {}

    def add_up(self, group: GroupHandle, buckets: dict[tuple[str, ...], Tensor]) -> None:
        """In place; buckets go by the names of their parameters."""
        self._sums = {
            names: self._sums.get(names) or RoundedSum(len(flat), self._bits)
            for names, flat in buckets.items()
        }
        for flat, kept in zip(buckets.values(), self._sums.values(), strict=True):
            kept.owed.add_(flat)
            rows = kept.exchange(group, kept.round(), dict.fromkeys(range(group.size), 1.0))
            decode_into(flat, rows, self._bits)


class StepExchange:
    """One try at a step's mean in one group. ``samples``: how many count of each member."""

    def __init__(
        self, replica: Replica, group: GroupHandle, samples: Sequence[int], rounding: RoundedGradients | None
    ) -> None:
        self._rounding = rounding
        self._unrounded = dict[tuple[str, ...], Tensor]()
        self._replica = replica
        self._group = group
        self._samples = samples
        self._weight = samples[group.rank] / sum(samples)
        self._ops: list[OpHandle | Series] = []
        self._means: dict[str, Tensor] = {}
        self._ready: set[str] = set()
        self._sent = 0  # buckets
        self._stale = False  # a gradient grew after it had left: one layer in several reentrant checkpoints
        self._error: FrogError | None = None

    def ready(self, name: str) -> None:
        """A gradient is there. Buckets leave in order, the last with ``finish``; errors wait for that."""
        if not self._ready:
            self._replica.refresh()
        self._ready.add(name)
        self._stale |= name in self._means
        buckets = self._replica.buckets
        while self._sent < len(buckets) - 1 and all(
            each in self._ready for each in reversed(buckets[self._sent])
        ):
            self._send_bucket()

    def finish(self, report: Sequence[float]) -> Exchanged:
        """Give the rest, and wait for everybody's. ``report``: numbers for the others, as many on each."""
        replica = self._replica
        while self._sent < len(replica.buckets):
            self._send_bucket()
        root = self._samples.index(max(self._samples))
        buffers = share_buffers(self._group, replica.buffers(), root, self._post)
        used = [self._weight > 0 and replica.parameters[name].grad is not None for name in replica.trained]
        mine = np.concatenate([np.array(report, "<f8").view(np.uint8), np.packbits([self._stale, *used])])
        rows = np.empty((self._group.size, len(mine)), np.uint8)
        self._post(
            Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", mine.shape), mine, [rows.reshape(-1)]
        )
        for op in self._ops:
            op.wait()
        if self._error is not None:
            raise self._error
        reports, flags = np.hsplit(rows, [8 * len(report)])
        stale, *by_any = np.unpackbits(np.bitwise_or.reduce(flags), count=1 + len(used)).tolist()
        if stale:
            return StepExchange(replica, self._group, self._samples, self._rounding).finish(report)
        if self._rounding is not None:
            self._rounding.add_up(self._group, self._unrounded)
        means = {name: self._means[name] for name, use in zip(replica.trained, by_any, strict=True) if use}
        return Exchanged(means, buffers, reports.copy().view("<f8"))

    def _send_bucket(self) -> None:
        named = {name: self._replica.parameters[name] for name in self._replica.buckets[self._sent]}
        self._sent += 1
        sizes = [each.numel() for each in named.values()]
        dtype = next(iter(named.values())).dtype
        flat = torch.empty(sum(sizes), dtype=dtype, device="cpu")
        for (name, parameter), part in zip(named.items(), flat.split_with_sizes(sizes), strict=True):
            mean = self._means[name] = part.view(parameter.shape)
            gradient = parameter.grad
            if gradient is not None and gradient.is_sparse:
                raise ConfigError(
                    f"{name} has a sparse gradient, which a Team cannot average. Use sparse=False."
                )
            if gradient is None or not self._weight:
                mean.zero_()
            elif gradient.is_cpu:
                torch.mul(gradient.detach(), self._weight, out=mean)
            else:
                mean.copy_(gradient.detach() * self._weight)
        real = torch.view_as_real(flat) if flat.is_complex() else flat
        descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, dtype_name(real), (real.numel(),))
        if self._group.size > 1 and self._rounding is not None:
            self._unrounded[tuple(named)] = real.view(-1)
        elif self._group.size > 1:
            self._post(descriptor, as_bytes(flat), [as_bytes(flat)])

    def _post(self, descriptor: Descriptor, given: Bytes | None, sinks: list[Bytes]) -> None:
        try:
            if self._error is None:
                self._ops.append(self._group.post(descriptor, given, sinks))
        except FrogError as error:
            self._error = error
