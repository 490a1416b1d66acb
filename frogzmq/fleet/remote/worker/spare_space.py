"""A file that holds disk space, so that results can be fetched even if they have filled the disk."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from frogzmq.base.files import disk_of
from frogzmq.base.platform import files
from frogzmq.errors import FrogError
from frogzmq.fabric.store import space

T = TypeVar("T")

# Reserved so that results can be fetched from a full disk.
SPARE_BYTES = 16 << 20  # for the store's index, which needs about 1 MiB for each GiB of results
MAX_FRACTION = 1 / 8  # of the free space
_NAME = "spare-space"


def allocate(directory: Path) -> None:
    """Create the file in the worker's ``directory``, unless it is large enough already."""
    path = directory / _NAME
    try:
        size = min(SPARE_BYTES, int(disk_of(directory).free * MAX_FRACTION))
        if not path.exists() or path.stat().st_size < size:
            path.write_bytes(os.urandom(size))  # zeros would take no space if the disk compresses
    except OSError:  # it must not take the rest of a quota
        with suppress(OSError):
            files.remove(path)


def using(directory: Path, action: Callable[[], T]) -> T:
    """Call ``action``, and give it the file's space if the disk or the quota has too little."""
    if disk_of(directory).free >= SPARE_BYTES:
        try:
            return action()
        except FrogError:
            if space.measure(directory, SPARE_BYTES).free >= SPARE_BYTES:  # only a write reveals a quota
                raise
    with suppress(OSError):
        files.remove(directory / _NAME)
    return action()
