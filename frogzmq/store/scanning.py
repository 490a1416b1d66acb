"""Finds the files to add to the store.

Symbolic links are followed, so a link to a dataset or to a Hugging Face blob arrives as content.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from frogzmq.errors import ConfigError
from frogzmq.store import listing
from frogzmq.store.listing import FileEntry
from frogzmq.store.spans import FileState
from frogzmq.text import format_bytes
from frogzmq.wire.content import MAX_CONTENT_BYTES

_PRIVATE = "it belongs to the store or holds the peer's key"


class Source(NamedTuple):
    entry: FileEntry
    state: FileState | None  # None for a directory


def unreadable(error: OSError, path: str) -> ConfigError:
    return ConfigError(f"Cannot read {error.filename or path}: {error.strerror}. Nothing was added.")


class Scanner:
    """Lists the file or directory ``root``, an absolute path without links. ``warn`` reports omissions."""

    def __init__(self, root: str, private_dirs: Iterable[Path], warn: Callable[[str], None]) -> None:
        self._root = root
        self._private_dirs = [os.path.realpath(directory) for directory in private_dirs]
        self._warn = warn
        self._sources: dict[str, Source] = {}
        self._size = 0

    def scan(self, only: Iterable[str] | None) -> list[Source]:
        """Return the sources in listing order. ``only`` restricts a directory to these relative paths."""
        try:
            info = os.stat(self._root)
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
        except OSError as error:
            raise unreadable(error, self._root) from None
        return [self._sources[path] for path in sorted(self._sources, key=listing.sort_key)]

    def _visit_named(self, paths: Iterable[str]) -> None:
        """Record exactly these paths. A link to a directory gets only what was named below its target."""
        aliases: dict[str, list[str]] = {}  # the links to each directory
        is_private = cache(lambda path: self._is_private(os.path.realpath(os.path.join(self._root, path))))
        for path in paths:
            self._check(path)
            is_link = os.path.islink(os.path.join(self._root, path))
            parent = path.rpartition("/")[0]
            if is_private(parent):
                self._warn(f"Skipped {os.path.join(self._root, path)}: {_PRIVATE}.")
                continue
            if resolved := self._admit(path, (os.path.join(self._root, parent),), is_link=is_link):
                aliases.setdefault(resolved, []).extend([path] if is_link else [])
            while path in self._sources and parent and parent not in self._sources:
                self._record(parent, os.stat(os.path.join(self._root, parent)))
                parent = parent.rpartition("/")[0]
        for path in list(self._sources) if aliases else ():
            absolute = Path(self._root, path)
            for directory in absolute.parents:
                for link in aliases.get(str(directory), ()):
                    alias = f"{link}/{absolute.relative_to(directory).as_posix()}"
                    self._check(alias)
                    self._record(alias, absolute.stat())

    def _walk(self, directory: str, ancestors: tuple[str, ...]) -> None:
        """``ancestors`` are the resolved paths of ``directory`` and of the directories that led to it."""
        with os.scandir(os.path.join(self._root, directory)) as children:
            names = [(child.name, child.is_symlink()) for child in children]
        for name, is_link in names:
            path = f"{directory}/{name}" if directory else name
            if not name.endswith(listing.STAGING_SUFFIX):
                with suppress(FileNotFoundError):  # deleted since it was listed
                    if resolved := self._admit(path, ancestors, is_link=is_link):
                        self._walk(path, (*ancestors, resolved))

    def _admit(self, path: str, ancestors: tuple[str, ...], *, is_link: bool) -> str | None:
        """Record ``path`` or skip it with a warning. Returns the resolved path of a recorded directory."""
        absolute = os.path.join(self._root, path)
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
        else:
            self._check(path)
            self._record(path, info)
            return resolved if is_directory else None
        return None

    def _is_private(self, resolved: str) -> bool:
        return any(_contains(directory, resolved) for directory in self._private_dirs)

    def _check(self, path: str) -> None:
        if problem := listing.path_problem(path):
            raise ConfigError(f"Cannot add {path[:200]!r} in {self._root}: {problem}. Rename or move it.")

    def _record(self, path: str, info: os.stat_result) -> None:
        if path in self._sources:
            return
        if stat.S_ISDIR(info.st_mode):
            self._sources[path] = Source(FileEntry(path, is_directory=True), None)
        else:
            entry = FileEntry(path, info.st_size, bool(info.st_mode & stat.S_IXUSR))
            self._sources[path] = Source(entry, FileState.of(info))
            self._size += info.st_size
        if len(self._sources) > listing.MAX_ENTRIES:
            raise self._too_large(f"{listing.MAX_ENTRIES:,} files and directories")
        if self._size > MAX_CONTENT_BYTES:
            raise self._too_large(format_bytes(MAX_CONTENT_BYTES))

    def _too_large(self, limit: str) -> ConfigError:
        return ConfigError(f"Cannot add {self._root}: it exceeds the limit of {limit}. Share it in parts.")


def _contains(directory: str, path: str) -> bool:
    return os.path.join(path, "").startswith(os.path.join(directory, ""))
