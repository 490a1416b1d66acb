"""Names in other libraries that frogzmq only sets or waits for, so that a rename would raise no error."""

from __future__ import annotations

import inspect
import re
from importlib.util import find_spec
from pkgutil import resolve_name

import pytest

from frogzmq.integrations.programs import backend, job_paths, team
from frogzmq.integrations.programs.hooks import Hooks
from frogzmq.integrations.programs.output_sync import patches

pytestmark = [pytest.mark.integration, pytest.mark.ecosystem]

# The code that must still use each name.
NAMES = [
    ("torch.optim.lr_scheduler:LRScheduler.get_last_lr", "_last_lr"),
    ("torch.optim.lr_scheduler:ChainedScheduler.step", "_schedulers"),
    ("torch.optim.lr_scheduler:SequentialLR.step", "_schedulers"),
    ("transformers:Trainer.training_step", "current_gradient_accumulation_steps"),
    ("transformers.core_model_loading", "HF_DEACTIVATE_ASYNC_LOAD"),
    ("transformers.integrations:WandbCallback.on_train_begin", "_initialized"),
    ("transformers.integrations:MLflowCallback.on_train_begin", "_initialized"),
    ("transformers.integrations:CometCallback.on_train_begin", "_initialized"),
    ("trl:GRPOTrainer", "_last_loaded_step"),
    ("trl:GRPOTrainer", "current_gradient_accumulation_steps"),
    ("trl:RLOOTrainer", "_last_loaded_step"),
    ("lightning.pytorch.loggers:CSVLogger", "_experiment"),
    ("lightning.fabric.loggers:CSVLogger", "_version"),
    ("lightning.fabric.loggers:TensorBoardLogger", "_experiment"),
    ("lightning.fabric.loggers:TensorBoardLogger", "_version"),
    ("lightning.pytorch.loggers:WandbLogger", "_id"),
]


@pytest.mark.parametrize(("path", "name"), NAMES)
def test_the_library_still_uses_the_name(path, name):
    pytest.importorskip(re.split("[.:]", path)[0])
    assert re.search(rf"\b{name}\b", inspect.getsource(resolve_name(path)))


def test_the_modules_that_get_patches_exist():
    for module in [*backend.PATCHES, *job_paths.PATCHES, *patches.PATCHES, *team.patches(Hooks("team"))]:
        assert find_spec(module.partition(".")[0]) is None or find_spec(module), module


def test_the_trainer_uploads_with_a_client_that_can_be_patched():
    trainer = pytest.importorskip("transformers.trainer")
    assert hasattr(trainer, "upload_folder") or trainer.hf_api() is trainer.hf_api()
