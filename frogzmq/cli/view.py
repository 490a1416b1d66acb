"""A peer's snapshot as text, in every detail; and the words for sizes, times and ranks.

Pure: a dict in, rich renderables out. A snapshot may come from another release, so a key that is missing
shows as ``-`` and is never an error (``Lenient``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any

from rich import box
from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from frogzmq.wire.reports import printable

Row = Mapping[str, Any]
Names = Mapping[str, str]  # names for people by peer id
Columns = Mapping[str, Callable[[Row], object]]  # title of each column, and what stands there in a row

MAX_PEERS = 40  # rows of each that a view shows; what is left out is counted
MAX_GROUPS = 12
MAX_OPS = 8
MAX_RECENT = 3
MAX_STRAGGLERS = 3
LEAST_SHARE = 0.05  # ranks that were waited for during less of the time are not worth a word
MAX_SKEW_S = 5.0  # clocks that are further apart than this are told of: logs and certificates go wrong by it
BUGS = "internal_errors"  # counts the peer's own bugs: each has ended something, and is in its log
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
    "stopped": "red",
}


class _Nothing:
    """Stands where a snapshot has no value: false, empty, and written as ``-``."""

    def __len__(self) -> int:
        return 0

    def __getitem__(self, key: object) -> _Nothing:
        if isinstance(key, int):
            raise IndexError  # it is an empty list, too
        return self

    def __str__(self) -> str:
        return "-"


class Lenient(dict[str, Any]):
    """An object of a snapshot, in which every key can be asked for."""

    def __missing__(self, key: str) -> _Nothing:
        return _Nothing()

    @staticmethod
    def of(value: Any) -> Any:
        if isinstance(value, Mapping):
            return Lenient({key: Lenient.of(one) for key, one in value.items()})
        if isinstance(value, list):
            return [Lenient.of(one) for one in value]
        if isinstance(value, str):
            value = printable(value)
        return _Nothing() if value is None or value == "" else value


# ------------------------------------------------------------------------ whole
def render(snapshot: Row) -> RenderableType:
    snapshot = Lenient.of(snapshot)
    names = peer_names(snapshot)
    groups = snapshot["groups"]
    blocks = [_peer_panel(snapshot)]
    for group in groups[:MAX_GROUPS] if groups else ():
        blocks += _group_block(group, names)
    if len(groups) > MAX_GROUPS:
        blocks.append(Text(f"... and {len(groups) - MAX_GROUPS} more groups", "dim"))
    blocks += _idle(snapshot)
    for group in list(snapshot["past_groups"])[-MAX_RECENT:]:
        waited = stragglers(group, names)
        if waited:
            blocks.append(Text(f"over: group {group['name']}{_job_of(group)}, waited for {waited}", "dim"))
    blocks += [*_jobs(snapshot), _peers_table(snapshot, names), _members_table(snapshot)]
    return Group(*blocks, _arena(snapshot), _counters(snapshot))


def _idle(snapshot: Row) -> Iterator[Text]:
    if not snapshot["groups"]:
        yield Text("its ranks form no group yet" if snapshot["jobs"] else "no job on this machine", "dim")


def _jobs(snapshot: Row) -> list[Text]:
    """Who takes part in which job: ``job digits: alpha running (2 ranks), beta waiting``."""
    jobs: dict[str, list[str]] = {}
    for row in snapshot["jobs"]:
        for one in row["parties"]:
            many = f" ({one['ranks']} ranks)" if one["ranks"] != 1 else ""
            jobs.setdefault(str(row["job"]), []).append(f"{row['machine']} {one['state']}{many}")
    lines: list[Text] = []
    for job, who in list(jobs.items())[:MAX_GROUPS]:
        members = [row for row in snapshot["teams"] if row["job"] == job]
        plain = Text.assemble((f"job {job}", "bold"), f": {', '.join(who[:20])}")
        lines += _team(job, members) if members else [plain]
    return lines


def _team(job: str, members: list[Row]) -> Iterator[Text]:
    """Who does how much, and the last who went."""
    yield Text.assemble((job, "bold"), f": step {max(row['step'] for row in members)}")
    gone = [row for row in members if row["phase"] in ("left", "lost")]
    here = sorted((row for row in members if row not in gone), key=lambda row: (row["machine"], row["pid"]))
    for row in [*here[:20], *gone[-3:]]:
        does = f"{row['phase']} at step {row['step']}"
        if row in gone:
            does += f": {row['text']}"
        elif row["heard_s_ago"] > 3:
            does = f"silent for {row['heard_s_ago']:.0f} s"
        elif row["phase"] == "training":
            does = f"{row['share']} samples of each step, {row['speed']:.0f} a second"
        yield Text(f"  {row['machine']} (pid {row['pid']}) {does}", "dim" if row in gone else "")


def peer_names(snapshot: Row) -> dict[str, str]:
    snapshot = Lenient.of(snapshot)
    rows = [snapshot["me"], *snapshot["peers"]]
    for group in [*snapshot["past_groups"], *snapshot["groups"]]:
        rows += group["hosts"]
    return {str(row["peer"]): str(row["name"]) for row in rows if row["peer"] and row["name"]}


def _cost(snapshot: Row) -> tuple[str, str, str]:
    process = snapshot["process"]
    up = seconds(snapshot["uptime_s"])
    cpu = seconds(process["cpu_s"])
    return f"up {up}", size(process["rss_bytes"]), f"cpu {cpu}"


def _peer_panel(snapshot: Row) -> RenderableType:
    me = snapshot["me"]
    (up, memory, cpu) = _cost(snapshot)
    lines = [
        f"pid {snapshot['process']['pid']} · release {me['version']} · protocol {snapshot['protocol']} · "
        f"{up} · {memory} resident · {cpu} · python {me['python']}",
        f"listens at {', '.join(me['endpoints']) or '-'}",
        f"publishes at {snapshot['publishes']}",
        *rank_lines(snapshot["processes"]),
    ]
    title = Text.assemble((f"peer {me['name']}", "bold"), f" {me['peer']}")
    return Panel(Text("\n".join(lines)), title=title, title_align="left", expand=False)


def rank_lines(processes: Iterable[Row]) -> list[str]:
    """Local ranks by the releases that they run: ``2 rank processes: torch 2.13.0 · python 3.11.7 · ...``.

    A process may have several connections, one of them for its job's store; launchers have neither torch nor
    groups.
    """
    alike: dict[str, set[object]] = {}
    for row in processes:
        if row["rank"] and (row["torch"] or row["groups"]):
            said = f"torch {row['torch']} · python {row['python']} · release {row['version']}"
            alike.setdefault(said, set()).add(row["pid"])
    return [f"{len(pids)} rank process{'es' * (len(pids) > 1)}: {said}" for said, pids in alike.items()]


def _peers_table(snapshot: Row, names: Names) -> RenderableType:
    def way(row: Row) -> Text:
        wrong = trouble(row)
        return Text(way_to(row, names)).append(f"\n{wrong}" if wrong else "", "yellow")

    columns: Columns = {
        "peers": _name,
        "state": state_text,
        "way": way,
        "RTT": lambda row: seconds(row["rtt_s"]),
        "heard": lambda row: f"{seconds(row['heard_s_ago'])} ago".replace("- ago", "-"),
        "sent/s": lambda row: size(row["sent_bytes_per_s"]),
        "received/s": lambda row: size(row["received_bytes_per_s"]),
        "release": lambda row: f"{row['version']} (python {row['python']})",
    }
    rows = snapshot["peers"]
    return table(columns, rows, MAX_PEERS, title="peers") if rows else Text("no other peer known", "dim")


def _members_table(snapshot: Row) -> RenderableType:
    """Who is in the swarm, those that are gone first; round trips with ~ are estimated, not measured."""

    def rtt(row: Row) -> str:
        measured = seconds(row["rtt_s"])
        guess = seconds(row["estimated_rtt_s"])
        return f"~{guess}" if measured == "-" != guess else measured

    def started(row: Row) -> str:
        at = row["started_s"] or 0
        return datetime.fromtimestamp(at).strftime("%d %b %H:%M") if at > 1e9 else "-"

    columns: Columns = {
        "member": _name,
        "state": state_text,
        "watched": lambda row: "yes" if row["watched"] else "",
        "RTT": rtt,
        "started": started,
        "refuted": lambda row: row["refuted"],
        "why": lambda row: row["reason"] or "",
    }
    rows = [row for row in snapshot["swarm"]["members"] if row["state"] != "self"]
    if not rows:
        return Text("no other machine in the swarm", "dim")
    rows.sort(key=lambda row: (row["state"] == "alive", _name(row)))
    return table(columns, rows, MAX_PEERS, title=f"members: {snapshot['swarm']['living']} living")


def _group_block(group: Row, names: Names) -> Iterator[RenderableType]:
    yield Text("")
    facts = f": {group['size']} ranks · mode {group['mode']} · order {group['order']}"
    head = f"{_job_of(group)}{facts} · {group['ops_done']} ops done · "
    yield Text.assemble((f"group {group['name']}", "bold"), head, state_text(group))
    machines = " · ".join(f"{_name(host)} {ranks_text(host['ranks'])}" for host in group["hosts"])
    yield Text(f"  ranks: {machines or '-'}", "dim")
    yield from _group_trouble(group, names)
    yield _ops_table(group, names)
    if group["mail"]["waiting"]:
        yield _messages_table(group["mail"])
    for op in list(group["recent"])[: -MAX_RECENT - 1 : -1]:
        yield Text(f"  done {op['seq']} {op['what']}: {arrivals(op, names)}", "dim")


def _group_trouble(group: Row, names: Names) -> Iterator[Text]:
    if group["error"]:
        yield Text(f"  {group['error']}", "red")
    waited = stragglers(group, names)
    if waited:
        yield Text(f"  waited for: {waited}")


def _job_of(group: Row) -> str:
    return f" of job {group['job']}" if group["job"] else ""


def stragglers(group: Row, names: Names) -> str:
    """``1 here 12.3s (71 %) > 2-3 beta 3.1s (18 %, with its uplink)``: who was waited for, longest first."""
    words = []
    for row in list(Lenient.of(group)["waits"]["for"])[:MAX_STRAGGLERS]:
        if (row["share"] or 0) >= LEAST_SHARE:
            share = f"{100 * row['share']:.0f} %{'' if row['local'] else ', with its uplink'}"
            words.append(f"{_whose(row, names)} {seconds(row['waited_s'])} ({share})")
    return " > ".join(words)


def arrivals(op: Row, names: Names) -> str:
    """``0-1 here +0.2ms > 2-3 home-b +31ms``: whose contribution was observed when, earliest first."""
    seen = sorted(op["observed"], key=lambda row: row["at_s"] or 0.0)
    return " > ".join(f"{_whose(row, names)} +{seconds(row['at_s'])}" for row in seen) or "nothing yet"


def _whose(row: Row, names: Names) -> str:
    peer = str(row["peer"])
    return f"{ranks_text(row['ranks'])} {'here' if row['local'] else names.get(peer, peer)}"


def _ops_table(group: Row, names: Names) -> RenderableType:
    def missing(op: Row) -> Text:
        return Text(ranks_text(op["missing"]), "yellow") if op["missing"] else Text("none", "green")

    columns: Columns = {
        "op": lambda op: op["seq"],
        "what": lambda op: op["what"],
        "mode": lambda op: op["mode"],
        "age": lambda op: seconds(op["age_s"]),
        "pieces": lambda op: f"{op['pieces_done']}/{op['pieces']}",
        "observed, in order of arrival": lambda op: arrivals(op, names),
        "missing": missing,
    }
    if not group["ops"]:
        return Text("  no op in flight", "dim")
    return table(columns, group["ops"], MAX_OPS, total=group["ops_in_flight"], of=" in flight")


def _messages_table(messages: Row) -> RenderableType:
    def waits(row: Row) -> str:
        if row["peer_rank"] == -1:
            return f"{row['what']} from any rank"
        return f"{row['what']} {'from' if row['what'] == 'recv' else 'to'} {row['peer_rank']}"

    columns: Columns = {
        "rank": lambda row: row["rank"],
        "waits": waits,
        "tag": lambda row: row["tag"],
        "size": lambda row: size(row["bytes"]),
        "dtype": lambda row: row["dtype"],
        "since": lambda row: seconds(row["age_s"]),
    }
    return table(columns, messages["waiting"], MAX_OPS, total=messages["waits"], of=" messages")


def _arena(snapshot: Row) -> Text:
    arena = snapshot["arena"]
    used = sum(place["used_bytes"] or 0 for place in arena["places"])
    where = ", ".join(str(place["directory"]) for place in arena["places"])
    line = Text(f"arena: {size(arena['leased_bytes'])} leased, {size(used)} used of at most ")
    line.append(size(arena["max_bytes"]) + (f" in {where}" if where else ""))
    return line.append(" (fallback: shared memory was too small)" if arena["fallback"] else "", "yellow")


def _counters(snapshot: Row) -> Text:
    told = []
    for name, value in dict(snapshot["counters"] or {}).items():
        shown = size(value) if "bytes" in name else str(value)
        if isinstance(value, Mapping):
            shown = ", ".join(f"{key} {n}" for key, n in value.items())
        if value:
            told.append(Text(f"{name.replace('_', ' ')} {shown}", "red" if name == BUGS else ""))
    return Text("counters: ").append_text(Text(" · ").join(told) if told else Text("all zero"))


# ------------------------------------------------------- the way to another machine
def skew(row: Row) -> str:
    """``its clock is 26h 00m behind``; empty where it is right enough."""
    value = row.get("skew_s") or 0
    if abs(value) <= MAX_SKEW_S:
        return ""
    return f"its clock is {seconds(round(abs(value)))} {'ahead' if value > 0 else 'behind'}"


def path(row: Row, names: Names) -> str:
    """How a machine is reached: its address, ``it called`` or ``relayed by NAME``."""
    endpoint = str(row.get("endpoint") or "-")
    bulk = row.get("bulk") or {}
    if endpoint.startswith("via://"):
        relay = endpoint.removeprefix("via://").partition("/")[0]
        return f"relayed by {names.get(relay, relay)}"
    if endpoint.startswith("from://"):
        return "it called, relayed" if row.get("way") == "relayed" else "it called"
    return f"{endpoint} (encrypted: control only)" if bulk.get("clear") and not bulk.get("why") else endpoint


def way_to(row: Row, names: Names) -> str:
    return path(row, names) + (f" ({row['why']})" if row.get("why") else "")


def trouble(row: Row) -> str:
    """What is wrong with a machine's clock, or went wrong with the path to it; mostly empty."""
    if row.get("state") in ("up", "self"):
        return skew(row)
    words = [str(row["reason"])] if row.get("reason") else []
    return "; ".join(words + [f"{at}: {why}" for at, why in (row.get("tried") or {}).items() if why])


# ------------------------------------------------------------------------ words
def table(
    columns: Columns, rows: Sequence[Row], most: int, *, title: str = "", total: int = 0, of: str = ""
) -> Table:
    head = Text(title) if title else None
    found = Table(box=box.SIMPLE_HEAD, title=head, title_justify="left", pad_edge=False)
    for column in columns:
        found.add_column(column, overflow="fold")
    for row in rows[:most]:
        cells = [cell(row) for cell in columns.values()]
        found.add_row(*(cell if isinstance(cell, Text) else Text(str(cell)) for cell in cells))
    left = (total or len(rows)) - most
    found.caption = f"... and {left} more{of}" if left > 0 else None
    return found


def seconds(value: object) -> str:
    """A duration: ``0.35ms``, ``31ms``, ``2.4s``, ``3m 12s``, ``5h 03m``."""
    if not isinstance(value, (int, float)):
        return "-"
    if value < 1:
        return f"{value * 1e3:.2f}ms" if value < 0.01 else f"{value * 1e3:.0f}ms"
    if value < 60:
        return f"{value:.1f}s"
    minutes = int(value) // 60
    return f"{minutes}m {int(value) % 60:02d}s" if minutes < 60 else f"{minutes // 60}h {minutes % 60:02d}m"


def size(value: object) -> str:
    if not isinstance(value, (int, float)):
        return "-"
    if abs(value) < 1024:
        return f"{value:.0f} B"
    amount = value / 1024
    for unit in ("KiB", "MiB", "GiB"):
        if abs(amount) < 1024:
            return f"{amount:.1f} {unit}"
        amount /= 1024
    return f"{amount:.1f} TiB"


def state_text(row: Row) -> Text:
    state = str(row["state"])
    return Text(state, style=_STYLES.get(state, ""))


def ranks_text(ranks: object) -> str:
    """``0-3,7``: ranks ascending, runs joined."""
    if not isinstance(ranks, Iterable) or isinstance(ranks, str):
        return "-"
    runs: list[list[int]] = []
    for rank in sorted(int(rank) for rank in ranks):
        if runs and rank == runs[-1][1] + 1:
            runs[-1][1] = rank
        else:
            runs.append([rank, rank])
    return ",".join(str(a) if a == b else f"{a}-{b}" for a, b in runs) or "-"


def _name(row: Row) -> str:
    return str(row["name"] or row["peer"] or "?")
