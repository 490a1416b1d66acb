"""Single-threaded microbenchmarks of the pipeline's building blocks: copying, hashing and reducing."""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np

from frogzmq.base.digests import CHUNK_BYTES, digest_chunk
from frogzmq.base.types import ReduceOp, dtype_of
from frogzmq.fabric.reduce.kernels import reduce_into

_PASS_BYTES = 32 << 20
"""Bytes processed per pass, chosen to exceed the CPU caches."""


def micro(seconds: float = 0.3) -> dict[str, float]:
    """Return each microbenchmark's throughput in GB/s (1e9 input bytes per second), keyed by name.

    Each microbenchmark is repeated for ``seconds``, and its fastest pass counts. The names are also keys in
    the JSON output:

    - ``copy``: a plain memcpy, for comparison.
    - ``hash``: computing the digest of each chunk.
    - ``fold DTYPE``: the elementwise sum of two arrays. Only one of the two counts as input bytes.
    """
    rng = np.random.default_rng(0)
    left = rng.random(_PASS_BYTES // 4, dtype=np.float32).view(np.uint8)
    right = rng.random(_PASS_BYTES // 4, dtype=np.float32).view(np.uint8)
    out = np.ones_like(left)  # Writing every page now keeps page faults out of the measurements.

    def copy(chunk: slice) -> None:
        out[chunk] = left[chunk]

    def reduce(dtype: str) -> Callable[[slice], object]:
        element_type = dtype_of(dtype)
        return lambda chunk: reduce_into(out[chunk], [left[chunk], right[chunk]], element_type, ReduceOp.SUM)

    rates = {
        "copy": _best_rate(copy, seconds),
        "hash": _best_rate(lambda chunk: digest_chunk(left[chunk]), seconds),
        "fold float32": _best_rate(reduce("float32"), seconds),
    }
    # Random float32 bytes contain NaNs and infinities when read as 16-bit floats. Replace them with 0x3C00,
    # which is 1.0 in float16 and is also finite in bfloat16.
    left.view(np.uint16).fill(0x3C00)
    right.view(np.uint16).fill(0x3C00)
    for dtype in ("bfloat16", "float16"):
        rates[f"fold {dtype}"] = _best_rate(reduce(dtype), seconds)
    return rates


def _best_rate(process: Callable[[slice], object], seconds: float) -> float:
    best = float("inf")
    deadline = time.perf_counter() + seconds
    while True:
        start = time.perf_counter()
        for offset in range(0, _PASS_BYTES, CHUNK_BYTES):
            process(slice(offset, offset + CHUNK_BYTES))
        end = time.perf_counter()
        best = min(best, end - start)
        if end > deadline:
            return _PASS_BYTES / best / 1e9
