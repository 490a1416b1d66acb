"""What the ranks of a job with ``sync_output`` tell each other, and what they record for its worker."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from frogzmq.fabric.wire.content import ChunkRef
from frogzmq.fabric.wire.messages.base import U63, HexDigest, MaybeDigest, Name, WireModel

MAX_DELETED = 64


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
    #: By relative path, which is empty for the root. The files that are still as shipped are left out.
    entries: dict[str, OutputEntry] = Field(default={})
    #: The size, modification time, change time and inode with which each shipped file has arrived.
    shipped: dict[str, tuple[int, int, int, int]] = Field(default={})
    deleted: frozenset[str] = frozenset()  #: The shipped files that are gone.
    is_optional: bool = False  #: Whether the job continues if it cannot synchronize.
    local: frozenset[str] = frozenset()  #: The files that differ between the machines.
    bundle: MaybeDigest = ""  #: The pinned content that has all chunks.


class SyncPoint(WireModel):
    """The last snapshot that a job with ``sync_output`` has synchronized, in the worker's store.

    It lacks the files that are still as shipped, because the launcher has those.
    """

    number: U63  #: A later one has a higher number.
    content: HexDigest
    attributes: HexDigest
    is_interrupted: bool  #: Whether the job lost this worker, or ended midway.
    is_midway: bool = False  #: Whether it ended during a sharded save, or while files were being replaced.
    #: Files and directories with shipped files that it has deleted. The launcher keeps any further ones.
    deleted: Annotated[list[Name], Field(max_length=MAX_DELETED)] = Field(default=[])
    has_removed: bool = False  #: Whether the job could not synchronize, and removed outdated copies instead.
