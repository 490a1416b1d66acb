"""Operations on the index's tables that several parts of the store share. Each runs inside a transaction.

An *entry* is one file, directory or state, and its *members* are its chunks. A chunk is *present* if the
store owns a file for it or knows a location in a user's file.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

from frogzmq.fabric.store.index import Database
from frogzmq.fabric.store.spans import Location, encode_spans
from frogzmq.fabric.wire.content import ChunkRef, ContentManifest


def is_owned_sql(chunk: str) -> str:
    return f"EXISTS (SELECT 1 FROM owned WHERE owned.chunk = {chunk})"


def is_present_sql(chunk: str) -> str:
    return f"({is_owned_sql(chunk)} OR EXISTS (SELECT 1 FROM locations WHERE locations.chunk = {chunk}))"


def missing(db: Database, chunks: Iterable[ChunkRef], *, owned: bool = False) -> list[ChunkRef]:
    """Return the chunks that are not present, or with ``owned`` those that the store does not own."""
    query = f"SELECT {(is_owned_sql if owned else is_present_sql)(':chunk')}"
    return [ref for ref in chunks if not db.execute(query, {"chunk": ref.digest}).fetchone()[0]]


def owned_bytes(db: Database) -> int:
    return int(db.execute("SELECT owned_bytes FROM totals").fetchone()[0])


def record_entry(db: Database, manifest: ContentManifest) -> int:
    """Add an entry unless it exists, mark it as used, and return its id."""
    row = db.execute("SELECT id FROM entries WHERE digest = ?", (manifest.digest,)).fetchone()
    if row is None:
        entry = db.execute(
            "INSERT INTO entries (digest, kind, size) VALUES (?, ?, ?)",
            (manifest.digest, manifest.kind, manifest.size),
        ).lastrowid
        metadata = {*manifest.pages, *manifest.index}
        db.executemany(
            "INSERT INTO members VALUES (?, ?, ?, ?)",
            ((entry, *ref, ref not in metadata) for ref in manifest.chunks),
        )
        row = (entry,)
    db.execute("UPDATE entries SET used_at = ? WHERE id = ?", (time.time(), row[0]))
    return int(row[0])


def record_location(db: Database, location: Location) -> None:
    """Add a location. It replaces the chunk that was known at the same spans."""
    key, spans = encode_spans(location.spans)
    previous = db.execute("SELECT chunk FROM locations WHERE key = ?", (key,)).fetchone()
    db.execute(
        "INSERT OR REPLACE INTO locations VALUES (?, ?, ?, ?, ?, ?)",
        (key, location.chunk.digest, location.stamp, location.verified, time.time(), spans),
    )
    if previous is not None:
        note_loss(db, previous[0])


def note_loss(db: Database, chunk: str) -> None:
    """Mark the entries that contain ``chunk`` as incomplete, unless it is still present."""
    db.execute(
        "UPDATE entries SET complete = 0 WHERE id IN (SELECT entry FROM members WHERE chunk = :chunk) "
        f"AND complete AND NOT {is_present_sql(':chunk')}",
        {"chunk": chunk},
    )


def delete_entry(db: Database, entry: int) -> list[str]:
    """Delete an entry and the chunks that only it contains. Returns those whose files must be deleted."""
    exclusive = db.execute(
        "SELECT chunk FROM members AS m WHERE entry = :entry "
        "AND NOT EXISTS (SELECT 1 FROM members WHERE chunk = m.chunk AND entry != :entry)",
        {"entry": entry},
    ).fetchall()
    db.executemany("DELETE FROM locations WHERE chunk = ?", exclusive)
    db.execute("DELETE FROM members WHERE entry = ?", (entry,))
    db.execute("DELETE FROM entries WHERE id = ?", (entry,))
    return [row[0] for row in exclusive if db.execute("DELETE FROM owned WHERE chunk = ?", row).rowcount]
