"""Option declarations that several commands share, and those of ``frogzmq run --on``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from frogzmq.wire import limits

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
        "Face model. Can be repeated.",
    ),
]
OutputDir = Annotated[
    list[str] | None,
    typer.Option(
        "--output",
        metavar="DIR",
        help="With --on: a directory in the working directory that the script writes. It is shipped if it "
        "exists, and brought back when the job ends.",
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
DEFAULT_MAX_RESTARTS = 3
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
        "and "
        "--env, {n} stands for the line's number.",
    ),
]
Rerun = Annotated[
    str | None,
    typer.Option(
        "--rerun",
        metavar="LINES",
        help="With --sweep: queue only these lines of the file's latest sweep again: failed, stopped, "
        "unknown or line numbers, separated by commas.",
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
