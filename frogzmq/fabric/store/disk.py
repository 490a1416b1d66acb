"""The content-addressed store on this machine's disk.

A chunk is either *owned* (a file of the store) or a *reference* to byte ranges of users' files. Every read is
verified against the digest, so a damaged chunk or an edited file is never returned. Any number of threads and
processes may use one store at the same time.
"""

from __future__ import annotations

import errno
import functools
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.digests import Buffer
from frogzmq.base.types import Closable
from frogzmq.errors import ConfigError, FrogError, IntegrityError, StoreFull, WireError
from frogzmq.fabric.config import DEFAULT_STORE_BYTES
from frogzmq.fabric.store import eviction, holds, settings, staging, tables
from frogzmq.fabric.store.chunk_files import DIGEST, ChunkFiles
from frogzmq.fabric.store.index import Database, Index
from frogzmq.fabric.store.space import write_error
from frogzmq.fabric.store.spans import (
    FileState,
    Location,
    Span,
    current_states,
    decode_spans,
    encode_prefix,
    encode_spans,
    move_spans,
    read_spans,
    stamp_of,
)
from frogzmq.fabric.wire.content import (
    MAX_CHUNK_BYTES,
    ChunkRef,
    ContentKind,
    ContentManifest,
    build_manifest,
    is_root,
    parse_manifest,
)

MAX_LABEL_CHARS = 200
MIN_PREFIX_CHARS = 4
BATCH_ROWS = 256  # per transaction, so that other processes never wait long
_TRANSIENT_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # these say nothing about the file


class MissingChunks(FrogError):
    """Content is not completely in this machine's store. Fetch it and try again."""


class StoreEntry(NamedTuple):
    """A file, directory or state in the store."""

    digest: str
    kind: ContentKind
    name: str  #: For display on this machine.
    label: str  #: Gossiped with the digest.
    size: int
    complete: bool
    pinned: bool
    used_at: float  #: In seconds since the epoch.
    announced: bool = True  #: If not, only a machine that knows the digest can find the content.


class GcReport(NamedTuple):
    removed: list[str]  #: The digests of the removed entries.
    freed_bytes: int


class Store(Closable):
    """Chunks and manifests by digest, in ``directory``, which is created on first use.

    ``max_bytes`` limits the owned chunks. ``private_dirs`` are never added to the store, even if they lie
    inside an added directory.
    """

    def __init__(
        self, directory: Path, max_bytes: int = DEFAULT_STORE_BYTES, *, private_dirs: Sequence[Path] = ()
    ) -> None:
        self.directory = Path(directory).absolute()
        self.max_bytes = max_bytes
        self.private_dirs = (self.directory, *private_dirs)
        self._files = ChunkFiles(self.directory)
        self._writing: dict[str, holds.Hold] = {}
        evict = functools.partial(eviction.evict_after_failure, directory=self.directory)
        self.index = Index(self.directory, functools.partial(_recover, self._files), evict)

    @classmethod
    def of_peer(cls, runtime_dir: Path | None = None, env: Mapping[str, str] | None = None) -> Store:
        """Return the store of this machine's peer, which need not be running."""
        return cls.of_settings(settings.resolve(runtime_dir, env))

    @classmethod
    def of_settings(cls, found: settings.StoreSettings) -> Store:
        return cls(found.directory, found.max_bytes, private_dirs=found.private_dirs())

    def close(self) -> None:
        """Abandon unfinished content and close the index. It is reopened if the store is used again."""
        for digest in list(self._writing):
            self.abandon(digest)
        self.index.close()

    # -------------------------------------------------------------------------- chunks
    def read_chunk(self, digest: str) -> bytes | None:
        """Return a verified chunk, or None. A copy that is missing, changed or corrupt is forgotten."""
        if not DIGEST.fullmatch(digest) or not self.directory.exists():
            return None
        try:
            data = self._read_owned(digest)
            return data if data is not None else self._read_referenced(digest)
        except OSError as error:
            if error.errno not in _TRANSIENT_ERRNOS:
                raise
            return None

    def write_chunk(self, digest: str, data: Buffer) -> None:
        """Store a chunk, evicting other content if necessary.

        Raises:
            StoreFull: If the size limit is reached or the disk or the user's quota is full.
            IntegrityError: If ``data`` does not have this digest.
        """
        ref = ChunkRef.of(data)
        if ref.digest != digest or not 1 <= ref.size <= MAX_CHUNK_BYTES:
            raise IntegrityError(f"These {ref.size} bytes are not the chunk {digest[:12]}.")

        def record(db: Database, staged: Path) -> None:
            db.execute("DELETE FROM owned WHERE chunk = ?", (digest,))
            if tables.owned_bytes(db) + ref.size > self.max_bytes:
                self._files.delete(eviction.make_space(db, self.directory, self.max_bytes, ref.size))
            db.execute("INSERT INTO owned VALUES (?, ?, ?)", (*ref, time.time()))
            self._files.publish(staged, digest)

        def write() -> None:
            with self._files.staged(data) as staged:
                self.index.write(lambda db: record(db, staged))

        try:
            self.index.with_space(write)
        except OSError as error:
            raise write_error(self.directory, error) from error

    def ensure_owned(self, ref: ChunkRef, data: Buffer) -> None:
        """Store a chunk as ``write_chunk`` does, unless the store already owns an intact copy."""
        if self.missing([ref], owned=True) or self._read_owned(ref.digest) is None:
            self.write_chunk(ref.digest, data)

    def missing(self, chunks: Iterable[ChunkRef], *, owned: bool = False) -> list[ChunkRef]:
        """Return the chunks that the index does not list. With ``owned``, references do not count."""
        refs = list(chunks)
        return self.index.read(lambda db: tables.missing(db, refs, owned=owned))

    def add_references(self, rows: Iterable[tuple[ChunkRef, Path, int]]) -> None:
        """Record that each chunk is in a file at an offset. The files are not read now."""

        def locations() -> Iterator[Location]:
            for ref, path, offset in rows:
                with suppress(FileNotFoundError):  # the chunk then remains missing
                    stamp = stamp_of([FileState.of(os.stat(path))])
                    span = Span(os.path.abspath(path), offset, ref.size)
                    yield Location(ref, [span], stamp, verified=False)

        self.add_locations(locations())

    def add_locations(self, locations: Iterable[Location]) -> None:
        remaining = iter(locations)
        while batch := list(islice(remaining, BATCH_ROWS)):
            self.index.write(functools.partial(_record_locations, locations=batch))

    def move_references(self, source: str, target: str) -> None:
        """Record that a file or directory was renamed. Both paths are absolute."""

        def move(db: Database) -> None:
            query = "SELECT rowid, spans FROM locations WHERE instr(spans, ?)"
            change = "UPDATE OR REPLACE locations SET key = ?, spans = ? WHERE rowid = ?"
            for row, text in db.execute(query, (encode_prefix(source),)).fetchall():
                db.execute(change, (*move_spans(text, source, target), row))

        self.index.write(move)

    def known_chunk(self, spans: Sequence[Span], stamp: bytes) -> ChunkRef | None:
        """Return the chunk at ``spans``, if they were hashed when their files had this stamp."""
        query = "SELECT chunk FROM locations WHERE key = ? AND stamp = ? AND verified"
        row = self.index.read(lambda db: db.execute(query, (encode_spans(spans)[0], stamp)).fetchone())
        return None if row is None else ChunkRef(row[0], sum(span.length for span in spans))

    def _read_owned(self, digest: str) -> bytes | None:
        def read() -> bytes | None:
            try:
                return self._files.read(digest)
            except OSError as error:
                if error.errno in _TRANSIENT_ERRNOS:
                    raise
                return None

        def forget(db: Database) -> bytes | None:
            if (rewritten := read()) is None:
                self._files.delete([digest])
                db.execute("DELETE FROM owned WHERE chunk = ?", (digest,))
                tables.note_loss(db, digest)
            return rewritten

        data = read()
        if data is None and not self.missing([ChunkRef(digest, 0)], owned=True):
            return self.index.write(forget)
        return data

    def _read_referenced(self, digest: str, *, trust_stamps: bool = False) -> bytes | None:
        """Try the chunk's locations, newest first. With ``trust_stamps``, an unchanged one returns b""."""
        query = "SELECT key, stamp, spans FROM locations WHERE chunk = ? ORDER BY rowid DESC LIMIT 1"
        while row := self.index.read(lambda db: db.execute(query, (digest,)).fetchone()):
            key, stamp, text = row
            try:
                spans = decode_spans(text)
                if trust_stamps and stamp == stamp_of(current_states(spans)):
                    return b""
                data, new_stamp = read_spans(spans)
            except OSError as error:
                if error.errno in _TRANSIENT_ERRNOS:
                    raise
            except (ValueError, TypeError):  # the row is damaged
                pass
            else:
                if (ref := ChunkRef.of(data)).digest == digest:
                    if trust_stamps:
                        self.add_locations([Location(ref, spans, new_stamp)])
                    return data
            self.index.write(functools.partial(_forget_location, key=key, chunk=digest))
        return None

    # ------------------------------------------------------------------------- entries
    def begin(self, manifest: ContentManifest, *, copy: bool = False) -> None:
        """Record content that is about to be written, and make space for its missing chunks.

        It is safe from eviction until ``commit``, ``abandon``, ``close`` or the end of this process. With
        ``copy``, the store will own all its chunks, and never replaces them by references.

        Raises:
            StoreFull: If it cannot fit. Nothing is evicted then.
        """

        def record(db: Database) -> None:
            entry = tables.record_entry(db, manifest)
            db.execute("UPDATE entries SET keeps_copy = keeps_copy OR ? WHERE id = ?", (copy, entry))
            if manifest.digest not in self._writing:
                self._writing[manifest.digest] = holds.take(self.directory, holds.WRITING + manifest.digest)
            needed = sum(ref.size for ref in tables.missing(db, manifest.chunks, owned=copy))
            if needed:
                needed += eviction.promised_bytes(db, self.directory, manifest.digest)
                self._files.delete(eviction.make_space(db, self.directory, self.max_bytes, needed))

        try:
            self.index.write(record)
            self._write_pages(manifest)
        except BaseException:
            self.abandon(manifest.digest)
            raise

    @contextmanager
    def writing(self, manifest: ContentManifest, *, copy: bool = False) -> Iterator[None]:
        """Hold and ``begin`` content that is written from a local source. An exception undoes both."""
        is_new = self.entry(manifest.digest) is None
        try:
            with self.hold(manifest.digest):
                self.begin(manifest, copy=copy)
                yield
        except BaseException:
            self.abandon(manifest.digest)
            if is_new:
                with suppress(FrogError):
                    self.remove(manifest.digest)
            raise

    def abandon(self, digest: str) -> None:
        """End the protection that ``begin`` gave. The chunks stay until they are evicted."""
        if (hold := self._writing.pop(digest, None)) is not None:
            hold.release()

    def commit(
        self,
        manifest: ContentManifest,
        *,
        name: str = "",
        label: str = "",
        pin: bool = False,
        announce: bool = True,
    ) -> None:
        """Record that content is complete. An existing name, label or pin stays unless a new one is given.

        Without ``announce``, the peer does not gossip the digest, unless it already does.

        Raises:
            MissingChunks: If it is not complete.
        """
        check_label(label)
        name = name.encode("utf-8", "replace").decode("utf-8")

        def record(db: Database) -> None:
            if absent := tables.missing(db, manifest.chunks):
                raise MissingChunks(f"The store lacks {len(absent)} chunks of {manifest.digest[:12]}.")
            db.execute(
                "UPDATE entries SET complete = 1, name = COALESCE(NULLIF(?, ''), name), "
                "label = COALESCE(NULLIF(?, ''), label), announced = announced OR ? WHERE id = ?",
                (name, label, announce, tables.record_entry(db, manifest)),
            )

        with self.hold(manifest.digest):
            self._write_pages(manifest)
            self.index.write(record)
            self.abandon(manifest.digest)
            if pin:
                self.pin(manifest.digest)

    def _write_pages(self, manifest: ContentManifest) -> None:
        """Store the manifest's own chunks, which can be derived from it."""
        if any(self.read_chunk(ref.digest) is None for ref in manifest.pages) or self.missing(manifest.pages):
            rebuilt, pages = build_manifest(manifest.kind, manifest.index, manifest.data)
            if rebuilt.digest == manifest.digest:
                for digest, page in pages.items():
                    self.write_chunk(digest, page)

    def manifest(self, digest: str) -> ContentManifest | None:
        """Return a manifest if its pages are stored, even if its content is incomplete."""
        return _parse_stored(digest, self.read_chunk)

    def read_index(self, manifest: ContentManifest) -> bytes:
        """Return the concatenated index chunks. Raises ``MissingChunks``."""
        return b"".join(self.require_chunk(manifest, ref) for ref in manifest.index)

    def require_manifest(self, digest: str) -> ContentManifest:
        manifest = self.manifest(digest)
        if manifest is None:
            raise MissingChunks(f"{digest[:12]} is not in this machine's store.")
        return manifest

    def require_chunk(self, manifest: ContentManifest, ref: ChunkRef) -> bytes:
        """Return a chunk of ``manifest``. Raises ``MissingChunks`` if it cannot be read."""
        data = self.read_chunk(ref.digest)
        if data is None:
            self.check(manifest.digest, read=True)  # so that a single fetch repairs all the damage
            raise MissingChunks(
                f"Part of {manifest.digest[:12]} is missing from this machine's store, is corrupt, or was in "
                "a file that has changed."
            )
        if len(data) != ref.size:
            raise WireError(f"The manifest {manifest.digest[:12]} has the wrong size for a chunk.")
        return data

    def entries(self) -> list[StoreEntry]:
        """Return all entries, the most recently used first. ``check`` updates their ``complete`` field."""
        return self._select_entries("ORDER BY used_at DESC")

    def entry(self, digest: str) -> StoreEntry | None:
        return next(iter(self._select_entries("WHERE digest = ?", digest)), None)

    def _select_entries(self, clause: str, *values: str) -> list[StoreEntry]:
        if not self.directory.exists():
            return []
        query = f"SELECT {', '.join(StoreEntry._fields)} FROM entries {clause}"
        rows = self.index.read(lambda db: db.execute(query, values).fetchall())
        return [
            StoreEntry(*row)._replace(complete=bool(row[5]), pinned=bool(row[6]), announced=bool(row[8]))
            for row in rows
        ]

    def version(self) -> int:
        """Return a number that changes whenever any process changes the entries, except for ``used_at``."""
        if not self.directory.exists():
            return 0
        return int(self.index.read(lambda db: db.execute("SELECT version FROM totals").fetchone()[0]))

    def used_bytes(self) -> int:
        """Return the size of the owned chunks, which is what ``max_bytes`` limits."""
        return self.index.read(tables.owned_bytes) if self.directory.exists() else 0

    def check(self, digest: str, *, read: bool = False) -> bool:
        """Forget an entry's chunks that are gone or changed, and return whether it is still complete.

        Only files whose metadata has changed are hashed. With ``read``, all chunks are.
        """
        query = (
            f"SELECT chunk, {tables.is_owned_sql('m.chunk')} FROM members AS m "
            "WHERE entry = (SELECT id FROM entries WHERE digest = ?)"
        )
        for chunk, is_owned in self.index.read(lambda db: db.execute(query, (digest,)).fetchall()):
            if read or (is_owned and not self._files.path(chunk).exists()):
                self.read_chunk(chunk)
            elif not is_owned:
                self._read_referenced(chunk, trust_stamps=True)
        entry = self.entry(digest)
        return entry is not None and entry.complete

    def release_copies(self, digest: str) -> None:
        """Delete the owned data chunks of an entry that are also in users' files.

        Chunks stay if any entry that contains them is pinned or was stored as a copy.
        """

        def release(db: Database) -> None:
            rows = db.execute(
                "SELECT chunk FROM members AS m WHERE entry = (SELECT id FROM entries WHERE digest = ?) "
                f"AND {tables.is_owned_sql('m.chunk')} "
                "AND EXISTS (SELECT 1 FROM locations WHERE chunk = m.chunk) "
                "AND NOT EXISTS (SELECT 1 FROM members JOIN entries ON id = entry WHERE chunk = m.chunk "
                "AND (pinned OR keeps_copy OR NOT is_data))",
                (digest,),
            ).fetchall()
            db.executemany("DELETE FROM owned WHERE chunk = ?", rows)
            self._files.delete(chunk for (chunk,) in rows)

        self.index.write(release)

    def own_chunks(self, digest: str) -> None:
        """Copy the chunks of an entry that are only in files, if they fit. Raises ``MissingChunks``."""
        manifest = self.require_manifest(digest)
        with suppress(StoreFull), self.writing(manifest, copy=True):
            for chunk in self.missing(manifest.chunks, owned=True):
                self.ensure_owned(chunk, self.require_chunk(manifest, chunk))
            self.commit(manifest, announce=False)

    def keep_copies(self, digest: str) -> None:
        """Exempt an entry's chunks from ``release_copies``."""
        change = "UPDATE entries SET keeps_copy = 1 WHERE digest = ?"
        self.index.write(lambda db: db.execute(change, (digest,)))

    # ------------------------------------------------------------------------ lifetime
    @contextmanager
    def hold(self, digest: str) -> Iterator[None]:
        """Protect content from eviction and removal, and mark it as used. It need not be stored yet."""
        if digest != holds.IMPORT and not DIGEST.fullmatch(digest):
            raise ConfigError(f"{digest[:80]!r} is not a digest. A digest has 64 hexadecimal digits.")

        def take(db: Database) -> None:
            db.execute("UPDATE entries SET used_at = ? WHERE digest = ?", (time.time(), digest))
            taken.append(holds.take(self.directory, digest))

        taken: list[holds.Hold] = []
        try:
            self.index.write(take)
            yield
        finally:
            for hold in taken:
                hold.release()

    def pin(self, digest: str) -> None:
        """Exempt content from eviction, and flush its owned chunks to the disk."""
        self._set_pinned(digest, True)
        manifest = self.manifest(digest)
        self.flush(manifest.chunks if manifest is not None else ())

    def flush(self, chunks: Iterable[ChunkRef]) -> None:
        """Make the index, and those of the chunks that the store owns, survive a power loss."""
        try:
            self._files.flush(ref.digest for ref in chunks)
            self.index.flush()
        except OSError as error:
            raise write_error(self.directory, error) from error

    def unpin(self, digest: str) -> None:
        self._set_pinned(digest, False)

    def _set_pinned(self, digest: str, pinned: bool) -> None:
        change = "UPDATE entries SET pinned = ? WHERE digest = ?"
        if not self.index.write(lambda db: db.execute(change, (pinned, digest)).rowcount):
            raise ConfigError(f"{digest[:12]} is not in this machine's store. See `frogzmq store list`.")

    def remove(self, digest: str) -> bool:
        """Remove an entry, even a pinned one. Files that it refers to are not touched.

        Returns False, and leaves the entry, if a process holds it.
        """

        def delete(db: Database) -> bool:
            if not holds.held(self.directory).isdisjoint((digest, holds.WRITING + digest)):
                return False
            for (entry,) in db.execute("SELECT id FROM entries WHERE digest = ?", (digest,)).fetchall():
                self._files.delete(tables.delete_entry(db, entry))
            return True

        self.abandon(digest)
        return self.index.write(delete)

    def shrink(self) -> bool:
        """Evict the older half of the store's copies, to make space for other files. False if it has none."""
        if not self.index.exists():
            return False
        return self.index.write(lambda db: eviction.evict_after_failure(db, self.directory, min_fraction=0.5))

    def gc(self, *, everything: bool = False, grace_s: float = eviction.GRACE_S) -> GcReport:
        """Remove incomplete content and the leftovers of crashes, and enforce the size limit.

        With ``everything``, complete content is removed too. Content that is pinned, held or being written
        always stays, and so do leftovers that are younger than ``grace_s`` seconds.
        """

        def collect(db: Database) -> GcReport:
            _reconcile(self._files, db)
            before = tables.owned_bytes(db)
            held = holds.held(self.directory)
            deleted = eviction.delete_orphans(db, held, grace_s)
            removed = []
            for entry in sorted(eviction.candidates(db, held), key=lambda entry: entry.complete):
                if everything or not entry.complete or tables.owned_bytes(db) > self.max_bytes:
                    deleted += tables.delete_entry(db, entry.id)
                    removed.append(entry.digest)
            self._files.delete(deleted)
            gone = [row for row in db.execute("SELECT path FROM checkouts") if not os.path.exists(row[0])]
            db.executemany("DELETE FROM checkouts WHERE path = ?", gone)
            return GcReport(removed, before - tables.owned_bytes(db))

        if not self.directory.exists():
            return GcReport([], 0)
        freed = self._files.delete_temporary(grace_s) + staging.delete_abandoned(self.index)
        for entry in self.entries():
            if entry.complete:
                self.check(entry.digest)
        report = self.index.write(collect)
        return report._replace(freed_bytes=report.freed_bytes + freed)


def check_label(label: str) -> None:
    if len(label) > MAX_LABEL_CHARS or not label.isprintable():
        raise ConfigError(
            f"The label {label[:40]!r} is not allowed. Use at most {MAX_LABEL_CHARS} printable characters."
        )


def match_prefix(text: str, digests: Iterable[str]) -> str | None:
    """Return the digest that ``text`` is or abbreviates, or None if it abbreviates none of ``digests``.

    Raises:
        ConfigError: If ``text`` is malformed or ambiguous.
    """
    prefix = text.strip().lower()
    if not re.fullmatch(rf"[0-9a-f]{{{MIN_PREFIX_CHARS},64}}", prefix):
        raise ConfigError(
            f"{text[:80]!r} is not a digest. Give the first {MIN_PREFIX_CHARS} to 64 hexadecimal digits of a "
            "digest that `frogzmq store add` or `frogzmq store list --all` printed."
        )
    if DIGEST.fullmatch(prefix):
        return prefix
    matches = sorted({digest for digest in digests if digest.startswith(prefix)})
    if len(matches) > 1:
        shown = ", ".join(digest[: len(prefix) + 8] for digest in matches[:5])
        raise ConfigError(f"{len(matches)} digests start with {prefix} ({shown}). Give more digits.")
    return matches[0] if matches else None


def _record_locations(db: Database, locations: Iterable[Location]) -> None:
    for location in locations:
        tables.record_location(db, location)


def _forget_location(db: Database, key: bytes, chunk: str) -> None:
    db.execute("DELETE FROM locations WHERE key = ? AND chunk = ?", (key, chunk))
    tables.note_loss(db, chunk)


def _parse_stored(digest: str, read_chunk: Callable[[str], bytes | None]) -> ContentManifest | None:
    try:
        return parse_manifest(read_chunk(digest) or b"", lambda page: read_chunk(page) or b"")
    except WireError:
        return None


def _reconcile(chunk_files: ChunkFiles, db: Database) -> None:
    """Make the index list exactly the chunk files that exist. They can differ after a crash."""
    unseen = {chunk for (chunk,) in db.execute("SELECT chunk FROM owned")}
    for ref in chunk_files.scan():
        if ref.digest not in unseen:
            db.execute("INSERT INTO owned VALUES (?, ?, 0)", ref)
        unseen.discard(ref.digest)
    for chunk in unseen:
        db.execute("DELETE FROM owned WHERE chunk = ?", (chunk,))
        tables.note_loss(db, chunk)


def _recover(chunk_files: ChunkFiles, db: Database) -> None:
    """Fill a new index with the chunk files that exist, and with an entry for each manifest among them."""

    def read(digest: str) -> bytes | None:
        with suppress(OSError):
            return chunk_files.read(digest)
        return None

    _reconcile(chunk_files, db)
    for (digest,) in db.execute("SELECT chunk FROM owned").fetchall():
        with suppress(OSError), chunk_files.path(digest).open("rb") as file:
            if is_root(file.read(16)) and (manifest := _parse_stored(digest, read)):
                complete = not tables.missing(db, manifest.chunks)
                entry = tables.record_entry(db, manifest)
                db.execute(
                    "UPDATE entries SET complete = ?, keeps_copy = 1, announced = ? WHERE id = ?",
                    (complete, manifest.kind == "state", entry),  # files may belong to a job
                )
