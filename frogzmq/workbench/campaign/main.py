"""The ``frogzmq campaign`` commands.

A campaign trains the same model repeatedly over emulated links, to compare *systems* (methods of exchanging
gradients). Its settings and results are saved in a JSON file, the *record*.
"""

from __future__ import annotations

import json
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer
from rich.markdown import Markdown

from frogzmq.base.files import check_parent_dir, expand_path
from frogzmq.base.platform.shell import quote_operand
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import environment
from frogzmq.fleet.commands import console, new_app, print_note
from frogzmq.workbench.campaign.figures import cells
from frogzmq.workbench.campaign.record import Record, read_record, resume_record, versions
from frogzmq.workbench.campaign.report import markdown, write_report
from frogzmq.workbench.campaign.runner import default_timeout_s, run_campaign
from frogzmq.workbench.campaign.systems import (
    MODES,
    ORDERS,
    TORCHFT,
    VARIANTS,
    WORKLOAD_DEFAULTS,
    Settings,
    WorkloadName,
    parse_system,
)
from frogzmq.workbench.lab.emulator import build
from frogzmq.workbench.lab.lab import unavailable_reason
from frogzmq.workbench.lab.layout import Layout, load_layout
from frogzmq.workbench.lab.main import CongestionOption, DeclareOption, LayoutArgument
from frogzmq.workbench.processes import interrupt_on_signals

app = new_app(
    "Compare Gloo and frogzmq by running the same training workload with each over emulated links. "
    "Running a campaign requires Linux and root."
)
EXIT_RUNS_FAILED = 1
MAX_RANKS_PER_HOST = 16
DEFAULT_SYSTEMS = "gloo,auto,shard,faithful,auto:gloo"

TrainingOption = Annotated[
    WorkloadName,
    typer.Option(
        case_sensitive=False, help="A step has 0.2 MB of gradients with digits, and 44 MB with text."
    ),
]
SystemsOption = Annotated[
    str,
    typer.Option(
        help=f"Comma-separated systems to compare. Each is gloo, a frogzmq mode ({', '.join(MODES)}), or a "
        f"variant that changes the training algorithm ({', '.join(VARIANTS)}). A mode can be followed by a "
        f"reduction order ({', '.join(ORDERS)}). For example, auto:gloo sums in the same order as Gloo."
    ),
]
RepeatsOption = Annotated[int, typer.Option(min=1, help="Number of runs per system and configuration.")]
RanksPerHostOption = Annotated[
    str, typer.Option(metavar="NUMBERS", help="Comma-separated numbers of ranks per machine, such as 1,2.")
]
BucketViewOption = Annotated[
    str, typer.Option(help="DDP's gradient_as_bucket_view: on, off, or on,off to run both.")
]
StepsOption = Annotated[
    int, typer.Option(min=0, help="Training steps per run. 0 uses the workload's default.")
]
TimeoutOption = Annotated[
    float,
    typer.Option(min=0, metavar="SECONDS", help="Timeout per run. 0 derives it from the layout's bandwidth."),
]
RecordFileOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="The JSON record to write. If it exists, the campaign resumes from it. "
        "Defaults to LAYOUT-TRAINING-CC.json.",
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print the results as JSON.")]


@app.command()
def run(  # noqa: PLR0913  There is one parameter per command-line option.
    layout: LayoutArgument,
    *,
    training: TrainingOption = "digits",
    systems: SystemsOption = DEFAULT_SYSTEMS,
    repeats: RepeatsOption = 3,
    ranks_per_host: RanksPerHostOption = "1",
    bucket_view: BucketViewOption = "on",
    steps: StepsOption = 0,
    batch: Annotated[
        int, typer.Option(min=0, help="Batch size per rank. 0 uses the workload's default.")
    ] = 0,
    lr: Annotated[
        float,
        typer.Option(
            min=0, max=100, help="Learning rate of SGD with momentum. 0 uses the workload's default."
        ),
    ] = 0.0,
    every: Annotated[
        int, typer.Option(min=4, help="Inner steps per outer step for the DiLoCo variants.")
    ] = 30,
    pace: Annotated[
        float,
        typer.Option(
            min=0,
            max=3600,
            metavar="SECONDS",
            help="Minimum duration of a step. A faster step sleeps for the remainder, "
            "to emulate computation on a GPU.",
        ),
    ] = 0.0,
    cc: CongestionOption = None,
    declare: DeclareOption = False,
    timeout: TimeoutOption = 0.0,
    out: RecordFileOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run a campaign and save its results in a JSON record.

    The record is saved after every run, so Ctrl-C loses only the run in progress. Repeat the command to
    resume. Exits with code 1 if any run failed.

    Example: frogzmq campaign run homes
    """
    loaded_layout = load_layout(layout)
    defaults = WORKLOAD_DEFAULTS[training]
    settings = Settings(
        layout=Path(layout).stem,
        training=training,
        congestion=cc or loaded_layout.congestion,
        steps=steps or defaults.steps,
        batch=batch or defaults.batch,
        lr=lr or defaults.lr,
        every=every,
        systems=[parse_system(system_name).name for system_name in _split_list(systems)],
        ranks_per_host=_parse_ranks_per_host(ranks_per_host),
        bucket_view=_parse_bucket_view(bucket_view),
        repeats=repeats,
        declare=declare,
        pace=pace,
    )
    _check_systems(settings)
    reason = unavailable_reason()
    if reason:
        raise ConfigError(f"A campaign needs a lab, which cannot be created on this machine: {reason}.")
    path = expand_path(
        out or f"{settings.layout}-{training}-{settings.congestion}.json", environment(), "--out"
    )
    check_parent_dir(path, "--out")
    record = resume_record(path, new_record(settings, loaded_layout))
    _execute(record, path, timeout)
    if as_json:
        _print_json([record])
    else:
        text = markdown([record], plot_files=[[]])
        console().print(Markdown(text) if sys.stdout.isatty() else text)
    raise typer.Exit(EXIT_RUNS_FAILED if any(run.error for run in record.runs) else 0)


@app.command()
def report(
    records: Annotated[
        list[Path], typer.Argument(metavar="RECORD", help="Records written by 'frogzmq campaign run'.")
    ],
    out: Annotated[Path, typer.Option(metavar="DIR", help="Directory for report.md and its plots.")] = Path(
        "campaign-report"
    ),
    plots: Annotated[
        bool, typer.Option("--plots/--no-plots", help="Whether to include plots, which need matplotlib.")
    ] = True,
    as_json: JsonOption = False,
) -> None:
    """Generate a Markdown report with tables and plots from campaign records."""
    env = environment()
    loaded_records = [read_record(expand_path(path, env)) for path in records]
    if as_json:
        _print_json(loaded_records)
        return
    print(write_report(loaded_records, expand_path(out, env, "--out"), plots=plots))


def _check_systems(settings: Settings) -> None:
    if "every_k" in settings.systems and settings.steps % settings.k:
        raise ConfigError(
            f"Invalid value {settings.steps} for --steps. every_k needs a multiple of {settings.k}."
        )
    if TORCHFT in settings.systems and find_spec(TORCHFT) is None:
        raise ConfigError(
            "--systems includes torchft, which is not installed. Install it with: "
            "pip install torchft==0.2.0 opentelemetry-exporter-otlp-proto-http==1.39.0"
        )


def _parse_ranks_per_host(text: str) -> list[int]:
    numbers = [int(item) if item.isdecimal() else 0 for item in _split_list(text)]
    if not all(1 <= number <= MAX_RANKS_PER_HOST for number in numbers):
        raise ConfigError(
            f"Invalid value {text!r} for --ranks-per-host. Use numbers from 1 to {MAX_RANKS_PER_HOST}, such "
            "as 1,2."
        )
    return numbers


def _parse_bucket_view(text: str) -> list[bool]:
    known = {"on": True, "off": False}
    if not set(_split_list(text)) <= set(known):
        raise ConfigError(f"Invalid value {text!r} for --bucket-view. Use on, off or on,off.")
    return [known[item] for item in _split_list(text)]


def _split_list(text: str) -> list[str]:
    """Split a comma-separated list into lowercase items, without duplicates."""
    return list(dict.fromkeys(item.strip() for item in text.lower().split(",")))


def new_record(settings: Settings, layout: Layout) -> Record:
    """Create a record that has no runs yet."""
    current_versions = versions()
    from frogzmq.workbench.campaign.workloads import model_size

    parameters, nbytes = model_size(settings.training)
    return Record(
        settings=settings,
        layout=Layout.model_validate(layout.to_file_data()),
        versions=current_versions,
        parameters=parameters,
        gradient_bytes=nbytes,
        floor_s=layout.lower_bound_s(nbytes),
    )


def _execute(record: Record, path: Path, timeout_s: float) -> None:
    interrupt_on_signals()
    build()  # Build the emulator first, so that a missing compiler is not recorded as a failed run.
    record.write(path)
    try:
        run_campaign(record, path, timeout_s or default_timeout_s(record), print_note)
    except KeyboardInterrupt:
        done = len(record.runs)
        remaining = len(record.pending_runs())
        print_note(
            f"Interrupted. {path} contains {done} of {done + remaining} runs. Repeat the command to resume."
        )
        raise
    print_note(
        f"All runs are saved in {path}. For a report: `frogzmq campaign report {quote_operand(str(path))}`"
    )


def _print_json(records: list[Record]) -> None:
    results = [
        {"settings": record.settings.model_dump(), "cells": [cell.model_dump() for cell in cells(record)]}
        for record in records
    ]
    print(json.dumps(results, indent=1))
