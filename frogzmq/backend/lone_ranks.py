"""Notices if one of a launcher's several processes trains with neither a process group nor a team.

Each would then train its own copy of the model, and exit with code 0. That is an error if frogzmq has hidden
the ranks from it. Otherwise the script may intend it, and gets a warning. This module is cheap to import.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterable

from frogzmq.errors import ConfigError

logger = logging.getLogger(__name__)

_ALONE = (
    "The launcher has started several processes, but this one uses neither a process group nor a team, so it "
    "trains alone on an independent copy of the model."
)
HIDDEN_ADVICE = (
    "Importing frogzmq.integrations has hidden the launcher's ranks, as a team needs it. To train as a team, "
    "use prepare_trainer(), TeamAccelerator or TeamStrategy before any optimizer step. To use DDP, move "
    "that import below init_process_group(), or below the creation of the TrainingArguments or the "
    "Accelerator."
)
_NO_GROUP_ADVICE = (
    'Call init_process_group("frogzmq"), or use a Team. On CPUs, Accelerate uses a process group only '
    "with ACCELERATE_USE_CPU=1, and the Trainer only with use_cpu=True. For an unedited program, add --team "
    "or --as-backend to `frogzmq run`."
)

hidden_variables: dict[str, str] = {}
"""The launcher's variables that an integration has removed from the environment."""
_is_watching = False
_is_settled = False
_strict_check: Callable[[], None] | None = None


def launcher_environment() -> dict[str, str]:
    """Return the environment variables, including the hidden ones."""
    return hidden_variables | dict(os.environ)  # noqa: TID251  importing `config` would load pydantic


def hide_variables(names: Iterable[str]) -> None:
    """Remove a launcher's variables from the environment. If it has started several processes, watch."""
    environ = os.environ  # noqa: TID251
    hidden_variables.update({name: environ.pop(name) for name in names if name in environ})
    env = launcher_environment()
    counts = [env.get(name, "") for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE", "FROGZMQ_NNODES")]
    if hidden_variables and any(count.rpartition(":")[2] not in ("", "1") for count in counts):
        watch()


def check_rank_is_visible(url: str) -> None:
    """Raise ``ConfigError`` if an ``env://`` URL needs the variable ``RANK``, and it has been hidden."""
    if "RANK" in hidden_variables and "RANK" not in os.environ and "rank=" not in url:  # noqa: TID251
        raise ConfigError(f"init_process_group() cannot find this process's rank. {HIDDEN_ADVICE}")


def watch(strict_check: Callable[[], None] | None = None) -> None:
    """Check before the first optimizer step that this process trains together with others.

    Unless the process has a team by then, ``strict_check`` is called instead of the usual check.
    """
    global _is_watching, _strict_check
    _strict_check = strict_check or _strict_check
    if not _is_watching:
        from torch.optim.optimizer import register_optimizer_step_pre_hook

        _is_watching = True
        register_optimizer_step_pre_hook(_check)


def on_team_created() -> None:
    global _is_settled
    _is_settled = True


def expect_team() -> None:
    """Allow steps before the team exists, as in a warm-up, because the script has set up an integration."""
    if _strict_check is None:
        on_team_created()


def uses_process_group() -> bool:
    """Return whether the process trains with a group. On CPUs, Accelerate can create one and ignore it."""
    import torch.distributed as dist

    accelerate = sys.modules.get("accelerate.state")
    if accelerate is not None and accelerate.is_initialized():
        return bool(accelerate.PartialState().num_processes > 1)
    return dist.is_initialized()


def _check(*_: object) -> None:
    global _is_settled
    if _is_settled:
        return
    if _strict_check is not None:
        _strict_check()
    elif not uses_process_group():
        if hidden_variables.get("WORLD_SIZE", "1") != "1":
            raise ConfigError(f"{_ALONE} {HIDDEN_ADVICE}")
        advice = HIDDEN_ADVICE if hidden_variables else _NO_GROUP_ADVICE
        logger.warning("frogzmq: Warning: %s %s", _ALONE, advice)
    _is_settled = True
