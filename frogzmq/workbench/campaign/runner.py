"""Executes the training runs of a campaign in sequence.

Each run gets a new lab (an emulated network of machines), so no state carries over between runs.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Callable
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from frogzmq.base.compat import module_command
from frogzmq.base.text import format_duration
from frogzmq.workbench.bench.measure import parse_message
from frogzmq.workbench.campaign.record import Record, Run
from frogzmq.workbench.campaign.systems import RunSpec
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.run import run

MAX_LINE_CHARS = 300
TIMEOUT_FACTOR = 40.0
"""The default timeout allows each step this multiple of the lower bound on its communication time."""
STARTUP_ALLOWANCE_S = 180.0


def default_timeout_s(record: Record) -> float:
    """Return the default timeout, after which a run is considered stuck."""
    step_s = TIMEOUT_FACTOR * record.floor_s + record.settings.pace
    return STARTUP_ALLOWANCE_S + record.settings.steps * step_s


def run_campaign(record: Record, path: Path, timeout_s: float, log: Callable[[str], None]) -> None:
    """Execute all pending runs, and save the record after each one. Failed runs are recorded too."""
    pending = record.pending_runs()
    total = len(pending) + len(record.runs)
    for spec in pending:
        remaining_s = record.estimate_remaining_s()
        eta = "" if remaining_s is None else f" (about {format_duration(remaining_s)} remaining)"
        log(f"[{len(record.runs) + 1}/{total}] {spec}{eta}")
        result = execute_run(spec, record, timeout_s)
        record.runs.append(result)
        record.write(path)
        if result.error:
            log(f"  FAILED after {result.wall_s:.0f} s: {result.error}")
        else:
            loss = result.shards[0].held_out_loss
            log(
                f"  {result.elapsed_s:.2f} s, held-out loss {loss:#.6g} "
                f"({result.wall_s:.0f} s including setup)"
            )


def execute_run(spec: RunSpec, record: Record, timeout_s: float) -> Run:
    """Execute one run.

    A failure of the run or its lab is recorded in the result's ``error``. A problem that would prevent any
    lab from starting raises ``ConfigError``.
    """
    outcome = Run(turn=spec, began=datetime.now(timezone.utc).isoformat(timespec="seconds"), wall_s=0)
    start = time.monotonic()
    try:
        outcome = Run.model_validate(outcome.model_dump() | _run_in_lab(spec, record, timeout_s))
    except LabError as error:
        outcome.error = str(error)
    except ValidationError as error:  # For example, the loss is NaN.
        outcome.error = f"A rank reported an invalid result: {error}"
    outcome.wall_s = round(time.monotonic() - start, 3)
    return outcome


def _run_in_lab(spec: RunSpec, record: Record, timeout_s: float) -> dict[str, list[Any]]:
    """Run the ranks in a new lab, and return the lists of a ``Run``. Raises ``LabError`` if the run fails."""
    settings = record.settings
    results: dict[int, dict[str, list[Any]]] = {}  # each rank's part of those lists
    last_lines: dict[int, str] = {}

    def on_line(rank: int, line: str) -> None:
        kind, values = parse_message(line)
        if kind == "result":
            results[rank] = values
        elif line.strip():
            last_lines[rank] = f"rank {rank}: {line.strip()[:MAX_LINE_CHARS]}"

    name = f"campaign-{os.getpid()}"
    # All systems use the same packet loss seed within a repeat, and each repeat uses a different seed.
    with Lab(record.layout, name, congestion=settings.congestion, seed=spec.repeat + 1) as lab:
        worker_args = [str(lab.manifest.control_path), settings.model_dump_json(), spec.model_dump_json()]
        command = [*module_command("frogzmq.workbench.campaign.worker"), *worker_args]
        exit_code = run(
            lab, command, spec.ranks_per_host, timeout_s=timeout_s, on_line=on_line, declare=settings.declare
        )
        overflow = lab.emulator.stats().overflow
    if overflow:
        raise LabError(
            f"The link emulator ran out of memory and dropped {overflow} packets, so this run is invalid."
        )
    if exit_code or len(results) < spec.ranks_per_host * len(record.layout.hosts):
        summary = f"A rank exited with code {exit_code}"
        if exit_code == 124:  # The exit code that ``lab.run.run`` returns on timeout.
            summary = f"Timed out after {timeout_s:.0f} s"
        raise LabError("; ".join([summary, *(last_lines[rank] for rank in sorted(last_lines))]))
    measurements = defaultdict[str, list[Any]](list)
    for rank in sorted(results):
        for key, items in results[rank].items():
            measurements[key] += items
    return measurements
