"""``--as-backend``: lets the Trainer's ``load_best_model_at_end`` work on machines that share no disk.

By default only the first machine saves. The others would keep their last weights, and evaluate with those.
"""

from __future__ import annotations

import logging
import os
from functools import wraps
from pathlib import Path
from typing import Any

from frogzmq.integrations.programs.hooks import SYNC_OUTPUT_VARIABLE

logger = logging.getLogger("frogzmq.programs.best_model")


def _is_private(path: str) -> bool:
    """Return whether a path is known to be this machine's own. In a shared one, the saves would collide."""
    from frogzmq.fabric.config import JOB_WORK_DIRECTORY, WORKER_JOB_VARIABLE

    job = os.environ.get(WORKER_JOB_VARIABLE)
    synchronized = os.environ.get(SYNC_OUTPUT_VARIABLE)
    if (
        job
        and synchronized
        and Path(path).resolve().is_relative_to(Path(job, JOB_WORK_DIRECTORY, synchronized).resolve())
    ):
        return False
    return job is not None and Path(path).resolve().is_relative_to(Path(job).resolve())


def _warn_if_best_is_missing(trainer: Any) -> None:
    step = getattr(trainer.state, "best_global_step", None)
    best = trainer.state.best_model_checkpoint or Path(trainer.args.output_dir, f"checkpoint-{step}")
    if step and trainer.args.process_index > 0 and not any(Path(best).rglob("*model*")):
        logger.warning(
            "frogzmq: Warning: This machine has no weights in %s, so it keeps the last model instead of the "
            "best one, and the scores of later evaluations are wrong. Set save_on_each_node=True, or use an "
            "output_dir that all machines share.",
            best,
        )


def patch_trainer(module: Any) -> None:
    stock_train = module.Trainer.train

    @wraps(stock_train)
    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        # Only the first rank gets the whole of a sharded model, so the others would save an empty one.
        is_sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
        if not trainer.args.load_best_model_at_end or is_sharded:
            return stock_train(trainer, *args, **kwargs)
        if _is_private(trainer.args.output_dir):
            trainer.args.save_on_each_node = True
        output = stock_train(trainer, *args, **kwargs)
        _warn_if_best_is_missing(trainer)
        return output

    module.Trainer.train = train
