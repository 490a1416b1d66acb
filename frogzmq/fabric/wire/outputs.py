"""What the ranks of a job with ``--sync-output`` tell each other, and what they record for its worker."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from frogzmq.fabric.wire.content import ChunkRef
from frogzmq.fabric.wire.messages.base import U63, HexDigest, MaybeDigest, WireModel


class OutputEntry(WireModel):
    """A file, directory or symbolic link in the output directory."""

    kind: Literal["file", "directory", "link"]
    chunks: tuple[ChunkRef, ...] = ()
    target: str = ""  #: Of a link.
    mtime_ns: int = 0
    mode: int = 0

    @property
    def content(self) -> object:
        """A value that is equal for entries that differ only in their times and modes."""
        return self.kind, self.chunks, self.target

    @property
    def size(self) -> int:
        return sum(chunk.size for chunk in self.chunks)


class OutputReport(WireModel):
    """One machine's result of a phase of a synchronization."""

    changes: dict[str, OutputEntry | None] = Field(default={})  #: By relative path. None is a deletion.
    bundle: MaybeDigest = ""  #: The content in its store that has their chunks.
    error: str = ""


class SyncRecord(WireModel):
    """A machine's output directory as it was after a synchronization."""

    format: Literal[1] = 1
    number: U63 = 0  #: Counts the synchronizations that had changes. 0 stands for the shipped files.
    entries: dict[str, OutputEntry] = Field(default={})  #: By relative path. The root's is empty.
    local: frozenset[str] = frozenset()  #: The files that differ between the machines.
    bundle: MaybeDigest = ""  #: The pinned content that has all chunks.


class SyncPoint(WireModel):
    """The last snapshot that a job with ``sync_output`` has synchronized, in the worker's store."""

    number: U63  #: A later one has a higher number.
    content: HexDigest
    attributes: HexDigest
    is_interrupted: bool  #: Whether the job lost this worker, or ended during a save or a synchronization.
