"""Computes the weighted mean of the members' gradients. Buckets are sent while the backward pass runs.

DDP's reducer is not used: it rebuilds its buckets from the history of its own process, belongs to one group,
and overwrites the local gradients. Here the buckets depend only on the parameters, and ``.grad`` keeps the
local gradient until the step has a result, so that the exchange can be repeated in another view.

The total weight is unknown until all members have reported. Each member therefore divides its weight by an
estimate that all of them share, and corrects the sum on its device. With weights by samples it is exact.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from frogzmq.algorithms.all_reduce import share_buffers
from frogzmq.algorithms.diloco.non_finite import became_non_finite
from frogzmq.algorithms.site_all_reduce import SiteAllReduce, summing_sites
from frogzmq.backend.buffers import dtype_name
from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.devices.conversion import Bytes, as_bytes
from frogzmq.devices.packing import host_copies
from frogzmq.errors import FrogError
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.handles import OpHandle
from frogzmq.fabric.client.segments import Series
from frogzmq.fabric.wire.team import StepReport
from frogzmq.team.gather import ReportGatherer
from frogzmq.team.gradients.buckets import BucketedGradients
from frogzmq.team.gradients.filling import BucketFiller, FiniteSums
from frogzmq.team.gradients.replica import Replica
from frogzmq.team.protocol.encodings import BFLOAT16_BITS

# If the estimate of the total weight is off by more than this factor, float16 buckets are sent again.
FLOAT16_ESTIMATE_TOLERANCE = 4.0

Buckets = dict[tuple[str, ...], Tensor]  # flat real tensors, by the names of their parameters


class Quantizer:
    """Sums buckets with quantization, and keeps the quantization errors for the next step."""

    def __init__(self, bits: int) -> None:
        self._bits = bits
        self._all_reduces: dict[tuple[str, ...], SiteAllReduce] = {}

    def all_reduce(self, group: GroupHandle, buckets: Buckets, scale: float) -> None:
        """Sum the buckets times ``scale``. The errors of all steps then have the same unit."""
        self._all_reduces = {
            names: self._all_reduces.get(names) or SiteAllReduce(len(flat), self._bits)
            for names, flat in buckets.items()
        }
        sites = summing_sites(group)
        for flat, all_reduce in zip(buckets.values(), self._all_reduces.values(), strict=True):
            all_reduce.run(group, sites, flat if scale == 1 else flat.mul_(scale))


class Encoding(NamedTuple):
    """How gradients are sent. The default is exact."""

    float32_as: torch.dtype = torch.float32
    quantizer: Quantizer | None = None

    @classmethod
    def with_bits(cls, bits: int | None) -> Encoding:
        if bits == BFLOAT16_BITS:
            return cls(float32_as=torch.bfloat16)
        return cls(quantizer=Quantizer(bits)) if bits else cls()


class Exchanged(NamedTuple):
    """The team's gradient is ``gradients`` times ``scale``. None stands for this member's own ``.grad``."""

    gradients: Mapping[str, Tensor] | None
    scale: float
    buffers: dict[str, Tensor]
    reports: list[StepReport]  # in rank order
    weight: float  # of the finite gradients


class GradientExchange:
    """One attempt at a step's exchange in one group.

    Args:
        encoding: How gradients are sent if the group has other members.
        shares: Each rank's number of samples.
        unit: The weight that this member's ``.grad`` stands for; 0 if it contributes nothing.
        estimate: The estimate of the total weight.
        excludes_non_finite: Whether to leave out gradients with NaN or infinity. A ``GradScaler`` needs them.
    """

    def __init__(
        self,
        replica: Replica,
        group: GroupHandle,
        encoding: Encoding,
        shares: Sequence[int],
        unit: float,
        estimate: float,
        excludes_non_finite: bool,
    ) -> None:
        self._replica = replica
        self._group = group
        self._encoding = encoding if group.size > 1 else Encoding()
        self._shares = shares
        self._unit = unit
        self._estimate = estimate
        self._excludes_non_finite = excludes_non_finite
        self._ops = _Operations(group, sums_buckets=group.size > 1 and encoding.quantizer is None)
        self._filler = BucketFiller(unit / estimate, self._ops.send, checks=excludes_non_finite)
        self._buckets: Buckets = {}
        self._gradients: dict[str, Tensor] = {}  # borrowed views of the buckets
        self._bucket_of: dict[str, Tensor] = {}
        self._ready = replica.unused()  # no bucket waits for these
        self._sent_as_zero: set[str] = set()
        self._must_resend = False
        self._sums: FiniteSums | None = None  # of the complete local gradients

    def on_gradient(self, name: str) -> None:
        """Send the buckets that are complete, in order. The last one and any error wait for ``finish``."""
        replica = self._replica
        if self._must_resend or not replica.allows_overlap:
            return
        if name in self._gradients and name not in self._sent_as_zero:
            # A layer that is used in several reentrant checkpoints adds to its gradient after it was sent.
            self._must_resend = True
            replica.allows_overlap = False
            return
        self._ready.add(name)
        self._filler.streams.add(replica.parameters[name])
        while self._is_next_bucket_ready():
            self._fill_next_bucket()
        self._filler.advance()

    def _is_next_bucket_ready(self) -> bool:
        buckets, index = self._replica.buckets, len(self._buckets)
        # A bucket's last parameter usually gets its gradient last.
        return index < len(buckets) - 1 and all(name in self._ready for name in reversed(buckets[index]))

    def flush(self) -> float:
        """Send the buckets that are being copied. Return by how long all buckets delayed the computation."""
        self._filler.advance(0)
        return self._filler.delay_s

    def start_check(self) -> FiniteSums:
        """Queue the kernels that check the complete local gradients, unless that has been done."""
        if self._sums is None:
            names = self._replica.trainable if self._excludes_non_finite else []
            self._sums = FiniteSums(self._replica.gradients(names).values())
        return self._sums

    def discard(self) -> None:
        """Declare the buckets so far invalid. The other members are summing them, so all will send again."""
        self.flush()
        self._filler.delay_s = 0.0  # the timer starts again
        self._must_resend = True

    def finish(
        self, gatherer: ReportGatherer, fields: dict[str, Any], unit: float, is_alone: bool
    ) -> Exchanged:
        """Send the remaining buckets and a ``StepReport`` with these fields, and wait for the result.

        ``unit`` differs from the initial one if a backward pass has failed since. ``is_alone`` says that no
        other member needs the result, so that the gradients can stay where they are.
        """
        replica = self._replica
        own = replica.gradients(replica.trainable)
        self._must_resend |= unit != self._unit or not self._sent_as_zero.isdisjoint(own)
        replica.note_used(own)
        stays_local = is_alone and bool(unit and own) and self.start_check().are_finite()
        if not stays_local:
            self._send_remaining_buckets()
        root = self._shares.index(max(self._shares))
        buffers = share_buffers(self._group, replica.buffers(), root, self._ops.post)
        self._ops.raise_if_failed()
        reports = gatherer.gather(self._report(fields, own, unit))
        self._ops.wait()
        buffers = self._intact_buffers(buffers, root, reports)
        contributors = [report for report in reports if report.weight and report.finite]
        weight = math.fsum(report.weight for report in contributors)
        if not weight:
            return Exchanged({}, 1.0, buffers, reports, weight)
        if stays_local:
            return Exchanged(None, unit / weight, buffers, reports, weight)
        scale = self._complete_sum(reports, unit, weight)
        used = 0
        for report in contributors:
            used |= int(report.used, 16)
        gradients = {name: self._gradients[name] for n, name in enumerate(replica.trainable) if used >> n & 1}
        return Exchanged(BucketedGradients(gradients, self._bucket_of), scale, buffers, reports, weight)

    def _complete_sum(self, reports: list[StepReport], unit: float, weight: float) -> float:
        """Leave the sum over the members in the buckets, and return the factor that makes it the mean."""
        scale = self._estimate / weight
        if self._needs_second_exchange(reports, scale):
            factor = unit / weight if reports[self._group.rank].finite else 0.0
            self._filler = BucketFiller(factor, self._ops.send, checks=False)
            self._buckets, self._gradients, self._bucket_of = {}, {}, {}
            self._send_remaining_buckets()
            self._ops.wait()
            scale = 1.0
        if (quantizer := self._encoding.quantizer) is None:
            return scale
        quantizer.all_reduce(self._group, self._buckets, scale)
        return 1.0

    def _intact_buffers(
        self, buffers: dict[str, Tensor], root: int, reports: list[StepReport]
    ) -> dict[str, Tensor]:
        # The forward pass of a skipped or non-finite batch may have put NaN into that member's buffers.
        intact = [
            rank for rank, sent in enumerate(reports) if sent.weight and sent.finite and not sent.skipped
        ]
        if root not in intact:
            root = max(intact, key=self._shares.__getitem__, default=0)
            own = self._replica.buffers() if intact else self._replica.saved_buffers
            buffers = share_buffers(self._group, own, root, self._ops.post)
            self._ops.wait()
        return buffers if self._excludes_non_finite else self._keep_finite(buffers)

    def _keep_finite(self, buffers: dict[str, Tensor]) -> dict[str, Tensor]:
        # A scaler skips a step that overflowed, but would not undo its batch normalization statistics.
        suspects = [
            name
            for name, buffer in buffers.items()
            if buffer.is_floating_point() and not math.isfinite(buffer.float().sum())
        ]
        saved = host_copies(self._replica.saved_buffers) if suspects else {}
        return saved if any(became_non_finite(buffers[name], saved[name]) for name in suspects) else buffers

    def _report(self, fields: dict[str, Any], own: dict[str, Tensor], unit: float) -> StepReport:
        used = sum(1 << index for index, name in enumerate(self._replica.trainable) if name in own)
        # The gradients can be finite although the buckets are not, because the factor can cause an overflow.
        resend = self._must_resend or not self._filler.sums.are_finite()
        is_finite = not (resend and unit) or self.start_check().are_finite()
        return StepReport(**fields, used=f"{used:x}", finite=is_finite, resend=resend)

    def _needs_second_exchange(self, reports: list[StepReport], scale: float) -> bool:
        if any(report.resend for report in reports):
            return True
        is_off = not 1 / FLOAT16_ESTIMATE_TOLERANCE <= scale <= FLOAT16_ESTIMATE_TOLERANCE
        return is_off and any(flat.dtype == torch.float16 for flat in self._buckets.values())

    def _send_remaining_buckets(self) -> None:
        while len(self._buckets) < len(self._replica.buckets):
            self._fill_next_bucket()
        self.flush()

    def _fill_next_bucket(self) -> None:
        """Copy a bucket's gradients to the host. It is sent once it and all earlier buckets are there."""
        replica, index = self._replica, len(self._buckets)
        names = replica.buckets[index]
        self._sent_as_zero.update(set(names) - replica.gradients(names).keys())
        parameters = [replica.parameters[name] for name in names]
        dtype = self._encoding.float32_as if parameters[0].dtype == torch.float32 else parameters[0].dtype
        flat = replica.bucket_memory.empty(index, sum(map(Tensor.numel, parameters)), dtype)
        views = replica.bucket_memory.borrow_views(index, flat, parameters)
        self._filler.fill(flat, parameters, views)
        self._buckets[tuple(names)] = _as_real(flat)
        self._gradients.update(zip(names, views, strict=True))
        self._bucket_of.update(dict.fromkeys(names, flat))


def _as_real(flat: Tensor) -> Tensor:
    return torch.view_as_real(flat).view(-1) if flat.is_complex() else flat


class _Operations:
    """The collectives of an exchange. An error is kept until the backward pass has ended."""

    def __init__(self, group: GroupHandle, *, sums_buckets: bool) -> None:
        self._group = group
        self._sums_buckets = sums_buckets
        self._ops: list[OpHandle | Series] = []
        self._error: FrogError | None = None

    def send(self, bucket: Tensor) -> None:
        if self._sums_buckets:
            flat = _as_real(bucket)
            descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, dtype_name(flat), (flat.numel(),))
            self.post(descriptor, as_bytes(flat), [as_bytes(flat)])

    def post(self, descriptor: Descriptor, data: Bytes | None, outputs: list[Bytes]) -> None:
        try:
            if self._error is None:
                self._ops.append(self._group.post(descriptor, data, outputs))
        except FrogError as error:
            self._error = error

    def raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error

    def wait(self) -> None:
        while self._ops:
            self._ops.pop(0).wait()
        self.raise_if_failed()
