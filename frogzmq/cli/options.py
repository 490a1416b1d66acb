"""Option declarations that several commands share, and those of ``frogzmq run --on``."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from frogzmq.errors import ConfigError
from frogzmq.fabric.config import as_bytes
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.commands import DEFAULT_MAX_RESTARTS

RuntimeDir = Annotated[
    Path | None,
    typer.Option(
        "--runtime-dir",
        metavar="DIR",
        help="Runtime directory of the peer to use. Default: FROGZMQ_RUNTIME_DIR if set, else the directory "
        "of this user's default peer.",
    ),
]
Workers = Annotated[
    list[str] | None,
    typer.Option(
        "--on",
        metavar="MACHINES",
        help="Ship the working directory to the workers on these machines, and run the script there: 'all', "
        "or names separated by commas. Can be repeated. See 'frogzmq worker'.",
    ),
]
Shares = Annotated[
    list[str] | None,
    typer.Option(
        "--share",
        metavar="PATH",
        help="With --on: also ship this file or directory, even if it is ignored, or with hf:NAME a Hugging "
        "Face model. The job's changes to it never reach your copy. Can be repeated.",
    ),
]
OutputDir = Annotated[
    list[str] | None,
    typer.Option(
        "--output",
        metavar="PATH",
        help="With --on: the directory or file in the working directory that the script writes. It is "
        "shipped if it exists, even if it is ignored, and brought back when the job ends. Other files that "
        "the job writes come back too, up to 1 GiB, except for code, shared data and hidden paths.",
    ),
]
Variables = Annotated[
    list[str] | None,
    typer.Option(
        "--env",
        metavar="NAME[=VALUE]",
        help="With --on: set this environment variable for the script. No others are sent. Can be repeated.",
    ),
]
MaxRestarts = Annotated[
    int | None,
    typer.Option(
        "--max-restarts",
        metavar="N",
        min=0,
        max=4096,
        help="With --on: how often a member of a Team that has crashed is restarted while the others are "
        f"still training. Default: {DEFAULT_MAX_RESTARTS}.",
    ),
]
Yes = Annotated[
    bool, typer.Option("--yes", "-y", help="Do not ask before acting on a job that another machine launched.")
]
Detach = Annotated[
    bool,
    typer.Option(
        "--detach", help="With --on: return once the workers have all files, and leave the job running."
    ),
]
SyncOutput = Annotated[
    bool | None,
    typer.Option(
        "--sync-output/--no-sync-output",
        show_default=False,
        help="With --on: give every machine the others' changes to --output at each barrier and each "
        "torch.distributed.checkpoint.save, as a shared disk would. This is the default for a job of a fixed "
        "size without a team. With --sync-output, the job fails if that is not possible.",
    ),
]
Queue = Annotated[
    bool,
    typer.Option(
        "--queue",
        help="With --on: wait until --nnodes of the workers are free, by default one. A worker stores the "
        "job meanwhile, so this machine can go offline.",
    ),
]
SweepFile = Annotated[
    str | None,
    typer.Option(
        "--sweep",
        metavar="FILE",
        help="With --on: queue one job for each line of arguments in this file. In the arguments, --output "
        "and --env, {n} stands for the line's number. If --output has no {n}, each line's comes back "
        "under its number, as runs/3 or model-3.pt.",
    ),
]
New = Annotated[
    bool,
    typer.Option("--new", help="Train a team from step 0, even if this command has an unfinished run."),
]
Resume = Annotated[
    bool,
    typer.Option(
        "--resume",
        help="Continue this command's unfinished run despite changes, or else the latest run.",
    ),
]
Rerun = Annotated[
    str | None,
    typer.Option(
        "--rerun",
        metavar="LINES",
        help="With --sweep: queue only these lines of the file's latest sweep again: failed, stopped, "
        "queued, unknown, line numbers or ranges such as 3-7, separated by commas.",
    ),
]
Gpus = Annotated[
    int | None,
    typer.Option(
        "--gpus",
        metavar="K",
        min=1,
        max=limits.DEVICES,
        help="With --on: use K of each worker's GPUs, so that other jobs can run beside this one. Default: "
        "the whole machine.",
    ),
]
GpuMemory = Annotated[
    str | None,
    typer.Option(
        "--gpu-memory",
        metavar="SIZE",
        help="With --on: use only GPUs that have this much free memory, such as 20GB. Default: for queued "
        "jobs and with --gpus, half of each GPU's memory.",
    ),
]
Retries = Annotated[
    int | None,
    typer.Option(
        "--retries",
        metavar="N",
        min=0,
        max=limits.RETRIES,
        help="With --queue or --sweep: run a job again up to N times if it fails, or if its worker reboots, "
        "pauses or is lost. A second worker then keeps a copy of the queue. Default: 0.",
    ),
]
TimeLimit = Annotated[
    str | None,
    typer.Option(
        "--time-limit",
        metavar="DURATION",
        help="With --on: stop a job once it has run for this long, such as 90min or 8h, as 'frogzmq stop' "
        "does.",
    ),
]

_SECONDS = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}
_DURATION_PART = re.compile(r"(\d{1,6}(?:\.\d+)?) *(min|[smhd]) *")
_MAX_DURATION_S = 1000 * _SECONDS["d"]


def read_duration(flag: str, text: str | None) -> float | None:
    """Return the seconds in a duration such as ``8h`` or ``1h 30m``, which is how ``jobs`` shows them."""
    if text is None:
        return None
    seconds = sum(float(count) * _SECONDS[unit] for count, unit in _DURATION_PART.findall(text.lower()))
    if _DURATION_PART.sub("", text.lower()).strip() or not 1 <= seconds <= _MAX_DURATION_S:
        raise ConfigError(
            f"{flag} {text}: Give a duration from 1s to 1000d with its unit, such as 90min or 1h30m."
        )
    return seconds


def read_gpu_memory(text: str | None) -> int | None:
    """Return the bytes in a size. A small number without a unit is refused, because it means gigabytes."""
    if text is None:
        return None
    with suppress(ValueError, OverflowError):
        size = as_bytes(text)
        if isinstance(size, int) and (size == 0 or 10**6 <= size < 1 << 50):
            return size
    raise ConfigError(
        f"--gpu-memory {text}: Give a size with its unit, such as 20GB or 512MiB, or 0 for any GPU."
    )


def read_choice(*, new: bool, resume: bool, as_backend: bool) -> RunChoice:
    if new and resume:
        raise ConfigError("--new cannot be combined with --resume. Choose one of them.")
    if not (new or resume):
        return RunChoice.DEFAULT
    choice = RunChoice.NEW if new else RunChoice.RESUME
    if as_backend:
        raise ConfigError(
            f"--{choice} applies only to a team's checkpoint, which a program with --as-backend does not "
            "have. If the option is meant for the script, put it after the script's name."
        )
    return choice
