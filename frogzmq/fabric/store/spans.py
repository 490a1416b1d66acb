"""Byte ranges of users' files, which the store refers to instead of copying them.

A *stamp* is a digest of the files' metadata. If it is unchanged, the files need not be hashed again.
"""

from __future__ import annotations

import errno
import json
import os
import stat
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from frogzmq.base.platform import files
from frogzmq.fabric.wire.content import ChunkRef

FINE_TICK_NS = 30_000_000  # file systems with subsecond timestamps update them at least this often
COARSE_TICK_NS = 2_000_000_000  # FAT


class Span(NamedTuple):
    path: str  # absolute
    offset: int
    length: int


class Location(NamedTuple):
    """A chunk that is the concatenation of ``spans``."""

    chunk: ChunkRef
    spans: Sequence[Span]
    stamp: bytes | None  # None if a later change to the files might not change their stamp
    verified: bool = True  # False if the store has not seen the bytes itself


class FileState(NamedTuple):
    """The metadata that changes when a file is modified or replaced."""

    size: int
    mtime_ns: int
    ctime_ns: int
    inode: int

    @classmethod
    def of(cls, info: os.stat_result) -> FileState:
        return cls(info.st_size, info.st_mtime_ns, info.st_ctime_ns, info.st_ino)

    def unsettled_ns(self, now_ns: int) -> int:
        """Return for how much longer a write could leave the timestamps unchanged, or 0."""
        tick = FINE_TICK_NS if self.mtime_ns % 10**9 or self.ctime_ns % 10**9 else COARSE_TICK_NS
        recent = [stamp for stamp in (self.mtime_ns, self.ctime_ns) if abs(now_ns - stamp) < tick]
        return max(recent) + tick - now_ns if recent else 0


def stamp_of(states: Iterable[FileState]) -> bytes:
    hasher = blake3()
    for state in states:
        hasher.update(b"%d %d %d %d\n" % state)
    return hasher.digest(16)


def current_states(spans: Sequence[Span]) -> list[FileState]:
    """Return the state of each span's file. Raises ``OSError`` if one is not a regular file."""
    states = []
    for span in spans:
        info = os.stat(span.path)
        if not stat.S_ISREG(info.st_mode):  # opening a named pipe would block
            raise OSError(errno.EINVAL, "Not a regular file", span.path)
        states.append(FileState.of(info))
    return states


def read_spans(spans: Sequence[Span]) -> tuple[bytes, bytes | None]:
    """Return the bytes of ``spans``, and their stamp unless the files have changed too recently to trust it.

    The result is short if a file is. Raises ``OSError``.
    """
    now_ns = time.time_ns()
    states = current_states(spans)
    parts = []
    for span in spans:
        with open(files.open_file(Path(span.path), os.O_RDONLY), "rb") as file:
            file.seek(span.offset)
            parts.append(file.read(span.length))
    settled = not any(state.unsettled_ns(now_ns) for state in states)
    return b"".join(parts), stamp_of(states) if settled else None


def encode_spans(spans: Sequence[Span]) -> tuple[bytes, str]:
    """Return a key that identifies the spans, and their JSON."""
    return _with_key(json.dumps(spans, separators=(",", ":")))


def encode_prefix(path: str) -> str:
    """Return how the JSON of a span begins if its path begins with ``path``."""
    return "[" + json.dumps(path).removesuffix('"')


def move_spans(text: str, source: str, target: str) -> tuple[bytes, str]:
    """Return ``encode_spans`` for the spans in the JSON ``text``, after a file or directory was renamed."""
    text = text.replace(encode_prefix(source + os.sep), encode_prefix(target + os.sep))
    return _with_key(text.replace(f'{encode_prefix(source)}"', f'{encode_prefix(target)}"'))


def _with_key(text: str) -> tuple[bytes, str]:
    return blake3(text.encode("ascii")).digest(16), text


def decode_spans(text: str) -> list[Span]:
    return [Span(*fields) for fields in json.loads(text)]
