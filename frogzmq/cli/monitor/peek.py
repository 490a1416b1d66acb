"""``frogzmq peek``: shows the live state of the cluster, or the receipts of operations, as text or JSON."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from rich.text import Text

from frogzmq.cli.formatting import Columns, Row, table
from frogzmq.cli.monitor.details import render
from frogzmq.cli.monitor.fabric import FabricState
from frogzmq.cli.monitor.relevance import shown_runs, unreported_runs
from frogzmq.cli.monitor.text import ViewChoice, draw, draw_details, draw_runs
from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.fabric.core.collectives.receipts import Difference, first_difference
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fleet.commands import console

if TYPE_CHECKING:
    from frogzmq.cli.runs.model import Run

# ----------------------------------------------------------------------------------------------------
# ``frogzmq peek --receipts``: digests of each operation's inputs and result, and the first mismatch.

MAX_ROWS = 20  # most recent operations per peer in the table; the JSON output is not cut


def _inputs_cell(row: Row) -> str:
    """Return ``known/total``: how many of the operation's contributions have a digest on this machine."""
    return f"{sum(part['root'] is not None for part in row['parts'])}/{len(row['parts'])}"


def _receivers_cell(row: Row) -> Text:
    """List the ranks that received the result and, in red, those whose output differs from it.

    ``got`` maps each receiving rank to the digest of its output. ``said`` holds the digests that this machine
    reports to the others, including ``(rank, digest)`` for each rank whose output differs.
    """
    differing = {rank for rank, _ in (row["said"] or {}).get("deviating_ranks", [])}
    cell = Text(",".join(rank for rank in row["got"] if int(rank) not in differing) or "-")
    return cell.append(f" (differs: {','.join(map(str, sorted(differing)))})" if differing else "", "red")


RECEIPT_COLUMNS: Columns = {
    "group": lambda row: str(row["group"]),
    "op": lambda row: str(row["seq"]),
    "operation": lambda row: str(row["what"]),
    "state": lambda row: str(row["state"]),
    "inputs seen": _inputs_cell,
    "result digest": lambda row: (row["result"] or "-")[:12],
    "receipt": lambda row: (row["receipt"] or "-")[:12],
    "received by ranks": _receivers_cell,
}


def show_receipts(directories: Sequence[Path], *, as_json: bool) -> Difference | None:
    """Print the receipts of the peers in these runtime directories.

    Returns the first difference between the peers or between the ranks of one peer, or None.
    """
    answers = []
    for directory in directories:
        with PeerQuery(directory) as peer:
            answers.append(peer.receipts())
    difference = first_difference([answer["receipts"] for answer in answers])
    if as_json:
        report = {"peers": answers, "difference": asdict(difference) if difference else None}
        print(json.dumps(report, indent=2))
        return difference
    out = console()
    for answer in answers:
        rows = answer["receipts"]
        # "left_off" counts the older receipts that did not fit into the peer's reply.
        skipped = answer["left_off"] + max(0, len(rows) - MAX_ROWS)
        title = f"Receipts of peer {answer['me']['name']}"
        if skipped:
            title += f" (the latest {MAX_ROWS}; {skipped} earlier ones not shown)"
        out.print(table(RECEIPT_COLUMNS, rows[-MAX_ROWS:], MAX_ROWS, title=title))
    if difference is not None:
        out.print(Text(f"Receipts differ: {difference.text}", style="red"))
    elif any(answer["receipts"] for answer in answers):
        out.print(Text("No differences found.", style="green"))
    else:
        out.print(
            "No receipts. Start the job with FROGZMQ_RECEIPTS=1 or frogzmq.Options(receipts=True). A Team "
            "keeps none, because it compares its members' states by itself."
        )
    return difference


# ----------------------------------------------------------------------------------------------------
# ``frogzmq peek``: the live state, as text or JSON.

RECENT_RUNS = 20


def _with_runs(overview: Row, runs: Sequence[Run]) -> Row:
    """Add the runs, and as ``worker_jobs`` those that workers are running but no peer reports."""
    worker_jobs = [
        {
            "name": run.name,
            "state": run.state,
            "machines": run.members,
            "step": run.step,
            "metrics": run.scores,
        }
        for run in unreported_runs(runs, overview)
        if run.machines
    ]
    return {**overview, "runs": [run.model_dump() for run in runs], "worker_jobs": worker_jobs}


def peek(directory: Path, *, once: bool, as_json: bool, interval_s: float) -> None:
    """Show all machines until the user quits or the peer of ``directory`` exits.

    The state is printed only once if ``once`` is set, or if text is requested and there is no terminal.
    """
    from frogzmq.cli.monitor.feed import FabricFeed
    from frogzmq.cli.runs.feed import RunFeed

    run_feed = RunFeed(directory)
    if not (as_json or is_listening(directory)):  # the error below says how to see the machines
        for line in draw_runs(
            shown_runs(run_feed.runs(FabricState().overview()), RECENT_RUNS), console().width
        ):
            console().print(line)
    with PeerQuery(directory) as peer, closing(FabricFeed(directory)) as feed:
        is_interactive = not (once or as_json) and sys.stdout.isatty() and sys.stdin.isatty()
        if is_interactive and not console().is_dumb_terminal:
            from frogzmq.cli.monitor.terminal import PeekApp

            with suppress(KeyboardInterrupt):
                if error := PeekApp(peer, feed, interval_s).run(mouse=False):
                    raise error
            return
        # Take the snapshot first, because a short job may end during the wait for other machines' reports.
        snapshot = peer.snapshot()
        overview = feed.read_until_complete().overview()
        run_feed.survey_once()
        runs = shown_runs(run_feed.runs(overview), RECENT_RUNS)
        if not as_json:
            out = console()
            choice = ViewChoice()
            first_screen = draw(overview, choice, out.width, runs)
            out.print(first_screen, draw_details(overview, choice), "", render(snapshot))
        elif once:
            print(json.dumps(snapshot | {"overview": _with_runs(overview, runs)}, indent=2))
        else:
            while True:  # until the peer has exited, which makes `snapshot()` raise
                print(json.dumps(peer.snapshot() | {"overview": _with_runs(overview, runs)}), flush=True)
                run_feed.keep_current()
                overview = feed.read(interval_s).overview()
                runs = shown_runs(run_feed.runs(overview), RECENT_RUNS)
