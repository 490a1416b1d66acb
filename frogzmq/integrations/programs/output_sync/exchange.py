"""One synchronization, in three phases: read the changes, download and stage them, and apply them.

Each machine's first rank does the work. After each phase, all ranks exchange the results, so no machine
replaces a file before all have everything, and an error on one machine is raised on every rank.

If synchronizing is optional, an error ends it for the rest of the job instead. From then on, the machines
only tell each other the names of their changes, and remove the copies that those have outdated.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections.abc import Callable, Sequence, Set
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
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
from frogzmq.fabric.wire.outputs import OutputEntry, OutputReport
from frogzmq.integrations.programs.output_sync.assembly import Assembly
from frogzmq.integrations.programs.output_sync.directory import SyncedDirectory
from frogzmq.integrations.programs.output_sync.locks import find_in_use
from frogzmq.integrations.programs.output_sync.merging import Changes, Entries, find_changes, merge

logger = logging.getLogger(__name__)

Gather: TypeAlias = Callable[[str], list[str]]  #: An all-gather among the job's ranks.

ROUND_S = 1.0  # no rank waits longer in one collective, so a long phase cannot exceed the group's timeout
_WORKING = "working"  # is sent in place of a report


class _PhaseFailed(FrogError):
    """A machine has reported an error, which all ranks have received."""


class Synchronizer:
    """One rank's part in the synchronizations. ``peers`` has the machine of each rank.

    Attributes:
        problem: Why the job has given up synchronizing, if it has.
        outdated: The absolute paths that any machine has written since.
    """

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
        self._merged: Entries = {}
        self._local: frozenset[str] = frozenset()  # of the next snapshot, as is the bundle
        self._bundle = ""
        self._cancel = threading.Event()
        self._announced: Entries | None = None  # the directory as the others know it, after a problem
        self.problem = ""
        self.outdated: set[str] = set()

    def mark_incomplete(self, is_incomplete: bool) -> None:
        """Record whether the launcher must deliver the snapshot if the job ends now."""
        if self._is_first and is_incomplete:
            with suppress(OSError):  # the synchronization reports a full disk
                self._directory.marker.touch()
        elif self._is_first:
            files.remove(self._directory.marker)

    def run(self, gather: Gather) -> None:
        """Synchronize. All ranks must call this, once they have all finished writing."""
        if len(set(self._peers)) == 1:
            return
        if not self.problem:
            try:
                self._synchronize(gather)
            except _PhaseFailed as error:
                if not self._directory.record.is_optional:
                    raise
                self.problem = str(error)
                if self._rank == 0:
                    logger.warning(
                        "frogzmq: Warning: %s Training continues, but from now on no rank can read what "
                        "another machine writes there. Outdated copies are removed.",
                        error,
                    )
        if self.problem:
            with suppress(_PhaseFailed):
                self._invalidate(gather)
            self.mark_incomplete(False)

    def _synchronize(self, gather: Gather) -> None:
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
        self._cancel.clear()
        task = self._directory.threads.submit(self._attempt, work) if self._is_first else None
        reports: dict[int, str] = {}
        texts = [_WORKING]
        try:
            while _WORKING in texts:
                own = ""
                if task and wait([task], ROUND_S).done:
                    own, task = task.result(), None
                texts = gather(_WORKING if task else own)
                reports |= {rank: text for rank, text in enumerate(texts) if text not in ("", _WORKING)}
        finally:
            if task:  # a rank is lost, or this one is interrupted
                self._cancel.set()
                wait([task], ROUND_S)
        parsed = {rank: OutputReport.model_validate_json(reports[rank]) for rank in sorted(reports)}
        for report in parsed.values():
            if report.error:
                raise _PhaseFailed(report.error)
        return parsed

    def _attempt(self, work: Callable[[], OutputReport | None]) -> str:
        """Return the report as text. The other ranks would wait forever if an exception escaped."""
        try:
            report = work()
            return report.model_dump_json() if report else ""
        except Exception as error:
            root = self._directory.root
            cause = f"{describe_os_error(error, root)}." if isinstance(error, OSError) else error
            text = f"Cannot synchronize {root.name} on {socket.gethostname()}: {cause}"
            return OutputReport(error=text.encode(errors="replace").decode()).model_dump_json()

    def _read(self) -> OutputReport | None:
        if pruning := self._pruning:
            self._pruning = None
            pruning.result()
        if self._directory.unsynchronized.exists():
            raise FrogError(
                self._directory.unsynchronized.read_text("utf-8") or "An earlier attempt to do so has failed."
            )
        self._hold(holds.IMPORT)
        self._own = self._directory.read()
        self._warn_once(
            self._directory.in_use,
            "These files in %s are locked or belong to an open database, so the other machines get their "
            "changes only once they are closed: %s.",
        )
        changes = find_changes(self._directory.entries, self._own)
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
        changes = [report.changes for report in reports.values()]
        in_use = find_in_use(directory.root, set().union(*changes))
        usable = [{path: entry for path, entry in part.items() if path not in in_use} for part in changes]
        merged, conflicts = merge(self._own, usable)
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
        self._merged, self._bundle = merged, bundle.digest
        self._local = record.local.difference(*usable) | conflicts

    def _fetch(self, digest: str, source: PeerId, assembly: Assembly) -> None:
        def fetch() -> None:
            self._client.fetch(
                digest,
                sources=[source],
                audience=sorted(set(self._peers)),
                name=self._directory.bundle_name,
                progress=assembly.on_progress,
                cancel=self._cancel,
                urgent=True,  # training waits for it
            )

        def copy(manifest: ContentManifest) -> None:  # the store may only refer to a file that has a chunk
            for chunk in self._store.missing(manifest.data, owned=True):
                self._store.write_chunk(chunk.digest, self._store.require_chunk(manifest, chunk))

        self._hold(digest)
        use_content(self._store, digest, fetch, copy)

    def _apply(self) -> None:
        self.mark_incomplete(True)
        old, new = self._own, self._merged
        try:
            self._directory.advance(new, self._local, self._bundle)
            self._directory.apply(old, new)
        except Exception:
            if self._directory.record.is_optional:  # what it could not replace would look like its own change
                self._directory.remove_copies([path for path in old if old[path] is not new.get(path)])
            raise
        if self._rank == 0:
            self._warn_once(
                self._local,
                "Several machines have changed these files in %s differently, so each keeps its own version: "
                "%s. To share a file, write it on one rank.",
            )

    def _warn_once(self, paths: Set[str], text: str) -> None:
        if unnamed := paths - self._named:
            self._named |= unnamed
            logger.warning(f"frogzmq: Warning: {text}", self._directory.root.name, list_some(sorted(unnamed)))

    def _invalidate(self, gather: Gather) -> None:
        """Remove the copies that other machines have changed or deleted, instead of replacing them."""
        reports = self._phase(gather, self._list_changes)
        changes = {path: entry for report in reports.values() for path, entry in report.changes.items()}
        if not changes:
            return
        self.outdated |= {os.fspath(self._directory.root / path) for path, entry in changes.items() if entry}
        self._phase(gather, lambda: self._remove_outdated(changes))

    def _list_changes(self) -> OutputReport | None:
        directory, before = self._directory, self._announced
        own = self._announced = directory.read(copies=False)
        if before is None:
            before = directory.entries
            if directory.removal_marker.exists():  # a missing file need not be the program's deletion
                before = {path: entry for path, entry in before.items() if path in own}
        changes = find_changes(before, own)
        names = {path: entry and OutputEntry(kind=entry.kind) for path, entry in changes.items()}
        return OutputReport(changes=names) if names else None

    def _remove_outdated(self, changes: Changes) -> None:
        """Only files that are as in the snapshot go, so nothing that this machine has written is lost."""
        directory, own = self._directory, self._announced or {}
        copies = []
        for path in changes.keys() & own.keys() - directory.record.local:
            entry = changes[path]
            is_still_directory = entry is not None and entry.kind == own[path].kind == "directory"
            if own[path] == directory.entries.get(path) and not is_still_directory:
                copies.append(path)
        for path in directory.remove_copies(copies):
            del own[path]
