"""Tests of the models and datasets that campaigns train on."""

from __future__ import annotations

import pytest

from frogzmq.workbench.campaign.systems import WorkloadName

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(("name", "min_parameters"), [("digits", 50_000), ("text", 10_000_000)])
def test_model_size_matches_the_model(name: WorkloadName, min_parameters: int) -> None:
    from frogzmq.workbench.campaign.workloads import make_model, model_size

    parameters, nbytes = model_size(name)
    assert parameters == sum(p.numel() for p in make_model(name, 0).parameters()) >= min_parameters
    assert nbytes == 4 * parameters


def test_text_dataset_is_english_and_excludes_the_held_out_samples() -> None:
    from frogzmq.workbench.campaign.workloads import CONTEXT_BYTES, HELD_OUT_SAMPLES, load_text

    train_x, train_y, test_x, test_y = load_text()
    assert train_x.shape == (len(train_y), CONTEXT_BYTES)
    assert test_x.shape == (HELD_OUT_SAMPLES, CONTEXT_BYTES)
    assert len(test_y) == HELD_OUT_SAMPLES
    assert len(train_y) > 100_000
    for x, y in ((train_x, train_y), (test_x, test_y)):
        assert int(x.max()) < 256
        assert 0 <= int(y.min()) <= int(y.max()) < 256
    text = bytes(train_x[:, 0].tolist())
    assert text.count(b" the ") > 1000
    assert bytes(test_x[500].tolist()) + bytes([int(test_y[500])]) not in text
