"""Computes the weighted mean of the members' gradients. Buckets are sent while the backward pass runs.

DDP's reducer is not used: it rebuilds its buckets from the history of its own process, belongs to one group,
and overwrites the local gradients. Here the buckets depend only on the parameters, and ``.grad`` keeps the
local gradient until the step has a result, so that the exchange can be repeated in another view.

The total weight is unknown until all members have reported. Each member therefore divides its weight by an
estimate that all of them share, and the sum is corrected afterward. With weights by samples it is exact.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from frogzmq.algorithms.all_reduce import share_buffers
from frogzmq.algorithms.diloco.non_finite import became_non_finite
from frogzmq.algorithms.site_all_reduce import SiteAllReduce, summing_sites
from frogzmq.backend.buffers import dtype_name
from frogzmq.client.group import GroupHandle
from frogzmq.client.handles import OpHandle
from frogzmq.client.segments import Series
from frogzmq.errors import ConfigError, FrogError
from frogzmq.team.gather import ReportGatherer
from frogzmq.team.gradients.replica import Replica
from frogzmq.tensors.conversion import Bytes, as_bytes
from frogzmq.tensors.packing import Pair, host_copies, pack, unpack
from frogzmq.tensors.staging import HostTransfer, ProducerStreams
from frogzmq.types import Descriptor, OpKind, ReduceOp
from frogzmq.wire.team import StepReport

# If the estimate of the total weight is off by more than this factor, float16 buckets are sent again.
FLOAT16_ESTIMATE_TOLERANCE = 4.0
# The backward pass waits if more buckets than this are being copied from an accelerator. That bounds the
# pinned memory, and the device stays busy with the kernels of the later buckets.
MAX_BUCKETS_IN_TRANSFER = 2

Buckets = dict[tuple[str, ...], Tensor]  # flat real tensors, by the names of their parameters


class Quantizer:
    """Sums buckets with quantization, and keeps the quantization errors for the next step."""

    def __init__(self, bits: int) -> None:
        self._bits = bits
        self._all_reduces: dict[tuple[str, ...], SiteAllReduce] = {}

    def all_reduce(self, group: GroupHandle, buckets: Buckets) -> None:
        self._all_reduces = {
            names: self._all_reduces.get(names) or SiteAllReduce(len(flat), self._bits)
            for names, flat in buckets.items()
        }
        sites = summing_sites(group)
        for flat, all_reduce in zip(buckets.values(), self._all_reduces.values(), strict=True):
            all_reduce.run(group, sites, flat)


class _PendingBucket(NamedTuple):
    """A bucket that has not been sent, with the gradients that are on their way from an accelerator."""

    flat: Tensor
    transfers: list[tuple[HostTransfer, list[Tensor]]]  # one per device, with its views of the bucket


class Exchanged(NamedTuple):
    gradients: dict[str, Tensor]
    buffers: dict[str, Tensor]
    reports: list[StepReport]  # in rank order
    weight: float  # of the finite gradients


def _is_finite(tensor: Tensor) -> bool:
    # A sum is much faster than `isfinite`, and overflows only for values that would ruin a model.
    return math.isfinite(tensor.sum(dtype=torch.float32 if tensor.dtype == torch.float16 else None).item())


class GradientExchange:
    """One attempt at a step's exchange in one group.

    Args:
        shares: Each rank's number of samples.
        unit: The weight that this member's ``.grad`` stands for; 0 if it contributes nothing.
        estimate: The estimate of the total weight.
        excludes_non_finite: Whether to leave out gradients with NaN or infinity. A ``GradScaler`` needs them.
    """

    def __init__(
        self,
        replica: Replica,
        group: GroupHandle,
        quantizer: Quantizer | None,
        shares: Sequence[int],
        unit: float,
        estimate: float,
        excludes_non_finite: bool,
    ) -> None:
        replica.refresh()
        self._replica = replica
        self._group = group
        self._quantizer = quantizer if group.size > 1 else None
        self._shares = shares
        self._unit = unit
        self._estimate = estimate
        self._excludes_non_finite = excludes_non_finite
        self._factor = unit / estimate
        self._ops: list[OpHandle | Series] = []
        self._buckets: Buckets = {}
        self._gradients: dict[str, Tensor] = {}  # views of the buckets
        self._pending: deque[_PendingBucket] = deque()
        self._ready: set[str] = set()
        self._streams = ProducerStreams()
        self._is_finite = True
        self._must_resend = False
        self._error: FrogError | None = None

    def on_gradient(self, name: str) -> None:
        """Send the buckets that are complete, in order. The last one and any error wait for ``finish``."""
        self._ready.add(name)
        self._streams.add(self._replica.parameters[name])
        # A layer that is used in several reentrant checkpoints adds to its gradient after it was sent.
        self._must_resend |= name in self._gradients
        buckets = self._replica.buckets
        while len(self._buckets) < len(buckets) - 1 and self._ready.issuperset(buckets[len(self._buckets)]):
            self._fill_next_bucket()
        if self._pending:
            self.send_copied_buckets(MAX_BUCKETS_IN_TRANSFER)

    def send_copied_buckets(self, max_pending: int = 0) -> None:
        """Send the buckets that are on the host, in order. Wait until at most ``max_pending`` remain."""
        while self._pending:
            flat, transfers = self._pending[0]
            if len(self._pending) <= max_pending and not all(transfer.is_done() for transfer, _ in transfers):
                return
            self._pending.popleft()
            for transfer, targets in transfers:
                for gradient, target in zip(unpack(transfer.wait(), targets), targets, strict=True):
                    torch.mul(gradient, self._factor, out=target)
            self._send(flat)

    def finish(self, gatherer: ReportGatherer, fields: dict[str, Any]) -> Exchanged:
        """Send the remaining buckets and a ``StepReport`` with these fields, and wait for the result."""
        replica = self._replica
        if self._unit and not fields["weight"]:  # the backward pass failed after the exchange had begun
            self._unit = self._factor = 0.0
            self._must_resend = True
        self._send_remaining_buckets()
        root = self._shares.index(max(self._shares))
        buffers = share_buffers(self._group, replica.buffers(), root, self._post)
        self._raise_if_failed()
        reports = gatherer.gather(self._report(fields))
        self._wait()
        contributors = [report for report in reports if report.weight and report.finite]
        weight = math.fsum(report.weight for report in contributors)
        if weight and self._needs_second_exchange(reports, weight):
            self._estimate = weight
            self._factor = self._unit / weight if reports[self._group.rank].finite else 0.0
            self._buckets = {}
            self._send_remaining_buckets()
        # The forward pass of a skipped or non-finite batch may have put NaN into that member's buffers.
        intact = [
            rank for rank, sent in enumerate(reports) if sent.weight and sent.finite and not sent.skipped
        ]
        if root not in intact:
            root = max(intact, key=self._shares.__getitem__, default=0)
            own = replica.buffers() if intact else replica.saved_buffers
            buffers = share_buffers(self._group, own, root, self._post)
        self._wait()
        if not self._excludes_non_finite:
            buffers = self._keep_finite(buffers)
        if weight and weight != self._estimate:
            for flat in self._buckets.values():
                flat.mul_(self._estimate / weight)
        if weight and self._quantizer is not None:
            self._quantizer.all_reduce(self._group, self._buckets)
        used = 0
        for report in contributors:
            used |= int(report.used, 16)
        gradients = {name: self._gradients[name] for n, name in enumerate(replica.trainable) if used >> n & 1}
        return Exchanged(gradients, buffers, reports, weight)

    def _keep_finite(self, buffers: dict[str, Tensor]) -> dict[str, Tensor]:
        # A scaler skips a step that overflowed, but would not undo its batch normalization statistics.
        suspects = [
            name
            for name, buffer in buffers.items()
            if buffer.is_floating_point() and not _is_finite(buffer.float())
        ]
        saved = host_copies(self._replica.saved_buffers) if suspects else {}
        return saved if any(became_non_finite(buffers[name], saved[name]) for name in suspects) else buffers

    def _report(self, fields: dict[str, Any]) -> StepReport:
        gradients = [self._replica.parameters[name].grad for name in self._replica.trainable]
        used = sum(1 << index for index, gradient in enumerate(gradients) if gradient is not None)
        is_finite = self._is_finite
        if not is_finite and self._factor > 1:  # the factor itself may have caused an overflow
            is_finite = all(gradient is None or bool(gradient.isfinite().all()) for gradient in gradients)
            self._must_resend = True
        return StepReport(**fields, used=f"{used:x}", finite=is_finite, resend=self._must_resend)

    def _needs_second_exchange(self, reports: list[StepReport], weight: float) -> bool:
        if any(report.resend or not report.finite for report in reports):
            return True
        is_off = not 1 / FLOAT16_ESTIMATE_TOLERANCE <= weight / self._estimate <= FLOAT16_ESTIMATE_TOLERANCE
        return is_off and any(flat.dtype == torch.float16 for flat in self._buckets.values())

    def _send_remaining_buckets(self) -> None:
        while len(self._buckets) < len(self._replica.buckets):
            self._fill_next_bucket()
        self.send_copied_buckets()

    def _fill_next_bucket(self) -> None:
        """Copy a bucket's gradients to the host. It is sent once it and all earlier buckets are there."""
        names = self._replica.buckets[len(self._buckets)]
        parameters = [self._replica.parameters[name] for name in names]
        sizes = [parameter.numel() for parameter in parameters]
        flat = self._replica.bucket_memory.empty(len(self._buckets), sum(sizes), parameters[0].dtype)
        by_device: dict[torch.device, list[Pair]] = {}
        for name, parameter, part in zip(names, parameters, flat.split_with_sizes(sizes), strict=True):
            target = self._gradients[name] = part.view(parameter.shape)
            gradient = parameter.grad
            if gradient is not None and gradient.is_sparse:
                raise ConfigError(
                    f"{name} has a sparse gradient, which a Team cannot average. Use sparse=False."
                )
            if gradient is None or not self._factor:
                target.zero_()
            elif gradient.is_cpu:
                torch.mul(gradient.detach(), self._factor, out=target)
            else:
                by_device.setdefault(gradient.device, []).append((target, gradient))
        transfers = [self._start_transfer(device, pairs) for device, pairs in by_device.items()]
        self._buckets[tuple(names)] = real = torch.view_as_real(flat).view(-1) if flat.is_complex() else flat
        self._pending.append(_PendingBucket(real, transfers))
        self.send_copied_buckets(MAX_BUCKETS_IN_TRANSFER)

    def _start_transfer(self, device: torch.device, pairs: list[Pair]) -> tuple[HostTransfer, list[Tensor]]:
        self._streams.join(device)
        return HostTransfer(pack([gradient for _, gradient in pairs])), [target for target, _ in pairs]

    def _send(self, flat: Tensor) -> None:
        if self._excludes_non_finite and self._factor:
            self._is_finite &= _is_finite(flat)
        if self._group.size > 1 and self._quantizer is None:
            descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, dtype_name(flat), (flat.numel(),))
            self._post(descriptor, as_bytes(flat), [as_bytes(flat)])

    def _post(self, descriptor: Descriptor, data: Bytes | None, outputs: list[Bytes]) -> None:
        try:
            if self._error is None:
                self._ops.append(self._group.post(descriptor, data, outputs))
        except FrogError as error:
            self._error = error

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error

    def _wait(self) -> None:
        while self._ops:
            self._ops.pop(0).wait()
        self._raise_if_failed()
