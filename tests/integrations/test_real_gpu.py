"""Streamed models and the Hugging Face trainers on a real GPU, compared with the stock classes."""

from contextlib import closing
from functools import partial

import pytest
import torch
from support.devices.real_gpu import GPU, delay_kernels
from support.frameworks.saved_models import add_adapter, auto_class, gradients, make_batch, nf4, save_model
from support.frameworks.tiny_llama import SGD, make_trainer
from support.peers.processes import Fleet
from support.team.members import Members

pytestmark = [pytest.mark.integration, pytest.mark.ecosystem, pytest.mark.cuda]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Call functions as the members of a team, and return their results."""
    monkeypatch.setenv("HF_HOME", str(tmp_path / "home"))
    with Fleet(tmp_path) as fleet, closing(Members(fleet.start().runtime_dir, tmp_path)) as members:

        def call(*functions):
            team = members.start(*functions)
            members.finish()
            assert [member.error for member in team] == [None] * len(team)
            return [member.value for member in team]

        yield call


def compute_gradients(path, has_four_bits):
    """Return the gradients of the ordinary model, and of those that stream from RAM and from disk."""
    from frogzmq.integrations.transformers import load_model
    from frogzmq.streaming.tensor import streams_of

    def accumulate(load):
        model = add_adapter(load(path, **{"quantization_config": nf4()} if has_four_bits else {}))
        for module in model.modules():
            if isinstance(module, torch.nn.Linear) and not module.weight.requires_grad:
                module.register_forward_pre_hook(lambda *_: delay_kernels())
        for seed in range(2):
            model.train()(**make_batch(seed=seed, device=GPU)).loss.backward()
        return gradients(model), len(list(streams_of(model)))

    stream = partial(load_model, auto_class("llama"))
    return [
        accumulate(partial(auto_class("llama").from_pretrained, device_map=GPU)),
        accumulate(partial(stream, max_memory={0: 0, "cpu": "1GiB"})),
        accumulate(partial(stream, max_memory={0: 0, "cpu": 0})),
    ]


@pytest.mark.parametrize("has_four_bits", [False, True], ids=["float32", "NF4"])
def test_streamed_gradients_equal_the_ordinary_ones(run, tmp_path, has_four_bits):
    (((expected, _), *streamed),) = run(
        partial(compute_gradients, save_model(tmp_path / "model"), has_four_bits)
    )
    assert any(each.any() for each in expected.values())
    for actual, stream_count in streamed:
        assert stream_count == 1
        torch.testing.assert_close(actual, expected)


def train(directory, is_member, **options):
    """Return how training has changed the weights."""
    from frogzmq.integrations.transformers import prepare_trainer

    trainer = make_trainer(directory, use_cpu=False, **SGD, **options)
    assert trainer.model.device == GPU

    def weights():
        return torch.cat([each.detach().flatten() for each in trainer.model.parameters()]).cpu()

    before = weights()
    (prepare_trainer(trainer) if is_member else trainer).train()
    return weights() - before


@pytest.mark.parametrize("sft", [False, True], ids=["Trainer", "SFTTrainer"])
@pytest.mark.parametrize(("precision", "tolerance"), [("float32", 1e-3), ("bf16", 0.05), ("fp16", 0.01)])
def test_a_team_equals_the_stock_trainer(run, tmp_path, sft, precision, tolerance):
    options = {"sft": sft, "bf16": precision == "bf16", "fp16": precision == "fp16"}
    (expected,) = run(partial(train, tmp_path / "stock", False, **options))
    first, second = run(*[partial(train, tmp_path / "team", True, **options)] * 2)
    assert torch.equal(first, second)
    assert (first - expected).norm() < tolerance * expected.norm()
