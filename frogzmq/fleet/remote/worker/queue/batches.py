"""The files in a keeper's ``queue/``. They are private, because the jobs' variables may be secrets."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BaseModel, Field, RootModel

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire import launch, limits
from frogzmq.fleet.remote.worker.queue.entries import Entry


class Batch(BaseModel):
    """The entries that arrived together."""

    format: Literal[2] = 2
    entries: list[Entry]


class _Format1Entry(Entry):
    assigned: list[PeerId]
    receipts: dict[PeerId, launch.AssignmentStatus]
    outcome: launch.JobState | None
    reason: str
    stop: launch.SealedInstruction | None

    def migrated(self) -> Entry:
        records = (
            [launch.AssignmentRecord(workers=self.assigned, receipts=self.receipts)] if self.assigned else []
        )
        reason = limits.clip(self.reason)
        return self.merged(
            launch.QueueProgress(assignments=records, outcome=self.outcome, reason=reason, stop=self.stop)
        )


class _Format1Batch(BaseModel):
    format: Literal[1]
    entries: list[_Format1Entry]


class _AnyBatch(RootModel[Annotated[Batch | _Format1Batch, Field(discriminator="format")]]):
    pass


def parse_batch(data: bytes) -> list[Entry]:
    """Return the entries of a file in any format, or raise ``ValidationError``."""
    batch = _AnyBatch.model_validate_json(data).root
    if isinstance(batch, Batch):
        return batch.entries
    return [entry.migrated() for entry in batch.entries]
