"""Tests of the benchmark's sizes, rank layouts and block lengths."""

from __future__ import annotations

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from frogzmq.workbench.bench.spec import (
    MAX_BLOCK_ITERATIONS,
    RankLayout,
    Spec,
    block_length,
    format_size,
    labels_of,
    parse_size,
)


@pytest.mark.parametrize(
    ("text", "nbytes"),
    [
        ("4", 4),
        ("4b", 4),
        ("4k", 4096),
        ("256KiB", 256 << 10),
        ("256 kb", 256_000),
        ("64M", 64 << 20),
        ("1g", 1 << 30),
    ],
)
def test_valid_sizes_are_parsed(text: str, nbytes: int) -> None:
    assert parse_size(text) == nbytes


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "Cannot parse the size"),
        ("4x", "Cannot parse the size"),
        ("-4", "Cannot parse the size"),
        ("3", "multiple of 4"),
        ("0", "positive multiple of 4"),
        ("8g", "exceeds the limit"),
        ("4k,", "Cannot parse the size"),
    ],
)
def test_invalid_size_is_rejected_with_the_reason(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message) as caught:
        parse_size(text)
    assert repr(text) in str(caught.value)


@given(st.integers(1, 1 << 30).map(lambda n: n * 4))
def test_size_without_a_unit_is_in_bytes(nbytes: int) -> None:
    assert parse_size(str(nbytes)) == nbytes


def test_format_size_keeps_three_digits() -> None:
    assert [format_size(n) for n in (4, 1000, 4096, 256 << 10, 6.4 * (1 << 20), 64 << 20)] == [
        "4 B",
        "1000 B",
        "4 KiB",
        "256 KiB",
        "6.4 MiB",
        "64 MiB",
    ]


@given(st.integers(1, 9), st.integers(1, 9))
def test_layout_assigns_consecutive_ranks_evenly_to_peers(ranks: int, peers: int) -> None:
    assume(ranks >= peers)
    layout = RankLayout(ranks, peers)
    hosts = [layout.host_of(rank) for rank in range(ranks)]
    assert hosts == sorted(hosts)
    counts = [hosts.count(host) for host in range(peers)]
    assert min(counts) >= 1
    assert max(counts) - min(counts) <= 1
    assert [rank for host in range(peers) for rank in layout.ranks_of(host)] == list(range(ranks))


def test_repeated_backends_get_distinct_labels() -> None:
    assert labels_of(("gloo", "frogzmq")) == ["gloo", "frogzmq"]
    assert labels_of(("gloo", "gloo", "gloo")) == ["gloo", "gloo#2", "gloo#3"]


def test_spec_round_trips_through_text() -> None:
    spec = Spec(backends=("gloo", "frogzmq"), sizes=(4, 4096), block_lengths={4: 60, 4096: 3})
    assert Spec.model_validate_json(spec.worker_command()[-1]) == spec


@given(st.floats(0, 10), st.floats(0.001, 10), st.integers(1, 64))
def test_block_length_is_bounded_and_avoids_float32_overflow(
    iteration_s: float, budget_s: float, ranks: int
) -> None:
    count = block_length(iteration_s, budget_s, ranks)
    assert 1 <= count <= MAX_BLOCK_ITERATIONS
    # The largest input, 7 * 2**-20, is summed over the ranks. Each iteration multiplies it by the world size.
    assert count == 1 or 7 * 2.0**-20 * ranks**2 * float(ranks) ** count < 3.4e38
