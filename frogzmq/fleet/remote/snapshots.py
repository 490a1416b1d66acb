"""Snapshots: a job's files in the store, together with their modification times, modes and links.

The store's digests depend only on names and content. Everything else is in a second piece of content, the
*attributes*, with little-endian integers::

    attributes = "FZQA", format (u8), number of records (u32), records, links
    record     = modification time in nanoseconds (i64), permission bits (u16)

The first record is for the root, and the others follow the store's listing. The links are a JSON object of
relative paths and their targets.
"""

from __future__ import annotations

import json
import os
import shutil
import stat
import struct
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.platform.files import create_link
from frogzmq.errors import WireError
from frogzmq.fabric.store import listing
from frogzmq.fabric.store.checkout import list_files
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import PACK_BYTES, absolute_path, add_bytes, add_chunks, add_scan
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fabric.store.scanning import Scan
from frogzmq.fabric.store.spans import COARSE_TICK_NS
from frogzmq.fabric.wire.content import MAX_INDEX_BYTES
from frogzmq.fabric.wire.outputs import OutputEntry

FORMAT = 1
PERMISSIONS = 0o777
_MAGIC = b"FZQA"
_HEADER = struct.Struct("<4sBI")
_RECORD = struct.Struct("<qH")
_MAX_TIME_NS = (1 << 63) - 1


class Snapshot(NamedTuple):
    """The digests of a file or directory and of its attributes. Jobs before release 0.7 lack the latter."""

    content: str
    attributes: str = ""

    @property
    def digests(self) -> list[str]:
        return [digest for digest in self if digest]


def add_snapshot(
    store: Store,
    found: Scan,
    name: str,
    *,
    links: Mapping[str, str] | None = None,
    copy: bool = False,
    pack_bytes: int = PACK_BYTES,
    progress: Callable[[int, int], None] | None = None,
) -> Snapshot:
    """Add what a scan has found, without announcing it. ``links`` are added to those of the scan."""
    commit = partial(store.commit, name=name, announce=False)
    content, found = add_scan(store, found, commit, copy=copy, pack_bytes=pack_bytes, progress=progress)
    rows = [(found.info.st_mtime_ns, found.info.st_mode)] if content.kind == "directory" else []
    rows += [(source.state.mtime_ns, source.mode) for source in found.sources]
    return add_attributes(store, content.digest, rows, {**found.links, **(links or {})}, name)


def add_entries(store: Store, entries: Mapping[str, OutputEntry], name: str) -> Snapshot:
    """Add a directory that ``--sync-output`` has recorded. Raises ``MissingChunks``."""
    links = {path: entry.target for path, entry in entries.items() if entry.kind == "link"}
    root = entries.get("") or OutputEntry(kind="directory", mode=PERMISSIONS)
    items = {path: entries[path] for path in sorted(entries.keys() - {"", *links}, key=listing.sort_key)}
    if root.kind == "file":
        items = {"": root}
    listed = [
        FileEntry(path, item.size, is_directory=item.kind == "directory") for path, item in items.items()
    ]
    content = add_chunks(store, listed, [chunk for item in items.values() for chunk in item.chunks], name)
    rows = [(item.mtime_ns, item.mode) for item in ({"": root} | items).values()]
    return add_attributes(store, content.digest, rows, links, name)


def add_attributes(
    store: Store, content: str, rows: list[tuple[int, int]], links: dict[str, str], name: str
) -> Snapshot:
    """Add the time and mode of the root and of each entry of ``content``, and its links."""
    records = (_RECORD.pack(min(max(time, 0), _MAX_TIME_NS), mode & PERMISSIONS) for time, mode in rows)
    targets = json.dumps(links, sort_keys=True).encode()
    data = b"".join([_HEADER.pack(_MAGIC, FORMAT, len(rows)), *records, targets])
    with store.hold(content):
        attributes = add_bytes(
            store, data, partial(store.commit, name=f"attributes of {name}", announce=False)
        )
    return Snapshot(content, attributes.digest)


@dataclass
class Tree:
    """What a snapshot contains. Paths are relative, and the root's is empty."""

    entries: list[FileEntry] = field(default_factory=list)  #: Those of the store's listing.
    items: dict[str, FileEntry] = field(default_factory=dict)  #: The same by path, with the root.
    attributes: dict[str, tuple[int, int]] = field(default_factory=dict)  #: Modification time and mode.
    links: dict[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, store: Store, snapshot: Snapshot) -> Tree:
        """Read a snapshot. Raises ``MissingChunks``, or ``WireError`` if it is malformed or unsafe."""
        entries = list_files(store, snapshot.content, directories=True)
        tree = cls(entries, {"": FileEntry("", is_directory=True)} | {entry.path: entry for entry in entries})
        if snapshot.attributes:
            manifest = store.require_manifest(snapshot.attributes)
            try:
                if manifest.size > MAX_INDEX_BYTES:
                    raise ValueError("they are too large")
                tree._parse(b"".join(store.require_chunk(manifest, ref) for ref in manifest.data))
            except (ValueError, RecursionError, struct.error) as error:
                raise WireError(f"The attributes of {snapshot.content[:12]} are refused: {error}.") from None
        return tree

    def _parse(self, data: bytes) -> None:
        if _HEADER.unpack_from(data) != (_MAGIC, FORMAT, len(self.items)):
            raise ValueError("they do not match its files")
        end = _HEADER.size + len(self.items) * _RECORD.size
        self.attributes = dict(zip(self.items, _RECORD.iter_unpack(data[_HEADER.size : end]), strict=True))
        self.links = json.loads(data[end:])
        if not isinstance(self.links, dict):
            raise ValueError("their links are malformed")
        for path, target in self.links.items():
            parent = self.items.get(path.rpartition("/")[0])
            is_placed = path not in self.items and parent is not None and parent.is_directory
            is_valid = is_placed and isinstance(target, str) and listing.path_problem(path) is None
            if not is_valid or not listing.is_inner_link(path, target):
                raise ValueError(f"the link {path[:200]!r} could lead outside")

    def apply(
        self, root: Path, *, files: bool = True, allowed: int = PERMISSIONS, skipped: Collection[str] = ()
    ) -> list[str]:
        """Give a checkout its links, times and modes. Returns the links that could not be created.

        Args:
            files: If false, only links and directories are restored.
            allowed: The permission bits that may be granted. The owner always keeps access.
            skipped: Paths that the checkout lacks.
        """
        top = os.path.realpath(root)
        if files:
            self._apply_attributes(top, allowed, skipped, directories=False)
        failed = [path for path, target in self.links.items() if not _link_or_copy(top, path, target)]
        # If targets are copied, a link that leads through another one can be copied only after it.
        failed = [path for path in failed if not _link_or_copy(top, path, self.links[path])]
        self._apply_attributes(top, allowed, skipped, directories=True)
        return failed

    def _apply_attributes(
        self, root: str, allowed: int, skipped: Collection[str], *, directories: bool
    ) -> None:
        for path in self.attributes:
            if self.items[path].is_directory == directories and path not in skipped:
                self.set_attributes(path, absolute_path(root, path), allowed)

    def set_attributes(self, path: str, absolute: str, allowed: int = PERMISSIONS) -> None:
        """Give a file or directory its time and mode, if the snapshot has them."""
        if self.attributes:
            mtime_ns, mode = self.attributes[path]
            required = stat.S_IRWXU if self.items[path].is_directory else stat.S_IRUSR
            os.utime(absolute, ns=(mtime_ns, mtime_ns))
            with suppress(OSError):  # some file systems have no permissions
                os.chmod(absolute, mode & allowed & PERMISSIONS | required)

    def is_unchanged(self, path: str, absolute: str) -> bool:
        """Return whether something is as this tree has it. For a directory, its content is not compared."""
        info = os.lstat(absolute)
        if stat.S_ISLNK(info.st_mode):
            return self.links.get(path) == os.readlink(absolute).replace(os.sep, "/")
        entry = self.items.get(path)
        if entry is None or entry.is_directory:
            return entry is not None and stat.S_ISDIR(info.st_mode)
        # A file system with coarse timestamps has rounded the time down.
        rounding_ns = self.attributes[path][0] - info.st_mtime_ns if self.attributes else 0
        return stat.S_ISREG(info.st_mode) and info.st_size == entry.size and 0 <= rounding_ns < COARSE_TICK_NS


def _link_or_copy(root: str, path: str, target: str) -> bool:
    """Create a link unless it exists. Where links need a privilege, as on Windows, the target is copied."""
    link = Path(absolute_path(root, path))
    if link.is_symlink():
        return os.readlink(link).replace(os.sep, "/") == target
    if link.exists() or os.path.realpath(link.parent) != os.fspath(link.parent):
        return False
    source = Path(os.path.realpath(link.parent / target))
    with suppress(OSError):
        create_link(link, target.replace("/", os.sep), is_directory=source.is_dir())
        return True
    with suppress(OSError):
        if not link.is_relative_to(source):
            copy = shutil.copytree if source.is_dir() else shutil.copy2
            copy(source, link)
            return True
    return False
