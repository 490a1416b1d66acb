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
from frogzmq.devices import packing
from frogzmq.devices.streams import current_streams
from frogzmq.devices.transfers import bounded_groups
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.team import StepReport
from frogzmq.team.gather import ReportGatherer
from frogzmq.team.gradients.buckets import (
    Bucket,
    BucketedGradients,
    ExactBucket,
    QuantizedBucket,
    as_real,
    with_zeros,
)
from frogzmq.team.gradients.replica import Replica
from frogzmq.team.gradients.sending import BucketSender
from frogzmq.team.protocol.encodings import BFLOAT16_BITS

# If the estimate of the total weight is off by more than this factor, float16 buckets are sent again.
FLOAT16_ESTIMATE_TOLERANCE = 4.0


class Quantizer:
    """Sums buckets with quantization, and keeps the quantization errors for the next step."""

    def __init__(self, bits: int) -> None:
        self._bits = bits
        self._all_reduces: dict[tuple[str, ...], dict[int, SiteAllReduce]] = {}  # by names and by offset

    def all_reduce(self, group: GroupHandle, replica: Replica, factor: float) -> dict[Bucket, list[str]]:
        """Sum the gradients times ``factor``. The errors of all steps must have the same unit."""
        self._all_reduces = {names: self._all_reduces.get(names, {}) for names in map(tuple, replica.buckets)}
        sites = summing_sites(group)
        buckets: dict[Bucket, list[str]] = {}
        for names, all_reduces in self._all_reduces.items():
            parameters = [replica.parameters[name] for name in names]
            bucket = QuantizedBucket(parameters, self._bits)
            buckets[bucket] = list(names)
            gradients = with_zeros([weight.grad if factor else None for weight in parameters], parameters)
            for span, parts in bounded_groups(gradients, packing.MAX_PACKED_BYTES):
                values = as_real(packing.pack(parts, bucket.device))
                if span.start not in all_reduces:
                    all_reduces[span.start] = SiteAllReduce(len(values), self._bits)
                bucket.terms.append((span, all_reduces[span.start].run(group, sites, values, factor)))
        return buckets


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
        self._sender = BucketSender(group, unit / estimate, replica.sending_thread)
        self._buckets: dict[Bucket, list[str]] = {}  # that were sent, with their parameters' names
        self._sent: set[str] = set()  # with a gradient
        self._ready = replica.unused()  # no bucket waits for these
        self._sent_as_zero: set[str] = set()
        self._must_resend = False
        self._is_finite: bool | None = None

    def on_gradient(self, name: str) -> None:
        """Send the buckets that are complete, in order. The last one and any error wait for ``finish``."""
        replica = self._replica
        if self._must_resend or self._encoding.quantizer or not replica.allows_overlap:
            return
        if name in self._sent:
            # A layer that is used in several reentrant checkpoints adds to its gradient after it was sent.
            self._must_resend = True
            replica.allows_overlap = False
            return
        self._ready.add(name)
        if not (parameter := replica.parameters[name]).is_cpu:
            self._sender.streams |= current_streams([parameter.device])
        while self._is_next_bucket_ready():
            self._send_next_bucket()

    def _is_next_bucket_ready(self) -> bool:
        buckets, index = self._replica.buckets, len(self._buckets)
        # A bucket's last parameter usually gets its gradient last.
        return index < len(buckets) - 1 and all(name in self._ready for name in reversed(buckets[index]))

    @property
    def delay_s(self) -> float:
        """By how long the buckets have delayed the computation."""
        return self._sender.delay_s

    def is_finite(self) -> bool:
        """Return whether the complete local gradients count as finite. They are checked only once."""
        if self._is_finite is None:
            names = self._replica.trainable if self._excludes_non_finite else []
            self._is_finite = packing.are_finite(self._replica.gradients(names).values())
        return self._is_finite

    def discard(self) -> None:
        """Declare the buckets so far invalid. The other members are summing them, so all will send again."""
        self._sender.discard()
        self._sender.delay_s = 0.0  # the timer starts again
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
        stays_local = is_alone and bool(unit and own) and self.is_finite()
        if not (stays_local or self._encoding.quantizer):
            self._send_remaining_buckets()
        root = self._shares.index(max(self._shares))
        wait_for_buffers = share_buffers(self._group, replica.buffers(), root)
        reports = gatherer.gather(self._report(fields, own, unit))
        self._sender.wait()
        buffers = self._intact_buffers(wait_for_buffers(), root, reports)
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
        names = [name for index, name in enumerate(replica.trainable) if used >> index & 1]
        return Exchanged(BucketedGradients(self._buckets, names), scale, buffers, reports, weight)

    def _complete_sum(self, reports: list[StepReport], unit: float, weight: float) -> float:
        """Leave the sum over the members in the buckets, and return the factor that makes it the mean."""
        factor = unit / weight if reports[self._group.rank].finite else 0.0
        if (quantizer := self._encoding.quantizer) is not None:
            self._buckets = quantizer.all_reduce(self._group, self._replica, factor)
        elif self._needs_second_exchange(reports, self._estimate / weight):
            self._sender = BucketSender(self._group, factor, self._replica.sending_thread)
            self._buckets = {}
            self._send_remaining_buckets()
            self._sender.wait()
        else:
            return self._estimate / weight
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
            buffers = share_buffers(self._group, own, root)()
        return buffers if self._excludes_non_finite else self._keep_finite(buffers)

    def _keep_finite(self, buffers: dict[str, Tensor]) -> dict[str, Tensor]:
        # A scaler skips a step that overflowed, but would not undo its batch normalization statistics.
        suspects = [
            name
            for name, buffer in buffers.items()
            if buffer.is_floating_point() and not math.isfinite(buffer.float().sum())
        ]
        saved = packing.host_copies(self._replica.saved_buffers) if suspects else {}
        return saved if any(became_non_finite(buffers[name], saved[name]) for name in suspects) else buffers

    def _report(self, fields: dict[str, Any], own: dict[str, Tensor], unit: float) -> StepReport:
        used = sum(1 << index for index, name in enumerate(self._replica.trainable) if name in own)
        # The gradients can be finite although the buckets are not, because the factor can cause an overflow.
        resend = self._must_resend or (self._excludes_non_finite and not self._sender.is_finite)
        is_finite = not ((resend or self._encoding.quantizer) and unit) or self.is_finite()
        return StepReport(**fields, used=f"{used:x}", finite=is_finite, resend=resend)

    def _needs_second_exchange(self, reports: list[StepReport], scale: float) -> bool:
        if any(report.resend for report in reports):
            return True
        is_off = not 1 / FLOAT16_ESTIMATE_TOLERANCE <= scale <= FLOAT16_ESTIMATE_TOLERANCE
        return is_off and any(bucket.parameters[0].dtype == torch.float16 for bucket in self._buckets)

    def _send_remaining_buckets(self) -> None:
        while len(self._buckets) < len(self._replica.buckets):
            self._send_next_bucket()
        self._sender.flush()

    def _send_next_bucket(self) -> None:
        replica, index = self._replica, len(self._buckets)
        names = replica.buckets[index]
        with_gradient = replica.gradients(names).keys()
        self._sent.update(with_gradient)
        self._sent_as_zero.update(names - with_gradient)
        parameters = [replica.parameters[name] for name in names]
        dtype = self._encoding.float32_as if parameters[0].dtype == torch.float32 else parameters[0].dtype
        bucket = ExactBucket(parameters, dtype, replica.bucket_memory, index)
        self._sender.send(bucket)
        self._buckets[bucket] = names
