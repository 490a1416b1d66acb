"""The files in a keeper's ``queue/``. They are private, because the jobs' variables may be secrets."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import BaseModel

from frogzmq.base.stored import StoredFormat
from frogzmq.fabric.wire import limits
from frogzmq.fleet.remote.worker.queue.entries import Entry


class Batch(BaseModel):
    """The entries that arrived together."""

    format: Literal[2] = 2
    entries: list[Entry]


def _group_progress(batch: dict[str, Any]) -> dict[str, Any]:
    """Migrate format 1, in which a job had at most one assignment."""
    for entry in batch["entries"]:
        assignment = {"workers": entry["assigned"], "receipts": entry["receipts"]}
        entry["progress"] = {
            "assignments": [assignment] if entry["assigned"] else [],
            "outcome": entry["outcome"],
            "reason": limits.clip(entry["reason"]),
            "stop": entry["stop"],
        }
    return batch


QUEUE = StoredFormat(
    Batch, "queue", version=2, steps={1: _group_progress}, remedy="The jobs in it will not run."
)
