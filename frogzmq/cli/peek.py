"""``frogzmq peek``: the live state of a peer, and receipts of its operations, for people or as JSON."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from rich.text import Text

from frogzmq.cli.monitor.text import ViewChoice, draw
from frogzmq.cli.query import PeerQuery
from frogzmq.cli.view import Columns, Row, render, table
from frogzmq.commands import console
from frogzmq.core.collectives.receipts import Difference, first_difference

# ----------------------------------------------------------------------------------------------------
# ``frogzmq peek --receipts``: what peers have reduced into what, and the first op at which they differ.

MAX_ROWS = 20  # latest ops of a peer that are shown to people; JSON has all


def _parts(row: Row) -> str:
    return f"{sum(part['root'] is not None for part in row['parts'])}/{len(row['parts'])}"


def _got(row: Row) -> Text:
    odd = {rank for rank, _ in (row["said"] or {"odd": []})["odd"]}
    got = Text(",".join(rank for rank in row["got"] if int(rank) not in odd) or "-")
    return got.append(f" not {','.join(map(str, sorted(odd)))}" if odd else "", "red")


COLUMNS: Columns = {
    "group": lambda row: str(row["group"]),
    "op": lambda row: str(row["seq"]),
    "what": lambda row: str(row["what"]),
    "state": lambda row: str(row["state"]),
    "parts": _parts,
    "result": lambda row: (row["result"] or "-")[:12],
    "receipt": lambda row: (row["receipt"] or "-")[:12],
    "ranks that got it": _got,
}


def show_receipts(directories: Sequence[Path], *, as_json: bool) -> Difference | None:
    """Print the receipts of the peers of these folders; the first difference between or within them."""
    answers = []
    for directory in directories:
        with PeerQuery(directory) as peer:
            answers.append(peer.receipts())
    found = first_difference([answer["receipts"] for answer in answers])
    if as_json:
        print(json.dumps({"peers": answers, "difference": asdict(found) if found else None}, indent=2))
        return found
    out = console()
    for answer in answers:
        rows = answer["receipts"]
        skipped = answer["left_off"] + max(0, len(rows) - MAX_ROWS)
        title = f"receipts of peer {answer['me']['name']}"
        title += f" (the latest {MAX_ROWS}; {skipped} earlier ones not shown)" if skipped else ""
        out.print(table(COLUMNS, rows[-MAX_ROWS:], MAX_ROWS, title=title))
    if found is not None:
        out.print(Text(f"receipts differ: {found.text}", style="red"))
    elif any(answer["receipts"] for answer in answers):
        out.print(Text("no difference", style="green"))
    else:
        out.print("no receipts: start the job with FROGZMQ_RECEIPTS=1 or frogzmq.Options(receipts=True)")
    return found


# ----------------------------------------------------------------------------------------------------
# ``frogzmq peek``: the live state of a peer, for people or as JSON.

OF_SNAPSHOT = ("group", "peer", "member", "job", "counters")
SILENT_S = 3.0  # a peer that publishes says something every second


class LiveSnapshot:
    """A peer's state. It is asked only where it has published that something happened, or is under way."""

    def __init__(self, peer: PeerQuery) -> None:
        from frogzmq.daemon.watch.subscriber import PUB_SOCKET, Subscriber

        self._peer = peer
        self._heard_at = time.monotonic()
        there = (peer.directory / PUB_SOCKET).exists()  # not with a peer of an older release
        self._subscriber = Subscriber(peer.directory, OF_SNAPSHOT) if there else None
        self.state = peer.snapshot()

    def pause(self, seconds: float) -> None:
        if self._peer.pause(seconds) or self._is_stale():
            self.state = self._peer.snapshot()

    def _is_stale(self) -> bool:
        if self._subscriber is None:
            return True
        stale = any(group["ops_in_flight"] or group["mail"]["waits"] for group in self.state["groups"])
        for topic, message in self._subscriber.news():
            self._heard_at = time.monotonic()
            stale |= topic != "counters" or self._differs(message)
        return stale or time.monotonic() - self._heard_at > SILENT_S

    def _differs(self, counters: dict[str, Any]) -> bool:
        """Take over what changes all the time; whether something else has changed, too."""
        state = self.state
        peers = counters["peers"]
        state |= {name: counters[name] for name in ("uptime_s", "process", "counters", "arena", "traffic")}
        for row in state["peers"]:
            row.update(peers.get(row["peer"], {}))
        here = (len(state["processes"]), state["swarm"].get("living", 0))
        return here != (counters["processes"], counters["members"])

    def close(self) -> None:
        if self._subscriber is not None:
            self._subscriber.close()


def peek(directory: Path, *, once: bool, as_json: bool, interval_s: float) -> None:
    """Show all machines until the peer of ``directory`` stops or the user does; without a terminal, once."""
    from frogzmq.cli.monitor.feed import FabricFeed

    with PeerQuery(directory) as peer, closing(FabricFeed(directory)) as feed:
        if not (once or as_json) and _is_terminal():
            from frogzmq.cli.monitor.terminal import PeekApp

            with suppress(KeyboardInterrupt):
                if error := PeekApp(peer, feed, interval_s).run(mouse=False):
                    raise error
            return
        # a short job may end meanwhile
        snapshot = peer.snapshot()
        overview = feed.read_whole().overview()
        if not as_json:
            out = console()
            out.print(draw(overview, ViewChoice(), out.width), "", render(snapshot))
        elif once:
            print(json.dumps(snapshot | {"overview": overview}, indent=2))
        else:
            with closing(LiveSnapshot(peer)) as live:
                while True:
                    print(json.dumps(live.state | {"overview": feed.read().overview()}), flush=True)
                    for _ in range(parts := math.ceil(interval_s)):  # reports age from when they are read
                        live.pause(interval_s / parts)
                        feed.read()


def _is_terminal() -> bool:
    return sys.stdout.isatty() and sys.stdin.isatty() and not console().is_dumb_terminal
