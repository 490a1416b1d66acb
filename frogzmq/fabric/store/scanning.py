"""Finds the files to add to the store, and checks the limits before anything is read.

Symbolic links are followed, so a link to a dataset or to a Hugging Face blob arrives as content. A scan can
instead set aside the links that stay inside its directory, for a caller that carries them separately.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.credentials import is_credential
from frogzmq.base.files import describe_os_error
from frogzmq.base.platform.files import too_long_path
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError
from frogzmq.fabric.store import listing
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fabric.store.spans import FileState
from frogzmq.fabric.wire.content import CUT_BYTES, MAX_CHUNKS, MAX_CONTENT_BYTES, MAX_INDEX_BYTES

_PRIVATE = "it belongs to the store or holds the peer's key"
_TOO_LONG = "its path is too long for Windows unless LongPathsEnabled is set"


class Source(NamedTuple):
    """A file or directory, as it was when it was listed."""

    entry: FileEntry
    state: FileState
    mode: int


class Scope(NamedTuple):
    """What to scan. Relative paths use ``/``."""

    root: str  #: An absolute path without links.
    only: Sequence[str] | None = None  #: Restricts a directory to these relative paths.
    excludes: Callable[[str, os.DirEntry[str]], bool] | None = None  #: Receives the relative path.
    keeps_links: bool = False  #: Whether links that stay inside ``root`` are set aside instead of followed.
    tolerant: bool = False  #: Whether an unusable name or an unreadable file is skipped instead of refused.
    credentials: Container[str] | None = None  #: If given, only these absolute paths may be credentials.


@dataclass
class Scan:
    """The result of a scan. Paths are relative."""

    scope: Scope
    info: os.stat_result  #: Of the root.
    sources: list[Source] = field(default_factory=list)  #: In listing order.
    size: int = 0
    links: dict[str, str] = field(default_factory=dict)  #: The links that were set aside, and their targets.
    followed: list[str] = field(default_factory=list)  #: The other links.
    unusable: dict[str, str] = field(default_factory=dict)  #: What a tolerant scan has skipped, and why.
    withheld: list[str] = field(default_factory=list)  #: The absolute paths of the other credentials.


def unreadable(error: OSError, path: str) -> ConfigError:
    cause = describe_os_error(error, Path(path))
    return ConfigError(f"Cannot read {error.filename or path}: {cause}. Nothing was added.")


def scan(scope: Scope, private_dirs: Iterable[Path], warn: Callable[[str], None]) -> Scan:
    """List a file or directory. ``warn`` reports broken links and special files.

    Raises:
        ConfigError: If it exceeds a limit, or has an unusable name or an unreadable directory.
    """
    try:
        return _Scanner(scope, private_dirs, warn).run()
    except OSError as error:
        raise unreadable(error, scope.root) from None


def inner_target(root: str, path: str) -> str | None:
    """Return the relative target of the link ``path``, if it stays inside the directory ``root``."""
    absolute = os.path.join(root, path)
    target = os.readlink(absolute).replace(os.sep, "/")
    parent, resolved = os.path.dirname(absolute), os.path.realpath(absolute)
    is_behind_link = os.path.realpath(parent) != os.path.normpath(parent)
    if is_behind_link or not _contains(root, resolved):
        return None
    candidates = (target, os.path.relpath(resolved, parent).replace(os.sep, "/"))
    return next((candidate for candidate in candidates if listing.is_inner_link(path, candidate)), None)


class _Scanner:
    def __init__(self, scope: Scope, private_dirs: Iterable[Path], warn: Callable[[str], None]) -> None:
        self._scope = scope
        self._root = scope.root
        self._prefix = os.path.join(scope.root, "")
        self._private_dirs = [os.path.realpath(directory) for directory in private_dirs]
        self._warn = warn
        self._sources: dict[str, Source] = {}
        self._path_bytes = 0  # at least those of the listing
        self._chunks = 0  # of the large files, which share none
        self._scan = Scan(scope, os.stat(scope.root))

    def run(self) -> Scan:
        info, only = self._scan.info, self._scope.only
        if self._is_private(self._root):
            raise ConfigError(f"Cannot add {self._root}: {_PRIVATE}.")
        if stat.S_ISREG(info.st_mode) and only is None:
            self._record("", info)
        elif not stat.S_ISDIR(info.st_mode):
            expected = "a regular file or a directory" if only is None else "a directory"
            raise ConfigError(f"Cannot add {self._root}: it is not {expected}.")
        elif only is None:
            self._walk("", (self._root,))
        else:
            self._visit_named(only)
        self._scan.sources = [self._sources[path] for path in sorted(self._sources, key=listing.sort_key)]
        return self._scan

    def _visit_named(self, paths: Iterable[str]) -> None:
        """Record exactly these paths, and their parents."""
        is_private = cache(lambda path: self._is_private(os.path.realpath(self._prefix + path)))
        for path in paths:
            self._is_usable(path)
            parent = path.rpartition("/")[0]
            if is_private(parent):
                self._warn(f"Skipped {self._prefix + path}: {_PRIVATE}.")
                continue
            self._admit(path, (self._prefix + parent,), is_link=os.path.islink(self._prefix + path))
            while path in self._sources and parent and parent not in self._sources:
                self._record(parent, os.stat(self._prefix + parent))
                parent = parent.rpartition("/")[0]

    def _walk(self, directory: str, ancestors: tuple[str, ...]) -> None:
        """Record a directory's contents. ``ancestors`` are its resolved path and those that led to it."""
        excludes = self._scope.excludes
        with os.scandir(self._prefix + directory) as children:
            for child in children:
                path = f"{directory}/{child.name}" if directory else child.name
                try:
                    if child.name.endswith(listing.STAGING_SUFFIX) or (excludes and excludes(path, child)):
                        continue
                    if self._withholds(child, ancestors[-1] + os.sep + child.name):
                        self._scan.withheld.append(child.path)
                    elif child.is_file(follow_symlinks=False):  # a shortcut, because there can be millions
                        self._add(path, os.stat(child.path))  # on Windows, `child.stat()` has no inode
                    elif resolved := self._admit(path, ancestors, is_link=child.is_symlink()):
                        self._walk(path, (*ancestors, resolved))
                except OSError as error:
                    if isinstance(error, FileNotFoundError) and not too_long_path(error):
                        continue  # deleted since it was listed
                    if not self._scope.tolerant:
                        raise
                    cause = _TOO_LONG if too_long_path(error) else f"it cannot be read ({error.strerror})"
                    self._scan.unusable[path] = cause

    def _withholds(self, child: os.DirEntry[str], direct_path: str) -> bool:
        if self._scope.credentials is None or direct_path in self._scope.credentials:
            return False
        target = os.path.realpath(child) if child.is_symlink() else direct_path
        return any(map(is_credential, {child.path, target}))

    def _admit(self, path: str, ancestors: tuple[str, ...], *, is_link: bool) -> str | None:
        """Record ``path`` or skip it with a warning. Returns the resolved path of a recorded directory."""
        absolute = self._prefix + path
        if is_link and self._scope.keeps_links and (target := inner_target(self._root, path)):
            if self._is_usable(path):
                self._scan.links[path] = target
                self._path_bytes += len(path) + len(target)
                self._check_limits()
            return None
        try:
            info = os.stat(absolute)
        except OSError as error:
            if not is_link or error.errno not in (errno.ENOENT, errno.ELOOP, errno.ENOTDIR):
                raise
            self._warn(f"Skipped {absolute}: it is a broken symbolic link.")
            return None
        is_directory = stat.S_ISDIR(info.st_mode)
        resolved = os.path.realpath(absolute) if is_link or is_directory else ""
        if not is_directory and not stat.S_ISREG(info.st_mode):
            self._warn(f"Skipped {absolute}: it is a socket, pipe or device.")
        elif resolved and self._is_private(resolved):
            self._warn(f"Skipped {absolute}: {_PRIVATE}.")
        elif is_directory and any(_contains(resolved, ancestor) for ancestor in ancestors):
            self._warn(f"Skipped {absolute}: it links to a directory that contains it.")
        elif self._add(path, info):
            if is_link:
                self._scan.followed.append(path)
            return resolved if is_directory else None
        return None

    def _add(self, path: str, info: os.stat_result) -> bool:
        """Record a file or directory, and return whether it is usable."""
        if self._scope.tolerant and not os.access(self._prefix + path, os.R_OK):
            self._scan.unusable[path] = "it cannot be read"
        elif self._is_usable(path):
            self._record(path, info)
            return True
        return False

    def _is_private(self, resolved: str) -> bool:
        return any(_contains(directory, resolved) for directory in self._private_dirs)

    def _is_usable(self, path: str) -> bool:
        problem = listing.path_problem(path)
        if problem is None:
            return True
        if not self._scope.tolerant:
            raise ConfigError(f"Cannot add {path[:200]!r} in {self._root}: {problem}. Rename or move it.")
        self._scan.unusable[path] = problem
        return False

    def _record(self, path: str, info: os.stat_result) -> None:
        if path in self._sources:
            return
        if stat.S_ISDIR(info.st_mode):
            entry = FileEntry(path, is_directory=True)
        else:
            entry = FileEntry(path, info.st_size, bool(info.st_mode & stat.S_IXUSR))
            self._scan.size += entry.size
            if entry.size >= CUT_BYTES:
                self._chunks += (entry.size + CUT_BYTES - 1) // CUT_BYTES
        self._path_bytes += len(path) + listing.RECORD_BYTES
        self._sources[path] = Source(entry, FileState.of(info), info.st_mode)
        self._check_limits()

    def _check_limits(self) -> None:
        if len(self._sources) + len(self._scan.links) > listing.MAX_ENTRIES:
            raise self._too_large(f"{listing.MAX_ENTRIES:,} files and directories")
        if self._scan.size > MAX_CONTENT_BYTES:
            raise self._too_large(format_bytes(MAX_CONTENT_BYTES))
        if self._chunks > MAX_CHUNKS:
            raise self._too_large(f"{MAX_CHUNKS:,} chunks")
        if self._path_bytes > MAX_INDEX_BYTES:
            raise self._too_large(f"{format_bytes(MAX_INDEX_BYTES)} for the names of its files")

    def _too_large(self, limit: str) -> ConfigError:
        return ConfigError(f"Cannot add {self._root}: it exceeds the limit of {limit}. Share it in parts.")


def _contains(directory: str, path: str) -> bool:
    return os.path.join(path, "").startswith(os.path.join(directory, ""))
