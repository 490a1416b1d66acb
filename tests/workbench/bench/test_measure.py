"""Tests of the statistics that the benchmark computes from its raw measurements."""

from __future__ import annotations

import statistics
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.workbench.bench.measure import (
    MemorySample,
    SampleBlock,
    merge_rank_reports,
    peak_memory,
    percentile,
    ratio,
    slowest,
    summarize,
)

TIMES = st.lists(st.floats(0, 1e3), min_size=1, max_size=30)


def block(
    label: str, times: list[float], *, nbytes: int = 1 << 20, began: float = 0.0, cpu: float = 0.0
) -> SampleBlock:
    return SampleBlock(label, nbytes, began, began + sum(times), times, cpu, [3 * nbytes, 0])


@given(TIMES)
def test_50th_percentile_is_the_median(times: list[float]) -> None:
    assert percentile(times, 0.5) == pytest.approx(statistics.median(times))


@given(TIMES, st.floats(0, 1), st.floats(0, 1))
def test_percentiles_are_monotonic_and_within_the_sample_range(
    times: list[float], one: float, two: float
) -> None:
    low, high = sorted((one, two))
    tolerance = 1e-9 * max(times)
    assert (
        min(times) - tolerance
        <= percentile(times, low)
        <= percentile(times, high) + tolerance
        <= max(times) + 2 * tolerance
    )


def test_percentile_of_no_samples_is_an_error() -> None:
    with pytest.raises(ValueError, match="no samples"):
        percentile([], 0.5)


def test_each_iteration_takes_the_time_of_its_slowest_rank() -> None:
    assert slowest([[1.0, 5.0, 2.0], [4.0, 3.0, 2.5]]) == [4.0, 5.0, 2.5]
    with pytest.raises(ValueError, match=r"\[3, 2\]"):
        slowest([[1.0, 2.0, 3.0], [1.0, 2.0]])


def rank_report(rank: int, host: int, **changes: Any) -> dict[str, Any]:
    base = {
        "label": "gloo",
        "collective": "reduce",
        "nbytes": 8,
        "rank": rank,
        "host": host,
        "began": 1.0 + rank,
        "ended": 5.0 + rank,
        "cpu_s": 0.5,
        "sent": 100,
        "iterations": [1.0 + rank, 2.0 - rank],
    }
    return base | changes


def test_rank_reports_are_merged_into_one_block() -> None:
    merged = merge_rank_reports(
        [rank_report(0, 0), rank_report(1, 0), rank_report(2, 1, iterations=[0.0, 7.0])], num_hosts=2
    )
    assert merged == SampleBlock("gloo", 8, 1.0, 7.0, [2.0, 7.0], 1.5, [200, 100], "reduce")


def test_merging_reports_of_different_measurements_is_an_error() -> None:
    with pytest.raises(ValueError, match="different things"):
        merge_rank_reports([rank_report(0, 0), rank_report(1, 0, nbytes=16)], num_hosts=1)


def test_summary_uses_only_blocks_with_the_same_backend_and_size() -> None:
    blocks = [
        block("gloo", [2.0, 4.0], cpu=6.0),
        block("frogzmq", [1.0, 2.0], cpu=3.0),
        block("gloo", [6.0], cpu=4.0),
        block("gloo", [100.0], nbytes=4),
    ]
    gloo = summarize("gloo", 1 << 20, blocks)
    frogzmq = summarize("frogzmq", 1 << 20, blocks)
    assert (gloo.count, gloo.median_s) == (3, 4.0)
    # Each block also runs one untimed iteration, so there are 3 + 2 operations.
    assert gloo.cpu_s_per_op == pytest.approx(2.0)
    assert gloo.cpu_s_per_gb == pytest.approx(2.0 / (1 << 20) * 1e9)
    assert gloo.sent_per_op == [pytest.approx(2 * (3 << 20) / 5), 0.0]
    assert ratio(gloo, frogzmq) == pytest.approx(4.0 / 1.5)
    assert summarize("gloo", 4, blocks).cpu_s_per_gb is None
    with pytest.raises(ValueError, match="no iterations of all_reduce with mpi"):
        summarize("mpi", 4, blocks)


def test_peak_memory_uses_only_samples_taken_during_the_blocks() -> None:
    blocks = [block("x", [1.0], began=10.0), block("x", [1.0], began=20.0)]
    samples = [
        MemorySample(9.9, 999, 999, 999),
        MemorySample(10.5, 150, 7, 1000),
        MemorySample(20.5, 180, 5, 900),
    ]
    assert peak_memory(blocks, samples, tensor_bytes=100, uses_peers=False) == 80
    assert peak_memory(blocks, samples, tensor_bytes=100, uses_peers=True) == 50 + 7 + 1000
    assert peak_memory(blocks, samples, tensor_bytes=500, uses_peers=False) == 0
    assert peak_memory(blocks, samples[:1], tensor_bytes=100, uses_peers=True) is None
