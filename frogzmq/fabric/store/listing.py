"""The listing of a file or directory, which is stored in the index chunks of its manifest.

A listing has only regular files and directories. It cannot express a link, so a checkout never creates one.
The data chunks, concatenated, are the contents of the files in the order of the listing. Each index chunk is
``"FZQL"``, the format (u8) and a sequence of records, with little-endian integers::

    record = type (u8: 0 file, 1 executable file, 2 directory), size (u64), path length (u16), UTF-8 path

Paths are relative and use ``/``. They are sorted by component, and every directory precedes its contents.
Content of the kind ``file`` has one record with an empty path, so its digest does not depend on its name.
"""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from frogzmq.errors import WireError
from frogzmq.fabric.wire.content import ContentManifest

FORMAT = 1
MAX_ENTRIES = 2_000_000
MAX_DEPTH = 64
MAX_PATH_BYTES = 1024
MAX_NAME_BYTES = 255
STAGING_SUFFIX = ".frogzmq-partial"  # of the directories in which checkouts are prepared

_HEADER = b"FZQL" + bytes([FORMAT])
_RECORD = struct.Struct("<BQH")
RECORD_BYTES = _RECORD.size  # without the path
_FILE, _EXECUTABLE, _DIRECTORY = range(3)
_BOUNDARY_ONE_IN = 512
_MAX_CHUNK_BYTES = 128 << 10
_DRIVE = re.compile(r"[A-Za-z]:")
_PLAIN_PATH = re.compile(r"\w[\w ./,=+()-]{0,125}", re.ASCII)  # too short to exceed a limit


class FileEntry(NamedTuple):
    path: str  #: Relative, with ``/`` as the separator. Empty for content of the kind ``file``.
    size: int = 0
    executable: bool = False
    is_directory: bool = False


def sort_key(path: str) -> str:
    """Order paths by component, so that the contents of a directory directly follow it."""
    return path.replace("/", "\0")


def path_hash(path: str) -> int:
    """Return a stable 32-bit hash, from which chunk boundaries are chosen."""
    return zlib.crc32(path.encode("utf-8")) * 0x9E3779B1 & 0xFFFFFFFF


def path_problem(path: str) -> str | None:
    """Return why a listing cannot contain ``path``, as a clause, or None if it can."""
    is_plain = _PLAIN_PATH.fullmatch(path) and "/." not in path and "//" not in path and path[-1] != "/"
    if is_plain and STAGING_SUFFIX not in path.lower():
        return None  # a shortcut for the usual paths, because a dataset can have millions
    try:
        encoded = path.encode("utf-8")
    except UnicodeEncodeError:
        return "its name is not valid UTF-8"
    names = encoded.split(b"/")
    checks = (
        (len(encoded) > MAX_PATH_BYTES, f"its path is longer than the limit of {MAX_PATH_BYTES} bytes"),
        (len(names) > MAX_DEPTH, f"it is nested deeper than the limit of {MAX_DEPTH} levels"),
        (max(map(len, names)) > MAX_NAME_BYTES, f"a name is longer than the limit of {MAX_NAME_BYTES} bytes"),
        (not {b"", b".", b".."}.isdisjoint(names), "its path is absolute or has an empty, '.' or '..' part"),
        ("\\" in path or "\0" in path, "its name contains a backslash or a NUL character"),
        (_DRIVE.match(path) is not None, "its name starts with a drive letter"),
        (f"{STAGING_SUFFIX}/" in f"{path.lower()}/", f"names that end in {STAGING_SUFFIX} are reserved"),
    )
    return next((problem for failed, problem in checks if failed), None)


def is_inner_link(path: str, target: str) -> bool:
    """Return whether a link at ``path`` stays inside its tree, provided that the tree's other links do.

    The target may only ascend and then descend, because ``..`` after another link could lead anywhere.
    """
    parts = [part for part in target.split("/") if part not in ("", ".")]
    ascents = next((index for index, part in enumerate(parts) if part != ".."), len(parts))
    if not target or target.startswith("/") or len(target) > MAX_PATH_BYTES or ascents > path.count("/"):
        return False
    descent = parts[ascents:]
    # Windows ignores trailing dots and spaces, so a name that has nothing else can mean "..".
    return not descent or (path_problem("/".join(descent)) is None and all(n.strip(". ") for n in descent))


def encode(entries: Iterable[FileEntry]) -> Iterator[bytes]:
    """Yield the index chunks of sorted entries. A change to one entry changes only the chunks near it."""
    chunk = bytearray(_HEADER)
    for entry in entries:
        path = entry.path.encode("utf-8")
        file_kind = _EXECUTABLE if entry.executable else _FILE
        kind = _DIRECTORY if entry.is_directory else file_kind
        chunk += _RECORD.pack(kind, entry.size, len(path)) + path
        if path_hash(entry.path) < (1 << 32) // _BOUNDARY_ONE_IN or len(chunk) >= _MAX_CHUNK_BYTES:
            yield bytes(chunk)
            chunk = bytearray(_HEADER)
    if chunk != _HEADER:
        yield bytes(chunk)


def parse(manifest: ContentManifest, chunks: Iterable[bytes]) -> list[FileEntry]:
    """Parse and validate a listing. Raises ``WireError`` if it is malformed, unsafe or exceeds a limit."""
    try:
        records = (entry for chunk in chunks for entry in _records(chunk))
        entries = _single_file(records) if manifest.kind == "file" else _tree(records)
        if sum(entry.size for entry in entries) != manifest.size:
            raise ValueError("the sizes of its files do not add up to the size of its data")
    except ValueError as error:
        raise WireError(f"The file listing of {manifest.digest[:12]} is refused: {error}.") from None
    return entries


def _records(chunk: bytes) -> Iterator[FileEntry]:
    if not chunk.startswith(_HEADER):
        raise ValueError(f"it does not have format {FORMAT}. Install the same frogzmq release everywhere")
    position = len(_HEADER)
    while position < len(chunk):
        start = position + _RECORD.size
        if start > len(chunk):
            raise ValueError("a record is truncated")
        kind, size, length = _RECORD.unpack_from(chunk, position)
        position = start + length
        if position > len(chunk) or kind > _DIRECTORY or (kind == _DIRECTORY and size):
            raise ValueError("a record is malformed")
        path = chunk[start:position].decode("utf-8", "surrogateescape")
        yield FileEntry(path, size, kind == _EXECUTABLE, kind == _DIRECTORY)


def _single_file(records: Iterator[FileEntry]) -> list[FileEntry]:
    entry = next(records, None)
    if entry is None or entry.path or entry.is_directory or next(records, None) is not None:
        raise ValueError("it does not describe a single file")
    return [entry]


def _tree(records: Iterator[FileEntry]) -> list[FileEntry]:
    entries: list[FileEntry] = []
    directories = {""}
    previous = ""
    for entry in records:
        problem = path_problem(entry.path)
        key = sort_key(entry.path)
        if problem is None and key <= previous:
            problem = "it is listed twice or out of order"
        if problem is None and entry.path.rpartition("/")[0] not in directories:
            problem = "its parent is not a listed directory"
        if problem is not None:
            raise ValueError(f"it contains {entry.path[:200]!r}, and {problem}")
        if len(entries) == MAX_ENTRIES:
            raise ValueError(f"it exceeds the limit of {MAX_ENTRIES:,} files and directories")
        if entry.is_directory:
            directories.add(entry.path)
        previous = key
        entries.append(entry)
    return entries
