"""A job's output on disk, of bounded size."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.base.text import printable_lines
from frogzmq.fleet.remote.worker.log_times import TimeIndex

SEGMENT_BYTES = 16 << 20
MAX_SEGMENTS = 4
MAX_UNWRITTEN_BYTES = 8 << 20  # kept in memory while the disk is full
TIME_RESOLUTION_S = 0.01


class JobLog:
    """An append-only byte stream whose oldest part is discarded. Thread-safe.

    It is stored in files named ``output-OFFSET.log``, where ``OFFSET`` is the position of the first byte.
    Output that cannot be written waits in memory. Meanwhile the empty file ``output-OFFSET.end`` marks the
    end of the stream, so that offsets are not used twice after a restart, and readers notice the gap.
    Each segment has a file ``output-OFFSET.times``, with at most one entry for each line.
    """

    def __init__(
        self, directory: Path, on_append: Callable[[], None], segment_bytes: int = SEGMENT_BYTES
    ) -> None:
        self._directory = directory
        self._on_append = on_append
        self._segment_bytes = segment_bytes
        self._lock = threading.Lock()
        self._starts = self._offsets("log") or [0]
        self._written = self._starts[-1]  # where the last segment ends
        with suppress(OSError):
            self._written += self._path(self._starts[-1]).stat().st_size
        self._marked_end = max(self._offsets("end"), default=0)  # 0 if there is no mark
        self.size = max(self._written, self._marked_end)
        self._unwritten = bytearray()  # ends at ``size``
        self._is_in_line = False
        self._times = TimeIndex()
        self._last_time = 0.0  # in that index

    @property
    def stored_bytes(self) -> int:
        return self._written - self._starts[0]

    def append(self, data: bytes) -> None:
        with self._lock:
            now = time.time()
            if b"\n" in data and abs(now - self._last_time) >= TIME_RESOLUTION_S:
                self._times.unwritten.append((self.size, now))
                self._last_time = now
            self._unwritten += data
            self.size += len(data)
            self._is_in_line = not data.endswith((b"\n", b"\r"))  # a line, or a bar record
        self.flush()
        self._on_append()

    def note(self, text: str) -> None:
        """Add a message from the worker."""
        line_break = "\n" if self._is_in_line else ""
        self.append(f"{line_break}frogzmq: {printable_lines(text)}\n".encode())

    def copy(self, offset: int, data: bytes, times: Iterable[tuple[int, float]] = ()) -> None:
        """Add the part of another log that starts at ``offset``. Raises ``OSError`` if it is not written."""
        with self._lock:
            self._unwritten[:], self.size = data, offset + len(data)
            self._times.unwritten.extend(times)
            while self._unwritten:
                self._write()

    def flush(self) -> None:
        """Write the output that is waiting in memory, as far as the disk has space."""
        with self._lock:
            if not self._unwritten:
                return
            with suppress(OSError):
                self._write()
            del self._unwritten[:-MAX_UNWRITTEN_BYTES]
            with suppress(OSError):
                self._mark_end()

    def _write(self) -> None:
        start = self.size - len(self._unwritten)
        is_new = start != self._written or start - self._starts[-1] >= self._segment_bytes
        path = self._path(start if is_new else self._starts[-1])
        fd = files.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, private=True)
        count = 0
        try:
            count = os.write(fd, self._unwritten)
        finally:
            os.close(fd)
            if is_new and not count:
                files.remove(path)
        del self._unwritten[:count]
        self._written = start + count
        if is_new:
            self._starts.append(start)
            while len(self._starts) > MAX_SEGMENTS:
                oldest = self._starts.pop(0)
                files.remove(self._path(oldest))
                files.remove(self._path(oldest, "times"))
        self._times.write(self._path(self._starts[-1], "times"))

    def _mark_end(self) -> None:
        previous, mark = self._path(self._marked_end, "end"), self._path(self.size, "end")
        if self._unwritten and previous.exists():
            files.replace(previous, mark)
        elif self._unwritten:
            os.close(files.open_file(mark, os.O_WRONLY | os.O_CREAT, private=True))
        elif self._marked_end:
            files.remove(previous)
        self._marked_end = self.size if self._unwritten else 0

    def read(self, offset: int, limit: int) -> tuple[int, bytes]:
        """Return the first offset from ``offset`` on that is still stored, and up to ``limit`` bytes."""
        with self._lock:
            for start, end in zip(self._starts, [*self._starts[1:], self._written], strict=True):
                if offset < end:
                    offset = max(offset, start)
                    with suppress(OSError), self._path(start).open("rb") as file:
                        file.seek(offset - start)
                        if data := file.read(min(limit, end - offset)):
                            return offset, data
            start = self.size - len(self._unwritten)
            offset = min(max(offset, start), self.size)
            return offset, bytes(self._unwritten[offset - start : offset - start + limit])

    def times(self, start: int, end: int) -> list[tuple[int, float]]:
        """Return offsets, and when the output from there on was written."""
        with self._lock:
            return self._times.find((self._path(first, "times") for first in self._starts), start, end)

    def _path(self, offset: int, suffix: str = "log") -> Path:
        return self._directory / f"output-{offset}.{suffix}"

    def _offsets(self, suffix: str) -> list[int]:
        numbers = (path.stem.removeprefix("output-") for path in self._directory.glob(f"output-*.{suffix}"))
        return sorted(int(number) for number in numbers if number.isdecimal())
