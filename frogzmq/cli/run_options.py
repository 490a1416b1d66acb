"""The options of ``frogzmq run``, in groups. A group's docstring is its heading in ``--help``."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from typer import Option

from frogzmq.fabric.wire import limits
from frogzmq.fleet.commands import DEFAULT_MAX_RESTARTS

DEFAULT_SYNC_EVERY = 30
MAX_SEED = 2**32 - 1  # the limit of NumPy and of PYTHONHASHSEED


class JobOptions(NamedTuple):
    """Define the job."""

    nnodes: Annotated[
        str | None,
        Option(
            metavar="N",
            help="Number of machines in the job. For an elastic script that uses frogzmq.Team, give a range "
            "MIN:MAX, such as 2:8. Default: 1, or with --on all available machines, or with --queue one of "
            "them.",
        ),
    ] = None
    nproc_per_node: Annotated[
        int | None,
        Option(
            min=1,
            max=4096,
            help="Number of ranks to start on this machine, or with --on on each machine, or gpu, xpu, cpu "
            "or auto as for torchrun. Default: 1, or with --on one per accelerator.",
        ),
    ] = None
    module: Annotated[bool, Option("-m", "--module", help="Run SCRIPT as a module, like 'python -m'.")] = (
        False
    )
    name: Annotated[
        str,
        Option(
            "--job",
            help="Job name. Machines that use the same name join the same job. Default: the script's "
            "file name, and with --team also a digest of its arguments.",
        ),
    ] = ""
    node_rank: Annotated[
        int,
        Option(
            min=-1,
            max=4095,
            help="This machine's position in the job, which determines its ranks. With -1, a position is "
            "assigned automatically. Not allowed with --nnodes MIN:MAX or --on.",
        ),
    ] = -1
    timeout: Annotated[
        float,
        Option(
            min=1,
            help="Seconds to wait for all machines to join. Not used with --nnodes MIN:MAX, unless the job "
            "is queued. To limit how long a job runs, use --time-limit.",
        ),
    ] = 1800


class WorkerOptions(NamedTuple):
    """Launch on workers, with --on."""

    on: Annotated[
        list[str] | None,
        Option(
            metavar="MACHINES",
            help="Ship the working directory to the workers on these machines, and run the script there: "
            "'all', or names separated by commas. Can be repeated. See 'frogzmq worker'.",
        ),
    ] = None
    share: Annotated[
        list[str] | None,
        Option(
            metavar="PATH",
            help="Also ship this file or directory, even if it is ignored, or with hf:NAME a Hugging Face "
            "model. The job's changes to it never reach your copy. Can be repeated.",
        ),
    ] = None
    output: Annotated[
        list[str] | None,
        Option(
            metavar="PATH",
            help="The directory or file in the working directory that the script writes. It is shipped if it "
            "exists, even if it is ignored, and brought back when the job ends. Other files that the job "
            "writes come back too, up to 1 GiB, except for code, shared data and hidden paths.",
        ),
    ] = None
    sync_output: Annotated[
        bool | None,
        Option(
            show_default=False,
            help="Give every machine the others' changes to --output at each barrier and each "
            "torch.distributed.checkpoint.save, as a shared disk would. This is the default for a job of a "
            "fixed size without a team. With --sync-output, the job fails if that is not possible.",
        ),
    ] = None
    env: Annotated[
        list[str] | None,
        Option(
            metavar="NAME[=VALUE]",
            help="Set this environment variable for the script. No others are sent. Can be repeated.",
        ),
    ] = None
    detach: Annotated[
        bool, Option("--detach", help="Return once the workers have all files, and leave the job running.")
    ] = False


class ProgramOptions(NamedTuple):
    """Run an unedited program."""

    team: Annotated[
        bool,
        Option(
            "--team",
            help="Run a program that uses the Hugging Face Trainer or Lightning, such as trl, as a "
            "fault-tolerant team. The job is elastic. After a stop, the same command resumes it.",
        ),
    ] = False
    as_backend: Annotated[
        bool,
        Option(
            "--as-backend",
            help="Make every process group of a DDP or FSDP program a frogzmq group, whichever backend it "
            "names.",
        ),
    ] = False


class RecoveryOptions(NamedTuple):
    """Resume and recover."""

    resume: Annotated[
        bool,
        Option(
            "--resume", help="Continue this command's unfinished run despite changes, or else the latest run."
        ),
    ] = False
    new: Annotated[
        bool, Option("--new", help="Train a team from step 0, even if this command has an unfinished run.")
    ] = False
    max_restarts: Annotated[
        int | None,
        Option(
            metavar="N",
            min=0,
            max=4096,
            help="With --on: how often a member of a Team that has crashed is restarted while the others are "
            f"still training. Default: {DEFAULT_MAX_RESTARTS}.",
        ),
    ] = None


class TeamOptions(NamedTuple):
    """Choose how the program trains, with --team."""

    checkpoint: Annotated[
        str | None,
        Option(
            metavar="DIR",
            help="Keep the team's checkpoint in DIR/_team. Default: the directory of --output, else the "
            "program's output directory.",
        ),
    ] = None
    checkpoint_interval: Annotated[
        str | None,
        Option(
            metavar="DURATION",
            help="Save the team's checkpoint this often, such as 90s or 10min. Default: 60s, which grows to "
            "at most 30min if the state is large.",
        ),
    ] = None
    seed: Annotated[
        int | None,
        Option(
            metavar="N",
            min=0,
            max=MAX_SEED,
            help="The seed of random, NumPy, torch and PYTHONHASHSEED on every member, unless the program "
            "sets its own. Independent repeats need other seeds. Default: 0, or a sweep line's number.",
        ),
    ] = None
    exchange: Annotated[
        Literal["exact", "bf16", "int8", "fp4", "diloco"] | None,
        Option(
            help="Send exact gradients (the default), round them to bfloat16, quantize them to 8 or 4 bits, "
            "or use DiLoCo. All but the first change the result."
        ),
    ] = None
    sync_every: Annotated[
        int | None,
        Option(
            metavar="STEPS",
            min=1,
            help=f"With --exchange diloco: the steps between exchanges. Default: {DEFAULT_SYNC_EVERY}.",
        ),
    ] = None
    whole_batches: Annotated[
        bool | None,
        Option(
            "--whole-batches/--split-batches",
            show_default=False,
            help="Whether members get only whole per-device batches. Splitting them is exact only if the "
            "loss is a plain mean. Default: split them if that is known.",
        ),
    ] = None
    batches_per_step: Annotated[
        int | None,
        Option(
            metavar="N",
            min=1,
            help="Multiply a Lightning program's gradient accumulation by N, so that N times as many members "
            "can work. This enlarges the global batch. Default: 1.",
        ),
    ] = None
    broadcast_buffers: Annotated[
        bool,
        Option(
            "--broadcast-buffers",
            help="Allow buffers that change from a member's own samples, such as a codebook. As under DDP, "
            "all members get one member's values, which changes the result.",
        ),
    ] = False
    no_follow: Annotated[
        bool, Option("--no-follow", help="Let a member work even if it slows the team down.")
    ] = False
    alone: Annotated[
        Literal["continue", "wait"] | None,
        Option(help="What to do after losing half of the members. Default: continue."),
    ] = None


class QueueOptions(NamedTuple):
    """Queue jobs and share workers, with --on."""

    queue: Annotated[
        bool,
        Option(
            "--queue",
            help="Wait until --nnodes of the workers are free, by default one. A worker stores the job "
            "meanwhile, so this machine can go offline.",
        ),
    ] = False
    sweep: Annotated[
        str | None,
        Option(
            metavar="FILE",
            help="Queue one job for each line of arguments in this file. In the arguments, --output and "
            "--env, {n} stands for the line's number. If --output has no {n}, each line's comes back under "
            "its number, as runs/3 or model-3.pt.",
        ),
    ] = None
    rerun: Annotated[
        str | None,
        Option(
            metavar="LINES",
            help="With --sweep: queue only these lines of the file's latest sweep again: failed, stopped, "
            "queued, unknown, line numbers or ranges such as 3-7, separated by commas.",
        ),
    ] = None
    retries: Annotated[
        int,
        Option(
            metavar="N",
            min=0,
            max=limits.RETRIES,
            help="With --queue or --sweep: run a job again up to N times if it fails, or if its worker "
            "reboots, pauses or is lost. A second worker then keeps a copy of the queue.",
        ),
    ] = 0
    gpus: Annotated[
        int | None,
        Option(
            metavar="K",
            min=1,
            max=limits.DEVICES,
            help="Use K of each worker's GPUs, so that other jobs can run beside this one. Default: the "
            "whole machine.",
        ),
    ] = None
    gpu_memory: Annotated[
        str | None,
        Option(
            metavar="SIZE",
            help="Use only GPUs that have this much free memory, such as 20GB. Default: for queued jobs and "
            "with --gpus, half of each GPU's memory.",
        ),
    ] = None
    time_limit: Annotated[
        str | None,
        Option(
            metavar="DURATION",
            help="Stop a job once it has run for this long, such as 90min or 8h, as 'frogzmq stop' does.",
        ),
    ] = None
