"""Runs of a campaign, one after the other, each in a lab of its own: nothing is left of the one before."""

from __future__ import annotations

import json
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from frogzmq.workbench.campaign.record import Record, Run
from frogzmq.workbench.campaign.systems import Turn
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.run import run

MARK = "frogzmq-campaign "
"""What a rank's line of results begins with."""
KEPT_LINES = 12
LINE = 300
ROOM = 40.0
"""How many times the floor a run may take, unless the caller says otherwise."""
START_S = 180.0


def patience_s(record: Record) -> float:
    """After how long a run is taken for stuck."""
    return START_S + record.settings.steps * (ROOM * record.floor_s + record.settings.pace)


def play(record: Record, path: Path, timeout_s: float, say: Callable[[str], None]) -> None:
    """Take all turns that are still waiting; the file is complete after each. A failed run is one, too."""
    waiting = record.waiting()
    total = len(waiting) + len(record.runs)
    for number, turn in enumerate(waiting):
        left = record.left_s(waiting[number:])
        ahead = "" if left is None else f"; about {_duration(left)} left"
        say(f"[{len(record.runs) + 1}/{total}] {turn}{ahead}")
        done = take(turn, record, timeout_s)
        record.runs.append(done)
        record.write(path)
        if done.error:
            say(f"  FAILED after {done.wall_s:.0f} s: {done.error}")
        else:
            loss = done.shards[0].held_out_loss
            say(f"  {done.elapsed_s:.2f} s, held-out loss {loss:#.6g} ({done.wall_s:.0f} s in all)")


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min"


class Heard:
    """What the ranks of a run print: results, and for errors the last lines of each."""

    def __init__(self) -> None:
        self.results: dict[int, dict[str, Any]] = {}
        self.tails: dict[int, deque[str]] = {}

    def line(self, rank: int, text: str) -> None:
        """Take in a line; called from the threads that read."""
        if text.startswith(MARK):
            self.results[rank] = json.loads(text.removeprefix(MARK))
        elif text.strip():
            self.tails.setdefault(rank, deque(maxlen=KEPT_LINES)).append(text.strip())

    def why(self, code: int, size: int, timeout_s: float) -> str:
        """What went wrong; empty where nothing did."""
        if code == 0 and len(self.results) == size:
            return ""
        first = f"not done after {timeout_s:.0f} s" if code == 124 else f"a rank ended with code {code}"
        last = [f"rank {rank}: {tail[-1][:LINE]}" for rank, tail in sorted(self.tails.items())]
        return "; ".join([first, *last])


def take(turn: Turn, record: Record, timeout_s: float) -> Run:
    """One run. What goes wrong in it, or with its lab, is its outcome; what forbids any lab is raised."""
    heard = Heard()
    done = Run(turn=turn, began=datetime.now(UTC).isoformat(timespec="seconds"), wall_s=0)
    began = time.monotonic()
    try:
        done.error = _run(turn, record, timeout_s, heard)
    except LabError as error:
        done.error = str(error)
    done.wall_s = round(time.monotonic() - began, 3)
    if done.error:
        return done
    results = [heard.results[rank] for rank in sorted(heard.results)]
    told = {
        "shards": [result["shard"] for result in results],
        "sent": results[0]["sent"],
        "received": results[0]["received"],
        "arrivals": [arrival for result in results for arrival in result["arrivals"]],
    }
    try:
        return Run.model_validate(done.model_dump() | told)
    except ValueError as error:  # a loss that is no number, for one
        done.error = f"a rank's result is wrong: {error}"
        return done


def _run(turn: Turn, record: Record, timeout_s: float, heard: Heard) -> str:
    """Why it failed; empty where it did not."""
    settings = record.settings
    size = turn.ranks_per_host * len(record.layout.hosts)
    name = f"campaign-{os.getpid()}"
    # Packets are lost by the same dice for every system of a repeat, and by others in the next one.
    with Lab(record.layout, name, congestion=settings.congestion, seed=turn.repeat + 1) as lab:
        words = [str(lab.note.control), settings.model_dump_json(), turn.model_dump_json()]
        command = [sys.executable, "-P", "-m", "frogzmq.workbench.campaign.worker", *words]
        code = run(
            lab,
            command,
            turn.ranks_per_host,
            timeout_s=timeout_s,
            on_line=heard.line,
            declare=settings.declare,
        )
        overflow = lab.emulator.stats().overflow
    if overflow:
        return f"the link emulator had no memory for {overflow} packets, so this run measured nothing"
    return heard.why(code, size, timeout_s)
