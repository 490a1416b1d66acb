"""The store's SQLite index: its schema, connections, transactions, and recovery from damage.

Any thread of any process on this machine may use the index. The write-ahead log lets readers proceed during a
write. It needs memory that all users of the database share, which also works on NFS because each machine has
its own store (see ``settings``).
"""

from __future__ import annotations

import logging
import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeAlias, TypeVar

from frogzmq.base.files import MIN_FREE_BYTES
from frogzmq.base.platform import files, forks
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError
from frogzmq.fabric.store import space
from frogzmq.fabric.store.settings import INDEX_NAME
from frogzmq.fabric.store.space import write_error

log = logging.getLogger(__name__)

T = TypeVar("T")
Database: TypeAlias = sqlite3.Connection

FORMAT = 2
BUSY_TIMEOUT_S = 60.0
RESERVE_BYTES = 256 << 10  # enough to open the index

_SCHEMA = (  # of format 1
    "CREATE TABLE totals (version INTEGER NOT NULL, owned_bytes INTEGER NOT NULL)",
    """CREATE TABLE entries (
        id INTEGER PRIMARY KEY, digest TEXT NOT NULL UNIQUE, kind TEXT NOT NULL, size INTEGER NOT NULL,
        name TEXT NOT NULL DEFAULT '', label TEXT NOT NULL DEFAULT '',
        complete INTEGER NOT NULL DEFAULT 0, pinned INTEGER NOT NULL DEFAULT 0,
        keeps_copy INTEGER NOT NULL DEFAULT 0,  -- its chunks are never replaced by references
        used_at REAL NOT NULL DEFAULT 0
    )""",
    """CREATE TABLE members (
        entry INTEGER NOT NULL, chunk TEXT NOT NULL, size INTEGER NOT NULL, is_data INTEGER NOT NULL,
        PRIMARY KEY (entry, chunk)
    ) WITHOUT ROWID""",
    "CREATE INDEX members_by_chunk ON members (chunk)",
    """CREATE TABLE owned (
        chunk TEXT PRIMARY KEY, size INTEGER NOT NULL, written_at REAL NOT NULL
    ) WITHOUT ROWID""",
    """CREATE TABLE locations (
        key BLOB NOT NULL UNIQUE, chunk TEXT NOT NULL, stamp BLOB, verified INTEGER NOT NULL,
        written_at REAL NOT NULL, spans TEXT NOT NULL
    )""",
    "CREATE INDEX locations_by_chunk ON locations (chunk)",
    "CREATE TABLE checkouts (path BLOB PRIMARY KEY, digest TEXT NOT NULL, stamp BLOB NOT NULL)",
    "CREATE TABLE staging (path BLOB PRIMARY KEY)",
    "CREATE TRIGGER owned_added AFTER INSERT ON owned "
    "BEGIN UPDATE totals SET owned_bytes = owned_bytes + new.size; END",
    "CREATE TRIGGER owned_removed AFTER DELETE ON owned "
    "BEGIN UPDATE totals SET owned_bytes = owned_bytes - old.size; END",
    *(
        f"CREATE TRIGGER entry_{event.split()[0].lower()} AFTER {event} ON entries "
        "BEGIN UPDATE totals SET version = version + 1; END"
        for event in ("INSERT", "DELETE", "UPDATE OF name, label, complete, pinned")
    ),
)

_TO_FORMAT_2 = (
    "ALTER TABLE entries ADD COLUMN announced INTEGER NOT NULL DEFAULT 0",
    # A job's content was announced too. It can be recognized only by the names that workers gave it.
    "UPDATE entries SET announced = label != '' OR NOT (name LIKE '% (for a job)' OR name LIKE 'output of "
    "%')",
    "CREATE TRIGGER entry_announced AFTER UPDATE OF announced ON entries "
    "BEGIN UPDATE totals SET version = version + 1; END",
    "PRAGMA user_version = 2",
)

_setup_thread_lock = forks.lock()  # a record lock excludes only other processes
_inherited: list[Database] = []  # a forked child must neither use nor close its parent's connections


class _Slot:
    """One connection, and the lock that gives a thread exclusive use of it."""

    def __init__(self) -> None:
        self.lock = forks.lock()
        self.db: Database | None = None
        self.pid = 0
        self.inode = 0

    def close(self) -> None:
        if self.db is not None and self.pid != os.getpid():
            _inherited.append(self.db)
        elif self.db is not None:
            self.db.close()
        self.db = None

    def __del__(self) -> None:
        self.close()


class Index:
    """Runs functions in transactions. The database is created on first use.

    ``populate`` fills a new database from the chunk files that exist. ``evict`` frees disk space after a
    write has failed, and returns whether it did.
    """

    def __init__(
        self, directory: Path, populate: Callable[[Database], None], evict: Callable[[Database], bool]
    ) -> None:
        self.directory = directory
        self.path = directory / INDEX_NAME
        self._populate = populate
        self._evict = evict
        self._reader = _Slot()
        self._writer = _Slot()

    def exists(self) -> bool:
        return os.path.exists(self.path)

    def read(self, query: Callable[[Database], T]) -> T:
        return self._run(self._reader, "BEGIN", query)

    def write(self, change: Callable[[Database], T]) -> T:
        """Run ``change`` while no other thread or process writes. An exception rolls it back.

        It may be run again, after a lack of space or damage to the index.
        """
        return self.with_space(lambda: self._run(self._writer, "BEGIN IMMEDIATE", change))

    def with_space(self, action: Callable[[], T]) -> T:
        """Call ``action`` outside a transaction, and evict and repeat it if it lacks disk space."""

        def evict() -> bool:
            if has_evicted := self._run(self._writer, "BEGIN IMMEDIATE", self._evict):
                self._update_reserve()
            return has_evicted

        return space.retry(self.directory, action, evict)

    def flush(self) -> None:
        """Make all committed transactions survive a power loss."""
        with suppress(FileNotFoundError):
            files.sync_file(self.directory / f"{INDEX_NAME}-wal")

    def close(self) -> None:
        for slot in (self._reader, self._writer):
            with slot.lock:
                slot.close()

    def _run(self, slot: _Slot, begin: str, function: Callable[[Database], T]) -> T:
        return space.with_reserve(self.directory, lambda: self._run_once(slot, begin, function))

    def _run_once(self, slot: _Slot, begin: str, function: Callable[[Database], T]) -> T:
        with slot.lock:
            try:
                try:
                    return _transact(self._connection(slot), begin, function)
                except sqlite3.DatabaseError as error:
                    if type(error) is not sqlite3.DatabaseError:  # its subclasses do not mean corruption
                        raise
                    self._discard(slot, error)
                    return _transact(self._connection(slot), begin, function)
            except (sqlite3.DatabaseError, OSError) as error:
                raise self._explain(error) from error

    def _connection(self, slot: _Slot) -> Database:
        """Return the slot's connection. It is reopened after a fork, or if the file has been replaced."""
        if slot.db is not None and (slot.pid, slot.inode) == (os.getpid(), self._inode()):
            return slot.db
        slot.close()
        files.make_private_dir(self.directory)
        with self._setup_lock():
            self._update_reserve()
            if not self.exists():
                self._remove_files()
                os.close(files.open_file(self.path, os.O_WRONLY | os.O_CREAT, private=True))
            db = sqlite3.connect(self.path, BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False)
            slot.pid, slot.inode = os.getpid(), self._inode()
            try:
                self._prepare(db)
            except BaseException:
                db.close()
                raise
        slot.db = db
        return db

    def _update_reserve(self) -> None:
        path = self.directory / space.RESERVE_NAME
        with suppress(OSError):
            if files.disk_usage(self.directory).free < RESERVE_BYTES:
                files.remove(path)
            elif not path.exists() and not space.measure(self.directory, MIN_FREE_BYTES).full:
                with open(files.open_file(path, os.O_WRONLY | os.O_CREAT, private=True), "wb") as file:
                    file.write(os.urandom(RESERVE_BYTES))  # zeros would take no space if the disk compresses

    def _prepare(self, db: Database) -> None:
        version = db.execute("PRAGMA user_version").fetchone()[0]
        if not 0 <= version <= FORMAT:
            raise ConfigError(
                f"The store in {self.directory} has format {version}, but this release reads format "
                f"{FORMAT}. Upgrade frogzmq, or set `store_dir` to another directory."
            )
        db.execute("PRAGMA synchronous = NORMAL")
        db.execute(f"PRAGMA journal_size_limit = {4 << 20}")
        if version == 0:
            db.execute("PRAGMA journal_mode = WAL")
            _transact(db, "BEGIN IMMEDIATE", self._create)
        elif version == 1:
            _transact(db, "BEGIN IMMEDIATE", _upgrade)

    def _create(self, db: Database) -> None:
        for statement in _SCHEMA:
            db.execute(statement)
        _upgrade(db)
        db.execute("INSERT INTO totals VALUES (?, 0)", (time.time_ns() // 1000,))  # above any older version
        self._populate(db)

    def _discard(self, slot: _Slot, error: Exception) -> None:
        slot.close()
        with self._setup_lock():
            if slot.inode != self._inode():
                return  # another process has replaced it already
            self._remove_files()
        log.warning(
            "The index of the store in %s was damaged (%s) and is rebuilt from the stored chunks. Names and "
            "pins are lost. Run `frogzmq store add` again for the files that this machine shared.",
            self.directory,
            error,
        )

    def _remove_files(self) -> None:
        for suffix in ("", "-wal", "-shm", "-journal"):
            files.remove(self.directory / f"{INDEX_NAME}{suffix}")

    @contextmanager
    def _setup_lock(self) -> Iterator[None]:
        """Take a record lock. A DataLoader worker that is forked meanwhile would keep any other kind."""
        with _setup_thread_lock:
            fd = files.open_file(self.directory / "index.lock", os.O_RDWR | os.O_CREAT, private=True)
            try:
                if not files.lock_for_process(fd, BUSY_TIMEOUT_S):
                    raise sqlite3.OperationalError("database is locked")
                yield
            finally:
                os.close(fd)

    def _inode(self) -> int:
        try:
            return os.stat(self.path).st_ino
        except FileNotFoundError:
            return 0

    def _explain(self, error: Exception) -> FrogError:
        if "is locked" in str(error):
            return DeadlineExceeded(
                f"Another process has locked the store in {self.directory} for {BUSY_TIMEOUT_S:.0f} s. "
                "Resume or stop any suspended frogzmq command."
            )
        return write_error(self.directory, error)


def _upgrade(db: Database) -> None:
    for statement in _TO_FORMAT_2:
        db.execute(statement)


def _transact(db: Database, begin: str, function: Callable[[Database], T]) -> T:
    try:
        db.execute(begin)
        result = function(db)
        db.execute("COMMIT")
    except BaseException:
        with suppress(sqlite3.Error):
            db.rollback()
        raise
    return result
