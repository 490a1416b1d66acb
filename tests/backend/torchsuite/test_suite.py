"""Runs PyTorch's own backend tests, ``DistributedTest``. Every test that passes with Gloo must pass here.

``gloo.json`` lists the tests that pass with Gloo in this harness; running ``record.py``
regenerates it. ``exceptions.json`` lists those that fail with frogzmq, and why. By default, only a selection
runs. ``--exhaustive`` runs all tests with 2, 3 and 4 ranks, under both backend names "frogzmq" and "gloo".
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from backend.torchsuite.harness import Suite

HERE = Path(__file__).parent
PASSING_WITH_GLOO: dict[str, list[str]] = json.loads((HERE / "gloo.json").read_text())["passing"]
EXCEPTIONS: dict[str, str] = json.loads((HERE / "exceptions.json").read_text())
THIRD_PARTY_TEST_COUNTS = {2: 66, 3: 80, 4: 81}
"""The number of tests that torch runs for a third-party backend. The rest require specific backend names."""
SELECTION = [
    "test_accumulate_gradients_no_sync_allreduce_hook",
    "test_all_gather_coalesced_with_empty",
    "test_all_reduce_coalesced_group_sum",
    "test_barrier_timeout_group",
    "test_batch_isend_irecv_gloo_tags",
    "test_DistributedDataParallelCPU_grad_is_view",
    "test_gather_group",
    "test_get_future",
    "test_isend",
    "test_monitored_barrier_wait_all_ranks",
    "test_reduce_group_max",
    "test_scatter_object_list",
    "test_send_recv_any_source",
    "test_sparse_all_reduce_sum",
    "test_monitored_barrier_gloo_subgroup",
]
pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.torchsuite, pytest.mark.timeout(900)]


def check(ranks: int, backend: str, tests: list[str]) -> int:
    """Run ``tests`` and return how many passed. None may fail, and under the name "gloo" none may skip."""
    outcomes = Suite(ranks, backend, use_frogzmq=True).run(tests)
    failed = {name: each.text[-1500:] for name, each in outcomes.items() if each.outcome == "fail"}
    assert not failed, "\n\n".join(f"{name}: {text}" for name, text in failed.items())
    skipped = {name: each.text for name, each in outcomes.items() if each.outcome == "skip"}
    if backend == "gloo":
        assert not skipped, skipped
    return sum(each.outcome == "pass" for each in outcomes.values())


def test_selection_passes_with_frogzmq_as_gloo() -> None:
    assert set(SELECTION) <= set(PASSING_WITH_GLOO["3"])
    assert check(3, "gloo", SELECTION) == len(SELECTION)


@pytest.mark.parametrize("ranks", [2, 3, 4])
@pytest.mark.exhaustive
def test_all_gloo_tests_pass_with_frogzmq_as_gloo(ranks: int) -> None:
    tests = [name for name in PASSING_WITH_GLOO[str(ranks)] if name not in EXCEPTIONS]
    assert check(ranks, "gloo", tests) == len(tests) >= 84


@pytest.mark.parametrize("ranks", [2, 3, 4])
@pytest.mark.exhaustive
def test_all_third_party_backend_tests_pass(ranks: int) -> None:
    assert check(ranks, "frogzmq", PASSING_WITH_GLOO[str(ranks)]) >= THIRD_PARTY_TEST_COUNTS[ranks]
