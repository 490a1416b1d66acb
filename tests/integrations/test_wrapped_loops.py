"""Libraries wrap or replace the Trainer's loop. axolotl's wrapper matters only with ``balance_labels``."""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec
from unittest import mock

import pytest
from support.frameworks.tiny_llama import make_trainer

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.skipif(not find_spec("transformers"), reason="Transformers is not installed"),
]


def train_with_wrapper(directory):
    from transformers import Trainer

    from frogzmq import ConfigError
    from frogzmq.integrations.transformers import prepare_trainer

    class AxolotlTrainer(Trainer):
        __module__ = "axolotl.core.trainers.base"

        def _run_epoch(self, **arguments):
            return super()._run_epoch(**arguments)

    class OwnLoop(AxolotlTrainer):
        def _run_epoch(self, **_):
            pass

    balancing = make_trainer(directory, kind=AxolotlTrainer)
    balancing.args.balance_labels = True
    for refused in (balancing, make_trainer(directory, kind=OwnLoop)):
        with pytest.raises(ConfigError, match="has its own training loop"):
            prepare_trainer(refused)
    trainer = prepare_trainer(make_trainer(directory, kind=AxolotlTrainer, max_steps=2))
    trainer.train()
    stock_epoch = Trainer._run_epoch

    def inline_epochs(self, *args, stock=Trainer._inner_training_loop, **kwargs):
        self._run_epoch = partial(stock_epoch, self)
        return stock(self, *args, **kwargs)

    for loop in (inline_epochs, lambda *_, **__: None):
        with mock.patch.object(Trainer, "_inner_training_loop", loop):
            replaced = prepare_trainer(make_trainer(directory))
            with pytest.raises(ConfigError, match="would train alone"):
                replaced.train()
            assert replaced.state.global_step == 0
    return trainer.team.step


@pytest.mark.table("trainers")
def test_only_a_wrapper_without_an_effect_is_accepted(members, tmp_path):
    (member,) = members.start(partial(train_with_wrapper, tmp_path))
    members.finish()
    assert (member.error, member.value) == (None, 2)
