"""A quantized all-reduce with error feedback, its transports, and a broadcast of a model's buffers.

The DDP hook and streaming DiLoCo use this all-reduce, which ``site_all_reduce`` extends for a ``Team``:

1. Each rank quantizes its input and sends one shard of it to each rank.
2. Each rank sums the shards that it received, quantizes the sum, and sends it to all ranks.

Both stages use error feedback: their quantization error is carried into the next all-reduce. All ranks decode
the same bytes, so their results are bitwise identical.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol, TypeAlias

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from frogzmq.algorithms.quantize import BLOCK, block_count, block_slices, decode, encode, row_bytes
from frogzmq.backend.torch_version import all_gather_single
from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.devices.conversion import as_bytes
from frogzmq.devices.packing import host_copies
from frogzmq.fabric.client.group import GroupHandle

SHARD_TAG = 1

# Functions that wait for a transfer in flight and return the encoded rows that it delivered.
WaitForShards: TypeAlias = Callable[[], Mapping[int, Tensor]]  # keyed by the sender's rank
WaitForResult: TypeAlias = Callable[[], Tensor]


class Transport(Protocol):
    """Moves encoded rows between ranks. ``shards[r]`` selects the rows that rank ``r`` reduces."""

    rank: int
    size: int

    def all_to_all(
        self, rows: Tensor | None, shards: list[slice], senders: Collection[int], width: int
    ) -> WaitForShards:
        """Start sending each shard to its rank. ``rows`` is None if this rank is not one of ``senders``."""

    def all_gather(self, rows: Tensor, shards: list[slice]) -> WaitForResult:
        """Start sending this rank's reduced shard to all ranks."""


class GroupTransport:
    """A transport on a frogzmq group. Shards may differ in size, and any subset of the ranks may send."""

    def __init__(self, group: GroupHandle) -> None:
        self._group = group
        self.rank = group.rank
        self.size = group.size

    def all_to_all(
        self, rows: Tensor | None, shards: list[slice], senders: Collection[int], width: int
    ) -> WaitForShards:
        own_shard = shards[self.rank]
        received = {
            rank: torch.empty(own_shard.stop - own_shard.start, width, dtype=torch.uint8, device="cpu")
            for rank in senders
            if rank != self.rank
        }
        messages = [
            self._group.messages.receive(rank, SHARD_TAG, "uint8", [as_bytes(buffer)])
            for rank, buffer in received.items()
        ]
        if rows is not None:
            received[self.rank] = rows[own_shard]
            messages += [
                self._group.messages.send(rank, SHARD_TAG, "uint8", as_bytes(rows[shard]))
                for rank, shard in enumerate(shards)
                if rank != self.rank
            ]

        def wait() -> Mapping[int, Tensor]:
            for message in messages:
                message.wait()
            return received

        return wait

    def all_gather(self, rows: Tensor, shards: list[slice]) -> WaitForResult:
        width = rows.shape[1]
        result = rows.new_empty((shards[-1].stop, width))
        splits = tuple((shard.stop - shard.start) * width for shard in shards)
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (sum(splits),), splits=splits)
        op = self._group.post(descriptor, as_bytes(rows), [as_bytes(result)])

        def wait() -> Tensor:
            op.wait()
            return result

        return wait


class TorchTransport:
    """A transport on a process group of any backend. Shards must have equal sizes, and all ranks send."""

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        self._group = group
        self.rank = dist.get_rank(group)
        self.size = dist.get_world_size(group)

    def all_to_all(
        self, rows: Tensor | None, shards: list[slice], senders: Collection[int], width: int
    ) -> WaitForShards:
        assert rows is not None
        received = torch.empty_like(rows)
        work: Any = dist.all_to_all_single(received, rows, group=self._group, async_op=True)

        def wait() -> Mapping[int, Tensor]:
            work.wait()
            return {rank: received[shards[rank]] for rank in senders}

        return wait

    def all_gather(self, rows: Tensor, shards: list[slice]) -> WaitForResult:
        result = rows.new_empty((shards[-1].stop, rows.shape[1]))
        work: Any = all_gather_single(result, rows, group=self._group, async_op=True)

        def wait() -> Tensor:
            work.wait()
            return result

        return wait


class QuantizedAllReduce:
    """Repeatedly sums ``count`` values over all ranks, sending ``bits`` bits per value.

    Args:
        count: The number of values.
        bits: 32, 8 or 4.
        errors: The float32 blocks in which to keep the quantization errors of the input and of this rank's
            shard of the sum. By default they are allocated on the CPU.

    Example:
        ```python
        all_reduce.input.add_(values)
        rows = all_reduce.run(transport, all_reduce.quantize(), dict.fromkeys(range(transport.size), 1.0))
        decode_into(values, [rows], all_reduce.bits)
        ```
    """

    def __init__(self, count: int, bits: int, errors: tuple[Tensor, Tensor] | None = None) -> None:
        self.bits = bits
        self._count = count
        self._shard: slice | None = None  # the shard that this rank reduced last
        self._sum: Tensor | None = None
        if errors is None:
            self._input = torch.zeros(block_count(count), BLOCK, dtype=torch.float32, device="cpu")
        else:
            self._input, self._sum = errors

    @property
    def input(self) -> Tensor:
        """The flat tensor to add the next values to. It holds the quantization error of the previous ones."""
        return self._input.view(-1)[: self._count]

    def quantize(self) -> Tensor:
        """Encode ``input``, leaving its quantization error. The rows can be sent again after a failure."""
        return encode(self._input, self.bits)

    def run(self, transport: Transport, rows: Tensor | None, weights: Mapping[int, float]) -> Tensor:
        """Run both stages, and return the encoded weighted sum.

        Args:
            transport: The ranks that take part.
            rows: The result of ``quantize``, or None if this rank does not contribute.
            weights: The weight of each contributing rank, in the order of summation.
        """
        shards = self.send(transport, rows, weights)()
        return self.reduce(transport, shards, weights)()

    def send(self, transport: Transport, rows: Tensor | None, senders: Collection[int]) -> WaitForShards:
        """Start the first stage. Use ``send`` and ``reduce`` instead of ``run`` to overlap all-reduces."""
        return transport.all_to_all(rows, self._shards(transport.size), senders, row_bytes(self.bits))

    def reduce(
        self, transport: Transport, received: Mapping[int, Tensor], weights: Mapping[int, float]
    ) -> WaitForResult:
        """Sum the shards from the first stage, and start the second stage."""
        shards = self._shards(transport.size)
        shard = shards[transport.rank]
        if self._sum is None or self._shard not in (None, shard):
            # After a membership change, the quantization error of the previous shard is lost.
            self._sum = torch.zeros_like(self._input[shard])
        self._shard = shard
        for block_slice in block_slices(self._sum):
            for rank, weight in weights.items():
                values = decode(received[rank][block_slice], self.bits)
                self._sum[block_slice].add_(values if weight == 1 else values.mul_(weight))
        return transport.all_gather(encode(self._sum, self.bits), shards)

    def _shards(self, size: int) -> list[slice]:
        blocks = len(self._input)
        return [slice(blocks * rank // size, blocks * (rank + 1) // size) for rank in range(size)]


def share_buffers(
    group: GroupHandle, buffers: dict[str, Tensor], root: int
) -> Callable[[], dict[str, Tensor]]:
    """Start broadcasting the buffers of ``root``. Return a function that waits for their host copies."""
    copies = host_copies(buffers)
    parts = [as_bytes(copy) for copy in copies.values()]
    size = sum(map(len, parts))
    is_root = root == group.rank
    if not size or group.size == 1:
        return lambda: copies
    descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", (size,), root)
    op = group.post(descriptor, np.concatenate(parts) if is_root else None, [] if is_root else parts)

    def wait() -> dict[str, Tensor]:
        op.wait()
        return copies

    return wait
