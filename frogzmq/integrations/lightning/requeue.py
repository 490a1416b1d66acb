"""Makes Lightning's automatic requeue under Slurm use the team's checkpoint.

Lightning would save and load a file ``hpc_ckpt_N.ckpt``, which lacks the team's position in the data. The
team saves its own checkpoint when Slurm sends SIGTERM, which follows the requeue.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from frogzmq.base.advice import option
from frogzmq.integrations.options import TeamOptions
from frogzmq.team.launch.names import team_name
from frogzmq.team.launch.slurm import next_slurm_name
from frogzmq.team.state.checkpoint import Checkpoint

logger = logging.getLogger(__name__)

_NEVER_S = 1e9


def is_hpc_checkpoint(path: object) -> bool:
    return re.fullmatch(r"hpc_ckpt_\d+\.ckpt", Path(str(path)).name) is not None


def ignore_checkpoints(trainer: Any, is_ignored: Callable[[Any], bool]) -> None:
    """Keep the trainer from loading the files that the team's checkpoint replaces."""
    connector = trainer._checkpoint_connector

    def resume_start(checkpoint_path: Any = None, *args: Any, **kwargs: Any) -> None:
        if is_ignored(checkpoint_path):
            logger.warning(
                "%s: Ignoring %s. A team resumes from its own checkpoint.",
                option("TeamStrategy"),
                checkpoint_path,
            )
            checkpoint_path = None
        type(connector).resume_start(connector, checkpoint_path, *args, **kwargs)

    connector.resume_start = resume_start


def provide_checkpoint(trainer: Any, options: TeamOptions) -> None:
    """Give a job that can be requeued a checkpoint if it has none. That is saved only when it exits."""
    is_requeued = getattr(trainer._accelerator_connector.cluster_environment, "auto_requeue", False)
    if "checkpoint" in options.values or not is_requeued or "://" in trainer.default_root_dir:
        return
    root = Path(trainer.default_root_dir).absolute()
    if name := next_slurm_name(team_name(options.values.get("job")), root):
        options.values["checkpoint"] = Checkpoint(root / f"_team-{name}", seconds=_NEVER_S)
