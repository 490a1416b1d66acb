"""Renders a peer's snapshot in full detail, for ``frogzmq peek --once``.

A snapshot is the peer's status as JSON values (``PeerQuery.snapshot``). The functions here do no I/O: they
turn a dict into Rich renderables.

Some keys of the snapshot need an explanation:

- ``swarm``: the machines in the cluster, as tracked by gossip.
- ``mail``: a process group's point-to-point messages.
- ``places``: the directories that hold the arena's files.
- ``heard_s_ago``: seconds since the last message from a machine.
- ``way`` and ``why``: the type of a route, and the reason that it was chosen.
- ``bulk``: the other machine's second port for large chunks. Its ``clear`` means plaintext, and its ``why``
  is empty while the port is in use.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.text import Text

from frogzmq.base.text import format_bytes, format_duration
from frogzmq.cli.formatting import (
    Columns,
    Row,
    describe_problem,
    describe_route_with_reason,
    ranks_text,
    spell_out_routes,
    state_text,
    table,
)
from frogzmq.fabric.wire.reports import printable

# Limits on the number of rows shown.
MAX_PEERS = 40
MAX_GROUPS = 12
MAX_MESSAGES = 8
MAX_RECENT = 3
MAX_STRAGGLERS = 3
# a straggler is listed only if the other ranks waited for it during at least this fraction of the time
MIN_STRAGGLER_SHARE = 0.05
# name of the counter of bugs that the peer hit; each bug ended a group, job or process and was logged
INTERNAL_ERRORS = "internal_errors"


def _sanitized(value: Any) -> Any:
    """Make all strings in a JSON value printable, because many come from other machines."""
    if isinstance(value, Mapping):
        return {printable(key): _sanitized(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_sanitized(item) for item in value]
    return printable(value) if isinstance(value, str) else value


def render(snapshot: Row) -> RenderableType:
    """Render the details view of ``frogzmq peek``: the peer, its groups, connections and counters."""
    snapshot = _sanitized(snapshot)
    groups = snapshot["groups"]
    blocks = [_peer_panel(snapshot)]
    for group in groups[:MAX_GROUPS]:
        blocks += _group_block(group)
    if len(groups) > MAX_GROUPS:
        blocks.append(Text(f"... and {len(groups) - MAX_GROUPS} more groups", "dim"))
    if not groups:
        blocks.append(Text("No process group is open on this machine.", "dim"))
    for group in snapshot["past_groups"][-MAX_RECENT:]:
        if waited := stragglers(group):
            text = f"Finished group {group['name']}{_job_suffix(group)}: waited for {waited}"
            blocks.append(Text(text, "dim"))
    blocks += [_peers_table(snapshot), _members_table(snapshot)]
    return Group(*blocks, _arena(snapshot), _counters(snapshot))


def _peer_panel(snapshot: Row) -> RenderableType:
    me, process = snapshot["me"], snapshot["process"]
    lines = [
        f"pid {process['pid']} · frogzmq {me['version']} · protocol {snapshot['protocol']} · "
        f"uptime {format_duration(snapshot['uptime_s'])} · {format_bytes(process['rss_bytes'])} resident · "
        f"CPU time {format_duration(process['cpu_s'])} · python {me['python']}",
        f"listening on {', '.join(me['endpoints']) or '-'}",
        f"publishing events on {snapshot['publishes']}",
        *rank_lines(snapshot["processes"]),
    ]
    title = Text.assemble((f"peer {me['name']}", "bold"), f" {me['peer']}")
    return Panel(Text("\n".join(lines)), title=title, title_align="left", expand=False)


def rank_lines(processes: Iterable[Row]) -> list[str]:
    """Count the local rank processes by version, as in ``2 rank processes: torch 2.13.0 · python 3.11.7``.

    Rows are deduplicated by pid, because a process may have several connections, such as one for its job's
    store. Launchers are skipped: they have neither torch nor process groups.
    """
    pids_by_version: dict[str, set[object]] = {}
    for row in processes:
        if row["rank"] and (row["torch"] or row["groups"]):
            versions = f"torch {row['torch'] or '-'} · python {row['python']} · frogzmq {row['version']}"
            pids_by_version.setdefault(versions, set()).add(row["pid"])
    return [
        f"{len(pids)} rank {'process' if len(pids) == 1 else 'processes'}: {versions}"
        for versions, pids in pids_by_version.items()
    ]


def _peers_table(snapshot: Row) -> RenderableType:
    """List the connections. A configured address at which no peer has answered has no statistics."""
    names = {row["peer"]: _name(row) for row in snapshot["peers"]}

    def route_cell(row: Row) -> Text:
        cell = Text(describe_route_with_reason(row, names))
        if problem := describe_problem(row):
            cell.append(f"\n{spell_out_routes(problem, names)}", "yellow")
        return cell

    columns: Columns = {
        "machine": _name,
        "state": state_text,
        "route": route_cell,
        "RTT": lambda row: format_duration(row.get("rtt_s")),
        "last seen": lambda row: f"{format_duration(row.get('heard_s_ago'))} ago".replace("- ago", "-"),
        "sent/s": lambda row: format_bytes(row.get("sent_bytes_per_s")),
        "received/s": lambda row: format_bytes(row.get("received_bytes_per_s")),
        "version": lambda row: f"{row['version']} (python {row['python']})" if row.get("version") else "-",
    }
    if not snapshot["peers"]:
        return Text("No other peer is known.", "dim")
    return table(columns, snapshot["peers"], MAX_PEERS, title="Connections")


def _members_table(snapshot: Row) -> RenderableType:
    """List the machines in the cluster, starting with those that are not alive.

    ``~`` marks a round-trip time (RTT) that is estimated instead of measured.
    """

    def rtt(row: Row) -> str:
        if row["rtt_s"] is None and row["estimated_rtt_s"] is not None:
            return f"~{format_duration(row['estimated_rtt_s'])}"
        return format_duration(row["rtt_s"])

    def started(row: Row) -> str:
        started_at = row["started_s"]
        return datetime.fromtimestamp(started_at).strftime("%d %b %H:%M") if started_at > 1e9 else "-"

    columns: Columns = {
        "machine": _name,
        "state": state_text,
        "monitored": lambda row: "yes" if row["watched"] else "",
        "RTT": rtt,
        "started": started,
        "false alarms": lambda row: row["refuted"],
        "reason": lambda row: row["reason"],
    }
    rows = [row for row in snapshot["swarm"]["members"] if row["state"] != "self"]
    if not rows:
        return Text("No other machine is in the cluster.", "dim")
    rows.sort(key=lambda row: (row["state"] == "alive", _name(row)))
    return table(columns, rows, MAX_PEERS, title=f"Cluster members ({snapshot['swarm']['living']} alive)")


def _group_block(group: Row) -> Iterator[RenderableType]:
    yield Text("")
    facts = f": {group['size']} ranks · mode {group['mode']} · order {group['order']}"
    ops = f" · {group['ops_done']} ops done, {group['ops_in_flight']} in flight · "
    yield Text.assemble((f"group {group['name']}", "bold"), _job_suffix(group), facts, ops, state_text(group))
    machines = " · ".join(f"{_name(host)} {ranks_text(host['ranks'])}" for host in group["hosts"])
    yield Text(f"  ranks: {machines}", "dim")
    if group["error"]:
        yield Text(f"  {group['error']}", "red")
    if waited := stragglers(group):
        yield Text(f"  waited for: {waited}")
    if group["mail"]["waiting"]:
        yield _messages_table(group["mail"])


def _job_suffix(group: Row) -> str:
    return f" of job {group['job']}" if group["job"] else ""


def stragglers(group: Row) -> str:
    """List the ranks that the group waited for, longest wait first.

    For example: ``1 here 12.3s (71 %) > 2-3 beta 3.1s (18 %, including transfer)``. The wait for a remote
    rank includes the time that its contribution took to arrive.
    """
    names = {host["peer"]: _name(host) for host in group["hosts"]}
    entries = []
    for row in group["waits"]["for"][:MAX_STRAGGLERS]:
        if row["share"] >= MIN_STRAGGLER_SHARE:
            share = f"{100 * row['share']:.0f} %{'' if row['local'] else ', including transfer'}"
            machine = "here" if row["local"] else names[row["peer"]]
            delay = format_duration(row["waited_s"])
            entries.append(f"{ranks_text(row['ranks'])} {machine} {delay} ({share})")
    return " > ".join(entries)


def _messages_table(messages: Row) -> RenderableType:
    """List the pending point-to-point sends and receives."""

    def pending_cell(row: Row) -> str:
        if row["peer_rank"] == -1:
            return f"{row['what']} from any rank"
        return f"{row['what']} {'from' if row['what'] == 'recv' else 'to'} rank {row['peer_rank']}"

    columns: Columns = {
        "rank": lambda row: row["rank"],
        "pending": pending_cell,
        "tag": lambda row: row["tag"],
        "size": lambda row: format_bytes(row["bytes"]),
        "dtype": lambda row: row["dtype"] or "-",
        "age": lambda row: format_duration(row["age_s"]),
    }
    return table(columns, messages["waiting"], MAX_MESSAGES, total=messages["waits"])


def _arena(snapshot: Row) -> Text:
    arena = snapshot["arena"]
    used = sum(location["used_bytes"] for location in arena["places"])
    directories = ", ".join(location["directory"] for location in arena["places"])
    line = Text(
        f"Shared memory (arena): {format_bytes(arena['leased_bytes'])} leased, {format_bytes(used)} used of "
        f"at most {format_bytes(arena['max_bytes'])}"
    )
    if directories:
        line.append(f" in {directories}")
    if arena["fallback"]:
        line.append(" (using a file, because shared memory was too small)", "yellow")
    cache = snapshot["gather_cache"]
    if cache["max_bytes"]:
        size, limit = format_bytes(cache["used_bytes"]), format_bytes(cache["max_bytes"])
        line.append(f"\nGather cache: {size} of at most {limit}")
    return line


def _counters(snapshot: Row) -> Text:
    entries = []
    for name, value in snapshot["counters"].items():
        shown = format_bytes(value) if "bytes" in name else str(value)
        if isinstance(value, Mapping):
            shown = ", ".join(f"{key} {n}" for key, n in value.items())
        if value:
            style = "red" if name == INTERNAL_ERRORS else ""
            entries.append(Text(f"{name.replace('_', ' ')} {shown}", style))
    return Text("Counters: ").append_text(Text(" · ").join(entries) if entries else Text("all zero"))


def _name(row: Row) -> str:
    return str(row["name"] or row["peer"] or "?")
