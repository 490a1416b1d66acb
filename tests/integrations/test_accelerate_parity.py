"""``TeamAccelerator`` trains what stock Accelerate would, or refuses."""

from __future__ import annotations

import importlib.util
import logging.handlers
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import NamedTuple

import pytest
import torch
from support.team.members import _wait_for_others
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from frogzmq.diloco import DiLoCo
from frogzmq.errors import ConfigError

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, ["accelerate", "transformers"])),
        reason="needs accelerate and transformers",
    ),
]

INPUTS = torch.randn(30, 4, generator=torch.Generator().manual_seed(0))
POINTS = TensorDataset(INPUTS, INPUTS[:, :3].argmax(1))
UNEVEN_BATCHES = [list(range(start, stop)) for start, stop in [(0, 2), (2, 9), (9, 12), (12, 25), (25, 30)]]


def classifier(class_weights=(1.0, 5.0, 0.2), norm=nn.Identity):
    model = nn.Sequential(nn.Linear(4, 6), norm(6), nn.Tanh(), nn.Linear(6, 3))
    loss = nn.CrossEntropyLoss(torch.tensor(class_weights))
    return model, POINTS, lambda batch: loss(model(batch[0]), batch[1])


def padded_labels(count, length):
    labels = (torch.arange(count)[:, None] + torch.arange(length)) % 7 + 1
    return labels.masked_fill(torch.arange(length) > 1 + torch.arange(count)[:, None] % 5, -100)


def language_model():
    from transformers import GPT2Config, GPT2LMHeadModel

    dropout = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop"], 0.0)
    sizes = {"vocab_size": 8, "n_embd": 8, "n_layer": 1, "n_head": 1, "n_positions": 8}
    model = GPT2LMHeadModel(GPT2Config(**sizes, **dropout, bos_token_id=0, eos_token_id=0))
    rows = [{"input_ids": each.clamp(min=0), "labels": each} for each in padded_labels(24, 6)]
    return model, rows, lambda batch: model(**batch).loss


def tagger():
    model, rows, _ = language_model()
    loss = nn.CrossEntropyLoss(torch.arange(1.0, 9.0))
    return model, rows, lambda batch: loss(model(batch["input_ids"]).logits.mT, batch["labels"])


def speech_model(reduction="mean"):
    from transformers import Wav2Vec2Config, Wav2Vec2ForCTC

    dropout = dict.fromkeys([f"{name}_dropout" for name in ("hidden", "activation", "attention", "final")], 0)
    sizes = {"vocab_size": 8, "hidden_size": 16, "intermediate_size": 8, "num_attention_heads": 1}
    layers = {"conv_dim": [8], "conv_stride": [2], "conv_kernel": [2], "num_hidden_layers": 1, "layerdrop": 0}
    config = Wav2Vec2Config(**sizes, **layers, **dropout, mask_time_prob=0, ctc_loss_reduction=reduction)
    model = Wav2Vec2ForCTC(config)
    rows = [{"input_values": torch.randn(32), "labels": each} for each in padded_labels(16, 6)]
    return model, rows, lambda batch: model(**batch).loss


plain_mean = partial(classifier, (1.0, 1.0, 1.0))


class Case(NamedTuple):
    """``as_one_batch`` means that the team equals stock Accelerate with one large batch per step."""

    task: object = classifier
    accumulation: int = 1
    whole_batches: bool | None = True
    batch_sampler: list[list[int]] | None = None
    is_weighted: bool = False
    as_one_batch: bool = False


# With 4 samples per batch, the classifier's epoch has 7 full batches and one of 2 samples.
CASES = {
    "class weights": Case(),
    "class weights, a short last step": Case(accumulation=3),
    "tokens": Case(language_model, 4),
    "batch sampler": Case(accumulation=2, whole_batches=None, batch_sampler=UNEVEN_BATCHES),
    "explicit weights": Case(plain_mean, 3, is_weighted=True, as_one_batch=True),
    "SyncBatchNorm": Case(partial(classifier, norm=nn.SyncBatchNorm), 2, None),
    "default": Case(plain_mean, 1, None),
    "default, class weights": Case(whole_batches=None),
    "default, a short last step": Case(accumulation=3, whole_batches=None),
    "default, tokens": Case(language_model, 1, None),
    "default, tokens with class weights": Case(tagger, 1, None),
    "default, accumulated tokens": Case(language_model, 4, None),
    "default, summed CTC": Case(partial(speech_model, "sum"), 1, None),
    "split CTC": Case(speech_model, 2, False),
    "split tokens": Case(language_model, 2, False, as_one_batch=True),
    "split short last step": Case(plain_mean, 3, False, as_one_batch=True),
}


@contextmanager
def logged_messages():
    handler = logging.handlers.BufferingHandler(10_000)
    logging.getLogger("frogzmq").addHandler(handler)
    yield lambda text: sum(text in record.getMessage() for record in handler.buffer)
    logging.getLogger("frogzmq").removeHandler(handler)


def vector(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def train(accelerator, case, batch_size=4):
    from accelerate.tracking import GeneralTracker

    class Tracker(GeneralTracker):
        name, requires_logging_directory, tracker = "list", False, None

        def log(self, values, step):
            losses.append(values["train_loss"])

    torch.manual_seed(0)
    model, dataset, compute_loss = case.task()
    batching = {"batch_sampler": case.batch_sampler} if case.batch_sampler else {"batch_size": batch_size}
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(dataset, **batching))
    accelerator.trackers = [Tracker()]
    losses, steps, was_shared = [], 0, False
    for epoch in range(2):
        total = 0.0
        for batch in loader:
            with accelerator.accumulate(model):
                loss = compute_loss(batch)
                total += loss.item()
                accelerator.backward(loss, **({"weight": len(batch[0])} if case.is_weighted else {}))
                optimizer.step()
                optimizer.zero_grad()
            steps += accelerator.sync_gradients
            if hasattr(accelerator, "team"):
                was_shared |= accelerator.team.size == 2
        accelerator.log({"train_loss": total / len(loader)}, step=epoch)
    accelerator.end_training()
    return {"weights": vector(model), "steps": steps, "losses": losses, "was_shared": was_shared}


def train_all_cases():
    from accelerate import Accelerator

    from frogzmq.integrations.accelerate import TeamAccelerator

    results = {}
    for name, case in CASES.items():
        _wait_for_others(1)
        options = {"job": name, "whole_batches": case.whole_batches}
        result = train(TeamAccelerator(gradient_accumulation_steps=case.accumulation, **options), case)
        if case.as_one_batch:
            stock = train(Accelerator(), case._replace(is_weighted=False), 4 * case.accumulation)
        else:
            stock = train(Accelerator(gradient_accumulation_steps=case.accumulation), case)
        results[name] = result, stock
    return results


def test_two_members_equal_stock_accelerate(members):
    team = members.start(train_all_cases, train_all_cases)
    members.finish()
    assert [member.error for member in team] == [None, None]
    for name, case in CASES.items():
        results, (stock, _) = zip(*(member.value[name] for member in team), strict=True)
        assert any(result["was_shared"] for result in results), name
        for result in results:
            assert result["weights"] == pytest.approx(stock["weights"], abs=1e-5), name
            assert result["steps"] == stock["steps"], name
        if not case.is_weighted:
            logged = sorted(loss for result in results for loss in result["losses"])  # by the leader
            assert logged == pytest.approx(sorted(stock["losses"]), abs=1e-5), name


def train_with_average(accelerator, epochs, is_registered=True):
    """Keep an EMA in a prepared model, and return its weights."""
    torch.manual_seed(0)
    model, dataset, compute_loss = classifier()
    loader = DataLoader(dataset, batch_sampler=UNEVEN_BATCHES)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, average, optimizer, loader = accelerator.prepare(model, deepcopy(model), optimizer, loader)
    if is_registered:
        accelerator.register_for_checkpointing(model, average)
    for _ in range(epochs):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(compute_loss(batch))
                optimizer.step()
                optimizer.zero_grad()
            for old, new in zip(average.parameters(), model.parameters(), strict=True):
                old.data.lerp_(new.data, 0.1)
    accelerator.end_training()
    return vector(average)


def check_resuming(directory):
    from accelerate import Accelerator

    from frogzmq.integrations.accelerate import TeamAccelerator

    for epochs in (1, 2):
        with logged_messages() as count:
            accelerator = TeamAccelerator(epochs=epochs, checkpoint=directory, resume="always")
            average = train_with_average(accelerator, epochs)
        assert count("An EMA of the weights") == epochs - 1
    assert average == pytest.approx(train_with_average(Accelerator(), 2), abs=1e-6)
    accelerator = TeamAccelerator(job="unregistered")
    with pytest.raises(ConfigError, match=r"Sequential \(model 2\) changes .* accelerator.register_for"):
        train_with_average(accelerator, 1, is_registered=False)
    assert accelerator.team.step <= 1


def check_settings():
    from accelerate import Accelerator, utils

    from frogzmq.integrations.accelerate import TeamAccelerator

    plugin = utils.GradientAccumulationPlugin(3, sync_with_dataloader=False)
    hook = utils.DistributedDataParallelKwargs(comm_hook=utils.DDPCommunicationHookType.FP16)
    for name, options in {
        "comm_hook": {"kwargs_handlers": [hook]},
        "InitProcessGroupKwargs": {"kwargs_handlers": [utils.InitProcessGroupKwargs()]},
        "rng_types": {"rng_types": ["torch"]},
        "use_stateful": {"dataloader_config": utils.DataLoaderConfiguration(use_stateful_dataloader=True)},
    }.items():
        with logged_messages() as count:
            TeamAccelerator(**options)
        assert (count(name), count("has no effect")) == (1, 1), name
    with logged_messages() as count:
        handlers = [utils.DistributedDataParallelKwargs(find_unused_parameters=True)]
        train(TeamAccelerator(whole_batches=False, kwargs_handlers=handlers), CASES["SyncBatchNorm"])
    assert (count("batch normalization sees only"), count("has no effect")) == (1, 0)

    with pytest.raises(ConfigError, match="sync_with_dataloader=False lets a step span two epochs"):
        train(TeamAccelerator(job="spanning", gradient_accumulation_plugin=plugin), Case())
    plugin.num_steps = 4  # which divides the epoch's 8 batches
    train(TeamAccelerator(job="dividing", gradient_accumulation_plugin=plugin), Case())

    def changing_accumulation():
        model, dataset, compute_loss = classifier()

        def change_and_compute(batch):
            accelerator.gradient_accumulation_steps = 2
            return compute_loss(batch)

        return model, dataset, change_and_compute

    accelerator = TeamAccelerator(job="changing")
    with pytest.raises(ConfigError, match="gradient_accumulation_steps was changed"):
        train(accelerator, Case(changing_accumulation))
    accelerator.team.leave()
    with pytest.raises(ConfigError, match="custom batch_sampler"):
        train(TeamAccelerator(whole_batches=False), CASES["batch sampler"])
    del Accelerator.check_trigger
    with pytest.raises(ConfigError, match="its Accelerator has no check_trigger"):
        TeamAccelerator()


def check_diloco():
    """A lone member whose outer step changes nothing takes the steps of a single process."""
    from accelerate import Accelerator

    from frogzmq.integrations.accelerate import TeamAccelerator

    torch.manual_seed(0)
    task = classifier()
    exchange = DiLoCo(task[0], every=100, outer_lr=1.0, outer_momentum=0.0, nesterov=False)
    accelerator = TeamAccelerator(
        gradient_accumulation_steps=3, whole_batches=True, epochs=2, exchange=exchange
    )
    result = train(accelerator, Case(lambda: task))
    stock = train(Accelerator(gradient_accumulation_steps=3), Case())
    assert result["losses"] == pytest.approx(stock["losses"], abs=1e-5)
    assert result["weights"] == pytest.approx(stock["weights"], abs=1e-5)


def check_alone(directory):
    check_resuming(directory)
    check_diloco()
    check_settings()


@pytest.mark.table("trainers")
def test_state_and_settings_are_honored_or_reported(members, tmp_path):
    (member,) = members.start(partial(check_alone, tmp_path / "checkpoint"))
    members.finish()
    assert member.error is None
