"""Imposes a disk quota as an NFS server does: the disk has plenty of free space, and errors arrive late.

Closing or syncing a file fails with ``EDQUOT``, and committing to the store's index with an I/O error.
"""

from __future__ import annotations

import builtins
import errno
import io
import os
import sqlite3
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from support.storage import faulty_disk

from frogzmq.base.platform import files
from frogzmq.fabric.store import index
from frogzmq.fleet.remote.worker.usage import size_on_disk


class Quota(ExitStack):
    """Limits the files below ``root`` to ``free_bytes`` more than they have now, while it is entered."""

    def __init__(self, root: Path, free_bytes: int) -> None:
        super().__init__()
        self._root = root
        self._limit = self._used() + free_bytes

    def _used(self) -> int:
        """SQLite's own files are left out, because their size depends on when it checkpoints."""
        return size_on_disk(self._root) - sum(map(size_on_disk, self._root.rglob("index.sqlite*")))

    def _check(self, *_: object) -> None:
        if self._used() > self._limit:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    def __enter__(self) -> Quota:
        check, real_open, real_transact = self._check, builtins.open, index._transact

        class File(io.BufferedWriter):
            def close(self) -> None:
                super().close()
                check()

        def open_file(file, mode="r", *args, **options):
            return File(io.FileIO(file, "w")) if mode == "wb" else real_open(file, mode, *args, **options)

        def transact(db, begin, function):
            def change(db):
                before = db.total_changes
                result = function(db)
                if db.total_changes > before and self._used() >= self._limit:
                    raise sqlite3.OperationalError("disk I/O error")
                return result

            return real_transact(db, begin, change)

        for target, name, value in [
            (builtins, "open", open_file),
            (os, "fsync", check),
            (faulty_disk, "_real_fsync", check),
            (faulty_disk, "_fsync", check),
            (files, "sync_many", check),
            (index, "_transact", transact),
        ]:
            self.enter_context(patch.object(target, name, value))
        return self
