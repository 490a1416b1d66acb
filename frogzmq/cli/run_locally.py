"""``frogzmq run`` without ``--on``: starts this machine's part of a job."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import NamedTuple

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.jobs import SCRIPT_NAME_CHARS, fit_name
from frogzmq.fabric.client.script import digest_words
from frogzmq.fabric.config import as_range
from frogzmq.fabric.wire.limits import TEAM_MEMBERS
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.local import launcher, scripts
from frogzmq.fleet.remote.unused_gpus import hide_unusable_gpus
from frogzmq.integrations.programs.hooks import Hooks

DIGEST_CHARS = 6


class LocalRun(NamedTuple):
    """The arguments and options, as the user typed them."""

    script: str
    arguments: list[str]
    module: bool
    job: str
    nnodes: str | None
    nproc: int
    node_rank: int
    timeout_s: float
    choice: RunChoice = RunChoice.DEFAULT
    scope: str = ""  #: Separates jobs of one script, as torchrun's master address does.


def run_locally(run: LocalRun, hooks: Hooks | None, runtime: Path | None) -> int:
    """Run the job, and return the command's exit code."""
    if run.module:
        command = [sys.executable, "-m", run.script, *run.arguments]
    else:
        scripts.require_python_script(Path(run.script), run.script)
        command = [sys.executable, run.script, *run.arguments]
    name, nnodes = fit_name(Path(run.script).name, SCRIPT_NAME_CHARS), "1"
    words = [run.scope] if run.scope else []
    if hooks is not None and hooks.mode == "team":
        nnodes = f"1:{TEAM_MEMBERS}"
        words += [*run.arguments, *hooks.batch_flags]
        if hooks.seed:
            words.append(f"--seed={hooks.seed}")
    if words:  # all experiments with a program would otherwise join one job
        name = f"{name}-{digest_words(words)[:DIGEST_CHARS]}"
    if run.nnodes is not None:
        nnodes = run.nnodes
    min_nodes, max_nodes = as_range(nnodes, "--nnodes")
    is_elastic = ":" in nnodes
    if is_elastic and run.node_rank >= 0:
        raise ConfigError(
            f"--node-rank cannot be combined with --nnodes {nnodes}, because a Team has no fixed ranks."
        )
    spec = launcher.LaunchSpec(
        command,
        fit_name(run.job or name),
        min_nodes,
        run.nproc,
        run.node_rank,
        run.timeout_s,
        max_nodes if is_elastic else None,
        hooks=hooks.encode() if hooks else "",
        choice=run.choice,
        chosen_name=run.job,
    )
    hide_unusable_gpus()
    return launcher.launch(spec, runtime)
