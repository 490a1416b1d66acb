"""Every mode is bitwise identical to the reference, for all dtypes, ops, sizes and placements."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st
from support.ranks.cells import MODES, Call, all_calls, expected, run_calls
from support.ranks.pool import MACHINES, Pool

from frogzmq.base.types import OpKind, ReduceOp

pytestmark = [pytest.mark.integration, pytest.mark.torch]
SMALL = (0, 1, 7, 1000)
ORDERS = ("machine", "rank")
DELAYS_S = (0.0, 0.0, 0.001, 0.005)
R = ReduceOp


def fixed_examples(examples: int) -> settings:
    """Return Hypothesis settings for a fixed set of examples. Shrinking is disabled because it is slow."""
    return settings(
        max_examples=examples,
        derandomize=True,
        deadline=None,
        database=None,
        phases=[Phase.explicit, Phase.generate],
        suppress_health_check=list(HealthCheck),
    )


def check(
    pool: Pool,
    placement: Sequence[int],
    calls: Sequence[Call],
    *,
    seed: int = 1,
    order: str = "machine",
    delays: Sequence[float] = (),
    depth: int = 16,
    deadline_s: float = 60.0,
) -> None:
    """Run the calls in all modes and compare every rank's results bitwise with the reference."""
    call_tuples = [tuple(spec) for spec in calls]
    got = pool.run(
        run_calls, placement, call_tuples, seed, order, MODES, tuple(delays), depth, deadline_s=deadline_s
    )
    wrong = [
        f"{mode} rank {rank}: {spec.descriptor().describe()}"
        for index, spec in enumerate(calls)
        for rank, want in enumerate(expected(spec, placement, seed, order))
        for mode, digests in zip(MODES, got[rank], strict=True)
        if digests[index] != want
    ]
    assert wrong == [], f"order {order}, placement {placement}, seed {seed}: {len(wrong)} wrong results"


def placements(size: int) -> list[list[int]]:
    """Return every assignment of ranks to machines. Machines are numbered in order of their lowest rank."""
    assignments: list[list[int]] = [[]]
    for _ in range(size):
        assignments = [[*p, m] for p in assignments for m in range(min(len(set(p)) + 1, MACHINES))]
    return assignments


random_placements = st.lists(st.integers(0, MACHINES - 1), min_size=1, max_size=5)
orders = st.sampled_from(ORDERS)
seeds = st.integers(0, 1 << 20)
delay_lists = st.lists(st.sampled_from(DELAYS_S), max_size=5)


@fixed_examples(4)
@given(
    placement=random_placements, count=st.sampled_from(SMALL), order=orders, seed=seeds, delays=delay_lists
)
@example(placement=[0], count=7, order="machine", seed=1, delays=[])
@example(placement=[1, 0], count=1000, order="machine", seed=2, delays=[0.001])
@example(placement=[0, 1, 0], count=1000, order="rank", seed=3, delays=[0.0, 0.005])
@example(placement=[0, 1, 2, 0], count=1, order="machine", seed=4, delays=[0.0, 0.001])
@example(placement=[0, 1, 0, 1, 2], count=1000, order="machine", seed=5, delays=[0.0, 0.0, 0.001])
@example(placement=[2, 2, 1, 0, 0], count=7, order="rank", seed=6, delays=[])
@example(placement=[0, 0, 0, 0, 0], count=1000, order="machine", seed=7, delays=[])
@example(placement=[0, 1, 2], count=0, order="machine", seed=8, delays=[0.002])
def test_every_cell_at_small_sizes(
    pool: Pool, placement: list[int], count: int, order: str, seed: int, delays: list[float]
) -> None:
    check(pool, placement, all_calls(count, len(placement)), seed=seed, order=order, delays=delays)


@fixed_examples(3)
@given(placement=random_placements, order=orders, seed=seeds, delays=delay_lists, offset=st.integers(0, 11))
@example(placement=[0, 1, 0, 2], order="machine", seed=1, delays=[0.0, 0.02], offset=3)
def test_100003_elements(
    pool: Pool, placement: list[int], order: str, seed: int, delays: list[float], offset: int
) -> None:
    calls = all_calls(100_003, len(placement))[offset::12]
    check(pool, placement, calls, seed=seed, order=order, delays=delays, depth=4)


def test_the_peers_of_these_tests_use_their_thread_pools(pool: Pool) -> None:
    """By default, a peer with two cores would reduce a tensor of this size in its event loop."""

    def tasks(machine: int) -> int:
        pool.machine(machine)
        return pool.fleet.peers[machine].peek()["workers"]["tasks"]

    before = [tasks(0), tasks(1)]
    check(pool, [0, 1], [Call(OpKind.ALL_REDUCE, R.SUM, "float32", 250_000)])
    assert tasks(0) > before[0]
    assert tasks(1) > before[1]


@pytest.mark.table("stress")
def test_100003_elements_in_every_cell(pool: Pool) -> None:
    check(pool, [0, 1, 0], all_calls(100_003, 3), depth=4)


@pytest.mark.parametrize(
    ("placement", "order", "calls"),
    [
        ([0, 1], "machine", [(OpKind.ALL_REDUCE, R.SUM, "float32"), (OpKind.ALL_REDUCE, R.MAX, "int16")]),
        ([0, 0, 1, 2, 1], "machine", [(OpKind.ALL_REDUCE, R.SUM, "float32")]),
        ([0, 1, 2], "rank", [(OpKind.ALL_REDUCE, R.AVG, "bfloat16"), (OpKind.BROADCAST, R.NONE, "uint8", 2)]),
        ([0, 0, 0, 0], "machine", [(OpKind.ALL_REDUCE, R.SUM, "float16"), (OpKind.REDUCE, R.MIN, "int8", 1)]),
        ([0, 1, 0], "machine", [(OpKind.ALL_GATHER, R.NONE, "int8"), (OpKind.REDUCE, R.AVG, "float64", 2)]),
    ],
)
def test_5_million_elements(pool: Pool, placement: list[int], order: str, calls: list[tuple]) -> None:
    specs = [Call(kind, reduce, dtype, 5_000_000, *root) for kind, reduce, dtype, *root in calls]
    check(pool, placement, specs, order=order, depth=0, delays=[0.0, 0.05, 0.0])


# ------------------------------------------------------------------------- reproducibility across runs
def check_reproducible(pool: Pool, size: int, dtype: str, runs: int, max_delay_s: float) -> None:
    """Check that a sum of a million values is bitwise identical on all ranks and in all runs.

    The result must not depend on the order of arrival. With order ``rank``, it must not depend on the
    placement either.
    """
    rng = random.Random(size)
    spec = Call(OpKind.ALL_REDUCE, R.SUM, dtype, 1_000_000)
    hashes: dict[str, set[str]] = {}
    for order, placement in (
        ("machine", [r % 2 for r in range(size)]),
        ("machine", [r % 2 for r in range(size)]),
        ("rank", [0] * size),
        ("rank", [r % MACHINES for r in range(size)]),
    ):
        delays = [rng.uniform(0.0, max_delay_s) for _ in range(7 * runs)]
        calls = [tuple(spec)] * (runs // 4)
        for digests_by_mode in pool.run(run_calls, placement, calls, 9, order, ["auto"], delays, 0):
            assert len(digests_by_mode[0]) == runs // 4
            hashes.setdefault(order, set()).update(digests_by_mode[0])
        want = expected(spec, placement, 9, order)[0]
        assert hashes[order] == {want}, f"{order}, {placement}"


@pytest.mark.table("stress", in_ci=["float32-3", "bfloat16-4"])
@pytest.mark.parametrize("size", [2, 3, 4, 5])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_result_is_identical_across_ranks_runs_and_arrival_orders(pool: Pool, dtype: str, size: int) -> None:
    check_reproducible(pool, size, dtype, runs=8, max_delay_s=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "size"), [("float32", 5), ("bfloat16", 4)])
@pytest.mark.soak
def test_result_is_identical_across_twenty_runs_with_long_delays(pool: Pool, dtype: str, size: int) -> None:
    check_reproducible(pool, size, dtype, runs=20, max_delay_s=0.5)


# ------------------------------------------------------------------------------ exhaustive tests
@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(
    ("index", "placement"),
    [
        pytest.param(index, placement, id="".join(map(str, placement)))
        for size in range(1, 6)
        for index, placement in enumerate(placements(size))
    ],
)
def test_every_placement_in_every_cell(pool: Pool, index: int, placement: list[int], order: str) -> None:
    size = len(placement)
    small = [spec for count in SMALL for spec in all_calls(count, size)]
    check(pool, placement, small, order=order, seed=index, delays=DELAYS_S[index % 3 :])
    check(pool, placement, all_calls(100_003, size)[index % 5 :: 5], order=order, seed=index, depth=4)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("placement", "order"),
    [
        ([0], "machine"),
        ([1, 0], "machine"),
        ([0, 1, 0], "rank"),
        ([0, 1, 2, 0], "machine"),
        ([0, 0, 1, 2, 1], "machine"),
    ],
)
def test_5_million_elements_in_every_cell(pool: Pool, placement: list[int], order: str) -> None:
    calls = all_calls(5_000_000, len(placement))
    calls.sort(key=lambda spec: spec.dtype)  # Inputs are cached, so each dtype's are generated only once.
    for start in range(0, len(calls), 26):
        check(pool, placement, calls[start : start + 26], order=order, depth=0, deadline_s=300.0)
