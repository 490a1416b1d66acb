"""A quantized all-reduce with error feedback."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from frogzmq.algorithms.quantize import BLOCK, block_count, block_slices, decode, encode, row_bytes
from frogzmq.backend.tensors import as_bytes
from frogzmq.client.group import GroupHandle
from frogzmq.types import Descriptor, OpKind, ReduceOp

SHARE_TAG = 1


class RoundedSum:
    """Of ``count`` numbers, again and again. Add to ``owed`` what is to be given: rounding leaves a rest."""

    def __init__(self, count: int, bits: int) -> None:
        self.bits = bits
        self._owed = torch.zeros(block_count(count), BLOCK, dtype=torch.float32, device="cpu")
        self.owed = self._owed.view(-1)[:count]
        self._share = slice(0, 0)
        self._summed = self._owed[:0]

    def round(self) -> Tensor:
        return encode(self._owed, self.bits)

    def exchange(self, group: GroupHandle, rows: Tensor | None, weights: Mapping[int, float]) -> Tensor:
        """The rows of the sum, the same on all. ``weights``: of the ranks that give, in the order to add."""
        blocks = len(self._owed)
        width = row_bytes(self.bits)
        shares = [slice(blocks * n // group.size, blocks * (n + 1) // group.size) for n in range(group.size)]
        mine = shares[group.rank]
        whole = self._owed.new_empty((blocks, width), dtype=torch.uint8)
        if mine != self._share:  # the last rounding of another share is lost
            self._share, self._summed = mine, torch.zeros_like(self._owed[mine])
        given = {rank: torch.empty_like(whole[mine]) for rank in weights if rank != group.rank}
        messages = [
            group.messages.receive(rank, SHARE_TAG, "uint8", [as_bytes(room)]) for rank, room in given.items()
        ]
        if rows is not None:
            given[group.rank] = rows[mine]
            messages += [
                group.messages.send(rank, SHARE_TAG, "uint8", as_bytes(rows[share]))
                for rank, share in enumerate(shares)
                if rank != group.rank
            ]
        for message in messages:
            message.wait()
        for run in block_slices(self._summed):
            for rank, weight in weights.items():
                self._summed[run].add_(decode(given[rank][run], self.bits).mul_(weight))
        splits = tuple((share.stop - share.start) * width for share in shares)
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (sum(splits),), splits=splits)
        group.post(descriptor, as_bytes(encode(self._summed, self.bits)), [as_bytes(whole)]).wait()
        return whole
