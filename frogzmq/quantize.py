"""Block-wise quantization to 8 or 4 bits. `frogzmq.algorithms.quantize` implements and describes it."""

from frogzmq.algorithms.quantize import (
    BLOCK,
    CPU_BLOCKS_PER_SLICE,
    LEVELS,
    block_count,
    block_slices,
    decode,
    decode_into,
    encode,
    row_bytes,
)

__all__ = [
    "BLOCK",
    "CPU_BLOCKS_PER_SLICE",
    "LEVELS",
    "block_count",
    "block_slices",
    "decode",
    "decode_into",
    "encode",
    "row_bytes",
]
