"""An overview as text, what matters most first. Pure; it fits 80 columns, and uses more where there are."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from itertools import groupby
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from frogzmq.cli.view import BUGS, Columns, Row, ranks_text, seconds, state_text

BARS = "▁▂▃▄▅▆"
MOST_OPS = 6
MOST_EVENTS = 20
SORTS: dict[str, Callable[[Row], Any]] = {
    "name": lambda row: row["name"],
    "CPU": lambda row: -(row.get("cpu") or 0),
    "memory": lambda row: -row.get("memory_bytes", 0) / (row.get("memory_total_bytes") or 1),
    "sent": lambda row: -row.get("sent_bytes_per_s", 0),
    "received": lambda row: -row.get("received_bytes_per_s", 0),
    "RTT": lambda row: -(row.get("rtt_s") or 0),
}
EVENT_STYLES = {"lost": "red", "failed": "red", "slow": "yellow", "joined": "green"}


@dataclass
class ViewChoice:
    """Empty: all jobs; this machine."""

    sort: str = "name"
    job: str = ""
    peer: str = ""


def draw(overview: Row, choice: ViewChoice, width: int) -> RenderableType:
    if not overview["machines"]:
        return Text("no report from this machine's peer yet", "dim")
    jobs = [job for job in overview["jobs"] if job["name"] == choice.job] or overview["jobs"]
    machines = sorted(overview["machines"], key=SORTS[choice.sort])
    ops = [op for op in overview["ops"] if any(op["job"] == job["name"] for job in jobs)]
    seers = {op["seen_by"] for op in ops}
    chosen = max(machines, key=lambda row: (row["peer"] == choice.peer, row["peer"] in seers, row["here"]))
    if jobs and jobs[0]["name"] == choice.job:
        machines = [row for row in machines if row["peer"] in jobs[0]["peers"]]
    blocks: list[RenderableType] = [line for job in jobs for line in _job(job, overview["waiting"])]
    blocks = blocks or [Text("no job on any machine that answers", "dim")]
    blocks += [_title(f"machines, by {choice.sort}; rates in Mbit/s"), *_machines(machines, width)]
    if choice.peer == chosen["peer"]:
        blocks += [_title(f"links of {chosen['name']}"), *_links(chosen)]
    if jobs:
        blocks.append(_title(f"operations, with contributions as {chosen['name']} observed them"))
        blocks += _ops([op for op in ops if op["seen_by"] == chosen["peer"]])
    for job in jobs:
        blocks += [_title(f"processes of {job['name']}"), _table(PROCESSES, job["processes"])]
    events = [each for each in overview["events"] if not choice.peer or each["peer"] == chosen["peer"]]
    return Group(
        *blocks, _title("events, the latest first"), *map(event_line, events[: -MOST_EVENTS - 1 : -1])
    )


def _title(text: str) -> Text:
    return Text(f"\n{text}", "bold cyan")


def _job(job: Row, waiting: list[Row]) -> Iterator[Text]:
    rate = job["steps_per_s"]
    many = len(job["peers"])
    pace = f"{seconds(1 / rate)} a step" if 0 < rate < 0.1 else f"{rate:.2f} steps/s"
    facts = [f"step {job['steps']}", pace] if job["steps"] else [f"{job['ops_done']} ops done"]
    facts += [f"{many} machine{'s' * (many != 1)}", f"for {seconds(job['elapsed_s'])}"]
    if all(row["state"] == "waiting" for row in job["processes"]):
        facts = [f"waits for others; it is on {facts[-2]}"]
    left = f" · {seconds(job['left_s'])} left" if job["left_s"] else ""
    yield Text.assemble((f"job {job['name']}", "bold"), f": {' · '.join(facts)}{left}")
    if job["error"]:
        yield Text(f"  {job['error']}", "red")
    own = [row for row in waiting if row["job"] == job["name"]]
    for _, alike in groupby(own, key=lambda row: (row["group"], row["why"])):
        rows = list(alike)
        row, names = rows[0], ", ".join(dict.fromkeys(row["machine"] for row in rows))
        whom = f"rank{'s' * (len(rows) > 1)} {ranks_text(row['rank'] for row in rows)} on {names}"
        yield Text(f"  waiting {seconds(row['for_s'])} for {whom}: {row['why']}", "yellow" * row["absent"])
        yield Text(f"    in {_op_name(row['op'], row['what'])}, on {', '.join(row['waiters'])}")
    slowest = max(job["processes"], key=lambda row: row["waited_for_s"])
    if not own and slowest["waited_for_s"] > 0.05 * slowest["grouped_s"]:
        who = f"rank {slowest['rank']} on {slowest['machine']}"
        yield Text(f"  most waited for: {who}, {seconds(slowest['waited_for_s'])} in all")


def _op_name(seq: int, what: str) -> str:
    return f"op {seq} {what}" if seq else what


def _machines(machines: list[Row], width: int) -> Iterator[RenderableType]:
    def of_living(cell: Callable[[Row], str]) -> Callable[[Row], str]:
        return lambda row: cell(row) if row["answers"] else "-"

    gpus = any(row.get("gpus") for row in machines)
    names = min(max((len(row["name"]) for row in machines), default=0) + 1, max(width - 66, 8))
    room = min(max(width - max(names, 7) - 60 - 6 * gpus, 0), 30)
    figures: dict[str, Callable[[Row], str]] = {
        "CPU": lambda row: "-" if row["cpu"] is None else f"{row['cpu']:.0%}",
        "mem": lambda row: f"{row['memory_bytes'] / max(row['memory_total_bytes'], 1):.0%}",
        "GPU": lambda row: f"{max(gpu['busy'] for gpu in row['gpus']):.0%}" if row["gpus"] else "-",
        "sent": lambda row: _mbit(row["sent_bytes_per_s"]),
        "received": lambda row: _mbit(row["received_bytes_per_s"]),
        "uplink": lambda row: _mbit(row["uplink"] / 8) if row["uplink"] else "-",
        "RTT": lambda row: seconds(row["rtt_s"]),
        "history": lambda row: _sparkline([sent for sent, _ in row["history"][-room:]]),
    }
    shown = {"GPU": gpus, "history": room >= len("history")}
    columns: Columns = {
        "machine": lambda row: _short(row["name"], names - 1) + "*" * row["here"],
        "state": state_text,
        **{title: of_living(cell) for title, cell in figures.items() if shown.get(title, True)},
    }
    yield _table(columns, machines)
    for row in machines:
        if row["reason"]:
            yield Text(
                row["reason"] if row["name"] in row["reason"] else f"{row['name']}: {row['reason']}", "yellow"
            )
        if row.get("counters", {}).get(BUGS):
            yield Text(f"{row['name']}: internal errors: {row['counters'][BUGS]}, see its log", "red")


def _links(machine: Row) -> Iterator[RenderableType]:
    columns: Columns = {
        "machine": lambda row: row["name"],
        "state": state_text,
        "way": lambda row: row["way"],
        "sent": lambda row: _mbit(row["sent_bytes_per_s"]),
        "RTT": lambda row: seconds(row["rtt_s"]),
    }
    yield _table(columns, machine["links"])
    for gpu in machine.get("gpus", ()):
        memory = f"{gpu['memory_bytes'] / 2**30:.1f} of {gpu['memory_total_bytes'] / 2**30:.0f} GiB"
        yield Text(f"{gpu['name']}: {gpu['busy']:.0%} busy, {memory}")


def _ops(ops: list[Row]) -> Iterator[Text]:
    for op in sorted(ops, key=lambda op: op["complete"])[:MOST_OPS]:
        state = "done" if op["complete"] else f"open for {seconds(op['age_s'])}"
        misses = f", misses {ranks_text(op['missing'])}" if op["missing"] else ""
        yield Text.assemble(f"{_op_name(op['seq'], op['what'])}: {state}", (misses, "yellow"))
        seen = (f"{ranks_text(x['ranks'])} {x['machine']} +{seconds(x['at_s'])}" for x in op["observed"])
        yield Text(f"  {' > '.join(seen) or 'nothing yet'}", "dim")
    if not ops:
        yield Text("none has passed through its peer since its groups formed", "dim")


PROCESSES: Columns = {
    "machine": lambda row: _short(row["machine"], 20),
    "state": state_text,
    "rank": lambda row: "-" if row["rank"] is None else row["rank"],
    "pid": lambda row: row["pid"],
    "waits": lambda row: f"{row['waiting_share']:.0%}" if row["steps_per_s"] else "-",
    "was waited for": lambda row: seconds(row["waited_for_s"] or None),
}


def event_line(event: Row, clock: str = "%H:%M:%S") -> Text:
    when = datetime.fromtimestamp(event["at"]).strftime(clock)
    kind = event["kind"]
    return Text.assemble(
        (f"{when} {event['machine']} | ", "dim"), (kind, EVENT_STYLES.get(kind, "")), f": {event['text']}"
    )


def _table(columns: Columns, rows: list[Row]) -> Table:
    table = Table(box=None, pad_edge=False)
    for title in columns:
        table.add_column(
            title, justify="left" if title in ("machine", "state", "history") else "right", no_wrap=True
        )
    for row in rows:
        cells = [cell(row) for cell in columns.values()]
        table.add_row(*(cell if isinstance(cell, Text) else Text(str(cell)) for cell in cells))
    return table


def _short(name: str, most: int) -> str:
    """Names of one place mostly differ at an end."""
    return name if len(name) <= most else f"{name[: (most - 1) // 2]}…{name[-(most // 2) :]}"


def _mbit(bytes_per_s: float) -> str:
    rate = bytes_per_s * 8 / 1e6
    return f"{rate:.{0 if rate >= 100 else 1 if rate >= 1 else 2}f}"


def _sparkline(rates: list[float]) -> str:
    top = max([*rates, 1e5])  # talk alone stays flat
    return "".join(BARS[round((len(BARS) - 1) * rate / top)] for rate in rates)
