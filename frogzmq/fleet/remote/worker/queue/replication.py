"""Tracks which changes the other keeper of each job has yet to store. There is no I/O here."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import TypeVar

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import QueueProgress
from frogzmq.fabric.wire.messages.base import WireModel
from frogzmq.fleet.remote.worker.queue.entries import merge_progress
from frogzmq.fleet.remote.worker.queue.keeper import Keeper

ModelT = TypeVar("ModelT", bound=WireModel)

PART_BYTES = 24 << 10  # of one field in a poll, apart from the last item


def first_part(items: Iterable[tuple[str, ModelT]]) -> dict[str, ModelT]:
    """Return the first items, as far as they fit into a poll."""
    part, size = {}, 0
    for key, item in islice(items, limits.LISTED_JOBS):
        part[key] = item
        size += len(key) + len(item.model_dump_json())
        if size >= PART_BYTES:
            break
    return part


class Replication:
    """The jobs whose progress has to be sent, by receiver. After a restart, all are sent again."""

    def __init__(self, keeper: Keeper) -> None:
        self._keeper = keeper
        self._unsent: defaultdict[PeerId, dict[str, None]] = defaultdict(dict)
        self._in_flight: dict[PeerId, list[str]] = {}

    def other_keeper(self, job_id: str) -> PeerId | None:
        entry = self._keeper.entries.get(job_id)
        keepers = entry.spec.keepers if entry else []
        return next((peer for peer in keepers if peer != self._keeper.me), None)

    def on_change(self, job_ids: Iterable[str]) -> None:
        for job_id in job_ids:
            if peer := self.other_keeper(job_id):
                self._unsent[peer][job_id] = None

    def on_merged(self, received: Mapping[str, QueueProgress]) -> None:
        """Answer with the jobs about which this keeper knows more."""
        self.on_change(
            job_id
            for job_id, theirs in received.items()
            if merge_progress(theirs, self._keeper.entries[job_id].progress) != theirs
        )

    def take(self) -> dict[PeerId, dict[str, QueueProgress]]:
        """Return what to send in this poll. It includes what the last poll has not delivered."""
        entries = self._keeper.entries
        parts = {}
        for peer, unsent in self._unsent.items():
            pending = [job_id for job_id in (*self._in_flight.pop(peer, ()), *unsent) if job_id in entries]
            part = first_part((job_id, entries[job_id].progress) for job_id in pending)
            self._unsent[peer] = dict.fromkeys(job_id for job_id in pending if job_id not in part)
            if part:
                parts[peer], self._in_flight[peer] = part, list(part)
        return parts

    def on_stored(self, peer: PeerId) -> bool:
        """Note that a keeper has stored this poll's part. Return whether there is more to send."""
        self._in_flight.pop(peer, None)
        return bool(self._unsent.get(peer))

    def is_pending(self, job_id: str) -> bool:
        peer = self.other_keeper(job_id)
        return peer is not None and (job_id in self._unsent[peer] or job_id in self._in_flight.get(peer, ()))
