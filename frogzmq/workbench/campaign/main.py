"""``frogzmq campaign``: the commands."""

from __future__ import annotations

import json
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any

import typer

from frogzmq.commands import console, new_app
from frogzmq.config import environment
from frogzmq.errors import ConfigError
from frogzmq.files import check_folder, follow
from frogzmq.workbench.campaign.record import Record, go_on, read_record, versions
from frogzmq.workbench.campaign.systems import (
    MODES,
    ORDERS,
    TORCHFT,
    USUAL,
    VARIANTS,
    Settings,
    TrainingName,
    system,
)
from frogzmq.workbench.lab.emulator import build
from frogzmq.workbench.lab.lab import end_on_signals, refusal
from frogzmq.workbench.lab.layout import Layout, load_layout
from frogzmq.workbench.lab.main import LayoutName, congestion_of

app = new_app("The same training by Gloo and by frogzmq, in turns, over the lines of a lab (Linux, root).")
FAILED = 1
MOST_RANKS = 16
SYSTEMS = "gloo,auto,shard,faithful,auto:gloo"

TrainingOption = Annotated[str, typer.Option(help="digits: 0.2 MB of gradients; text: 44 MB.")]
Systems = Annotated[
    str,
    typer.Option(
        help=f"Who takes turns: gloo; modes of frogzmq ({', '.join(MODES)}), with an order if you like "
        f"({', '.join(ORDERS)}), such as auto:gloo, which adds as Gloo does; {', '.join(VARIANTS)}."
    ),
]
Repeats = Annotated[int, typer.Option(min=1, help="Turns of each.")]
PerHost = Annotated[str, typer.Option(metavar="NUMBERS", help="Such as 1 or 1,2.")]
Views = Annotated[str, typer.Option(help="DDP's gradient_as_bucket_view: on, off, or on,off.")]
Steps = Annotated[int, typer.Option(min=0, help="Of each run. 0: what is usual for the training.")]
ControlOption = Annotated[str, typer.Option(help="Congestion control: bbr or cubic. Default: the layout's.")]
Declare = Annotated[bool, typer.Option("--declare", help="Tell peers the rates of their lines.")]
Timeout = Annotated[
    float, typer.Option(min=0, metavar="SECONDS", help="Of each run. 0: by what the lines take.")
]
RecordFile = Annotated[
    Path | None, typer.Option(metavar="FILE", help="The record; one that is there is gone on with.")
]
AsJson = Annotated[bool, typer.Option("--json", help="Print the figures as JSON.")]


@app.command()
def run(  # noqa: PLR0913  what can be chosen
    layout: LayoutName,
    *,
    training: TrainingOption = "digits",
    systems: Systems = SYSTEMS,
    repeats: Repeats = 3,
    ranks_per_host: PerHost = "1",
    bucket_view: Views = "on",
    steps: Steps = 0,
    batch: Annotated[int, typer.Option(min=0, help="Rows per rank and step. 0: what is usual.")] = 0,
    lr: Annotated[float, typer.Option(min=0, max=100, help="Of SGD with momentum. 0: what is usual.")] = 0.0,
    every: Annotated[int, typer.Option(min=4, help="Inner steps of a round of DiLoCo.")] = 30,
    pace: Annotated[
        float,
        typer.Option(
            min=0, max=3600, metavar="SECONDS", help="A step computes so long at least, asleep for the rest."
        ),
    ] = 0.0,
    cc: ControlOption = "",
    declare: Declare = False,
    timeout: Timeout = 0.0,
    out: RecordFile = None,
    as_json: AsJson = False,
) -> None:
    """Run a campaign, as in: frogzmq campaign run homes

    Its record is complete after each run: Ctrl-C loses the run under way and no other, and the same command
    goes on. Ends with code 1 where runs failed.
    """
    read = load_layout(layout)
    name = _training(training)
    usual = USUAL[name]
    settings = Settings(
        layout=Path(layout).stem,
        training=name,
        congestion=congestion_of(cc, read),
        steps=steps or usual.steps,
        batch=batch or usual.batch,
        lr=lr or usual.lr,
        every=every,
        systems=[system(word).name for word in _words(systems)],
        ranks_per_host=_numbers(ranks_per_host),
        bucket_view=_switches(bucket_view),
        repeats=repeats,
        declare=declare,
        pace=pace,
    )
    _check_systems(settings)
    refused = refusal()
    if refused:
        raise ConfigError(f"a campaign needs a lab, and none can be made here: {refused}")
    path = follow(out or f"{settings.layout}-{name}-{settings.congestion}.json", environment(), "--out")
    check_folder(path, "--out")
    record = go_on(path, new_record(settings, read))
    _play(record, path, timeout)
    _show([record], as_json)
    raise typer.Exit(FAILED if any(run.error for run in record.runs) else 0)


@app.command()
def report(
    records: Annotated[list[Path], typer.Argument(metavar="RECORD", help="What campaigns wrote.")],
    out: Annotated[Path, typer.Option(metavar="DIR", help="Where report.md and its pictures go.")] = Path(
        "campaign-report"
    ),
    plots: Annotated[bool, typer.Option("--plots/--no-plots", help="Pictures need matplotlib.")] = True,
    as_json: AsJson = False,
) -> None:
    """Make a report of records: Markdown with tables and pictures."""
    env = environment()
    read = [read_record(follow(path, env)) for path in records]
    if as_json:
        _show(read, as_json)
        return
    from frogzmq.workbench.campaign.report import write_report

    print(write_report(read, follow(out, env, "--out"), plots=plots))


def _check_systems(settings: Settings) -> None:
    if "every_k" in settings.systems and settings.steps % settings.k:
        raise ConfigError(
            f"--steps: {settings.steps} is not allowed; every_k needs a multiple of {settings.k}"
        )
    if TORCHFT in settings.systems and find_spec(TORCHFT) is None:
        raise ConfigError(
            "--systems: torchft is not installed: "
            "pip install torchft==0.2.0 opentelemetry-exporter-otlp-proto-http==1.39.0"
        )


def _training(name: str) -> TrainingName:
    for known in USUAL:
        if name.lower() == known:
            return known
    raise ConfigError(f"--training: {name!r} is not known; allowed: {', '.join(USUAL)}")


def _numbers(text: str) -> list[int]:
    numbers = [int(word) if word.isdecimal() else 0 for word in _words(text)]
    if not all(1 <= number <= MOST_RANKS for number in numbers):
        raise ConfigError(f"--ranks-per-host: {text!r} is not allowed; write 1 to {MOST_RANKS}, such as 1,2")
    return numbers


def _switches(text: str) -> list[bool]:
    known = {"on": True, "off": False}
    if not set(_words(text)) <= set(known):
        raise ConfigError(f"--bucket-view: {text!r} is not allowed; write on, off or on,off")
    return [known[word] for word in _words(text)]


def _words(text: str) -> list[str]:
    return list(dict.fromkeys(word.strip() for word in text.lower().split(",")))


def new_record(settings: Settings, layout: Layout) -> Record:
    """A record without runs."""
    found = versions()
    from frogzmq.workbench.campaign.trainings import size_of

    parameters, nbytes = size_of(settings.training)
    return Record(
        settings=settings,
        layout=Layout.model_validate(layout.written()),
        versions=found,
        parameters=parameters,
        gradient_bytes=nbytes,
        floor_s=max(layout.floor_s(nbytes), layout.together_s(nbytes)),
    )


def _play(record: Record, path: Path, timeout_s: float) -> None:
    from frogzmq.workbench.campaign.play import patience_s, play

    end_on_signals()
    build()  # here, so that a missing compiler is no failed run
    record.write(path)
    try:
        play(record, path, timeout_s or patience_s(record), _say)
    except KeyboardInterrupt:
        done = len(record.runs)
        left = len(record.waiting())
        _say(f"interrupted; {path} has {done} of {done + left} runs, and the same command goes on with it")
        raise
    _say(f"{path} has all runs; `frogzmq campaign report {path}` makes a report of it")


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _show(records: list[Record], as_json: bool) -> None:
    """The figures on stdout."""
    from frogzmq.workbench.campaign.figures import cells

    if as_json:
        told: list[dict[str, Any]] = [
            {"settings": record.settings.model_dump(), "cells": [cell.model_dump() for cell in cells(record)]}
            for record in records
        ]
        print(json.dumps(told, indent=1))
        return
    from rich import box
    from rich.table import Table

    from frogzmq.workbench.campaign.report import tables

    for title, (head, *body) in tables(records):
        table = Table(*head, title=title, title_justify="left", box=box.SIMPLE_HEAD)
        for line in body:
            table.add_row(*line)
        console().print(table)
