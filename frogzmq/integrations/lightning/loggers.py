"""Makes all members' loggers write one run: only the leader writes, under the name ``team.run_id``."""

from __future__ import annotations

import csv
import io
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

from frogzmq.integrations.lightning.packages import lookup
from frogzmq.team.team import Team

_DROPPED_METHODS = ("log_metrics", "save", "after_save_checkpoint")
_DEFERRED_METHODS = ("log_hyperparams", "log_graph", "watch")  # Lightning calls these before there is a team


class LeaderLogger:
    """Controls one of the script's loggers. Create it before Lightning has asked the logger for a version."""

    def __init__(self, trainer: Any, logger: Any) -> None:
        self.logger = logger
        self._is_csv = isinstance(logger, lookup(trainer, "loggers.CSVLogger"))
        self._has_files = self._is_csv or isinstance(logger, lookup(trainer, "loggers.TensorBoardLogger"))
        self._is_wandb = isinstance(logger, lookup(trainer, "loggers.WandbLogger"))
        self._needs_version = self._has_files and logger._version is None
        self._dummy = lookup(trainer, "loggers.logger.DummyExperiment")()
        self._class: Any = type(logger)
        self._team: Team | None = None
        self._is_open = False
        self._deferred: list[Callable[[], None]] = []

    def restrict(self) -> None:
        """Give the logger a subclass that writes only on the leader, so that it stays the same object."""
        if self._has_files and self.logger._experiment is not None:  # from a validate() before fit()
            self.logger.finalize("success")
            self.logger._experiment = None
        names = [name for name in _DROPPED_METHODS + _DEFERRED_METHODS if hasattr(self._class, name)]
        members: dict[str, Any] = {name: staticmethod(partial(self._call, name)) for name in names}
        members["finalize"] = staticmethod(self._finalize)
        if isinstance(getattr(self._class, "experiment", None), property):
            members["experiment"] = property(lambda _: self._experiment())
        self.logger.__class__ = type(self._class)(self._class.__name__, (self._class,), members)

    def join(self, team: Team) -> None:
        """Name the run, unless the script has done so."""
        logger = self.logger
        if self._needs_version:
            logger._version = team.run_id
        if self._is_wandb and logger._id is None and logger._experiment is None:
            logger._id = logger._wandb_init["id"] = team.run_id
        self._team = team

    def _may_write(self) -> bool:
        was_open = self._is_open
        self._is_open = self._team is not None and self._team.is_leader
        if self._is_open and not was_open:
            if self._is_csv:
                self._continue_csv()
            while self._deferred:
                self._deferred.pop(0)()
        return self._is_open

    def _call(self, name: str, *args: Any, **kwargs: Any) -> None:
        call = partial(getattr(self._class, name), self.logger, *args, **kwargs)
        if self._may_write():
            call()
        elif name in _DEFERRED_METHODS and self._team is None:
            self._deferred.append(call)

    def _experiment(self) -> Any:
        return self._class.experiment.fget(self.logger) if self._may_write() else self._dummy

    def _finalize(self, status: str) -> None:
        if self._is_open or self._may_write():
            self._class.finalize(self.logger, status)

    def _continue_csv(self) -> None:
        """Open a ``CSVLogger`` without losing the rows of earlier leaders, which it would delete."""
        logger = self.logger
        files = logger._fs
        path = f"{logger.log_dir}/metrics.csv"
        earlier = files.cat_file(path) if files.isfile(path) else b""
        logger._experiment = None
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message=".*exists and is not empty")
            writer = self._class.experiment.fget(logger)
        if earlier:
            files.pipe_file(path, earlier)
            writer.metrics_keys = next(csv.reader(io.StringIO(earlier.decode())))
