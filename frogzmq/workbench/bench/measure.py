"""The results that benchmark ranks report, and their summary statistics."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from typing import Any

import numpy as np

MESSAGE_PREFIX = "@frogzmq-bench "


def emit(kind: str, **values: object) -> None:
    """Send a message to the launcher through stdout."""
    # One write, so that other threads' output cannot get between the message and its newline.
    print(f"{MESSAGE_PREFIX}{json.dumps([kind, values])}\n", end="", flush=True)


def parse_message(line: str) -> tuple[str, dict[str, Any]]:
    """Return the kind and the values of a line from ``emit``. The kind is empty for any other output."""
    if line.startswith(MESSAGE_PREFIX):
        with suppress(ValueError):
            kind, values = json.loads(line.removeprefix(MESSAGE_PREFIX))
            return kind, values
    return "", {}


@dataclass
class SampleBlock:
    """The result of one block, on one rank or on all. A placement fills in the counters that it has."""

    label: str
    collective: str
    nbytes: int
    ops: int  # the iterations that the counters cover, including untimed ones
    times_s: list[float] = field(default_factory=list)  # see ``Placement.times``
    began: float = 0.0  # in CLOCK_MONOTONIC seconds
    ended: float = 0.0
    cpu_s: float = 0.0  # of the ranks and their peers
    sent: list[int] = field(default_factory=list)  # bytes by machine, and then by shared uplink
    peak_rss_bytes: int = 0
    threads: list[tuple[str, float]] = field(default_factory=list)  # (description, CPU seconds)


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


def merge_ranks(blocks: Sequence[SampleBlock]) -> SampleBlock:
    """Merge the ranks' results for one block. Each time is that of the slowest rank."""
    identities = {(block.label, block.collective, block.nbytes, block.ops) for block in blocks}
    if len(identities) != 1:
        raise ValueError(f"The ranks measured different things in the same block: {sorted(identities)}.")
    return replace(
        blocks[0],
        times_s=[max(times) for times in zip(*(block.times_s for block in blocks), strict=True)],
        began=min(block.began for block in blocks),
        ended=max(block.ended for block in blocks),
        cpu_s=sum(block.cpu_s for block in blocks),
        sent=[sum(counts) for counts in zip_longest(*(block.sent for block in blocks), fillvalue=0)],
        peak_rss_bytes=max(block.peak_rss_bytes for block in blocks),
        threads=[thread for block in blocks for thread in block.threads],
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


def by_cell(blocks: Iterable[SampleBlock]) -> dict[tuple[str, int], dict[str, list[SampleBlock]]]:
    """Group blocks by (collective, size) and then by label, in the order in which they first ran."""
    cells: dict[tuple[str, int], dict[str, list[SampleBlock]]] = {}
    for block in blocks:
        cell = cells.setdefault((block.collective, block.nbytes), {})
        cell.setdefault(block.label, []).append(block)
    return cells


def all_times(blocks: Iterable[SampleBlock]) -> list[float]:
    return [seconds for block in blocks for seconds in block.times_s]


def summarize(blocks: Sequence[SampleBlock], memory: int | None = None) -> BackendStats:
    """Compute the statistics of one backend's blocks in one cell."""
    first = blocks[0]
    times = all_times(blocks)
    p10_s, median_s, p90_s = np.percentile(times, [10, 50, 90]).tolist()
    ops = sum(block.ops for block in blocks)
    cpu = sum(block.cpu_s for block in blocks) / ops
    return BackendStats(
        label=first.label,
        nbytes=first.nbytes,
        count=len(times),
        median_s=median_s,
        p10_s=p10_s,
        p90_s=p90_s,
        cpu_s_per_op=cpu,
        cpu_s_per_gb=cpu / first.nbytes * 1e9 if first.nbytes >= 64 << 10 else None,
        sent_per_op=[sum(counts) / ops for counts in zip(*(block.sent for block in blocks), strict=True)],
        memory_bytes=memory,
        collective=first.collective,
    )


def ratio(base: BackendStats, other: BackendStats) -> float:
    """Return the speedup of ``other`` over ``base``."""
    return base.median_s / other.median_s
