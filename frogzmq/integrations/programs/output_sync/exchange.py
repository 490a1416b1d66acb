"""One synchronization, in three phases: read the changes, download and stage them, and apply them.

Each machine's first rank does the work. After each phase, all ranks exchange the results, so no machine
replaces a file before all have everything, and an error on one machine is raised on every rank.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from typing import TypeAlias

from frogzmq.base.files import describe_os_error
from frogzmq.base.platform import files
from frogzmq.base.text import list_some
from frogzmq.base.types import PeerId
from frogzmq.errors import FrogError
from frogzmq.fabric.client.downloads import use_content
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.store import holds
from frogzmq.fabric.wire.content import ContentManifest
from frogzmq.fabric.wire.outputs import OutputReport, SyncRecord
from frogzmq.integrations.programs.output_sync.assembly import Assembly
from frogzmq.integrations.programs.output_sync.directory import SyncedDirectory
from frogzmq.integrations.programs.output_sync.merging import Entries, find_changes, merge

logger = logging.getLogger("frogzmq.programs.output_sync.exchange")

Gather: TypeAlias = Callable[[str], list[str]]  #: An all-gather among the job's ranks.


class Synchronizer:
    """One rank's part in the synchronizations. ``peers`` has the machine of each rank."""

    def __init__(
        self, directory: SyncedDirectory, client: StoreClient, peers: Sequence[PeerId], rank: int
    ) -> None:
        self._directory = directory
        self._store = directory.store
        self._client = client
        self._peers = peers
        self._rank = rank
        self._is_first = peers.index(peers[rank]) == rank
        self._named: set[str] = set()
        self._holds = ExitStack()
        self._pruning: Future[None] | None = None
        self._own: Entries = {}
        self._next = SyncRecord()

    def mark_incomplete(self, is_incomplete: bool) -> None:
        """Record whether the launcher must deliver the snapshot if the job ends now."""
        if self._is_first and is_incomplete:
            self._directory.marker.touch()
        elif self._is_first:
            files.remove(self._directory.marker)

    def run(self, gather: Gather) -> None:
        """Synchronize. All ranks must call this, once they have all finished writing."""
        reports: dict[int, OutputReport] = {}
        try:
            if reports := self._phase(gather, self._read):
                self._phase(gather, lambda: self._download(reports))
                self._phase(gather, self._apply)
                self.mark_incomplete(False)
        finally:
            self._holds.close()
            if reports and self._is_first:  # training need not wait for this
                self._pruning = self._directory.threads.submit(self._directory.prune)

    def _phase(self, gather: Gather, work: Callable[[], OutputReport | None]) -> dict[int, OutputReport]:
        """Do this machine's work, and return the reports of the ranks that have one."""
        try:
            own = work() if self._is_first else None
        except (FrogError, OSError) as error:
            root = self._directory.root
            cause = f"{describe_os_error(error, root)}." if isinstance(error, OSError) else error
            own = OutputReport(error=f"Cannot synchronize {root.name} on {socket.gethostname()}: {cause}")
        texts = gather(own.model_dump_json() if own else "")
        reports = {rank: OutputReport.model_validate_json(text) for rank, text in enumerate(texts) if text}
        for report in reports.values():
            if report.error:
                raise FrogError(report.error)
        return reports

    def _read(self) -> OutputReport | None:
        if pruning := self._pruning:
            self._pruning = None
            pruning.result()
        self._hold(holds.IMPORT)
        self._own = self._directory.read()
        changes = find_changes(self._directory.record.entries, self._own)
        if not changes:
            return None
        bundle = self._directory.bundle(filter(None, changes.values()))
        self._hold(bundle.digest)
        self._client.refresh()
        return OutputReport(changes=changes, bundle=bundle.digest)

    def _hold(self, digest: str) -> None:
        self._holds.enter_context(self._store.hold(digest))

    def _download(self, reports: dict[int, OutputReport]) -> None:
        directory, record = self._directory, self._directory.record
        merged, conflicts = merge(self._own, (report.changes for report in reports.values()))
        assembly = directory.stage(self._own, merged)
        # Each machine begins with another source, so that all links are busy.
        for rank in sorted(reports, key=lambda rank: (rank - self._rank) % len(self._peers)):
            report = reports[rank]
            chunks = (chunk for path in report.changes.keys() & merged for chunk in merged[path].chunks)
            if self._store.missing(chunks, owned=True):
                self._fetch(report.bundle, self._peers[rank], assembly)
        bundle = directory.bundle(merged.values())
        self._hold(bundle.digest)
        flush = directory.threads.submit(self._store.pin, bundle.digest)
        assembly.finish(bundle)
        flush.result()
        local = record.local.difference(*(report.changes for report in reports.values())) | conflicts
        self._next = SyncRecord(number=record.number + 1, entries=merged, local=local, bundle=bundle.digest)

    def _fetch(self, digest: str, source: PeerId, assembly: Assembly) -> None:
        def fetch() -> None:
            self._client.fetch(
                digest,
                sources=[source],
                audience=sorted(set(self._peers)),
                name=self._directory.bundle_name,
                progress=assembly.on_progress,
                urgent=True,  # training waits for it
            )

        def copy(manifest: ContentManifest) -> None:  # the store may only refer to a file that has a chunk
            for chunk in self._store.missing(manifest.data, owned=True):
                self._store.write_chunk(chunk.digest, self._store.require_chunk(manifest, chunk))

        self._hold(digest)
        use_content(self._store, digest, fetch, copy)

    def _apply(self) -> None:
        self.mark_incomplete(True)
        self._directory.save(self._next)
        self._directory.apply(self._own, self._next.entries)
        if self._rank == 0 and (unnamed := self._next.local - self._named):
            self._named |= unnamed
            logger.warning(
                "frogzmq: Warning: Several machines have changed these files in %s differently, so each "
                "keeps its own version: %s. To share a file, write it on one rank.",
                self._directory.root.name,
                list_some(sorted(unnamed)),
            )
