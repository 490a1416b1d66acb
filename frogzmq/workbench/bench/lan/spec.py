"""The parameters and results of the LAN benchmark."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable
from typing import Any

from pydantic import BaseModel

ALL_REDUCE_SIZES = (4, 8 << 20, 64 << 20)
MODEL_SIZES = (12_800 << 10, 128 << 20)
LAYERS = 8
MIN_BULK_BYTES = 1 << 20  # Smaller operations are repeated more often, and their cost per byte is omitted.


class LanSpec(BaseModel):
    rate_bps: float
    sizes: tuple[int, ...]  # of the tensors, or of the models if ``training``
    training: bool
    quick: bool
    cores: int = 0  # per machine; 0 until the default has been chosen
    workers: int = 0  # the peers' setting of that name

    @property
    def rounds(self) -> int:
        return 1 if self.quick else 3

    @property
    def systems(self) -> tuple[str, ...]:
        return ("gloo", "frogzmq", "team") if self.training else ("gloo", "frogzmq")

    def iterations(self, nbytes: int) -> tuple[int, int]:
        """Return the numbers of warm-up iterations and of timed ones."""
        if self.training:
            return 4, 3 if self.quick else max(6, min(30, (400 << 20) // nbytes))
        return 6, (3 if self.quick else 10) * (20 if nbytes < MIN_BULK_BYTES else 1)


class Measurement(BaseModel):
    """The result of one system at one size, on one machine in one round."""

    system: str
    nbytes: int
    seconds: float  # the median iteration
    cpu_s: float  # busy time of the machine's cores, per iteration
    sent_bytes: float  # per iteration
    peak_memory_bytes: int  # of the rank
    # (description, CPU seconds per iteration) for the threads of the rank and its peer; empty for training
    threads: list[tuple[str, float]] = []


class RoundResult(BaseModel):
    machines: tuple[Measurement, Measurement]


def layer_width(nbytes: int) -> int:
    """Return the width at which the weights of ``LAYERS`` square float32 layers have about ``nbytes``."""
    return max(1, math.isqrt(nbytes // (4 * LAYERS)))


def summarize(results: Iterable[RoundResult]) -> list[dict[str, Any]]:
    """Return the medians over the rounds, with one row per size and system."""
    cells: dict[int, dict[str, list[tuple[Measurement, Measurement]]]] = {}
    for result in results:
        first = result.machines[0]
        cells.setdefault(first.nbytes, {}).setdefault(first.system, []).append(result.machines)
    median = statistics.median
    rows = []
    for nbytes, systems in cells.items():
        times = {name: [max(a.seconds, b.seconds) for a, b in pairs] for name, pairs in systems.items()}
        for system, pairs in systems.items():
            row = {
                "bytes": nbytes,
                "system": system,
                "seconds": median(times[system]),
                "round_seconds": times[system],
                "speedup": median(times["gloo"]) / median(times[system]),
                "cpu_s": median(a.cpu_s + b.cpu_s for a, b in pairs),
                "sent_bytes": median(max(a.sent_bytes, b.sent_bytes) for a, b in pairs),
                "peak_memory_bytes": median(max(a.peak_memory_bytes, b.peak_memory_bytes) for a, b in pairs),
            }
            rows.append(row | _summarize_threads(nbytes, pairs))
    return rows


def _summarize_threads(nbytes: int, pairs: list[tuple[Measurement, Measurement]]) -> dict[str, Any]:
    """Return the busiest thread of the median round, and the throughput at which it needs a whole core."""
    busiest = [
        max(((cpu_s, name) for machine in pair for name, cpu_s in machine.threads), default=(0.0, ""))
        for pair in pairs
    ]
    cpu_s, name = statistics.median_high(busiest)
    if not cpu_s:
        return {}
    totals = [sum(cpu_s for machine in pair for _, cpu_s in machine.threads) / 2 for pair in pairs]
    return {
        "busiest_thread": name,
        "busiest_thread_s": cpu_s,
        "all_threads_s": statistics.median(totals),
        "bound_bps": 8 * nbytes / cpu_s,
    }
