"""``--as-backend``: lets the Trainer's ``load_best_model_at_end`` work on machines that share no disk.

By default only the first machine saves. The others would keep their last weights, and evaluate with those.
"""

from __future__ import annotations

import os
from functools import wraps
from pathlib import Path
from typing import Any

from frogzmq.integrations.programs.hooks import SYNC_OUTPUT_VARIABLE, UNSYNCHRONIZED_FILE


def _is_private(path: str) -> bool:
    """Return whether a path is known to be this machine's own. In a shared one, the saves would collide."""
    from frogzmq.fabric.config import WORKER_JOB_VARIABLE, job_files_dir

    if not (job := os.environ.get(WORKER_JOB_VARIABLE)):
        return False
    root, resolved = job_files_dir(job).resolve(), Path(path).resolve()
    output = "" if Path(job, UNSYNCHRONIZED_FILE).exists() else os.environ.get(SYNC_OUTPUT_VARIABLE)
    return resolved.is_relative_to(root) and not (output and resolved.is_relative_to(root / output))


def _broadcast_model(trainer: Any) -> None:
    """Give all ranks the first one's model, because they may not have found the best checkpoint."""
    import torch

    if not isinstance(trainer.model_wrapped, torch.nn.parallel.DistributedDataParallel):
        return
    model = trainer.model
    persistent = model.state_dict().keys()
    tensors = [parameter for parameter in model.parameters() if parameter.requires_grad]
    tensors += [buffer for name, buffer in model.named_buffers() if name in persistent]
    for tensor in tensors:
        torch.distributed.broadcast(tensor.detach(), 0)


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
        _broadcast_model(trainer)
        return output

    module.Trainer.train = train
