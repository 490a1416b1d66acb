"""When the parts of a job's log were written, so that readers can merge the logs of several machines."""

from __future__ import annotations

import os
import struct
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.fabric.wire.limits import LOG_TIMES

_ENTRY = struct.Struct("<Qd")  # an offset, and the Unix time of the output from there on


class TimeIndex:
    """Entries in the order of their offsets, in several files. The newest wait in memory on a full disk."""

    def __init__(self) -> None:
        self.unwritten: deque[tuple[int, float]] = deque(maxlen=LOG_TIMES)

    def write(self, path: Path) -> None:
        """Append the waiting entries to a file, as far as the disk has space."""
        if not self.unwritten:
            return
        with (
            suppress(OSError),
            open(files.open_file(path, os.O_WRONLY | os.O_CREAT, private=True), "wb", 0) as file,
        ):
            end = file.seek(0, os.SEEK_END)
            file.seek(end - end % _ENTRY.size)  # the last entry may be incomplete
            count = os.write(file.fileno(), b"".join(_ENTRY.pack(*entry) for entry in self.unwritten))
            for _ in range(count // _ENTRY.size):
                self.unwritten.popleft()

    def find(self, paths: Iterable[Path], start: int, end: int) -> list[tuple[int, float]]:
        """Return the first ``LOG_TIMES`` entries that apply between two offsets."""
        entries: list[tuple[int, float]] = []
        for path in paths:
            with suppress(OSError):
                entries += _read_from(path, start)
        times = {max(offset, start): time for offset, time in (*entries, *self.unwritten) if offset < end}
        return sorted(times.items())[:LOG_TIMES]


def _read_from(path: Path, start: int) -> Iterable[tuple[int, float]]:
    """Return some of a file's entries, beginning with the one that applies at an offset."""
    with path.open("rb") as file:

        def read(first: int, count: int) -> list[tuple[int, float]]:
            data = files.read_at(file.fileno(), count * _ENTRY.size, first * _ENTRY.size)
            return list(_ENTRY.iter_unpack(data[: len(data) - len(data) % _ENTRY.size]))

        positions = range(file.seek(0, os.SEEK_END) // _ENTRY.size)
        following = bisect_right(positions, start, key=lambda position: read(position, 1)[0][0])
        return read(max(following - 1, 0), LOG_TIMES)
