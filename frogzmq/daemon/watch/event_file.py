"""The event log on disk: JSON lines, in two files of which the older gives way."""

from __future__ import annotations

import json
import os
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from frogzmq.wire import limits
from frogzmq.wire.reports import LogEntry, printable

FILE_BYTES = 1 << 20
NEWER, OLDER = "events.jsonl", "events.1.jsonl"


def read_log(folder: Path, most: int = 2 * FILE_BYTES) -> list[LogEntry]:
    """The last entries, oldest first; lines that a power cut has torn are left out."""
    lines, entries = list[bytes](), []
    for name in (OLDER, NEWER):
        with suppress(FileNotFoundError, NotADirectoryError):
            lines += (folder / name).read_bytes().splitlines()
    for line in lines[-most:]:
        with suppress(ValueError):
            entries.append(LogEntry.model_validate(json.loads(line)))
    return entries


class EventFile:
    """What a full disk does not take is still told to whoever looks."""

    def __init__(self, folder: Path, machine: str) -> None:
        self._folder, self._machine, self._at = folder, machine, 0.0
        self._recent: deque[LogEntry] | None = None

    def write(self, kind: str, text: str) -> None:
        self._at = round(max(time.time(), self._at + 2e-6), 6)
        entry = LogEntry(at=self._at, machine=self._machine, kind=kind, text=printable(text))
        if self._recent is not None:
            self._recent.append(entry)
        path = self._folder / NEWER
        with suppress(OSError), open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "ab") as file:
            size = file.tell()
            torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
            file.write(b"\n" * torn + entry.model_dump_json().encode() + b"\n")
            if file.tell() >= FILE_BYTES:
                path.replace(self._folder / OLDER)

    def after(self, at: float) -> list[LogEntry]:
        """What follows the entry of that time, by place: clocks are set back. All recent, if it is none."""
        if self._recent is None:
            self._recent = deque(maxlen=limits.EVENTS_TOLD)
            with suppress(OSError):
                self._recent.extend(read_log(self._folder, limits.EVENTS_TOLD))
        recent = list(self._recent)
        return recent[next((place for place, each in enumerate(recent, 1) if each.at == at), 0) :]
