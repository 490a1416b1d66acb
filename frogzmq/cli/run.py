"""``frogzmq run``: checks how its options are combined, and launches the job here or on workers."""

from __future__ import annotations

import gc
from typing import Annotated, Any

import typer

from frogzmq.cli import run_options, torchrun_options
from frogzmq.cli.option_groups import GroupedCommand, given_options, with_option_groups
from frogzmq.cli.options import read_duration, read_gpu_memory
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import as_range
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.commands import print_note, report_unknown_variables
from frogzmq.integrations.programs.hooks import Hooks

_FOR_THE_SCRIPT = "If the option is meant for the script, put it after the script's name."


class RunCommand(GroupedCommand):
    """Also accepts torchrun's options."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        params = [param for param in self.params if not getattr(param, "is_flag", False)]
        foreign, args = torchrun_options.extract(args, [flag for param in params for flag in param.opts])
        args = super().parse_args(ctx, args)
        ctx.obj = torchrun_options.apply(foreign, ctx.params)
        return args


@with_option_groups
def run(
    ctx: typer.Context,
    script: Annotated[
        str,
        typer.Argument(
            metavar="SCRIPT",
            help="The Python script or installed command that each rank runs, or a module with -m.",
        ),
    ],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="ARGS", help="Arguments for the script. Everything after SCRIPT is passed to it."
        ),
    ] = None,
    *,
    job: run_options.JobOptions,
    workers: run_options.WorkerOptions,
    program: run_options.ProgramOptions,
    recovery: run_options.RecoveryOptions,
    team: run_options.TeamOptions,
    queue: run_options.QueueOptions,
) -> None:
    """Run a training script on one or more machines, like torchrun but without a master address.

    \b
    Start two ranks on this machine:
      frogzmq run --nproc-per-node 2 train.py

    \b
    Train on all workers, and bring the directory 'out' back:
      frogzmq run --on all --output out train.py

    \b
    Run an unedited Trainer or Lightning program as a fault-tolerant team:
      frogzmq run --on all --team --output out trl sft --config sft.yaml

    Without --on, run the same command on every machine, in any order. The machines must be paired first: see
    'frogzmq invite'. Each line of output is prefixed with its rank.

    With a fixed --nnodes, the job starts when all machines have joined, and it is stopped on all machines if
    one rank fails. The exit code is 0 if every rank succeeded. With --nnodes MIN:MAX, the processes start
    immediately and exit independently, their output is prefixed with the local rank, and the exit code covers
    only this machine's processes.

    With --on, run the command on one machine only. It starts the job on the workers, shows their output, and
    exits with 0 if the job has finished. Ctrl-C stops the job, but a closed terminal does not.
    """
    report_unknown_variables()
    if not program.team:
        _refuse(ctx, team, "--team")
    hooks = _read_hooks(program, team, job.nnodes)
    choice = _read_choice(recovery, program)
    if program.team and job.nnodes is not None and ":" not in job.nnodes:
        count = as_range(job.nnodes, "--nnodes")[0]
        job = job._replace(nnodes=f"{count}:{count}")
    if not workers.on:
        for group in (workers, queue):
            _refuse(ctx, group, "--on, as in `frogzmq run --on all`")
        from frogzmq.cli.run_locally import run_locally

        raise typer.Exit(run_locally(script, arguments or [], job, hooks, choice, scope=ctx.obj))
    if job.node_rank >= 0:
        raise ConfigError("--node-rank cannot be combined with --on, which assigns the ranks by itself.")
    gc.set_threshold(100_000)  # the imports and the listings of files leave no cycles to collect
    from frogzmq.cli.jobs.launch import launch
    from frogzmq.fleet.remote.launcher.contents import CommandLine
    from frogzmq.fleet.remote.launcher.start.options import LaunchOptions

    output = _last_output(workers.output)
    line = CommandLine(script, arguments or (), job.module, workers.share or (), output, workers.env or ())
    options = LaunchOptions(
        on=",".join(workers.on),
        name=job.name,
        nnodes=job.nnodes,
        nproc=job.nproc_per_node or 0,
        timeout_s=job.timeout,
        detach=workers.detach,
        sync_output=workers.sync_output,
        hooks=hooks,
        choice=choice,
        max_restarts=recovery.max_restarts,
        queue=queue.queue,
        sweep=queue.sweep,
        rerun=queue.rerun,
        retries=queue.retries,
        gpus=queue.gpus or 0,
        gpu_memory_bytes=None if queue.gpu_memory is None else read_gpu_memory(queue.gpu_memory),
        time_limit_s=None if queue.time_limit is None else read_duration("--time-limit", queue.time_limit),
    )
    raise typer.Exit(launch(line, options))


def _refuse(ctx: typer.Context, group: Any, requirement: str) -> None:
    """Raise ``ConfigError`` if an option of ``group`` was given, because ``requirement`` was not."""
    given = given_options(group)
    for param in ctx.command.params:
        if param.name in given:
            flag = param.secondary_opts[0] if given[param.name] is False else param.opts[0]
            raise ConfigError(f"{flag} requires {requirement}. {_FOR_THE_SCRIPT}")


def _read_hooks(
    program: run_options.ProgramOptions, team: run_options.TeamOptions, nnodes: str | None
) -> Hooks | None:
    if program.team and program.as_backend:
        raise ConfigError("--team cannot be combined with --as-backend. Choose one of them.")
    if program.as_backend and ":" in (nnodes or ""):
        raise ConfigError(f"--as-backend needs a fixed number of machines, and not --nnodes {nnodes}.")
    if not program.team:
        return Hooks("backend") if program.as_backend else None
    fields = given_options(team)
    fields["follow"] = not fields.pop("no_follow", False)
    if team.checkpoint_interval is not None:
        fields["checkpoint_interval"] = read_duration("--checkpoint-interval", team.checkpoint_interval)
    if team.exchange == "diloco":
        fields.setdefault("sync_every", run_options.DEFAULT_SYNC_EVERY)
    elif team.sync_every is not None:
        raise ConfigError("--sync-every requires --exchange diloco.")
    return Hooks("team", **fields)


def _read_choice(recovery: run_options.RecoveryOptions, program: run_options.ProgramOptions) -> RunChoice:
    if recovery.new and recovery.resume:
        raise ConfigError("--new cannot be combined with --resume. Choose one of them.")
    if not (recovery.new or recovery.resume):
        return RunChoice.DEFAULT
    choice = RunChoice.NEW if recovery.new else RunChoice.RESUME
    if program.as_backend:
        raise ConfigError(
            f"--{choice} applies only to a team's checkpoint, which a program with --as-backend does not "
            f"have. {_FOR_THE_SCRIPT}"
        )
    return choice


def _last_output(outputs: list[str] | None) -> str | None:
    if outputs and len(set(outputs)) > 1:
        print_note(
            f"frogzmq run: warning: --output was given {len(outputs)} times, and only {outputs[-1]} is "
            "brought back. Let the script write all its results into one directory."
        )
    return outputs[-1] if outputs else None
