"""The tables of ``frogzmq jobs``."""

from __future__ import annotations

import math
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import TypeAlias

from frogzmq.base.platform.shell import shell_command
from frogzmq.base.text import format_bytes, format_duration
from frogzmq.cli.formatting import Row
from frogzmq.cli.jobs.ranking import Ranking, best_model, rank_lines
from frogzmq.cli.jobs.rows import job_row
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobState, Results, exit_text
from frogzmq.fabric.wire.metrics import EVALUATION_LOSSES
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Sweep, jobs_of
from frogzmq.fleet.remote.launcher.machines import Cause
from frogzmq.fleet.remote.names import quote_job

RECENT_LAUNCHES = 20  # Older ones are listed only while they are active or have unfetched results.
SHOWN_LINES = 50  # of all sweeps together, unless one is named. Lines that are running are always shown.
REASON_CHARS = 30  # A longer reason is printed below the table.
NOTE_CHARS = 300
OPTIONAL_COLUMNS = ("launched", "results")  # are left out of a table that is wider than the terminal
EMPTY = "-"
GAP = "  "

Columns: TypeAlias = Mapping[str, Callable[[Row], str]]


def note(text: str) -> None:
    print(printable(text), file=sys.stderr)


def print_jobs(launches: list[Job | Sweep], *, everything: bool) -> None:
    shown = [
        launch
        for position, launch in enumerate(launches)
        if everything or position < RECENT_LAUNCHES or launch.is_active or _has_unfetched(launch)
    ]
    rows: list[Row] = []
    summaries = []
    remaining_lines = SHOWN_LINES
    for launch in shown:
        jobs = jobs_of(launch)
        if isinstance(launch, Sweep):
            jobs = jobs if everything else _most_relevant(jobs, remaining_lines)
            remaining_lines -= len(jobs)
            summary = f"{launch}{best_line(launch, rank_lines(launch))}"
            if len(jobs) < len(launch.lines):
                summary += f" To list all its lines, run `frogzmq jobs {quote_job(launch.full_name)}`."
            summaries.append(summary)
        rows += map(job_row, jobs)
    notes = list(dict.fromkeys(filter(None, map(note_for, rows))))
    _print_table(job_columns(notes), rows, overflowing="arguments")
    lines = [*(f"Note {number}: {text}" for number, text in enumerate(notes, 1)), *summaries]
    if older := len(launches) - len(shown):
        noun = "launch" if older == 1 else "launches"
        lines.append(f"To list {older:,} older {noun} too, run `frogzmq jobs --all`.")
    if lines:
        print("", *map(printable, lines), sep="\n", flush=True)
    note_unfetched(launches)


def note_unfetched(launches: list[Job | Sweep]) -> None:
    if unfetched := next(filter(_has_unfetched, launches), None):
        command = f"frogzmq logs -f {quote_job(unfetched.full_name)}"
        note(f"The workers keep unfetched results. To fetch the newest, run `{command}`.")


def _has_unfetched(launch: Job | Sweep) -> bool:
    return any(job.results is Results.UNFETCHED for job in jobs_of(launch))


def _most_relevant(jobs: list[Job], count: int) -> list[Job]:
    """Choose the lines that run, then those that have a problem, and then those that wait."""
    ranks = {JobState.QUEUED: 1, JobState.FINISHED: 2, JobState.STOPPED: 2}
    ranked = sorted(jobs, key=lambda job: (not (job.statuses and job.is_active), ranks.get(job.state, 0)))
    chosen = {job.id for job in ranked[: max(count, 0)]}
    return [job for job in jobs if job.id in chosen or (job.statuses and job.is_active)]


def best_line(sweep: Sweep, ranking: Ranking) -> str:
    """Return a sentence that names the best finished line, after a space, if there are several to compare."""
    metric = ranking.metric
    finished = [
        (number, float(score[metric]))
        for number, score in ranking.scores.items()
        if metric in score and sweep.lines[number].label == JobState.FINISHED
    ]
    if len(finished) < 2 or not math.isfinite(finished[0][1]):
        return ""
    number, value = finished[0]
    extreme = "highest" if ranking.descending else "lowest"
    label = "eval loss" if metric in EVALUATION_LOSSES else metric
    models = {line: best_model(sweep.lines[line]) for line, _ in finished}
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


def _print_table(columns: Columns, rows: list[Row], overflowing: str = "") -> None:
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


def note_for(row: Row) -> str:
    """Return a long reason, or why a job has failed or was stopped."""
    if len(row["reason"]) > REASON_CHARS:
        return limits.clip(row["reason"], NOTE_CHARS)
    parts = dict.fromkeys(filter(None, [end_detail(row), row["error"]]))
    return " ".join(limits.clip(part, NOTE_CHARS) for part in parts)


def end_detail(row: Row) -> str:
    """Return why a worker has failed or stopped a job, unless that only repeats the exit code."""
    if row["state"] not in (JobState.FAILED, JobState.STOPPED):
        return ""
    ended = [machine for machine in row["machines"] if machine["state"] == row["state"]]
    details = [machine["detail"] for machine in ended if machine["detail"] != exit_text(machine["exit_code"])]
    return next(filter(None, details), "")


def job_columns(notes: list[str]) -> Columns:
    def machines(row: Row) -> str:
        implied = row["state"] if len(row["machines"]) == 1 else ""
        cells = [_machine_cell(machine, implied) for machine in row["machines"]]
        text = note_for(row)
        if text in notes:
            cells.append(f"see note {notes.index(text) + 1}")
        elif row["reason"] and not text:
            return str(row["reason"])
        return ", ".join(cells) or EMPTY

    def evaluation_loss(row: Row) -> str:
        metrics = row["metrics"] | (row["best"]["metrics"] if row["best"] else {})
        return format_metric(next((metrics[name] for name in EVALUATION_LOSSES if name in metrics), None))

    return {
        "job": lambda row: row["name"],
        "state": lambda row: row["state"],
        "attempt": lambda row: (
            f"{row['attempt']} of {row['retries'] + 1}" if (row["attempt"] or 0) > 1 else EMPTY
        ),
        "results": lambda row: EMPTY if row["results"] == Results.NONE else row["results"],
        "launched": lambda row: f"{format_duration(max(1.0, time.time() - row['created_at']))} ago",
        "owner": lambda row: row["launcher"],
        "duration": lambda row: format_duration(row["duration_s"]),
        "step": lambda row: EMPTY if row["step"] is None else str(row["step"]),
        "loss": lambda row: format_metric(row["loss"]),
        "eval loss": evaluation_loss,
        "machines": machines,
        "arguments": lambda row: shell_command(row["arguments"]) if row["arguments"] else EMPTY,
    }


def format_metric(value: float | str | None) -> str:
    return EMPTY if value is None else f"{float(value):#.4g}".rstrip(".")


def _machine_cell(machine: Row, implied_state: str) -> str:
    details = [machine["state"]] if machine["state"] != implied_state else []
    if machine["state"] == JobState.FAILED and machine["exit_code"]:
        details.append(f"exit code {machine['exit_code']}")
    return f"{machine['name']} ({', '.join(details)})" if details else str(machine["name"])


def print_workers(machines: list[Row], *, has_table: bool) -> None:
    rows = [row for row in machines if row["state"] != Cause.NO_WORKER.value]
    columns: Columns = {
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
