"""Renders the cluster overview (``FabricState.overview``) as text, most important information first.

The functions here do no I/O. The layout fits 80 columns and uses more if they are available.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import groupby
from typing import TYPE_CHECKING, Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from frogzmq.base.text import format_bytes, format_duration, inflect, plural
from frogzmq.cli.formatting import Columns, Row, ranks_text, state_text
from frogzmq.cli.monitor.details import INTERNAL_ERRORS
from frogzmq.cli.monitor.fabric import describe_sites, machines_by_site
from frogzmq.cli.monitor.relevance import describe_departure, shown_metrics, shown_waits, unreported_runs
from frogzmq.fabric.wire.metrics import Departure
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.names import join_names

if TYPE_CHECKING:
    from frogzmq.cli.runs.model import Run

BARS = "▁▂▃▄▅▆"
MAX_OPS = 6
MAX_EVENTS = 20
MAX_DEPARTURES = 2
SORT_KEYS: dict[str, Callable[[Row], Any]] = {
    "name": lambda row: row["name"],
    "CPU": lambda row: -(row.get("cpu") or 0),
    "memory": lambda row: -row.get("memory_bytes", 0) / (row.get("memory_total_bytes") or 1),
    "sent": lambda row: -row.get("sent_bytes_per_s", 0),
    "received": lambda row: -row.get("received_bytes_per_s", 0),
    "RTT": lambda row: -(row.get("rtt_s") or 0),
}
EVENT_STYLES = {"lost": "red", "failed": "red", "slow": "yellow", "joined": "green"}
RUN_STYLES = {"failed": "red", "finished": "green"}


@dataclass
class ViewChoice:
    """The user's choice of sort column, job and machine.

    An empty ``job`` means all jobs. With an empty ``peer``, ``draw_details`` selects a machine.
    """

    sort: str = "name"
    job: str = ""
    peer: str = ""


def draw(overview: Row, choice: ViewChoice, width: int, runs: Sequence[Run] = ()) -> RenderableType:
    """Render the first screen for a terminal of ``width`` columns: jobs, members, machines, runs and events.

    If the user has selected a machine, its links and the operations that it has observed are included.
    """
    if not overview["machines"]:
        return Text("Waiting for the first report from this machine's peer.", "dim")
    jobs = _selected_jobs(overview, choice)
    machines = sorted(overview["machines"], key=SORT_KEYS[choice.sort])
    selected = next((row for row in machines if row["peer"] == choice.peer), None)
    blocks: list[RenderableType] = []
    for job in jobs:
        blocks += _job(job, shown_waits(job, overview), width)
    if jobs and jobs[0]["name"] == choice.job:
        machines = [row for row in machines if row["peer"] in jobs[0]["peers"]]
    else:
        blocks += draw_runs(unreported_runs(runs, overview), width)
    blocks = blocks or [Text("No job is running. Start one with `frogzmq run SCRIPT`.", "dim")]
    for job in jobs:
        if job["members"] and selected is None:
            members = [row for row in job["processes"] if row["member"]]
            members.sort(key=lambda row: (row["machine"], row["pid"]))
            blocks += [_title(f"Members of {job['name']}"), _table(MEMBER_COLUMNS, members)]
    blocks += [
        _title(f"Machines (sorted by {choice.sort}, rates in Mbit/s, * = this machine)"),
        *_machines(machines, width),
    ]
    if selected is not None:
        blocks += [_title(f"Links of {selected['name']}"), *_links(selected), draw_details(overview, choice)]
    elif ended := [run for run in runs if not run.is_active]:
        blocks += [_title("Recent runs"), *draw_runs(ended, width)]
    events = [event for event in overview["events"] if selected is None or event["peer"] == choice.peer]
    return Group(*blocks, _title("Events (latest first)"), *map(event_line, reversed(events[-MAX_EVENTS:])))


def draw_details(overview: Row, choice: ViewChoice) -> RenderableType:
    """Render the operations and processes of the jobs.

    Operations are shown as one machine observed them. If the user has not selected a machine, this is a
    machine that has observed any operations, preferably the local one.
    """
    jobs = _selected_jobs(overview, choice)
    if not jobs:
        return Group()
    ops = [op for op in overview["ops"] if any(op["job"] == job["name"] for job in jobs)]
    observers = {op["seen_by"] for op in ops}
    observer = max(
        overview["machines"],
        key=lambda row: (row["peer"] == choice.peer, row["peer"] in observers, row["here"]),
    )
    blocks: list[RenderableType] = [_title(f"Operations (ranks in order of arrival at {observer['name']})")]
    blocks += _ops([op for op in ops if op["seen_by"] == observer["peer"]])
    for job in jobs:
        blocks += [_title(f"Processes of {job['name']}"), _table(PROCESS_COLUMNS, job["processes"])]
    return Group(*blocks)


def _selected_jobs(overview: Row, choice: ViewChoice) -> list[Row]:
    return [job for job in overview["jobs"] if job["name"] == choice.job] or list(overview["jobs"])


def _title(text: str) -> Text:
    return Text(f"\n{text}", "bold cyan")


def _training(job: Row, width: int) -> Iterator[Text]:
    """Yield a job's progress, its latest metrics, and its checkpoint errors and warnings."""
    rate = job["steps_per_s"]
    size_text = plural(job["members"], "member") if job["members"] else plural(len(job["peers"]), "machine")
    step = f"step {job['steps']}" + (f"/{job['total_steps']}" if job["total_steps"] else "")
    epoch = [] if job["epoch"] is None else [f"epoch {job['epoch']}"]
    pace = f"{format_duration(1 / rate)} per step" if 0 < rate < 0.1 else f"{rate:.2f} steps/s"
    facts = [step, *epoch, pace] if job["steps"] or job["members"] else [f"{job['ops_done']} ops done"]
    facts += [size_text, f"{format_duration(job['elapsed_s'])} elapsed"]
    if job.get("speedup"):
        facts.insert(-1, f"at most {job['speedup']:.2f}× the fastest member alone")
    if all(row["state"] == "waiting" for row in job["processes"]):
        facts = [f"waiting for more machines ({size_text} so far)"]
    if job["left_s"]:
        facts.append(f"{format_duration(job['left_s'])} left")
    heading = Text.assemble((f"job {job['name']}", "bold"), f": {facts[0]}")
    yield from _wrap([heading, *map(Text, facts[1:])], width)
    for error in job["checkpoint_errors"]:
        yield Text.assemble("  ", ("CHECKPOINT FAILED", "bold reverse"), f" on {error}", style="red")
    metrics = shown_metrics(job)
    values = [Text.assemble(f"{name} ", (_metric_text(value), "bold")) for name, value in metrics.items()]
    if values:
        yield from _wrap([Text("  ") + values[0], *values[1:]], width)
    for departure in job["departures"][-MAX_DEPARTURES:]:
        yield Text(f"  {describe_departure(Departure.model_validate(departure))}", "yellow")
    for warning in job["warnings"]:
        yield Text(f"  {warning}", "yellow")


def draw_runs(runs: Sequence[Run], width: int) -> Iterator[Text]:
    """Yield a line for each run, and another if there is a reason for its state."""
    for run in runs:
        state = run.state + (f" (last known: {run.last_known_state})" if run.last_known_state else "")
        heading = Text.assemble(
            (printable(f"job {run.name}"), "bold"), ": ", (state, RUN_STYLES.get(state, ""))
        )
        facts = [] if run.step is None else [f"step {run.step}"]
        facts += [f"{name} {_metric_text(value)}" for name, value in sorted(run.scores.items())]
        if run.members:
            heading.append(printable(f" on {join_names(run.members)}"))
        yield from _wrap([heading, *(Text(printable(fact)) for fact in facts)], width)
        if explanation := " ".join(filter(None, [run.detail, run.error])):
            yield Text(f"  {printable(explanation)}", "dim")


def _metric_text(value: float | str) -> str:
    """Format a metric's value. One that is not finite is already a string."""
    return value if isinstance(value, str) else f"{value:.5g}"


def _wrap(items: list[Text], width: int) -> Iterator[Text]:
    """Join the items with dots, and continue on an indented line instead of splitting an item."""
    line = items[0]
    for item in items[1:]:
        if line.cell_len + len(" · ") + item.cell_len > width:
            yield line
            line = Text("  ") + item
        else:
            line = line + Text(" · ") + item
    yield line


def _job(job: Row, blockers: list[Row], width: int) -> Iterator[Text]:
    """Yield a job's summary, then its error and the ranks that block or delay it."""
    yield from _training(job, width)
    if job["error"]:
        yield Text(f"  {job['error']}", "red")
    for _, same_reason in groupby(blockers, key=lambda row: (row["group"], row["why"])):
        rows = list(same_reason)
        row, names = rows[0], ", ".join(dict.fromkeys(row["machine"] for row in rows))
        ranks = f"{inflect(len(rows), 'rank')} {ranks_text(row['rank'] for row in rows)}"
        style = "yellow" if row["absent"] else ""
        yield Text(f"  waiting {format_duration(row['for_s'])} for {ranks} on {names}: {row['why']}", style)
        yield Text(f"    blocking {_op_name(row['op'], row['what'])} on {', '.join(row['waiters'])}")
    slowest = max(job["processes"], key=lambda row: row["waited_for_s"])
    # An idle member of a team waits for all others, which does not make them slow.
    has_idle = any(row["member"] and row["speed"] and not row["share"] for row in job["processes"])
    if not (blockers or has_idle) and slowest["waited_for_s"] > 0.05 * slowest["grouped_s"]:
        straggler = f"rank {slowest['rank']} on {slowest['machine']}"
        delay = format_duration(slowest["waited_for_s"])
        yield Text(f"  slowest: {straggler} delayed the others by {delay} in total")


def _op_name(seq: int, what: str) -> str:
    """Name an operation. ``seq`` is 0 for a point-to-point receive, which has no sequence number."""
    return f"op {seq} {what}" if seq else what


def _machines(machines: list[Row], width: int) -> Iterator[RenderableType]:
    """Yield the table of machines, then a line for each machine that has a problem."""

    def if_responding(cell: Callable[[Row], str]) -> Callable[[Row], str]:
        return lambda row: cell(row) if row["answers"] else "-"

    has_gpus = any(row.get("gpus") for row in machines)
    # The machine names and the history share the width that the other columns (about 60 characters) leave.
    name_width = min(max((len(row["name"]) for row in machines), default=0) + 1, max(width - 66, 8))
    other_width = 66 if has_gpus else 60
    history_width = min(max(width - max(name_width, 7) - other_width, 0), 30)
    load_columns: dict[str, Callable[[Row], str]] = {
        "CPU": lambda row: "-" if row["cpu"] is None else f"{row['cpu']:.0%}",
        "mem": lambda row: f"{row['memory_bytes'] / max(row['memory_total_bytes'], 1):.0%}",
        "GPU": lambda row: f"{max(gpu['busy'] for gpu in row['gpus']):.0%}" if row["gpus"] else "-",
        "sent": lambda row: _mbit(row["sent_bytes_per_s"]),
        "received": lambda row: _mbit(row["received_bytes_per_s"]),
        "uplink": lambda row: _mbit(row["uplink"] / 8) if row["uplink"] else "-",
        "RTT": lambda row: format_duration(row["rtt_s"]),
        "history": lambda row: _sparkline([sent for sent, _ in row["history"][-history_width:]]),
    }
    shown = {"GPU": has_gpus, "history": history_width >= len("history")}
    columns: Columns = {
        "machine": lambda row: _shorten(row["name"], name_width - 1) + ("*" if row["here"] else ""),
        "state": state_text,
        **{title: if_responding(cell) for title, cell in load_columns.items() if shown.get(title, True)},
    }
    yield _table(columns, machines)
    sites = machines_by_site(machines)
    if len(sites) > 1:
        yield Text(f"Sites: {describe_sites(sites)}")
    if reused_bytes := sum(row.get("counters", {}).get("bytes_reused", 0) for row in machines):
        yield Text(f"Saved: {format_bytes(reused_bytes)} on all machines, which already had that data.")
    for row in machines:
        name, reason = row["name"], row["reason"]
        if reason:
            yield Text(reason if name in reason else f"{name}: {reason}", "yellow")
        if errors := row.get("counters", {}).get(INTERNAL_ERRORS):
            yield Text(f"{name}: {plural(errors, 'internal error')}. See its peer.log.", "red")


def _links(machine: Row) -> Iterator[RenderableType]:
    """Yield the table of a machine's links, then a line for each of its GPUs."""
    columns: Columns = {
        "machine": lambda row: row["name"],
        "state": state_text,
        # "way" is the route type. "called" means that the other machine opened the connection.
        "route": lambda row: "inbound" if row["way"] == "called" else row["way"],
        "sent": lambda row: _mbit(row["sent_bytes_per_s"]),
        "RTT": lambda row: format_duration(row["rtt_s"]),
    }
    yield _table(columns, machine["links"])
    for gpu in machine.get("gpus", ()):
        memory = f"{gpu['memory_bytes'] / 2**30:.1f} of {gpu['memory_total_bytes'] / 2**30:.0f} GiB"
        yield Text(f"{gpu['name']}: {gpu['busy']:.0%} busy, {memory}")


def _ops(ops: list[Row]) -> Iterator[Text]:
    for op in sorted(ops, key=lambda op: op["complete"])[:MAX_OPS]:
        state = "done" if op["complete"] else f"in flight for {format_duration(op['age_s'])}"
        missing = f", missing rank {ranks_text(op['missing'])}" if op["missing"] else ""
        yield Text.assemble(f"{_op_name(op['seq'], op['what'])}: {state}", (missing, "yellow"))
        arrivals = (
            f"{ranks_text(part['ranks'])} {part['machine']} +{format_duration(part['at_s'])}"
            for part in op["observed"]
        )
        yield Text(f"  {' > '.join(arrivals) or 'nothing yet'}", "dim")
    if not ops:
        yield Text("No operations to show. Those within one machine usually bypass the peer.", "dim")


MEMBER_COLUMNS: Columns = {
    "machine": lambda row: _shorten(row["machine"], 20),
    "state": state_text,
    "pid": lambda row: row["pid"],
    "step": lambda row: row["steps"],
    "samples/step": lambda row: row["share"] or "-",
    "samples/s": lambda row: f"{row['speed']:.{0 if row['speed'] >= 10 else 2}f}" if row["speed"] else "-",
}
PROCESS_COLUMNS: Columns = {
    "machine": lambda row: _shorten(row["machine"], 20),
    "state": state_text,
    "rank": lambda row: "-" if row["rank"] is None else row["rank"],
    "pid": lambda row: row["pid"],
    "time waiting": lambda row: f"{row['waiting_share']:.0%}" if row["steps_per_s"] else "-",
    "delayed others": lambda row: format_duration(row["waited_for_s"] or None),
}


def event_line(event: Row, time_format: str = "%H:%M:%S") -> Text:
    when = datetime.fromtimestamp(event["at"]).strftime(time_format)
    kind = event["kind"]
    return Text.assemble(
        (f"{when} {event['machine']} | ", "dim"), (kind, EVENT_STYLES.get(kind, "")), f": {event['text']}"
    )


def _table(columns: Columns, rows: list[Row]) -> Table:
    table = Table(box=None, pad_edge=False)
    for title in columns:
        is_text = title in ("machine", "state", "history")
        table.add_column(title, justify="left" if is_text else "right", no_wrap=True)
    for row in rows:
        cells = [cell(row) for cell in columns.values()]
        table.add_row(*(cell if isinstance(cell, Text) else Text(str(cell)) for cell in cells))
    return table


def _shorten(name: str, max_chars: int) -> str:
    """Shorten a name by cutting out the middle, because related machine names usually differ at one end."""
    return name if len(name) <= max_chars else f"{name[: (max_chars - 1) // 2]}…{name[-(max_chars // 2) :]}"


def _mbit(bytes_per_s: float) -> str:
    rate = bytes_per_s * 8 / 1e6
    if rate >= 100:
        return f"{rate:.0f}"
    return f"{rate:.1f}" if rate >= 1 else f"{rate:.2f}"


def _sparkline(rates: list[float]) -> str:
    top = max([*rates, 1e5])  # a minimum scale, so that control traffic alone looks flat
    return "".join(BARS[round((len(BARS) - 1) * rate / top)] for rate in rates)
