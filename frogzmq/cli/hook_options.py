"""The options of ``frogzmq run`` for unedited programs: ``--team`` with its flags, and ``--as-backend``."""

from __future__ import annotations

import enum
from typing import Annotated, Any

import typer

from frogzmq.errors import ConfigError
from frogzmq.integrations.programs.hooks import Hooks

DEFAULT_SYNC_EVERY = 30
MAX_SEED = 2**32 - 1  # the limit of NumPy and of PYTHONHASHSEED


class ExchangeKind(str, enum.Enum):
    EXACT = "exact"
    BF16 = "bf16"
    INT8 = "int8"
    FP4 = "fp4"
    DILOCO = "diloco"


class AloneKind(str, enum.Enum):
    CONTINUE = "continue"
    WAIT = "wait"


Team = Annotated[
    bool,
    typer.Option(
        "--team",
        help="Run an unedited program that uses the Hugging Face Trainer or Lightning, such as trl, as a "
        "fault-tolerant team. The job is elastic. After a stop, the same command resumes it.",
    ),
]
AsBackend = Annotated[
    bool,
    typer.Option(
        "--as-backend",
        help="Make every process group of an unedited DDP or FSDP program a frogzmq group, whichever backend "
        "it names.",
    ),
]
CheckpointDir = Annotated[
    str | None,
    typer.Option(
        "--checkpoint",
        metavar="DIR",
        help="With --team: keep the team's checkpoint in DIR/_team. Default: the directory of --output, else "
        "the program's output directory.",
    ),
]
CheckpointInterval = Annotated[
    str | None,
    typer.Option(
        "--checkpoint-interval",
        metavar="DURATION",
        help="With --team: save the team's checkpoint this often, such as 90s or 10min. Default: 60s, which "
        "grows to at most 30min if the state is large.",
    ),
]
Seed = Annotated[
    int | None,
    typer.Option(
        "--seed",
        metavar="N",
        min=0,
        max=MAX_SEED,
        help="With --team: the seed of random, NumPy, torch and PYTHONHASHSEED on every member, unless the "
        "program sets its own. Independent repeats need other seeds. Default: 0, or a sweep line's number.",
    ),
]
BatchesPerStep = Annotated[
    int | None,
    typer.Option(
        "--batches-per-step",
        metavar="N",
        min=1,
        help="With --team: multiply a Lightning program's gradient accumulation by N, so that N times as "
        "many members can work. This enlarges the global batch. Default: 1.",
    ),
]
Exchange = Annotated[
    ExchangeKind | None,
    typer.Option(
        "--exchange",
        help="With --team: send exact gradients (the default), round them to bfloat16, quantize them to 8 "
        "or 4 bits, or use DiLoCo. All but the first change the result.",
    ),
]
SyncEvery = Annotated[
    int | None,
    typer.Option(
        "--sync-every",
        metavar="STEPS",
        min=1,
        help=f"With --exchange diloco: the steps between exchanges. Default: {DEFAULT_SYNC_EVERY}.",
    ),
]
WholeBatches = Annotated[
    bool | None,
    typer.Option(
        "--whole-batches/--split-batches",
        show_default=False,
        help="With --team: whether members get only whole per-device batches. Splitting them is exact only "
        "if the loss is a plain mean. Default: split them if that is known.",
    ),
]
Alone = Annotated[
    AloneKind | None,
    typer.Option(
        "--alone", help="With --team: what to do after losing half of the members. Default: continue."
    ),
]
NoFollow = Annotated[
    bool,
    typer.Option("--no-follow", help="With --team: let a member work even if it slows the team down."),
]
BroadcastBuffers = Annotated[
    bool,
    typer.Option(
        "--broadcast-buffers",
        help="With --team: allow buffers that change from a member's own samples, such as a codebook. As "
        "under DDP, all members get one member's values, which changes the result.",
    ),
]


def read_hooks(team: bool, as_backend: bool, nnodes: str | None, flags: dict[str, Any]) -> Hooks | None:
    """Check the options. ``flags`` has the fields of ``Hooks``, with None for those that were not set."""
    chosen = {name: value for name, value in flags.items() if value is not None}
    if team and as_backend:
        raise ConfigError("--team cannot be combined with --as-backend. Choose one of them.")
    if chosen and not team:
        name, value = next(iter(chosen.items()))
        negated = {"whole_batches": "split_batches", "follow": "no_follow"}
        flag = negated[name] if value is False else name
        raise ConfigError(
            f"--{flag.replace('_', '-')} requires --team. If the option is meant for the script, put it "
            "after the script's name."
        )
    if as_backend and ":" in (nnodes or ""):
        raise ConfigError(f"--as-backend needs a fixed number of machines, and not --nnodes {nnodes}.")
    if chosen.get("exchange") is ExchangeKind.DILOCO:
        chosen.setdefault("sync_every", DEFAULT_SYNC_EVERY)
    elif "sync_every" in chosen:
        raise ConfigError("--sync-every requires --exchange diloco.")
    if team:
        return Hooks("team", **chosen)
    return Hooks("backend") if as_backend else None
