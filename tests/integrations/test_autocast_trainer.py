"""Under autocast, a Trainer's members send gradients that have only bfloat16's bits."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from support.team.members import note
from torch import nn

from frogzmq.team.gradients import sending

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.ecosystem]
transformers = pytest.importorskip("transformers")

STEPS = 3


class Regression(nn.Module):
    """The Trainer runs the backward pass of a loss that is not known to be a mean."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(6, 6)

    def forward(self, input_ids, labels):
        return {"loss": (self.layer(input_ids.float()) - labels.clamp(min=0)).float().square().mean()}


def language_model():
    config = transformers.GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=1)
    model = transformers.GPT2LMHeadModel(config).requires_grad_(False)
    model.transformer.h[0].mlp.requires_grad_()
    return model


def train(make_model, directory):
    from frogzmq.integrations.transformers import prepare_trainer

    def fill_and_note(*args, fill=sending.fill):
        bucket, is_finite = fill(*args)
        note(bucket.tolist())
        return bucket, is_finite

    sending.fill = fill_and_note
    torch.manual_seed(0)
    tokens = torch.randint(16, (40, 6))
    rows = [{"input_ids": row, "labels": row.masked_fill(row > 11, -100)} for row in tokens]
    arguments = transformers.TrainingArguments(
        directory,
        max_steps=STEPS,
        per_device_train_batch_size=3,
        gradient_accumulation_steps=2,
        bf16=True,
        use_cpu=True,
        save_strategy="no",
        report_to=[],
    )
    trainer = transformers.Trainer(make_model(), arguments, train_dataset=rows)
    prepare_trainer(trainer)
    trainer.train()


@pytest.mark.parametrize("make_model", [Regression, language_model])
def test_the_first_step_sends_only_the_bits_of_bfloat16(members, tmp_path, make_model):
    started = members.start(*[partial(train, make_model, str(tmp_path))] * 2)
    members.finish()
    for member in started:  # Later, one of them may add up both micro-batches.
        bucket = torch.tensor(member.notes[0])
        assert bucket.any()
        assert bucket.equal(bucket.bfloat16().float())
