"""Brings a job's content from other machines into this machine's store."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from frogzmq.base.types import PeerId
from frogzmq.errors import ContentNotFound, DeadlineExceeded, FrogError, PeerUnreachable
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.store.disk import MissingChunks, Store, StoreEntry
from frogzmq.fleet.remote.environments import Canceled

T = TypeVar("T")

FETCH_TIMEOUT_S = 3600.0  # without any progress
STALL_TIMEOUT_S = 15.0
RETRY_INTERVAL_S = 1.0


@dataclass
class Downloader:
    """Fetches content for one job, from its launcher and its keeper (``sources``) and its other ``workers``.

    ``report(text, done_bytes, total_bytes)`` receives the progress, and ``note`` writes to the job's log.
    """

    store: Store
    runtime_dir: Path
    env: Mapping[str, str]
    sources: Sequence[PeerId]
    workers: Sequence[PeerId]
    cancel: threading.Event
    report: Callable[[str, int, int], None]
    note: Callable[[str], None]

    def use(self, digests: Sequence[str], name: str, action: Callable[[], T]) -> T:
        """Call ``action``, and fetch ``digests`` if it raises ``MissingChunks``.

        This keeps trying while no machine that has them can be reached.
        """
        deadline = time.monotonic() + FETCH_TIMEOUT_S
        received = 0
        logged_errors: set[type[FrogError]] = set()

        def on_received(done: int, total: int) -> None:
            nonlocal deadline, received
            if done > received:
                received = done
                deadline = time.monotonic() + FETCH_TIMEOUT_S
            self.report(f"Downloading {name}.", done, total)

        with suppress(MissingChunks):
            return action()
        self.report(f"Downloading {name}.", 0, 0)
        while True:
            try:
                self._fetch(digests, name, on_received)
                with suppress(MissingChunks):  # the store has referred to files that a job has changed
                    return action()
                self._fetch(digests, name, on_received)
                return action()
            except (ContentNotFound, DeadlineExceeded, PeerUnreachable, MissingChunks) as error:
                if time.monotonic() >= deadline:
                    raise DeadlineExceeded(
                        f"Gave up on {name} after {FETCH_TIMEOUT_S:g} s without progress. {error}"
                    ) from None
                if type(error) not in logged_errors:
                    logged_errors.add(type(error))
                    self.note(_explain_wait(name, error))
                self.report(f"Waiting for a machine that has {name}.", 0, 0)
            self.cancel.wait(RETRY_INTERVAL_S)
            self.check_canceled()

    def _fetch(self, digests: Sequence[str], name: str, progress: Callable[[int, int], None]) -> None:
        if not is_listening(self.runtime_dir):  # a StoreClient would start one
            raise PeerUnreachable("This machine's peer is not running.")
        with StoreClient(self.runtime_dir, self.env, persistent=True) as client:
            for digest in digests:
                entry = self.store.entry(digest)
                client.fetch(
                    digest,
                    sources=self.sources,
                    audience=self.workers,
                    name=entry.name if entry and entry.name else f"{name} (for a job)",
                    progress=progress,
                    stall_timeout_s=STALL_TIMEOUT_S,
                    cancel=self.cancel,
                )

    def report_writing(self, name: str, done_bytes: int, total_bytes: int) -> None:
        """Report the progress of writing ``name``. Raises ``Canceled`` to end that."""
        self.check_canceled()
        self.report(f"Writing {name}.", done_bytes, total_bytes)

    def require(self, digest: str) -> StoreEntry:
        """Raise ``MissingChunks`` unless the store has all of some content."""
        entry = self.store.entry(digest)
        if entry is None or not entry.complete:
            raise MissingChunks(f"{digest[:12]} is not in this machine's store.")
        return entry

    def wait_for_other_job(self, name: str) -> None:
        """Report that another job has locked the cached ``name``. Raises ``Canceled`` to end the wait."""
        self.check_canceled()
        self.report(f"Waiting for another job that is preparing {name}.", 0, 0)

    def check_canceled(self) -> None:
        if self.cancel.is_set():
            raise Canceled("The job was stopped.")


def _explain_wait(name: str, error: FrogError) -> str:
    text = f"Cannot download {name} yet. The worker keeps trying for {FETCH_TIMEOUT_S / 60:g} minutes."
    if isinstance(error, ContentNotFound):
        text += " If shared files have changed since the launch, stop the job and launch it again."
    return f"{text} Cause: {error}"
