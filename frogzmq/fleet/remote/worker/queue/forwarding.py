"""Stores stop instructions for keepers that are offline, so that the launcher can go offline too."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from frogzmq.base.stored import StoredFormat
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import SealedInstruction
from frogzmq.fleet.remote.worker.queue.replication import first_part


class _StopsFile(BaseModel):
    format: Literal[1] = 1
    stops: dict[PeerId, dict[str, SealedInstruction]] = {}  # by keeper and job


_STOPS = StoredFormat(_StopsFile, "list of forwarded stops")


class ForwardedStops:
    """The instructions that this worker sends with its polls, until their keepers have stored them."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "forwarded-stops.json"
        self._stops = (_STOPS.read(self._path) or _StopsFile()).stops

    def add(self, keeper: PeerId, new: Mapping[str, SealedInstruction]) -> None:
        """Store instructions by job id. Raises ``ConfigError`` if they would not survive a restart."""
        stops = {**self._stops.get(keeper, {}), **new}
        self._stops[keeper] = dict(list(stops.items())[-limits.QUEUED_JOBS :])
        self._save()

    def next_parts(self) -> dict[PeerId, list[SealedInstruction]]:
        return {keeper: list(first_part(stops.items()).values()) for keeper, stops in self._stops.items()}

    def remove(self, keeper: PeerId, delivered: Collection[SealedInstruction]) -> None:
        stops = self._stops.pop(keeper, {})
        if remaining := {job_id: stop for job_id, stop in stops.items() if stop not in delivered}:
            self._stops[keeper] = remaining
        with suppress(ConfigError):  # a repeated instruction does no harm
            self._save()

    def _save(self) -> None:
        _STOPS.write(self._path, _StopsFile(stops=self._stops))
