"""Translates a Lightning ``Trainer``'s loader and limits into the arguments of ``Team.batches``."""

from __future__ import annotations

import math
import sys
from typing import Any

from torch.utils.data import DataLoader

from frogzmq.advice import option
from frogzmq.config import environment
from frogzmq.integrations.lightning.checks import sync_batch_norm_reason, unsupported
from frogzmq.integrations.loaders import take_apart
from frogzmq.integrations.options import TeamOptions


def batches_arguments(trainer: Any, options: TeamOptions) -> dict[str, Any]:
    """Return the arguments for which a team trains as ``trainer`` would in a single process."""
    loader = trainer.train_dataloader
    if isinstance(loader, list | tuple) and len(loader) == 1:
        loader = loader[0]
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        raise unsupported(
            f"a {type(loader).__name__} as the training data",
            "Pass one plain torch.utils.data.DataLoader. The team divides its batches among the members.",
        )
    batches = trainer.num_training_batches
    if batches == math.inf and isinstance(trainer.limit_train_batches, int):
        batches = trainer.limit_train_batches
    steps = None if trainer.max_steps == -1 else trainer.max_steps
    unlimited_epochs = None if steps else sys.maxsize
    data = take_apart(loader, option("TeamStrategy"), batches)
    options.announce_batch(data, "accumulate_grad_batches", trainer.accumulate_grad_batches)
    division = options.division(data, "accumulate_grad_batches", sync_batch_norm_reason(trainer, options))
    return data.batches_arguments(trainer.accumulate_grad_batches, division) | {
        "epochs": unlimited_epochs if trainer.max_epochs == -1 else trainer.max_epochs,
        "steps": steps,
        "seed": int(environment().get("PL_GLOBAL_SEED", "0")),  # set by seed_everything()
    }
