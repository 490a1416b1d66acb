"""Formats tables, rank lists and the routes to other machines for all commands."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from rich import box
from rich.table import Table
from rich.text import Text

from frogzmq.base.text import format_duration

Row = Mapping[str, Any]
Names = Mapping[str, str]  # display names by peer id
Columns = Mapping[str, Callable[[Row], object]]  # column heading -> function that returns a row's cell
MAX_SKEW_S = 5.0  # a larger clock difference is reported, because it distorts logs and breaks certificates
_INBOUND_ADDRESS = re.compile(r"from://\w+(?:#\d+)?")
_RELAYED_ADDRESS = re.compile(r"via://(\w+)/\w+(?:#\d+)?")
_STYLES = {
    "up": "green",
    "running": "green",
    "self": "dim",
    "known": "dim",
    "slow": "yellow",
    "lost": "yellow",
    "forming": "yellow",
    "dialling": "yellow",
    "down": "red",
    "broken": "red",
    "alive": "green",
    "suspect": "yellow",
    "dead": "red",
    "left": "dim",
    "training": "green",
    "silent": "yellow",
    "stalled": "yellow",
    "stopped": "red",
}


# ------------------------------------------------------- routes to other machines
def describe_skew(row: Row) -> str:
    """Describe the clock skew, as in ``its clock is 26h 00m behind``. Empty if within ``MAX_SKEW_S``."""
    value = row.get("skew_s") or 0
    if abs(value) <= MAX_SKEW_S:
        return ""
    return f"its clock is {format_duration(round(abs(value)))} {'ahead' if value > 0 else 'behind'}"


def spell_out_routes(text: str, names: Names) -> str:
    """Replace the internal ``from://PEER`` and ``via://RELAY/PEER`` addresses in a message with words."""
    text = _INBOUND_ADDRESS.sub("inbound connection", text)
    return _RELAYED_ADDRESS.sub(lambda match: f"relayed through {names.get(match[1], match[1])}", text)


def describe_route(row: Row, names: Names) -> str:
    """Describe how a machine is reached: its address, ``inbound connection`` or ``relayed through NAME``."""
    endpoint = str(row.get("endpoint") or "-")
    bulk = row.get("bulk") or {}
    if endpoint.startswith("via://"):
        relay = endpoint.removeprefix("via://").partition("/")[0]
        return f"relayed through {names.get(relay, relay)}"
    if endpoint.startswith("from://"):
        return "inbound connection, relayed" if row.get("way") == "relayed" else "inbound connection"
    return f"{endpoint} (tensors in plaintext)" if bulk.get("clear") and not bulk.get("why") else endpoint


def describe_route_with_reason(row: Row, names: Names) -> str:
    """Describe the route, followed by the reason that it was chosen if the peer gives one."""
    route = describe_route(row, names)
    return f"{route} ({spell_out_routes(row['why'], names)})" if row.get("why") else route


def describe_problem(row: Row) -> str:
    """Describe a machine's problem: its clock skew if it is up, and its connection errors if it is not.

    Returns an empty string if there is no problem.
    """
    if row.get("state") in ("up", "self"):
        return describe_skew(row)
    reasons = [str(row["reason"])] if row.get("reason") else []
    reasons += [f"{endpoint}: {error}" for endpoint, error in (row.get("tried") or {}).items() if error]
    return "; ".join(reasons)


# ------------------------------------------------------------------- formatting
def table(columns: Columns, rows: Sequence[Row], max_rows: int, *, title: str = "", total: int = 0) -> Table:
    """Build a table of at most ``max_rows`` rows, with a caption that counts the omitted rows.

    ``total`` is the real number of rows if ``rows`` has already been cut.
    """
    heading = Text(title) if title else None
    result = Table(box=box.SIMPLE_HEAD, title=heading, title_justify="left", pad_edge=False)
    for column in columns:
        result.add_column(column, overflow="fold")
    for row in rows[:max_rows]:
        cells = [cell(row) for cell in columns.values()]
        result.add_row(*(cell if isinstance(cell, Text) else Text(str(cell)) for cell in cells))
    omitted = (total or len(rows)) - max_rows
    result.caption = f"... and {omitted} more" if omitted > 0 else None
    return result


def state_text(row: Row) -> Text:
    state = str(row["state"])
    return Text(state, style=_STYLES.get(state, ""))


def ranks_text(ranks: Iterable[int]) -> str:
    """Format ranks in ascending order with consecutive ranks as ranges, as in ``0-3,7``."""
    runs: list[list[int]] = []
    for rank in sorted(ranks):
        if runs and rank == runs[-1][1] + 1:
            runs[-1][1] = rank
        else:
            runs.append([rank, rank])
    return ",".join(str(a) if a == b else f"{a}-{b}" for a, b in runs) or "-"
