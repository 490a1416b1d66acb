"""Tests of the statistics that the benchmark computes from its raw measurements."""

from __future__ import annotations

from dataclasses import replace

import pytest

from frogzmq.workbench.bench.measure import (
    MemorySample,
    SampleBlock,
    by_cell,
    merge_ranks,
    peak_memory,
    ratio,
    summarize,
)


def block(
    label: str, times: list[float], *, nbytes: int = 1 << 20, began: float = 0.0, cpu: float = 0.0
) -> SampleBlock:
    ended = began + sum(times)
    return SampleBlock(label, "all_reduce", nbytes, len(times) + 1, times, began, ended, cpu, [3 * nbytes, 0])


def test_merged_block_has_the_slowest_times_and_the_sums_of_the_counters() -> None:
    first = SampleBlock("gloo", "reduce", 8, 3, [1.0, 2.0], 1.0, 5.0, 0.5, [100, 0], 7, [("a", 1.0)])
    second = replace(first, times_s=[2.0, 1.0], began=2.0, sent=[100, 100], peak_rss_bytes=9)
    third = replace(first, times_s=[0.0, 7.0], ended=7.0, sent=[], threads=[])
    assert merge_ranks([first, second, third]) == SampleBlock(
        "gloo", "reduce", 8, 3, [2.0, 7.0], 1.0, 7.0, 1.5, [200, 100], 9, [("a", 1.0)] * 2
    )


@pytest.mark.parametrize("other", [block("gloo", [1.0], nbytes=16), block("gloo", [1.0, 2.0])])
def test_merging_different_measurements_is_an_error(other: SampleBlock) -> None:
    with pytest.raises(ValueError, match="different things"):
        merge_ranks([block("gloo", [1.0]), other])


def test_summary_uses_only_blocks_with_the_same_backend_and_size() -> None:
    blocks = [
        block("gloo", [2.0, 4.0], cpu=6.0),
        block("frogzmq", [1.0, 2.0], cpu=3.0),
        block("gloo", [6.0], cpu=4.0),
        block("gloo", [100.0], nbytes=4),
    ]
    cells = by_cell(blocks)
    gloo, frogzmq = map(summarize, cells["all_reduce", 1 << 20].values())
    assert (gloo.count, gloo.p10_s, gloo.median_s, gloo.p90_s) == pytest.approx((3, 2.4, 4.0, 5.6))
    # Each block also runs one untimed iteration, so there are 3 + 2 operations.
    assert gloo.cpu_s_per_op == pytest.approx(2.0)
    assert gloo.cpu_s_per_gb == pytest.approx(2.0 / (1 << 20) * 1e9)
    assert gloo.sent_per_op == [pytest.approx(2 * (3 << 20) / 5), 0.0]
    assert ratio(gloo, frogzmq) == pytest.approx(4.0 / 1.5)
    assert summarize(cells["all_reduce", 4]["gloo"]).cpu_s_per_gb is None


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
