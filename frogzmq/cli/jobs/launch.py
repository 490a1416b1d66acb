"""``frogzmq run --on``: checks the options, and shows the launch."""

from __future__ import annotations

import math
import sys
from pathlib import PurePath

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.jobs import SCRIPT_NAME_CHARS
from frogzmq.fabric.config import as_range
from frogzmq.fleet.commands import print_note
from frogzmq.fleet.remote.launcher.contents import CommandLine
from frogzmq.fleet.remote.launcher.listing import launch_name
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions
from frogzmq.fleet.remote.launcher.start.preparation import launch_jobs
from frogzmq.fleet.remote.launcher.sweeps import NUMBER
from frogzmq.integrations.programs.hooks import Hooks

EXIT_BROKEN_PIPE = 141  # as if by SIGPIPE, because the job's outcome is unknown


def launch(command: CommandLine, options: LaunchOptions) -> int:
    """Start the job, follow it unless it is detached, and return the command's exit code."""
    if options.name != launch_name(options.name):
        raise ConfigError(f"--job: With --on, use at most {SCRIPT_NAME_CHARS} printable ASCII characters.")
    if not math.isfinite(options.timeout_s):
        raise ConfigError("--timeout: With --on, give a finite number of seconds.")
    if options.rerun is not None and options.sweep is None:
        raise ConfigError("--rerun requires --sweep. Repeat the command that launched the sweep, and add it.")
    if options.retries and not options.is_queued:
        raise ConfigError("--retries applies only to queued jobs. Add --queue or --sweep.")
    if options.queue and options.sweep is None and NUMBER in (command.output or ""):
        raise ConfigError(
            f"--output {command.output}: {NUMBER} stands for a line's number, so it needs --sweep FILE."
        )
    if options.nnodes is not None:
        as_range(options.nnodes, "--nnodes")
    _check_team_checkpoint(command, options.hooks)
    try:
        with JobDisplay("run", merges=options.sweep is None) as display:  # a sweep's lines are separate jobs
            return launch_jobs(command, options, display)
    except BrokenPipeError:
        sys.stdout = None  # prevents a failing flush at interpreter exit
        print_note("frogzmq run: The output was closed. The job continues; see `frogzmq jobs`.")
        return EXIT_BROKEN_PIPE


def _check_team_checkpoint(command: CommandLine, hooks: Hooks | None) -> None:
    """Check that a team can resume. Its checkpoint must be in the output, or outside the project."""
    if hooks is None or hooks.mode != "team":
        return
    if hooks.checkpoint and not (PurePath(hooks.checkpoint).root or hooks.checkpoint.startswith("~")):
        raise ConfigError(
            f"--checkpoint {hooks.checkpoint}: With --on, this must be an absolute path on the workers. "
            "Leave it out to keep the checkpoint in the directory of --output, which is brought back."
        )
    if not hooks.checkpoint and command.output is None:
        print_note(
            "frogzmq run: warning: Without --output DIR, the results and the checkpoint come back only up to "
            "1 GiB, and this command may not be able to resume."
        )
