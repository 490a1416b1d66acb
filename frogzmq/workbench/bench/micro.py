"""Single-threaded microbenchmarks of the pipeline's building blocks: copying, hashing and reducing."""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np

from frogzmq.digests import CHUNK_BYTES, digest_chunk
from frogzmq.reduce.kernels import reduce_into
from frogzmq.types import ReduceOp, dtype_of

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

    def over_chunks(process: Callable[[int, int], object]) -> Callable[[], None]:
        def run_pass() -> None:
            for start in range(0, _PASS_BYTES, CHUNK_BYTES):
                process(start, min(start + CHUNK_BYTES, _PASS_BYTES))

        return run_pass

    def copy(start: int, stop: int) -> None:
        out[start:stop] = left[start:stop]

    def reduce(dtype: str) -> Callable[[int, int], object]:
        element_type = dtype_of(dtype)
        return lambda a, b: reduce_into(out[a:b], [left[a:b], right[a:b]], element_type, ReduceOp.SUM)

    jobs: dict[str, Callable[[], None]] = {
        "copy": over_chunks(copy),
        "hash": over_chunks(lambda a, b: digest_chunk(left[a:b])),
        "fold float32": over_chunks(reduce("float32")),
    }
    rates = {name: _best_rate(job, seconds) for name, job in jobs.items()}
    # Random float32 bytes contain NaNs and infinities when read as 16-bit floats. Replace them with 0x3C00,
    # which is 1.0 in float16 and is also finite in bfloat16.
    float16_ones = np.full(_PASS_BYTES // 2, 0x3C00, dtype=np.uint16).view(np.uint8)
    left[:] = float16_ones
    right[:] = float16_ones
    for dtype in ("bfloat16", "float16"):
        rates[f"fold {dtype}"] = _best_rate(over_chunks(reduce(dtype)), seconds)
    return rates


def _best_rate(job: Callable[[], None], seconds: float) -> float:
    best = float("inf")
    deadline = time.perf_counter() + seconds
    while True:
        start = time.perf_counter()
        job()
        end = time.perf_counter()
        best = min(best, end - start)
        if end > deadline:
            return _PASS_BYTES / best / 1e9
