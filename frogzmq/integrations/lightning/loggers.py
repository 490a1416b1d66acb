"""Makes all members' loggers write one run: only the leader writes, under the name ``team.run_id``."""

from __future__ import annotations

import csv
import io
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

from frogzmq.fabric.config import environment
from frogzmq.integrations.lightning.packages import lookup, require
from frogzmq.integrations.trackers import NullTracker, TrackerGuard, WandbGuard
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
        if self._is_wandb:  # errors of a running tracker are only warnings
            require(logger, ["_id", "_experiment", "_wandb_init", "_offline"])
        self._needs_version = self._has_files and logger._version is None
        self._class: Any = getattr(type(logger), "_plain_class", type(logger))  # after an earlier fit()
        self._guard: TrackerGuard | None = None
        self._scripts_run: Any = None  # a W&B run that the script has opened
        self._deferred: list[Callable[[], None]] = []

    def restrict(self) -> None:
        """Give the logger a subclass that writes only on the leader, so that it stays the same object."""
        if self._has_files and self.logger._experiment is not None:  # from a validate() before fit()
            self.logger.finalize("success")
            self.logger._experiment = None
        names = [name for name in _DROPPED_METHODS + _DEFERRED_METHODS if hasattr(self._class, name)]
        members: dict[str, Any] = {name: staticmethod(partial(self._call, name)) for name in names}
        members["_plain_class"] = self._class
        members["finalize"] = staticmethod(self._finalize)
        if isinstance(getattr(self._class, "experiment", None), property):
            members["experiment"] = property(lambda _: self._experiment())
        self.logger.__class__ = type(self._class)(self._class.__name__, (self._class,), members)

    def join(self, team: Team) -> None:
        """Name the run, unless the script has done so."""
        logger = self.logger
        if self._needs_version:
            logger._version = team.run_id
        kind = WandbGuard if self._is_wandb else TrackerGuard
        self._guard = kind(team, logger, self._start)
        if self._is_wandb:
            self._guard.attempt(partial(self._prepare_wandb, team))
        self.poll()

    def _prepare_wandb(self, team: Team) -> None:
        logger = self.logger
        arguments, run = logger._wandb_init, logger._experiment
        logger._id = arguments["id"] or environment().get("WANDB_RUN_ID") or team.run_id
        if logger._offline:  # the logger sets WANDB_MODE only after W&B has read it
            arguments.setdefault("mode", "offline")
        # If the script has used the logger, that has opened a resumable run with a random ID on each member.
        is_resumable = run and not run.disabled and run.settings.resume == "allow"
        if is_resumable and not run._telemetry_obj.feature.set_init_id:
            arguments["config"] = dict(run.config)
            run.log = lambda *args, **kwargs: self._experiment().log(*args, **kwargs)  # scripts may keep it
            WandbGuard.managed_run = run
        if run is WandbGuard.managed_run or getattr(run, "_is_finished", False):
            logger._experiment = None
        self._scripts_run = logger._experiment

    def poll(self) -> bool:
        """Follow a change of leader, and return whether this member may write now."""
        if self._guard is None:
            return False
        if self._is_csv and not self._guard.team.is_leader:  # the next leader may add columns
            self._guard.is_started = False
        return self._guard.poll()

    def _start(self) -> None:
        assert self._guard is not None
        if self._is_csv:
            self._continue_csv()
        if self._is_wandb:
            self.logger._experiment = self._scripts_run
        self._guard.protect(getattr(self.logger, "experiment", None))
        while self._deferred:
            self._guard.attempt(self._deferred.pop(0))

    def _call(self, name: str, *args: Any, **kwargs: Any) -> None:
        call = partial(getattr(self._class, name), self.logger, *args, **kwargs)
        if self._guard is not None:
            self._guard.call(call)
        elif name in _DEFERRED_METHODS:
            self._deferred.append(call)

    def _experiment(self) -> Any:
        return self._class.experiment.fget(self.logger) if self.poll() else NullTracker()

    def _finalize(self, status: str) -> None:
        if self._guard is not None and (self._guard.is_started or self.poll()):
            self._guard.attempt(partial(self._class.finalize, self.logger, status))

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
