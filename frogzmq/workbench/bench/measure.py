"""Turns raw benchmark samples into summary statistics. Performs no I/O.

A *cell* is one collective at one size in one layout (a number of ranks and peers). Within a cell, the
backends alternate in *blocks* of iterations, so that performance drift on a shared machine affects them
equally. An iteration's time is that of the slowest rank, and a cell's result is the median over all
iterations of all blocks.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class SampleBlock:
    """One block of iterations by one backend at one size. Timestamps are CLOCK_MONOTONIC seconds."""

    label: str
    nbytes: int
    began: float
    ended: float
    iterations: list[float]
    """The time of each iteration on its slowest rank, in seconds."""
    cpu_s: float
    """CPU seconds of all ranks, plus those of the peers if the backend uses peers."""
    sent: list[int]
    """Bytes that each machine sent to other machines."""
    collective: str = "all_reduce"

    @property
    def ops(self) -> int:
        """The number of operations in the block, including the untimed one that synchronizes the ranks."""
        return len(self.iterations) + 1


@dataclass(frozen=True)
class BackendStats:
    """Summary statistics for one backend in one cell. The field names are keys in the JSON output."""

    label: str
    nbytes: int
    count: int
    """The number of timed iterations."""
    median_s: float
    p10_s: float
    p90_s: float
    cpu_s_per_op: float
    """CPU seconds per operation, summed over ranks and peers."""
    cpu_s_per_gb: float | None
    """CPU seconds per 1e9 bytes of tensor. None for tensors under 64 KiB, for which it is not meaningful."""
    sent_per_op: list[float]
    """Bytes that each machine sends to other machines per operation."""
    memory_bytes: int | None
    """Peak private memory of ranks and peers plus the arena, excluding the tensors. None if not sampled."""
    collective: str = "all_reduce"


@dataclass(frozen=True)
class MemorySample:
    """Memory usage in bytes at one time, given in CLOCK_MONOTONIC seconds."""

    timestamp: float
    rank_bytes: int
    peer_bytes: int
    arena_bytes: int


def percentile(values: Sequence[float], fraction: float) -> float:
    """Return the quantile at ``fraction`` (0 to 1), interpolating linearly between the nearest values.

    Raises:
        ValueError: If ``values`` is empty.
    """
    if not values:
        raise ValueError("Cannot compute a percentile of no samples.")
    ordered = sorted(values)
    position = fraction * (len(ordered) - 1)
    low = int(position)
    high = min(low + 1, len(ordered) - 1)
    return ordered[low] + (ordered[high] - ordered[low]) * (position - low)


def slowest(per_rank: Sequence[Sequence[float]]) -> list[float]:
    """Return the slowest rank's time for each iteration. All ranks must have the same iteration count."""
    if len({len(times) for times in per_rank}) != 1:
        raise ValueError(f"The ranks measured different numbers of iterations: {[len(t) for t in per_rank]}.")
    return [max(times) for times in zip(*per_rank, strict=True)]


def merge_rank_reports(rows: Sequence[dict[str, Any]], num_hosts: int) -> SampleBlock:
    """Merge the reports of all ranks about one block."""
    identities = {(row["label"], row["collective"], row["nbytes"]) for row in rows}
    if len(identities) != 1:
        raise ValueError(f"The ranks measured different things in the same block: {sorted(identities)}.")
    sent = [0] * num_hosts
    for row in rows:
        sent[row["host"]] += row["sent"]
    label, collective, nbytes = identities.pop()
    return SampleBlock(
        label=label,
        nbytes=nbytes,
        began=min(row["began"] for row in rows),
        ended=max(row["ended"] for row in rows),
        iterations=slowest([row["iterations"] for row in rows]),
        cpu_s=sum(row["cpu_s"] for row in rows),
        sent=sent,
        collective=collective,
    )


def peak_memory(
    blocks: Iterable[SampleBlock], samples: Iterable[MemorySample], tensor_bytes: int, uses_peers: bool
) -> int | None:
    """Return the peak memory sampled during ``blocks``, excluding the ranks' ``tensor_bytes``.

    Samples are relative to a baseline taken before any tensor was allocated. The memory of the peers and the
    arena is included if ``uses_peers`` is true. Returns None if no sample was taken during the blocks.
    """
    spans = [(block.began, block.ended) for block in blocks]
    sizes = [
        sample.rank_bytes - tensor_bytes + (sample.peer_bytes + sample.arena_bytes if uses_peers else 0)
        for sample in samples
        if any(start <= sample.timestamp <= end for start, end in spans)
    ]
    return max(0, *sizes) if sizes else None


def select(blocks: Iterable[SampleBlock], label: str, collective: str, nbytes: int) -> list[SampleBlock]:
    """Return one backend's blocks in one cell."""
    wanted = (label, collective, nbytes)
    return [block for block in blocks if (block.label, block.collective, block.nbytes) == wanted]


def summarize(
    label: str,
    nbytes: int,
    blocks: Sequence[SampleBlock],
    memory: int | None = None,
    collective: str = "all_reduce",
) -> BackendStats:
    """Compute one backend's statistics for a cell. Raises ``ValueError`` if it has no iterations."""
    backend_blocks = select(blocks, label, collective, nbytes)
    times = [seconds for block in backend_blocks for seconds in block.iterations]
    if not times:
        raise ValueError(f"There are no iterations of {collective} with {label} at {nbytes} bytes.")
    ops = sum(block.ops for block in backend_blocks)
    cpu = sum(block.cpu_s for block in backend_blocks) / ops
    sent = [sum(column) / ops for column in zip(*(block.sent for block in backend_blocks), strict=True)]
    return BackendStats(
        label=label,
        nbytes=nbytes,
        count=len(times),
        median_s=percentile(times, 0.5),
        p10_s=percentile(times, 0.1),
        p90_s=percentile(times, 0.9),
        cpu_s_per_op=cpu,
        cpu_s_per_gb=cpu / nbytes * 1e9 if nbytes >= 64 << 10 else None,
        sent_per_op=sent,
        memory_bytes=memory,
        collective=collective,
    )


def ratio(base: BackendStats, other: BackendStats) -> float:
    """Return the speedup of ``other`` over ``base``."""
    return base.median_s / other.median_s
