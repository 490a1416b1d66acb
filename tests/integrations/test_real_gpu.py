"""Streamed models and the Hugging Face trainers on a real GPU, compared with the stock classes."""

import re
import weakref
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest
import torch
from support.devices.real_gpu import (
    GPU,
    IS_REHEARSAL,
    assert_same_update,
    delay_kernels,
    needs,
    not_rehearsed,
    results_of,
    weights_of,
)
from support.frameworks.saved_models import add_adapter, auto_class, gradients, make_batch, nf4, save_model
from support.frameworks.tiny_llama import SGD, make_trainer
from support.team.members import Members

from frogzmq.team.context import current_context, use_context

pytestmark = [
    pytest.mark.integration,
    pytest.mark.ecosystem,
    pytest.mark.cuda,
    needs("transformers", "accelerate"),
]
MEMORY_LIMIT = 1000 << 20
SAMPLE_BYTES = 128 << 20  # four samples fit with room to spare, and eight do not
_allocated = weakref.WeakValueDictionary()  # in a rehearsal, this imitates the allocator's limit


@pytest.fixture
def members(peer, tmp_path, monkeypatch):
    """Start members that import the frameworks themselves. An import before the fork may start CUDA."""
    monkeypatch.setenv("HF_HOME", str(tmp_path / "home"))
    with closing(Members(peer.runtime_dir, tmp_path)) as started:
        yield started


def compare_streamed_gradients(directory, has_four_bits):
    from frogzmq.integrations.transformers import load_model
    from frogzmq.streaming.tensor import streams_of

    def accumulate(load):
        model = add_adapter(load(directory, **{"quantization_config": nf4()} if has_four_bits else {}))
        for module in model.modules():
            if isinstance(module, torch.nn.Linear) and not module.weight.requires_grad:
                module.register_forward_pre_hook(lambda *_: delay_kernels())
        for seed in range(2):
            model.train()(**make_batch(seed=seed, device=GPU)).loss.backward()
        return gradients(model), len(list(streams_of(model)))

    save_model(directory)
    expected, _ = accumulate(partial(auto_class("llama").from_pretrained, device_map=GPU))
    assert any(gradient.any() for gradient in expected.values())
    for ram in [0] if IS_REHEARSAL else ["1GiB", 0]:  # without RAM, the weights stream from disk
        load = partial(load_model, auto_class("llama"), max_memory={0: 0, "cpu": ram})
        actual, stream_count = accumulate(load)
        assert stream_count == 1
        torch.testing.assert_close(actual, expected)


@needs("peft")
@pytest.mark.parametrize(
    "has_four_bits", [False, pytest.param(True, marks=needs("bitsandbytes"))], ids=["float32", "NF4"]
)
def test_streamed_gradients_equal_the_ordinary_ones(members, tmp_path, has_four_bits):
    results_of(members, partial(compare_streamed_gradients, tmp_path / "model", has_four_bits))


def train(directory, is_member, prepare_model=None, whole_batches=None, **options):
    """Return the initial weights and the final ones."""
    from frogzmq.integrations.transformers import prepare_trainer

    trainer = make_trainer(directory, use_cpu=IS_REHEARSAL, max_steps=12, **SGD, **options)
    assert trainer.model.device == GPU
    if scaler := trainer.accelerator.scaler:
        scaler._init_scale = 1024.0  # whether the default overflows depends on how a batch is divided
    if prepare_model:
        prepare_model(trainer.model)
    initial = weights_of(trainer.model)
    with use_context(replace(current_context(), speed=lambda *_: 10.0)):
        if is_member:
            prepare_trainer(trainer, follow=False, whole_batches=whole_batches)
        trainer.train()
    return initial, weights_of(trainer.model)


def assert_team_equals_stock(members, directory, tolerance, preparations=(None, None), **options):
    stock = partial(train, directory / "stock", False, **options)
    team = [partial(train, directory / "team", True, prepare, **options) for prepare in preparations]
    (initial, expected), (_, first), (_, second) = results_of(members, stock, *team, others=1)
    assert torch.equal(first, second)
    assert_same_update(first, expected, initial, tolerance)


@pytest.mark.parametrize(
    "sft", [False, pytest.param(True, marks=needs("trl", "peft", "datasets"))], ids=["Trainer", "SFTTrainer"]
)
@pytest.mark.parametrize(
    ("precision", "tolerance"),
    [("float32", 1e-3), ("bf16", 0.05), pytest.param("fp16", 0.01, marks=not_rehearsed)],
)
def test_a_team_equals_the_stock_trainer(members, tmp_path, sft, precision, tolerance):
    options = {"sft": sft, "bf16": precision == "bf16", "fp16": precision == "fp16"}
    assert_team_equals_stock(members, tmp_path, tolerance, **options)


def allocate(samples, fraction):
    """Return a part of the memory that these samples need."""
    size = int(samples * SAMPLE_BYTES * fraction)
    if IS_REHEARSAL and size + sum(map(len, _allocated.values())) > MEMORY_LIMIT:
        raise torch.OutOfMemoryError("CUDA out of memory.")
    tensor = torch.empty(size, dtype=torch.uint8, device=GPU)
    _allocated[id(tensor)] = tensor
    return tensor


def limit_memory(phase, model):
    """Make ``phase`` need ``SAMPLE_BYTES`` for each sample, and limit this process to ``MEMORY_LIMIT``."""

    def keep_activations(_module, _inputs, output):
        output.grad_fn.metadata["activations"] = allocate(len(output), 0.5)  # they live as long as the graph

    def use_workspace(_module, output_gradients):
        allocate(len(output_gradients[0]), 1.0)

    if not IS_REHEARSAL:
        total = torch.cuda.get_device_properties(GPU).total_memory
        torch.cuda.set_per_process_memory_fraction(MEMORY_LIMIT / total)
    layer = model.model.layers[0]
    if phase == "forward":  # if the second fails, a retry fits only after the first has been freed
        layer.self_attn.o_proj.register_forward_hook(keep_activations)
        layer.mlp.register_forward_hook(keep_activations)
    else:
        layer.mlp.register_full_backward_pre_hook(use_workspace)


def test_members_that_run_out_of_memory_use_smaller_micro_batches(members, tmp_path):
    preparations = [partial(limit_memory, phase) for phase in ("forward", "backward")]
    sizes = {"per_device_train_batch_size": 16, "gradient_accumulation_steps": 2}
    assert_team_equals_stock(members, tmp_path, 2e-3, preparations, whole_batches=False, **sizes)
    for member in members.all[1:]:
        limits = re.findall(r"from now on in micro-batches of at most (\d+)", member.log)
        assert limits
        assert int(limits[-1]) >= 3, "Four samples have failed, so a failed pass has kept its memory."
