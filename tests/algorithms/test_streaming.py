"""Streaming DiLoCo without a ``Team``: it matches the reference, and a quorum does not wait for
stragglers."""

from __future__ import annotations

import re
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from support.ranks.pool import Pool
from support.ranks.spawned import Ranks
from support.running.waiting import wait_until
from torch import nn
from torch.nn.utils import parameters_to_vector

import frogzmq
from frogzmq.algorithms.diloco.fragment import partition
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.wire.team import LEASE_SPANS, REPORT_BYTES, UNBOUNDED_END, OuterReport, Readiness
from frogzmq.team import schedule
from frogzmq.team.diloco import rules

pytestmark = pytest.mark.torch
NUMEL = 1200


def _model() -> nn.Module:
    return nn.ParameterList([torch.zeros(10, 100).t(), torch.zeros(()), torch.zeros(199)])


def _flat(model: nn.Module) -> torch.Tensor:
    return torch.cat([each.detach().reshape(-1) for each in model.parameters()])


def _target(rank: int) -> torch.Tensor:
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(rank))


def descend(rank: int, size: int, options: dict[str, Any], *epochs: list[int]) -> list[float]:
    model = _model()
    outer = DiLoCo(model, **options)
    for steps in epochs:
        for _ in range(steps[rank]):
            for each, target in zip(model.parameters(), _target(rank).split([1000, 1, 199]), strict=True):
                each.data.lerp_(target.view(each.shape), 0.1)
            outer.step()
        outer.finish()
    return _flat(model).tolist()


def reference(size: int, steps: int, delay: int) -> torch.Tensor:
    """Compute the expected result for three fragments, each synchronized once every six steps."""
    local = torch.zeros(size, NUMEL)
    anchor = torch.zeros(NUMEL)
    velocity = torch.zeros(NUMEL)
    targets = torch.stack([_target(rank) for rank in range(size)])
    merge_at = {}
    for step in range(1, steps + 1 + delay):
        if step <= steps:
            local.lerp_(targets, 0.1)
        if step <= steps and step % 2 == 0:
            first = (step // 2 - 1) % 3 * 400
            part = merge_at[step + delay] = slice(first, first + 400)
            gradient = anchor[part] - local[:, part].mean(0)
            velocity[part] = 0.9 * velocity[part] + gradient
            anchor[part] -= 0.4 * (gradient + 0.9 * velocity[part])
        if step in merge_at:
            local[:, merge_at[step]] = (local[:, merge_at[step]] + anchor[merge_at[step]]) / 2
    return local.mean(0)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("placement", "bits", "delay", "error"),
    [
        ([0, 1, 1], 32, 1, 1e-6),
        ([0, 0], 32, 0, 1e-6),
        ([0], 32, 5, 1e-6),
        ([0, 1], 8, 3, 4e-3),
        ([0, 1, 1], 4, 1, 0.06),
    ],
)
def test_streaming_matches_the_reference(
    pool: Pool, placement: list[int], bits: int, delay: int, error: float
) -> None:
    options = {"every": 6, "fragments": 3, "bits": bits, "delay": delay}
    size = len(placement)
    first, *others = pool.run(descend, placement, options, [25] * size)
    assert (torch.tensor(first) - reference(size, 25, delay)).abs().mean() < error
    if bits == 4:  # With a fixed delay, the result is also bitwise independent of the ranks' placement.
        others += pool.run(descend, placement[::-1], options, [25] * size)
    assert all(other == first for other in others)


@pytest.mark.integration
@pytest.mark.parametrize("extra_options", [{}, {"delay": 2}, {"quorum": 3}, {"fragments": 1}])
def test_ranks_can_take_unequal_steps_and_continue_after_finish(
    pool: Pool, extra_options: dict[str, Any]
) -> None:
    options = {"every": 5, "fragments": 4, "bits": 4} | extra_options
    a, b, c = pool.run(descend, [0, 1, 1], options, [7, 0, 21], [0, 0, 0], [80, 80, 80])
    assert a == b == c
    assert any(a)
    if "delay" in extra_options:  # Without a delay, timing determines which steps go into each exchange.
        assert (torch.tensor(a) - sum(map(_target, range(3))) / 3).abs().mean() < 0.2


def run_with_straggler(rank: int, size: int) -> tuple[Any, ...]:
    """Each rank updates its own column. The last rank does so once, in a step that spans many exchanges."""
    model = nn.ParameterList([torch.zeros(2, size)])
    outer = DiLoCo(model, every=4, fragments=2, quorum=2, outer_lr=1.0, outer_momentum=0.0, mixing=0.0)
    waited_s = frogzmq.stats()["frogzmq/waited_s"]
    while not outer.finished and (rank == 2 or not model[0][:, 2].all()):
        model[0].data[:, rank] += rank < 2 or not outer.inner_steps
        time.sleep(0.01)
        if rank == 2:
            wait_until(lambda: outer.report.count >= 6, "six exchanges without this rank")
        outer.step()
    waited_s = frogzmq.stats()["frogzmq/waited_s"] - waited_s
    outer.finish()
    return (
        parameters_to_vector(model.parameters()).tolist(),
        waited_s,
        [s.missing for s in outer.report.steps],
    )


@pytest.mark.integration
def test_straggler_delays_no_rank_and_contributes_later(pool: Pool) -> None:
    a, b, c = pool.run(run_with_straggler, [0, 1, 1])
    assert a == b == c
    values, waited_s, missing = a
    assert min(values) > 0
    assert waited_s == 0
    assert missing[:6] == [(2,)] * 6


def run_with_crash(rank: int, size: int) -> tuple[object, str]:
    import os

    from frogzmq.diloco import DiLoCo

    model = torch.nn.Linear(40, 40)
    error_text = ""
    without_quorum = DiLoCo(torch.nn.Linear(4, 4), every=4, bits=8)
    outer = DiLoCo(model, every=4, fragments=4, bits=4, quorum=2)
    while outer.report.count < 20 and not outer.finished:
        if rank == 0 and outer.report.count >= 5:
            os.kill(os.getpid(), 9)
        model.weight.data += torch.randn(40, 40)
        time.sleep(0.01)
        outer.step()
    outer.finish()
    try:
        without_quorum.finish()
    except frogzmq.RankLost as error:
        error_text = str(error)
    return model.weight.tolist(), error_text


@pytest.mark.integration
def test_crash_is_tolerated_with_a_quorum_and_reported_without_one(pool: Pool, tmp_path: Path) -> None:
    with Ranks(tmp_path) as ranks:
        ranks.start(run_with_crash, 3, [pool.machine(0), pool.machine(1)])
        crashed, a, b = ranks.finish()
    assert (crashed.code, a.code, b.code) == (-9, 0, 0), a.stderr + b.stderr
    assert a.value[0] == b.value[0]
    assert "needs a quorum of 3 of its 3 ranks" in a.value[1]
    assert re.search(rf"but lost \S+ \(pid {crashed.process.pid}\)", a.value[1]), a.value[1]


@pytest.mark.parametrize(
    "invalid",
    [
        {"fragments": 7},
        {"fragments": 2.0},
        {"bits": 16},
        {"quorum": 0},
        {"delay": 7},
        {"mixing": 1},
        {"quorum": 2, "delay": 1},
    ],
    ids=str,
)
def test_invalid_settings_are_rejected_by_name(invalid: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(invalid))):
        DiLoCo(_model(), every=6, **invalid)


@pytest.mark.parametrize("options", [{"bits": 8}, {}], ids=["streaming", "for a team"])
def test_overlap_with_streaming_logs_a_warning(
    options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    DiLoCo(_model(), every=6, **options)
    assert not caplog.text
    DiLoCo(_model(), every=6, overlap=True, **options)
    assert "overlap=True is ignored" in caplog.text


def test_step_without_a_process_group_explains_what_is_missing() -> None:
    with pytest.raises(ValueError, match="init_process_group"):
        DiLoCo(_model(), every=6).step()


@given(st.lists(st.lists(st.integers(1, 9), max_size=3), min_size=1, max_size=5), st.integers(1, 9))
def test_fragments_cover_every_element_once_and_in_order(shapes: list[list[int]], fragments: int) -> None:
    parameters = [torch.rand(shape) for shape in shapes]
    parts = [
        torch.atleast_1d(p)[start:stop]
        for each in partition(parameters, fragments)
        for p, start, stop in each
    ]
    assert torch.equal(parameters_to_vector(parts), parameters_to_vector(parameters))


def _report(held: Any, wants: int) -> OuterReport:
    return OuterReport(
        rank=255,
        readiness=Readiness.DUE,
        steps=UNBOUNDED_END,
        speed=1 / 3,
        done=held,
        held=held,
        wants=wants,
    )


SPANS = st.sets(st.integers(0, 60)).map(lambda numbers: schedule.union([(n, n + 1) for n in numbers]))


@pytest.mark.integration
@given(SPANS, st.lists(st.builds(_report, SPANS, st.integers(1, 30)), min_size=1, max_size=4))
def test_no_batch_is_leased_twice(pool: Any, reports: list[OuterReport]) -> None:
    leases = rules.lease(pool, reports)
    numbers = [number for lease in leases for span in lease for number in range(*span)]
    assert len(set(numbers)) == len(numbers) >= bool(pool)
    assert set(numbers) <= {number for span in pool for number in range(*span)}
    assert max(map(len, leases)) <= LEASE_SPANS


def test_largest_report_fits_the_size_limit() -> None:
    assert (
        len(_report([(UNBOUNDED_END, UNBOUNDED_END)] * (LEASE_SPANS + 2), UNBOUNDED_END).model_dump_json())
        <= REPORT_BYTES
    )


def run_with_nan(rank: int, size: int) -> list[float] | str:
    model = nn.ParameterList([torch.zeros(4)])
    outer = DiLoCo(model, every=2, quorum=1)
    model[0].data += float("nan") if rank else 1.0
    try:
        while rank or not outer.report.steps or outer.report.steps[-1].skipped:
            time.sleep(0.01)
            outer.step()
        outer.finish()
    except frogzmq.FrogError as error:
        return str(error)
    return model[0].tolist()


@pytest.mark.integration
def test_rank_with_nan_parameters_fails_without_corrupting_the_others(pool: Pool) -> None:
    good, bad = pool.run(run_with_nan, [0, 1])
    assert all(0 < value < 9 for value in good)
    assert "contain NaN or infinity" in bad
