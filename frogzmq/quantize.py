"""Numbers in few bits: blocks of ``BLOCK`` float32 as rows of bytes, levels first and then their scale.

8 bits are whole numbers up to 127. 4 bits are floats (E2M1): 0, 0.5, 1, 1.5, 2, 3, 4, 6 and a sign. 32 bits
are the numbers as they are. Reading takes one multiplication, so every processor reads the same bits.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

BLOCK = 256
LEVELS = 127
CACHED_BLOCKS = 512  # worked on at a time on a CPU: a dozen passes then stay in its cache
_LARGEST = {8: LEVELS, 4: 12}  # of 4 bits in halves, which makes all levels whole numbers


def blocks_of(count: int) -> int:
    return -(-count // BLOCK)


def row_bytes(bits: int) -> int:
    return BLOCK * bits // 8 + (4 if bits < 32 else 0)


def runs(blocks: Tensor) -> Iterator[slice]:
    """Cut many blocks, or rows, into what is best worked on at a time."""
    step = CACHED_BLOCKS * (1 if blocks.is_cpu else 64)
    return (slice(at, at + step) for at in range(0, len(blocks), step))


def encode(blocks: Tensor, bits: int) -> Tensor:
    """The rows of ``blocks``, which become what rounding took: add the next numbers to them (error feedback).

    A block that holds something infinite, or not a number, is read as not a number; nothing is kept of it.
    """
    rows = blocks.new_empty((len(blocks), row_bytes(bits)), dtype=torch.uint8)
    if bits == 32:
        rows.copy_(blocks.view(torch.uint8))
        blocks.zero_()
        return rows
    for run in runs(blocks):
        _encode(blocks[run], bits, rows[run])
    return rows


def _encode(blocks: Tensor, bits: int, rows: Tensor) -> None:
    scaled = blocks.abs()
    scale = scaled.amax(1, keepdim=True) / _LARGEST[bits]
    torch.div(blocks, scale, out=scaled).nan_to_num_(0.0, 0.0, 0.0)
    if bits == 8:
        levels = scaled.round_().clamp_(-LEVELS, LEVELS).to(torch.int8)
        rows[:, :-4] = levels.view(torch.uint8)
    else:  # levels are 1 apart up to 4, then 2 up to 8, then 4; a table would take several times as long
        inner = scaled.clamp(-8, 8)
        scaled.add_(inner).add_(inner.clamp_(-4, 4), alpha=2).mul_(0.25)
        codes = scaled.round_().to(torch.int8).clamp_(-7, 7)
        levels = _levels(codes)
        low, high = codes.add_(8).view(torch.uint8).chunk(2, 1)
        torch.add(low, high, alpha=16, out=rows[:, :-4])
    rows[:, -4:] = scale.view(torch.uint8)
    blocks.sub_(scaled.copy_(levels).mul_(scale)).nan_to_num_(0.0, 0.0, 0.0)


def _levels(codes: Tensor) -> Tensor:
    return (codes * 4).sub_(codes.clamp(-6, 6), alpha=2).sub_(codes.clamp(-4, 4))


def decode(rows: Tensor, bits: int) -> Tensor:
    """New blocks; leading dimensions stay."""
    if bits == 32:
        return rows.view(torch.float32).clone()
    body = rows[..., :-4]
    scale = rows[..., -4:].view(torch.float32)
    if bits == 4:
        body = _levels(torch.cat([body & 15, body >> 4], -1).view(torch.int8).sub_(8))
    return body.view(torch.int8).float().mul_(scale)


def decode_into(flat: Tensor, rows: Tensor, bits: int) -> None:
    """``flat`` has any type of floats, and may end before the rows do."""
    for run in runs(rows):
        part = flat[run.start * BLOCK : run.stop * BLOCK]
        part.copy_(decode(rows[run], bits).view(-1)[: len(part)])
