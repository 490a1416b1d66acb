"""Adds a file or a directory to the store.

A large file starts a new chunk and is cut at fixed offsets. Small files are packed, several per chunk. A pack
ends after a file that is chosen by its own path and size, so changing, adding or deleting a file changes only
the packs next to it.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.platform.shell import quote
from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError
from frogzmq.fabric.store import holds, listing
from frogzmq.fabric.store.disk import BATCH_ROWS, MissingChunks, Store, check_label
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fabric.store.scanning import Scan, Scope, Source, scan, unreadable
from frogzmq.fabric.store.spans import (
    COARSE_TICK_NS,
    FINE_TICK_NS,
    FileState,
    Location,
    Span,
    current_states,
    read_spans,
    stamp_of,
)
from frogzmq.fabric.wire.content import CUT_BYTES, ChunkRef, ContentKind, ContentManifest, build_manifest

log = logging.getLogger(__name__)

PACK_BYTES = 128 << 10
FILE_OVERHEAD_BYTES = 512  # added to each file's size, which bounds the average number of files in a pack
ATTEMPTS = 3
BYTES_CUT = 32 << 10  # for ``add_bytes``, whose data usually differs only in a few places from the last time


class _Changed(Exception):
    """A file changed while it was being added. The argument is its path."""


class _Piece(NamedTuple):
    """The spans of one data chunk, and the state of each span's file at the time of the scan."""

    spans: list[Span]
    states: list[FileState]


def add_path(
    store: Store,
    path: str | Path,
    *,
    copy: bool = False,
    name: str = "",
    label: str = "",
    pin: bool = False,
    progress: Callable[[int, int], None] | None = None,
    warn: Callable[[str], None] = log.warning,
) -> ContentManifest:
    """Add a file or directory, and return its manifest. Files that were hashed before are not read again.

    Args:
        copy: Store a snapshot. By default the store refers to the files in place.
        name: The name to list it under. Defaults to its path.
        progress: Called with the bytes done and the total.
        warn: Called for the credentials, broken links and special files that are left out of a directory.

    Raises:
        ConfigError: If a file is unreadable, keeps changing, has an unusable name, or a limit is exceeded.
        StoreFull: If the listing or the copy does not fit in the store.
    """
    check_label(label)
    if not os.fspath(path):
        raise ConfigError("The path to add is empty. Use '.' for the working directory.")
    path = os.path.expanduser(path)
    found = scan(Scope(os.path.realpath(path), credentials=()), store.private_dirs, warn)
    if withheld := sorted(found.withheld):
        remedy = f"To share one, name it: frogzmq store add {quote(withheld[0])}"
        warn(f"These files look like credentials, and are left out: {list_some(withheld)}. {remedy}")
    commit = partial(store.commit, name=name or os.path.abspath(path), label=label, pin=pin)
    return add_scan(store, found, commit, copy=copy, progress=progress)[0]


def add_scan(
    store: Store,
    found: Scan,
    commit: Callable[[ContentManifest], None],
    *,
    copy: bool = False,
    pack_bytes: int = PACK_BYTES,
    progress: Callable[[int, int], None] | None = None,
) -> tuple[ContentManifest, Scan]:
    """Add what a scan has found, and call ``commit``. The options and errors are those of ``add_path``.

    ``pack_bytes`` is the average size of a pack. Files of this size or more are not packed.
    If a file has changed, the scan is repeated. Returns the manifest, and the scan that it describes.
    """
    changed = root = found.scope.root
    for attempt in range(ATTEMPTS):
        if attempt:
            found = scan(found.scope, store.private_dirs, log.debug)
        files = [source for source in found.sources if not source.entry.is_directory]
        let_timestamps_settle(files)
        try:
            with store.hold(holds.IMPORT):
                manifest = _add(store, found, _pieces(root, files, pack_bytes), copy, progress)
                commit(manifest)
        except _Changed as error:
            changed = error.args[0]
        except MissingChunks:
            changed = root
        else:
            return manifest, found
    raise ConfigError(
        f"{changed} keeps changing while it is read. Stop the program that writes it, or move it elsewhere."
    )


def add_bytes(store: Store, data: bytes, commit: Callable[[ContentManifest], None]) -> ContentManifest:
    """Store ``data`` as a file, and call ``commit``. Raises ``StoreFull``."""
    index = list(listing.encode([FileEntry("", len(data))]))
    parts = [data[start : start + BYTES_CUT] for start in range(0, len(data), BYTES_CUT)]
    manifest, _ = build_manifest("file", list(map(ChunkRef.of, index)), list(map(ChunkRef.of, parts)))
    with store.writing(manifest, copy=True):
        for ref, chunk in zip((*manifest.index, *manifest.data), (*index, *parts), strict=True):
            store.ensure_owned(ref, chunk)
        commit(manifest)
    return manifest


def _add(
    store: Store,
    found: Scan,
    pieces: Iterable[_Piece],
    copy: bool,
    progress: Callable[[int, int], None] | None,
) -> ContentManifest:
    sources, total = found.sources, found.size
    done = 0

    def advance(size: int) -> None:
        nonlocal done
        done += size
        if progress is not None:
            progress(done // 2 if copy else done, total)  # copying is a second pass

    data: list[ChunkRef] = []
    for ref in _hash(store, pieces):
        data.append(ref)
        advance(ref.size)
    return _write(store, [source.entry for source in sources], data, copy, advance)


def add_chunks(
    store: Store, entries: Sequence[FileEntry], data: list[ChunkRef], name: str
) -> ContentManifest:
    """Add unannounced content whose data the store already has, as a copy. Raises ``MissingChunks``."""
    manifest = _write(store, entries, data, True, lambda size: None)
    store.commit(manifest, name=name, announce=False)
    return manifest


def _write(
    store: Store,
    entries: Sequence[FileEntry],
    data: list[ChunkRef],
    copy: bool,
    advance: Callable[[int], None],
) -> ContentManifest:
    index = [(ChunkRef.of(chunk), chunk) for chunk in listing.encode(entries)]
    kind: ContentKind = "file" if entries and not entries[0].path else "directory"
    manifest, _ = build_manifest(kind, [ref for ref, _ in index], data)
    with store.writing(manifest, copy=copy):
        for ref, chunk in index:
            store.ensure_owned(ref, chunk)
        if copy:
            missing = set(store.missing(data, owned=True))
            for ref in data:
                if ref in missing:
                    missing.remove(ref)
                    store.write_chunk(ref.digest, store.require_chunk(manifest, ref))
                advance(ref.size)
    return manifest


def let_timestamps_settle(sources: Sequence[Source]) -> None:
    """Wait briefly after a very recent write, so that any further write changes the file's timestamps."""
    now_ns = time.time_ns()
    since_ns = now_ns - COARSE_TICK_NS
    recent = (state for _, state, _ in sources if state.mtime_ns > since_ns or state.ctime_ns > since_ns)
    wait_ns = max((state.unsettled_ns(now_ns) for state in recent), default=0)
    time.sleep(min(wait_ns, FINE_TICK_NS) / 1e9)


def _pieces(root: str, sources: Iterable[Source], average_bytes: int) -> Iterator[_Piece]:
    pack, pack_bytes = _Piece([], []), 0
    for entry, state, _ in sources:
        if not entry.size:
            continue
        path = absolute_path(root, entry.path)
        if pack_bytes and (entry.size >= average_bytes or pack_bytes + entry.size > CUT_BYTES):
            yield pack
            pack, pack_bytes = _Piece([], []), 0
        if entry.size >= average_bytes:
            for offset in range(0, entry.size, CUT_BYTES):
                yield _Piece([Span(path, offset, min(CUT_BYTES, entry.size - offset))], [state])
            continue
        pack.spans.append(Span(path, 0, entry.size))
        pack.states.append(state)
        pack_bytes += entry.size
        if listing.path_hash(entry.path) * average_bytes < (entry.size + FILE_OVERHEAD_BYTES) << 32:
            yield pack
            pack, pack_bytes = _Piece([], []), 0
    if pack_bytes:
        yield pack


def absolute_path(root: str, path: str) -> str:
    """Return where a listed path is if its content is at ``root``."""
    return root.removesuffix(os.sep) + os.sep + path.replace("/", os.sep) if path else root  # join is slow


def _hash(store: Store, pieces: Iterable[_Piece]) -> Iterator[ChunkRef]:
    """Yield the chunk of each piece, and record its location. An interrupted run keeps most of its work."""
    found: list[Location] = []
    for spans, states in pieces:
        ref = store.known_chunk(spans, stamp_of(states))
        if ref is None:
            found.append(_read(spans, states))
            ref = found[-1].chunk
        if len(found) == BATCH_ROWS:
            store.add_locations(found)
            found = []
        yield ref
    store.add_locations(found)


def _read(spans: list[Span], states: list[FileState]) -> Location:
    try:
        data, stamp = read_spans(spans)
        for span, before, after in zip(spans, states, current_states(spans), strict=True):
            if before != after:
                raise _Changed(span.path)
    except FileNotFoundError as error:
        raise _Changed(error.filename) from None
    except OSError as error:
        raise unreadable(error, spans[0].path) from None
    if len(data) != sum(span.length for span in spans):
        raise _Changed(spans[0].path)
    return Location(ChunkRef.of(data), spans, stamp)
