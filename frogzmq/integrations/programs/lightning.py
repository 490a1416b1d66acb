"""Replaces the strategy of an unedited program's Lightning Trainer with a ``TeamStrategy``."""

from __future__ import annotations

import os
import re
from typing import Any

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.script import digest_words
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.integrations.lightning import TeamStrategy
from frogzmq.integrations.lightning.cli import ConfigFiles
from frogzmq.integrations.programs.hooks import Hooks
from frogzmq.integrations.programs.training_runs import next_options, warn_about_own_team
from frogzmq.integrations.run_directory import RunDirectory, TrainerCheckpoint

_DATA_PARALLEL_STRATEGIES = ("auto", "ddp", "single")  # the beginnings of their names and class names


def _is_last_file(path: object) -> bool:
    return re.fullmatch(r"last(-v\d+)?\.ckpt", os.path.basename(str(path))) is not None


class ProgramStrategy(TeamStrategy):
    """A ``TeamStrategy`` that takes its options from the flags of ``--team``, and always has a checkpoint."""

    def __init__(self, hooks: Hooks, accumulation: int) -> None:
        super().__init__()
        self._hooks = hooks
        self._accumulation = accumulation
        self._last_file: str | None = None  # that the program has passed to fit()
        self._checkpoint: TrainerCheckpoint | None = None

    def _resumes_in_place_of(self, path: Any) -> bool:
        """Take a ``last.ckpt`` as a request to resume, like a Hugging Face Trainer's latest checkpoint."""
        if self.lightning_module.trainer.state.fn != "fit" or not _is_last_file(path):
            return super()._resumes_in_place_of(path)
        self._last_file = str(path)
        return True

    def save_checkpoint(self, checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
        if self._checkpoint is not None and _is_last_file(filepath):
            self._checkpoint.is_requested = True
        super().save_checkpoint(checkpoint, filepath, *args, **kwargs)

    def _fit(self, trainer: Any, configs: ConfigFiles) -> None:
        hooks = self._hooks
        if hooks.batches_per_step > 1 and trainer.accumulate_grad_batches != self._accumulation:
            raise ConfigError(
                "--batches-per-step has no effect, because the program sets accumulate_grad_batches after "
                "it has created its Trainer. Leave the flag out, and raise the program's own setting."
            )
        # All experiments in a project usually have the same root directory.
        name = digest_words([hooks.command, str(hooks.seed)]) if hooks.seed else hooks.command
        default = os.path.join(trainer.default_root_dir, "lightning_logs", f"team_{name}")
        options = self._options = next_options(hooks, self.lightning_module, default)
        if options.whole_batches is None and not options.uses_diloco:
            options.whole_batches = True  # nothing is known about the loss
        directory = RunDirectory(default, options.program_run)
        directory.claim()
        options.is_resume_requested = self._last_file is not None
        if self._last_file and directory.launch.choice is not RunChoice.NEW and not directory.runs():
            raise ConfigError(
                f"--team cannot resume from {self._last_file}, because that file lacks the team's position "
                "in the data, and the team has no checkpoint here. To ignore the file, pass --new to "
                "`frogzmq run`."
            )
        options.values["checkpoint"] = self._checkpoint = directory.team_checkpoint()
        super()._fit(trainer, configs)


def _accumulation(arguments: dict[str, Any]) -> int:
    default = os.environ.get("PL_TRAINER_ACCUMULATE_GRAD_BATCHES") or 1
    return int(arguments.get("accumulate_grad_batches") or default)


def with_team_strategy(hooks: Hooks, arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the Trainer's arguments with a team's strategy in place of the program's.

    Raises:
        ConfigError: If the program's strategy does more than data parallelism.
    """
    strategy = arguments.get("strategy", "auto")
    name = strategy if isinstance(strategy, str) else type(strategy).__name__
    if isinstance(strategy, TeamStrategy) or name.endswith(TeamStrategy.__name__):
        warn_about_own_team()
        return arguments
    if not name.lower().startswith(_DATA_PARALLEL_STRATEGIES):
        raise ConfigError(
            f"--team cannot replace Lightning's strategy {name}, because every member holds the whole model. "
            'Choose the strategy "auto", or use --as-backend.'
        )
    accumulation = _accumulation(arguments) * hooks.batches_per_step
    replaced: dict[str, Any] = {"strategy": ProgramStrategy(hooks, accumulation)}
    if arguments.get("devices", "auto") in ("auto", -1, "-1"):
        replaced["devices"] = 1
    if hooks.batches_per_step > 1:
        replaced["accumulate_grad_batches"] = accumulation
    return arguments | replaced
