"""``team.batches()`` recognizes a stock Trainer by the frame that iterates over it."""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec

import pytest
import torch
from support.frameworks.tiny_llama import collate, make_trainer

import frogzmq

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.skipif(not find_spec("transformers"), reason="Transformers is not installed"),
]


def train(directory):
    trainer = make_trainer(directory, max_steps=1, gradient_accumulation_steps=1)
    trainer.optimizer = torch.optim.SGD(trainer.model.parameters())
    team = frogzmq.Team(trainer.model, trainer.optimizer)
    trainer.get_train_dataloader = partial(team.batches, trainer.train_dataset, 4, collate_fn=collate)
    trainer.train()


def test_a_stock_trainer_is_pointed_to_the_integration(members, tmp_path):
    (member,) = members.start(partial(train, tmp_path))
    members.finish()
    assert "With team.batches() as its loader" in member.error
