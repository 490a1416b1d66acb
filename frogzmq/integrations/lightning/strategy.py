"""``TeamStrategy``, which connects a Lightning ``Trainer`` to a team."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from functools import cache, partial
from importlib import import_module
from inspect import getmembers, isfunction
from typing import Any

import torch

from frogzmq.integrations.adapter_record import record_with_adapters
from frogzmq.integrations.launchers import reject_process_group, selected_device
from frogzmq.integrations.lightning import checks, requeue
from frogzmq.integrations.lightning.checkpoints import ModelFiles
from frogzmq.integrations.lightning.cli import ConfigFiles
from frogzmq.integrations.lightning.diloco import DiLoCoFitLoop
from frogzmq.integrations.lightning.loggers import LeaderLogger
from frogzmq.integrations.lightning.loop import FitLoop
from frogzmq.integrations.lightning.packages import (
    candidate_packages,
    lookup,
    package_of,
    require,
    require_lightning,
)
from frogzmq.integrations.options import TeamOptions
from frogzmq.integrations.turns import take_turn
from frogzmq.streaming.omitted import omit_streamed, restore_streamed
from frogzmq.team.team import Team


@cache
def _with_bases(cls: type, packages: tuple[str, ...]) -> Any:
    """Return a subclass of ``cls`` that is a strategy in each of the packages."""
    bases = [import_module(f"{name}.strategies").SingleDeviceStrategy for name in packages]
    overrides = [name for name, _ in getmembers(TeamStrategy, isfunction) if not name.startswith("_")]
    for base in bases:
        require(base, ["_configure_launcher", *overrides])
    return type(bases[0])(cls.__name__, (cls, *bases), {"__module__": cls.__module__, "_plain_class": cls})


class TeamStrategy:
    """A Lightning strategy for elastic, fault-tolerant training on machines of different speeds.

    Every process that calls `trainer.fit` is a member of a `Team`, with one device. The global batch is the
    loader's `batch_size` times `accumulate_grad_batches`, on any number of members. To weight the loss by
    tokens, return `{"loss": loss, "loss_weight": tokens}` from `training_step`.

    It works with the `Trainer` of `lightning` and of `pytorch_lightning`, and with `LightningCLI`.

    Args:
        **options: The keyword options of `Team`, such as `job`, `checkpoint` and `exchange`. The default
            of `frozen` is `"verify"`. With `whole_batches=True`, members get whole batches of the loader,
            and any loss has the gradient that it has in a single process. With `False`, batches are split,
            and the gradient is that of one large batch. By default, they stay whole if they are accumulated.

    Attributes:
        team (Team | None): The team, once training has started.

    Raises:
        ConfigError: If an option is unknown. `Trainer` and `trainer.fit` raise it for unsupported features.

    Example:
        ```python
        strategy = TeamStrategy(checkpoint="out/checkpoint")
        trainer = Trainer(strategy=strategy, devices=1, max_epochs=10, accumulate_grad_batches=4)
        trainer.fit(module, train_loader, val_loader)
        ```
    """

    strategy_name = "frogzmq_team"
    _plain_class: type
    lightning_module: Any

    def __new__(cls, *args: Any, **options: Any) -> TeamStrategy:
        # Which package's Trainer will receive the strategy is known only when it sets the accelerator.
        plain: Any = getattr(cls, "_plain_class", cls)
        strategy: TeamStrategy = object.__new__(_with_bases(plain, candidate_packages()))
        return strategy

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self._options = TeamOptions("TeamStrategy", options)
        self._loggers: list[LeaderLogger] = []
        self._files: list[ModelFiles] = []
        self._loop: FitLoop | None = None
        self._turn = ExitStack()
        self.team: Team | None = None
        # The Trainer sets these two because they exist.
        self.parallel_devices: list[torch.device] = []
        self.num_nodes = 1

    @property
    def _base(self) -> Any:
        return super()

    @property
    def root_device(self) -> torch.device:
        return self.parallel_devices[0] if self.parallel_devices else torch.device("cpu")

    def _configure_launcher(self) -> None:
        """Choose the device and the package. This is the last call from ``Trainer.__init__``."""
        if (device := selected_device()) is not None and device.type == self.root_device.type:
            self.parallel_devices = [device]
        checks.check_devices(len(self.parallel_devices), self.num_nodes)
        package = package_of(self._base.accelerator)
        require_lightning(package)
        self.__class__ = _with_bases(self._plain_class, (package,))
        lookup(self, "utilities.rank_zero.rank_zero_only").rank = 0  # it may have come from a launcher

    def setup_environment(self) -> None:
        self._base.setup_environment()
        trainer = self.lightning_module.trainer
        requeue.ignore_checkpoints(trainer, self._resumes_in_place_of)
        for logger in trainer.loggers:
            if not any(known.logger is logger for known in self._loggers):
                self._loggers.append(LeaderLogger(trainer, logger))
        for callback in trainer.callbacks:
            is_known = any(files.callback is callback for files in self._files)
            if not is_known and isinstance(callback, lookup(trainer, "callbacks.ModelCheckpoint")):
                self._files.append(ModelFiles(trainer, callback))
        if trainer.state.fn == "fit":
            reject_process_group("TeamStrategy", "frogzmq.integrations.lightning")
            checks.check_module(self.lightning_module)
            if self.team is not None:
                raise checks.unsupported("a second fit()", "Create a new Trainer and a new TeamStrategy.")
            for logger in self._loggers:
                logger.restrict()
            trainer.fit_loop.run = partial(self._fit, trainer, ConfigFiles(trainer))
        is_overridden = lookup(trainer, "utilities.model_helpers.is_overridden")
        if any(is_overridden("prepare_data", owner) for owner in (trainer.datamodule, self.lightning_module)):
            # The turn also covers the `setup` hooks, which read files that the next member may write again.
            self._turn.enter_context(take_turn("prepare_data()"))

    def on_exception(self, exception: BaseException) -> None:
        self._turn.close()
        self._base.on_exception(exception)

    def _resumes_in_place_of(self, path: Any) -> bool:
        """Return whether the team's checkpoint replaces this file, which the trainer is about to load."""
        return requeue.is_hpc_checkpoint(path)

    def setup(self, trainer: Any) -> None:
        self._turn.close()
        if trainer.state.fn == "fit":
            checks.check_trainer(trainer)
            record_with_adapters(self.lightning_module)
        self._base.setup(trainer)

    def _fit(self, trainer: Any, configs: ConfigFiles) -> None:
        trainer.fit_loop.setup_data()
        if trainer.fit_loop.skip:
            return
        options = self._options
        checks.check_optimization(trainer, options.uses_diloco)
        requeue.provide_checkpoint(trainer, options)
        loop_class = DiLoCoFitLoop if options.uses_diloco else FitLoop
        self._loop = loop_class(trainer, options, self._loggers, self._files, configs)
        self.team = self._loop.team
        self._loop.run()

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        assert self._loop is not None
        for logger in self._loggers:
            logger.poll()
        return self._loop.runner.training_step(partial(self._base.training_step, *args, **kwargs))

    def backward(self, closure_loss: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        assert self._loop is not None
        return self._loop.runner.backward(closure_loss)

    def lightning_module_state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self._base.lightning_module_state_dict()
        omit_streamed(state)
        return state

    def load_model_state_dict(self, checkpoint: Any, *args: Any, **kwargs: Any) -> None:
        restore_streamed(checkpoint["state_dict"], self.lightning_module.state_dict())
        self._base.load_model_state_dict(checkpoint, *args, **kwargs)

    def save_checkpoint(self, checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
        if not requeue.is_hpc_checkpoint(filepath):
            self._base.save_checkpoint(checkpoint, filepath, *args, **kwargs)

    def remove_checkpoint(self, filepath: Any) -> None:
        with suppress(FileNotFoundError):  # another member on this machine may be removing it too
            self._base.remove_checkpoint(filepath)
