"""``frogzmq run`` without ``--on``: starts this machine's part of a job."""

from __future__ import annotations

import sys
from pathlib import Path

from frogzmq.cli.run_options import JobOptions
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.jobs import SCRIPT_NAME_CHARS, fit_name
from frogzmq.fabric.client.script import digest_words
from frogzmq.fabric.config import as_range
from frogzmq.fabric.wire.limits import TEAM_MEMBERS
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.local import launcher, scripts
from frogzmq.fleet.local.spec import LaunchSpec
from frogzmq.fleet.remote.unused_gpus import hide_unusable_gpus
from frogzmq.integrations.programs.hooks import Hooks

DIGEST_CHARS = 6


def run_locally(
    script: str, arguments: list[str], job: JobOptions, hooks: Hooks | None, choice: RunChoice, *, scope: str
) -> int:
    """Run the job, and return the command's exit code.

    ``scope`` separates jobs of one script, as torchrun's master address does.
    """
    if job.module:
        command = [sys.executable, "-m", script, *arguments]
    else:
        scripts.require_python_script(Path(script), script)
        command = [sys.executable, script, *arguments]
    name, nnodes = fit_name(Path(script).name, SCRIPT_NAME_CHARS), "1"
    words = [scope] if scope else []
    if hooks is not None and hooks.mode == "team":
        nnodes = f"1:{TEAM_MEMBERS}"
        words += [*arguments, *hooks.batch_flags]
        if hooks.seed:
            words.append(f"--seed={hooks.seed}")
    if words:  # all experiments with a program would otherwise join one job
        name = f"{name}-{digest_words(words)[:DIGEST_CHARS]}"
    if job.nnodes is not None:
        nnodes = job.nnodes
    min_nodes, max_nodes = as_range(nnodes, "--nnodes")
    is_elastic = ":" in nnodes
    if is_elastic and job.node_rank >= 0:
        raise ConfigError(
            f"--node-rank cannot be combined with --nnodes {nnodes}, because a Team has no fixed ranks."
        )
    spec = LaunchSpec(
        command,
        fit_name(job.name or name),
        min_nodes,
        job.nproc_per_node or 1,
        job.node_rank,
        job.timeout,
        max_nodes if is_elastic else None,
        hooks=hooks.encode() if hooks else "",
        choice=choice,
        chosen_name=job.name,
    )
    hide_unusable_gpus()
    return launcher.launch(spec)
