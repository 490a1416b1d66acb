"""``--team``: applies the Trainer or Lightning integration to each trainer that a program creates."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from typing import Any

from frogzmq.backend import lone_ranks
from frogzmq.base import advice
from frogzmq.errors import ConfigError
from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.programs.hooks import Hooks
from frogzmq.integrations.programs.imports import Patch
from frogzmq.integrations.programs.refusals import refuse, refusing_unsupported
from frogzmq.integrations.programs.seeds import ProcessSeed

_LAUNCHERS = "frogzmq.integrations.launchers"


def patches(hooks: Hooks) -> dict[str, Patch]:
    """Return the patch for each module."""
    advice.use_flags()
    seed = ProcessSeed(hooks.seed or 0)
    return {
        "torch": partial(_patch_torch, seed),
        "numpy.random": seed.patch_numpy,
        "lightning.fabric.utilities.seed": seed.patch_lightning,
        "lightning_fabric.utilities.seed": seed.patch_lightning,
        # Before the program counts its GPUs. A script may also import this module before torch.
        _LAUNCHERS: lambda module: module.hide_launcher(),
        "accelerate.state": _patch_accelerate,
        "transformers.training_args": _patch_training_arguments,
        "transformers.trainer": partial(_patch_trainer, hooks),
        "lightning.pytorch.core.hooks": _patch_data_hooks,
        "pytorch_lightning.core.hooks": _patch_data_hooks,
        "lightning.pytorch.trainer.trainer": partial(_patch_lightning, hooks),
        "pytorch_lightning.trainer.trainer": partial(_patch_lightning, hooks),
    }


def _refuse_unknown_loop() -> None:
    accelerate = sys.modules.get("accelerate.state")
    if accelerate is not None and accelerate.is_initialized():
        refuse(
            "--team cannot run an Accelerate loop, whose step counter, caches and averages would be wrong "
            "after a failure or a join. Use --as-backend to run it unedited as DDP, or edit it to use "
            "TeamAccelerator, as the guide to Accelerate shows."
        )
    refuse(
        "--team needs a program that trains with the Hugging Face Trainer or with Lightning's Trainer, but "
        "this one has its own loop. Use --as-backend if it supports DDP, or edit it to use frogzmq.Team."
    )


def _patch_torch(seed: ProcessSeed, torch: Any) -> None:
    lone_ranks.watch(_refuse_unknown_loop)
    stock_init = torch.distributed.init_process_group

    @wraps(stock_init)
    def init_process_group(*args: Any, **kwargs: Any) -> None:
        if int(kwargs.get("world_size", os.environ.get("WORLD_SIZE", "0"))) != 1:
            refuse("--team cannot run a program that creates a process group. Use --as-backend instead.")
        stock_init(*args, **kwargs)

    torch.distributed.init_process_group = init_process_group
    torch.distributed.is_torchelastic_launched = lambda: False  # a program would then read RANK
    import_module(_LAUNCHERS)
    seed.patch_torch(torch)


def _patch_accelerate(module: Any) -> None:
    from frogzmq.integrations.turns import patch_main_process_first

    patch_main_process_first(module.PartialState)


def _patch_data_hooks(module: Any) -> None:
    from frogzmq.integrations.turns import patch_prepare_data

    patch_prepare_data(module.DataHooks)


def _patch_training_arguments(module: Any) -> None:
    """Limit the arguments to one GPU. An unsupported version matters only if the program calls train()."""
    with suppress(ConfigError):
        import_module("frogzmq.integrations.transformers")


def _patch_trainer(hooks: Hooks, module: Any) -> None:
    """Convert a trainer at its outermost ``train()``. An instance attribute precedes any subclass's."""

    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        from frogzmq.integrations.programs.training_runs import prepare_training

        with refusing_unsupported():
            prepare_training(hooks, trainer)
            return type(trainer).train(trainer, *args, **kwargs)

    def create(cls: type, *args: Any, **kwargs: Any) -> Any:
        trainer: Any = object.__new__(cls)
        trainer.train = partial(train, trainer)
        return trainer

    module.Trainer.__new__ = staticmethod(create)


def _patch_lightning(hooks: Hooks, module: Any) -> None:
    stock_init, stock_fit = module.Trainer.__init__, module.Trainer.fit

    @wraps(stock_init)
    def init(trainer: Any, **arguments: Any) -> None:
        from frogzmq.integrations.programs.lightning import with_team_strategy

        # Lightning must still see the launcher, or it would take its ranks from a surrounding Slurm job.
        launched = replaced(sys.modules["torch.distributed"], is_torchelastic_launched=lambda: True)
        with refusing_unsupported(), launched:
            stock_init(trainer, **with_team_strategy(hooks, arguments))

    module.Trainer.__init__ = init
    module.Trainer.fit = refusing_unsupported()(stock_fit)
