"""A job's output on disk, of bounded size."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from frogzmq.platform import files

SEGMENT_BYTES = 16 << 20
MAX_SEGMENTS = 4


class JobLog:
    """An append-only byte stream whose oldest part is discarded. Thread-safe.

    It is stored in files named ``output-OFFSET.log``, where ``OFFSET`` is the position of the first byte.
    """

    def __init__(
        self, directory: Path, on_append: Callable[[], None], segment_bytes: int = SEGMENT_BYTES
    ) -> None:
        self._directory = directory
        self._on_append = on_append
        self._segment_bytes = segment_bytes
        self._lock = threading.Lock()
        numbers = (path.stem.removeprefix("output-") for path in directory.glob("output-*.log"))
        self._starts = sorted(int(number) for number in numbers if number.isdecimal()) or [0]
        self.size = self._starts[-1]
        with suppress(OSError):
            self.size += self._path(self._starts[-1]).stat().st_size

    def append(self, data: bytes) -> None:
        """Add output. It is dropped if the disk is full, so that the job can continue."""
        with self._lock, suppress(OSError):
            if self.size - self._starts[-1] >= self._segment_bytes:
                self._starts.append(self.size)
                while len(self._starts) > MAX_SEGMENTS:
                    files.remove(self._path(self._starts.pop(0)))
            flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
            with open(files.open_file(self._path(self._starts[-1]), flags, private=True), "ab", 0) as file:
                self.size += file.write(data)
        self._on_append()

    def note(self, text: str) -> None:
        """Add a message from the worker."""
        self.append(f"frogzmq: {text}\n".encode(errors="replace"))

    def read(self, offset: int, limit: int) -> tuple[int, bytes]:
        """Return the first offset from ``offset`` on that is still stored, and up to ``limit`` bytes."""
        with self._lock:
            for start, end in zip(self._starts, [*self._starts[1:], self.size], strict=True):
                if offset < end:
                    offset = max(offset, start)
                    with suppress(OSError), self._path(start).open("rb") as file:
                        file.seek(offset - start)
                        if data := file.read(min(limit, end - offset)):
                            return offset, data
            return self.size, b""

    def _path(self, start: int) -> Path:
        return self._directory / f"output-{start}.log"
