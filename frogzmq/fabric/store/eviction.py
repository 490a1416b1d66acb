"""Decides what the store deletes to stay within its size limit and the free space of its disk."""

from __future__ import annotations

import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.files import disk_of
from frogzmq.base.text import format_bytes
from frogzmq.errors import StoreFull
from frogzmq.fabric.store import holds, tables
from frogzmq.fabric.store.chunk_files import ChunkFiles
from frogzmq.fabric.store.index import Database
from frogzmq.fabric.store.space import RESERVED_DISK_BYTES, measure

GRACE_S = 60.0  # for which a new chunk is kept without an entry, and a temporary file is kept


class Candidate(NamedTuple):
    id: int
    digest: str
    complete: bool
    only_refers: bool  # it is complete, and all its data is in users' files


def candidates(db: Database, held: Collection[str]) -> list[Candidate]:
    """Return the entries that may be evicted, in the order of eviction.

    The least recently used come first. Complete entries that only refer to users' files come last, because
    evicting them frees almost nothing.
    """
    owns_data = (
        f"SELECT 1 FROM members AS m WHERE entry = id AND is_data AND {tables.is_owned_sql('m.chunk')}"
    )
    rows = db.execute(
        f"SELECT id, digest, complete, complete AND NOT EXISTS ({owns_data}) AS only_refers "
        "FROM entries WHERE NOT pinned ORDER BY only_refers, used_at"
    )
    return [Candidate(*row) for row in rows if row[1] not in held and holds.WRITING + row[1] not in held]


def delete_orphans(db: Database, held: Collection[str], grace_s: float) -> list[str]:
    """Delete the chunks that belong to no entry. Returns those whose files must be deleted."""
    if holds.IMPORT in held:
        return []
    is_orphan = "written_at <= ? AND chunk NOT IN (SELECT chunk FROM members)"
    cutoff = (time.time() - grace_s,)
    chunks = [chunk for (chunk,) in db.execute(f"SELECT chunk FROM owned WHERE {is_orphan}", cutoff)]
    db.execute(f"DELETE FROM owned WHERE {is_orphan}", cutoff)
    db.execute(f"DELETE FROM locations WHERE {is_orphan}", cutoff)
    return chunks


def promised_bytes(db: Database, directory: Path, digest: str) -> int:
    """Return the size of the chunks that other transfers have yet to write, except those of ``digest``."""
    query = (
        "SELECT chunk, size FROM members AS m WHERE entry = (SELECT id FROM entries WHERE digest = :other) "
        "AND NOT EXISTS (SELECT 1 FROM members JOIN entries ON id = entry "
        "WHERE digest = :own AND chunk = m.chunk) "
        f"AND NOT {tables.is_present_sql('m.chunk')}"
    )
    sizes: dict[str, int] = {}
    for name in holds.held(directory):
        if name.startswith(holds.WRITING):
            sizes.update(db.execute(query, {"other": name.removeprefix(holds.WRITING), "own": digest}))
    return sum(sizes.values())


def evict_after_failure(db: Database, directory: Path, min_fraction: float = 0.0) -> bool:
    """Evict at least ``min_fraction`` of the entries, and until writes succeed. Returns whether any were.

    The files are deleted at once, because the transaction needs space too. It is not known whether eviction
    will free enough, so entries that only refer to users' files are kept.
    """
    held, chunk_files = holds.held(directory), ChunkFiles(directory)
    orphans = delete_orphans(db, held, GRACE_S)
    chunk_files.delete(orphans)
    count = 0
    evictable = [candidate for candidate in candidates(db, held) if not candidate.only_refers]
    for candidate in evictable:
        is_enough = count >= min_fraction * len(evictable)
        if is_enough and measure(directory, RESERVED_DISK_BYTES).free >= RESERVED_DISK_BYTES:
            break
        chunk_files.delete(tables.delete_entry(db, candidate.id))
        count += 1
    return bool(orphans or count)


def make_space(db: Database, directory: Path, max_bytes: int, needed: int) -> list[str]:
    """Evict until ``needed`` more bytes fit. Returns the chunks whose files must be deleted.

    Raises:
        StoreFull: If they cannot fit. The caller's transaction is rolled back, so nothing is evicted.
    """
    disk = disk_of(directory)
    disk_capacity = tables.owned_bytes(db) + disk.free - RESERVED_DISK_BYTES
    target = min(max_bytes, disk_capacity) - needed
    if tables.owned_bytes(db) <= target:
        return []
    held = holds.held(directory)
    deleted = delete_orphans(db, held, GRACE_S)
    for candidate in candidates(db, held):
        if tables.owned_bytes(db) <= target:
            break
        deleted += tables.delete_entry(db, candidate.id)
    kept = tables.owned_bytes(db)
    if kept <= target:
        return deleted
    problem = f"The store in {directory} needs space for {format_bytes(needed)}"
    if kept + needed <= max_bytes:
        raise StoreFull(
            f"{problem} and leaves {format_bytes(RESERVED_DISK_BYTES)} unused, but the disk {disk.mount} has "
            f"only {format_bytes(disk.free)} free. Free up space, "
            "or set the peer's `store_dir` setting to a directory on another disk."
        )
    problem += f", but its limit is {format_bytes(max_bytes)}"
    if needed > max_bytes:
        raise StoreFull(f"{problem}. Raise the peer's `store_bytes` setting.")
    raise StoreFull(
        f"{problem}, of which {format_bytes(kept)} is pinned or in use. Raise the peer's `store_bytes` "
        "setting, or unpin content (see `frogzmq store list`)."
    )
