"""The measurement loop that all placements share, and the results that it rejects."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from frogzmq.workbench.bench.spec import Spec

pytestmark = pytest.mark.torch


def run_in_lab(monkeypatch, nbytes, **systems):
    """Measure functions that stand in for the all_reduce of two ranks, and return the reported blocks."""
    from frogzmq.workbench.bench.lab.placement import LabPlacement
    from frogzmq.workbench.bench.worker import run_cell

    monkeypatch.setattr("torch.distributed.get_rank", lambda: 0)
    monkeypatch.setattr("torch.distributed.get_world_size", lambda: 2)
    spec = Spec(backends=tuple(systems), sizes=(nbytes,), passes=3, block_lengths={nbytes: 130})
    blocks = []
    placement = LabPlacement(spec)
    placement.groups = systems
    placement.count_block = nullcontext
    placement.report = blocks.append
    run_cell(spec, placement, placement.make_case("all_reduce", nbytes))
    return blocks


def double(tensor):
    tensor *= 2


@pytest.mark.parametrize(("nbytes", "times"), [(4, 1), (128 << 10, 130)])
def test_backends_alternate_and_the_first_iteration_is_untimed(monkeypatch, nbytes, times):
    blocks = run_in_lab(monkeypatch, nbytes, a=double, b=double)
    assert "".join(block.label for block in blocks) == "abbaab"
    assert {(block.ops, len(block.times_s)) for block in blocks} == {(131, times)}


def test_a_wrong_sum_is_an_error(monkeypatch):
    with pytest.raises(RuntimeError, match="idle returned a wrong result for all_reduce of 4 bytes"):
        run_in_lab(monkeypatch, 4, good=double, idle=lambda tensor: None)
