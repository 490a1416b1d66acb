"""Block-wise quantization of float32 values to 8 or 4 bits.

A block is ``BLOCK`` consecutive values that share one scale. It is encoded as one row of bytes: the quantized
values (levels), followed by the float32 scale. With 8 bits, the levels are the integers from -127 to 127.
With 4 bits, they are E2M1 floats (2 exponent bits, 1 mantissa bit): a sign and one of 0, 0.5, 1, 1.5, 2, 3, 4
and 6. With 32 bits, the values are stored unchanged and without a scale. Decoding is a single multiplication,
so it gives bitwise identical results on every processor.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import reduce

import torch
from torch import Tensor

BLOCK = 256  # values per block
LEVELS = 127  # the largest 8-bit level
# Blocks that a CPU processes at a time. They stay in its cache during the dozen passes that encoding needs.
CPU_BLOCKS_PER_SLICE = 512
_MAX_LEVEL = {8: LEVELS, 4: 12}  # by bit width; the 4-bit levels are doubled, which makes them all integers


def block_count(count: int) -> int:
    """Return the number of blocks needed for ``count`` values."""
    return -(-count // BLOCK)


def row_bytes(bits: int) -> int:
    """Return the encoded size of one block, including its scale."""
    return BLOCK * bits // 8 + (4 if bits < 32 else 0)


def block_slices(blocks: Tensor) -> Iterator[slice]:
    """Split blocks or encoded rows into slices of the size that is fastest to process on their device."""
    step = CPU_BLOCKS_PER_SLICE * (1 if blocks.is_cpu else 64)
    return (slice(start, start + step) for start in range(0, len(blocks), step))


def encode(blocks: Tensor, bits: int) -> Tensor:
    """Quantize ``blocks`` and return the encoded rows.

    ``blocks`` is overwritten with the quantization error. For error feedback, add the next values to
    ``blocks`` before encoding it again. A block that contains an infinity or a NaN decodes as NaN, and its
    error is reset to zero.
    """
    rows = blocks.new_empty((len(blocks), row_bytes(bits)), dtype=torch.uint8)
    if bits == 32:
        rows.copy_(blocks.view(torch.uint8))
        blocks.zero_()
        return rows
    for block_slice in block_slices(blocks):
        _encode(blocks[block_slice], bits, rows[block_slice])
    return rows


def _encode(blocks: Tensor, bits: int, rows: Tensor) -> None:
    scaled = blocks.abs()
    scale = scaled.amax(1, keepdim=True) / _MAX_LEVEL[bits]
    torch.div(blocks, scale, out=scaled).nan_to_num_(0.0, 0.0, 0.0)
    if bits == 8:
        levels = scaled.round_().clamp_(-LEVELS, LEVELS).to(torch.int8)
        rows[:, :-4] = levels.view(torch.uint8)
    else:
        # The doubled levels are 0, 1, 2, 3, 4, 6, 8 and 12. A piecewise linear function maps them to the
        # codes 0 to 7, so rounding selects the nearest level. A lookup table would be several times slower.
        clamped = scaled.clamp(-8, 8)
        scaled.add_(clamped).add_(clamped.clamp_(-4, 4), alpha=2).mul_(0.25)
        codes = scaled.round_().to(torch.int8).clamp_(-7, 7)
        levels = _levels(codes)
        # Byte i holds value i in its low 4 bits, and value i + BLOCK / 2 in its high 4 bits.
        low, high = codes.add_(8).view(torch.uint8).chunk(2, 1)
        torch.add(low, high, alpha=16, out=rows[:, :-4])
    rows[:, -4:] = scale.view(torch.uint8)
    blocks.sub_(scaled.copy_(levels).mul_(scale))
    if blocks.is_cpu:
        blocks.nan_to_num_(0.0, 0.0, 0.0)
    else:  # before macOS 15, the in-place operator does nothing to a view with an offset
        blocks.copy_(blocks.nan_to_num(0.0, 0.0, 0.0))


def _levels(codes: Tensor) -> Tensor:
    """Map 4-bit codes from -7 to 7 to their doubled E2M1 values, from -12 to 12."""
    return (codes * 4).sub_(codes.clamp(-6, 6), alpha=2).sub_(codes.clamp(-4, 4))


def decode(rows: Tensor, bits: int) -> Tensor:
    """Dequantize ``rows`` into new float32 blocks. Leading dimensions are preserved."""
    if bits == 32:
        return rows.view(torch.float32).clone()
    body = rows[..., :-4]
    scale = rows[..., -4:].view(torch.float32)
    if bits == 4:
        body = _levels(torch.cat([body & 15, body >> 4], -1).view(torch.int8).sub_(8))
    return body.view(torch.int8).float().mul_(scale)


def decode_into(flat: Tensor, terms: Sequence[Tensor], bits: int) -> None:
    """Dequantize and sum encoded rows into the 1-D tensor ``flat``, which may have any floating-point dtype.

    If ``flat`` is shorter than the decoded blocks, the extra values are dropped.
    """
    for block_slice in block_slices(terms[0]):
        total = reduce(torch.add, (decode(rows[block_slice], bits) for rows in terms))
        part = flat[block_slice.start * BLOCK : block_slice.stop * BLOCK]
        part.copy_(total.view(-1)[: len(part)])
