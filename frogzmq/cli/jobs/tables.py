"""The tables of ``frogzmq jobs``."""

from __future__ import annotations

import math
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import TypeVar

from frogzmq.base.platform.shell import shell_command
from frogzmq.base.text import format_bytes, format_duration
from frogzmq.cli.formatting import Row
from frogzmq.cli.runs.model import Run, RunGroup, Source, WorkerPart, runs_of
from frogzmq.cli.runs.ranking import Ranking, rank_lines
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobState, Results
from frogzmq.fabric.wire.metrics import EVALUATION_LOSSES
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.launcher.machines import Cause
from frogzmq.fleet.remote.names import quote_job

RECENT_LAUNCHES = 20  # Older ones are listed only while they are active or have unfetched results.
SHOWN_LINES = 50  # of all sweeps together, unless one is named. Lines that are running are always shown.
REASON_CHARS = 30  # A longer reason is printed below the table.
NOTE_CHARS = 300
OPTIONAL_COLUMNS = ("launched", "results")  # are left out of a table that is wider than the terminal
EMPTY = "-"
GAP = "  "

T = TypeVar("T")


def note(text: str) -> None:
    print(printable(text), file=sys.stderr)


def print_jobs(launches: list[Run | RunGroup], *, everything: bool) -> None:
    shown = [
        launch
        for position, launch in enumerate(launches)
        if everything or position < RECENT_LAUNCHES or launch.is_active or _has_unfetched(launch)
    ]
    rows: list[Run] = []
    summaries = []
    remaining_lines = SHOWN_LINES
    for launch in shown:
        runs = runs_of(launch)
        if isinstance(launch, RunGroup):
            runs = runs if everything else _most_relevant(runs, remaining_lines)
            remaining_lines -= len(runs)
            summary = f"{launch}{best_line(launch, rank_lines(launch))}"
            if len(runs) < len(launch.lines):
                summary += f" To list all its lines, run `frogzmq jobs {quote_job(launch.name)}`."
            summaries.append(summary)
        rows += runs
    notes = list(dict.fromkeys(filter(None, map(note_for, rows))))
    _print_table(job_columns(notes), rows, overflowing="arguments")
    lines = [*(f"Note {number}: {text}" for number, text in enumerate(notes, 1)), *summaries]
    if older := len(launches) - len(shown):
        noun = "launch" if older == 1 else "launches"
        lines.append(f"To list {older:,} older {noun} too, run `frogzmq jobs --all`.")
    if lines:
        print("", *map(printable, lines), sep="\n", flush=True)
    note_unfetched(launches)


def note_unfetched(launches: list[Run | RunGroup]) -> None:
    if unfetched := next(filter(_has_unfetched, launches), None):
        command = f"frogzmq logs -f {quote_job(unfetched.name)}"
        note(f"The workers keep unfetched results. To fetch the newest, run `{command}`.")


def _has_unfetched(launch: Run | RunGroup) -> bool:
    return any(run.results is Results.UNFETCHED for run in runs_of(launch))


def _most_relevant(runs: list[Run], count: int) -> list[Run]:
    """Choose the lines that run, then those that have a problem, and then those that wait."""
    ranks: dict[str, int] = {JobState.QUEUED: 1, JobState.FINISHED: 2, JobState.STOPPED: 2}
    running = {run.id for run in runs if run.is_active and run.state != JobState.QUEUED}
    ranked = sorted(runs, key=lambda run: (run.id not in running, ranks.get(run.state, 0)))
    chosen = running | {run.id for run in ranked[: max(count, 0)]}
    return [run for run in runs if run.id in chosen]


def best_line(sweep: RunGroup, ranking: Ranking) -> str:
    """Return a sentence that names the best finished line, after a space, if there are several to compare."""
    metric = ranking.metric
    finished = [
        (number, float(score[metric]))
        for number, score in ranking.scores.items()
        if metric in score and sweep.lines[number].state == JobState.FINISHED
    ]
    if len(finished) < 2 or not math.isfinite(finished[0][1]):
        return ""
    number, value = finished[0]
    extreme = "highest" if ranking.descending else "lowest"
    label = "eval loss" if metric in EVALUATION_LOSSES else metric
    models = {line: sweep.lines[line].best for line, _ in finished}
    best_steps = {line: best.step for line, best in models.items() if best and metric in best.metrics}
    if not best_steps:
        label = f"last {label}"
    text = f"line {number} has the {extreme} {label}: {format_metric(value)}"
    if number in best_steps:
        text += f", with its best model, from step {best_steps[number]}"
    if 0 < len(best_steps) < len(finished):
        text += ". For lines without a best model, the last value counts"
    return f" Of the finished lines, {text}."


def width_limit() -> float:
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else math.inf


def _print_table(columns: Mapping[str, Callable[[T], str]], rows: list[T], overflowing: str = "") -> None:
    """Leave out empty columns. On a narrow terminal, the last column, ``overflowing``, gets its own lines."""
    cells = {title: [title, *(printable(cell(row)) for row in rows)] for title, cell in columns.items()}
    cells = {title: column for title, column in cells.items() if set(column[1:]) - {EMPTY}}
    if not cells:
        return
    widths = {title: max(map(len, column)) for title, column in cells.items()}
    limit = width_limit()
    below = [EMPTY] * (len(rows) + 1)
    for title in (overflowing, *OPTIONAL_COLUMNS):
        if title in cells and sum(widths[name] + len(GAP) for name in cells) - len(GAP) > limit:
            removed = cells.pop(title)
            if title == overflowing:
                below[1:] = removed[1:]
    for index, extra in enumerate(below):
        print(GAP.join(column[index].ljust(widths[title]) for title, column in cells.items()).rstrip())
        if extra != EMPTY:
            print(f"    {extra}")
    sys.stdout.flush()


def note_for(run: Run) -> str:
    """Return a long reason, or why a run has failed or was stopped."""
    if 0 < len(run.reason) <= REASON_CHARS and run.source is Source.WORKERS:
        return ""
    parts = dict.fromkeys(filter(None, [run.detail, run.error]))
    return " ".join(limits.clip(part, NOTE_CHARS) for part in parts)


def job_columns(notes: list[str]) -> Mapping[str, Callable[[Run], str]]:
    def machines(run: Run) -> str:
        implied = run.state if len(run.machines) == 1 else ""
        cells = [_machine_cell(machine, implied) for machine in run.machines]
        if run.source is not Source.WORKERS:
            cells += run.members
        text = note_for(run)
        if text in notes:
            cells.append(f"see note {notes.index(text) + 1}")
        elif run.reason and not text:
            return run.reason
        return ", ".join(cells) or EMPTY

    def evaluation_loss(run: Run) -> str:
        scores = run.scores
        return format_metric(next((scores[name] for name in EVALUATION_LOSSES if name in scores), None))

    return {
        "job": lambda run: run.name,
        "state": lambda run: run.state,
        "attempt": lambda run: f"{run.attempt} of {run.retries + 1}" if (run.attempt or 0) > 1 else EMPTY,
        "results": lambda run: EMPTY if run.results is Results.NONE else run.results.value,
        "launched": lambda run: f"{format_duration(max(1.0, time.time() - run.created_at))} ago",
        "owner": lambda run: "(local)" if run.source is Source.LOCAL else run.launcher or EMPTY,
        "duration": lambda run: format_duration(run.duration_s),
        "step": lambda run: EMPTY if run.step is None else str(run.step),
        "loss": lambda run: format_metric(run.loss),
        "eval loss": evaluation_loss,
        "machines": machines,
        "arguments": lambda run: shell_command(run.arguments) if run.arguments else EMPTY,
    }


def format_metric(value: float | str | None) -> str:
    return EMPTY if value is None else f"{float(value):#.4g}".rstrip(".")


def _machine_cell(machine: WorkerPart, implied_state: str) -> str:
    details = [machine.state] if machine.state != implied_state else []
    if machine.state == JobState.FAILED and machine.exit_code:
        details.append(f"exit code {machine.exit_code}")
    return f"{machine.name} ({', '.join(details)})" if details else machine.name


def print_workers(machines: list[Row], *, has_table: bool) -> None:
    rows = [row for row in machines if row["state"] != Cause.NO_WORKER.value]
    columns: dict[str, Callable[[Row], str]] = {
        "worker": lambda row: row["name"],
        "state": _use,
        "devices": describe_devices,
        "RAM": lambda row: format_bytes(row["memory_bytes"]),
        "free disk": lambda row: format_bytes(row["free_disk_bytes"]),
        "version": lambda row: row["version"] or EMPTY,
    }
    if has_table:
        print()
        _print_table(columns, rows)
    for row in rows:
        if row["state"] != "available":
            note(f"{row['name']}: {row['detail']}")


def _use(row: Row) -> str:
    if row["state"] != "available":
        return str(row["state"])
    if row["is_set_aside"]:
        return "set aside"
    if row["jobs"] and not row["free_devices"]:
        return "busy"
    if row["free_devices"] < len(row["devices"] or ()):
        return f"{row['free_devices']} of {len(row['devices'])} GPUs free"
    return "free"


def describe_devices(row: Row) -> str:
    if row["devices"] is None:
        return "counting" if row["version"] else EMPTY
    kinds: Counter[str] = Counter()
    for device in row["devices"]:
        memory = f" ({format_bytes(device['memory_bytes'])})" if device["memory_bytes"] else ""
        kinds[device["name"] + memory] += 1
    return ", ".join(f"{count} x {kind}" if count > 1 else kind for kind, count in kinds.items()) or "CPU"
