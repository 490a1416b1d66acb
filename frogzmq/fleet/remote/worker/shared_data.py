"""Moves cached ``--share`` data into a job, so that it is an ordinary directory there without a copy.

The checkout is renamed into the job's working directory, and back when the job has ended. What the job has
written there stays with the job. Every step can be repeated after a crash. A job that needs the data while
another one has it gets a copy, which also returns to the cache.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from frogzmq.base.files import write_atomic
from frogzmq.base.platform import files
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.store.checkout import restamp
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.launch import Share
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.snapshots import Snapshot, Tree
from frogzmq.fleet.remote.worker.checkouts import CONTENT, CheckoutCache
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.outputs import move_into
from frogzmq.fleet.remote.worker.validation import resolve_inside


class SharedData:
    """The shared path with the position ``number`` among those of the job in ``directory``."""

    def __init__(
        self, directory: Path, number: int, share: Share, cache: CheckoutCache, store: Store
    ) -> None:
        self._root = job_files_dir(directory)
        self._marker = directory / f"loan-{number}"  # has the name of the cache's entry
        self._written = directory / f"written-{number}"
        self._name = share.name
        self._snapshot = Snapshot(share.digest, share.attributes)
        self._cache = cache
        self._store = store
        self._tree: Tree | None = None
        self._ctime_ns: int | None = None  # when the job got it; unknown after a restart

    @property
    def _path(self) -> Path:
        parent, _, name = self._name.rpartition("/")
        return resolve_inside(self._root, parent) / name

    def _origin(self) -> Path | None:
        """Return where the checkout belongs, if the job has it."""
        with suppress(FileNotFoundError):
            content = self._cache.directory / Path(self._marker.read_text("utf-8")).name / CONTENT
            if not content.exists():
                return content
            if content.is_symlink() and os.path.realpath(content) == os.path.realpath(self._path):
                return content  # any other link is that of a job that has taken it since
        return None

    def take(self, downloader: Downloader, note: Callable[[str], None], *, has_run: bool) -> None:
        """Put the data into the working directory, unless the job already has it."""

        def attempt() -> None:
            with self._cache.lock(self._snapshot.content, partial(downloader.wait_for_other_job, self._name)):
                self._take(downloader, note, has_run)

        downloader.use(self._snapshot.digests, self._name, attempt)

    def _take(self, downloader: Downloader, note: Callable[[str], None], has_run: bool) -> None:
        path = self._path
        if path.is_symlink() and path.readlink().is_relative_to(self._cache.directory):
            files.remove(path)  # earlier releases linked to the cache
        origin, exists = self._origin(), os.path.lexists(path)
        if origin is not None and (exists or has_run):
            self._link(origin)
            return
        if exists and has_run:
            return
        if path.is_dir() and not any(path.iterdir()):
            path.rmdir()
        elif exists and not self._marker.exists():
            raise ConfigError(
                f"{self._name} is shared, but it is also part of the shipped working directory."
            )
        files.remove_tree(path)  # an unfinished copy
        snapshot = self._snapshot
        self._tree = self._tree or Tree.read(self._store, snapshot)  # a long listing is parsed only once
        write = partial(downloader.checkout, snapshot.content, self._name, writable=True)
        content = self._cache.find_or_create(
            snapshot.content, write, read_only=False, entries=self._tree.entries
        )
        if failed := self._cache.restore(content, snapshot, self._tree):
            note(f"Warning: This system cannot create these links in {self._name}: {join_names(failed)}.")
        files.check_length(path, self._tree.items)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(self._marker, content.parent.name, "record of the shared data", private=True)
        try:
            files.replace(content, path)
        except OSError as error:  # the owner may have moved the cache to another disk
            note(
                f"Copying {self._name}, because it cannot be moved out of {content.parent}: {error.strerror}."
            )
            if content.is_dir():
                shutil.copytree(content, path, symlinks=True)
            else:
                shutil.copy2(content, path)
            return
        self._ctime_ns = path.stat().st_ctime_ns
        self._link(content)

    def _link(self, content: Path) -> None:
        """Let the store read the data for other workers."""
        with suppress(OSError):  # it may exist, and on Windows links need a privilege
            files.create_link(content, self._path, is_directory=self._path.is_dir())

    def return_to_cache(self) -> None:
        """Return the data to the cache. If that fails, it remains among the job's files."""
        digest = self._snapshot.content
        with suppress(OSError, FrogError), self._cache.reserve([digest]), self._cache.lock(digest):
            if (content := self._origin()) is not None and content.parent.is_dir():
                files.remove(content)
                self._move_back(content, self._tree or Tree.read(self._store, self._snapshot))
        self._tree = None
        with suppress(OSError, FrogError):
            files.remove(self._marker)
            if self._written.exists():
                move_into(self._written, self._path)

    def _move_back(self, content: Path, tree: Tree) -> None:
        path = self._path
        changes = list(tree.changes(os.fspath(path)))
        if changes == [""]:  # the job has replaced it
            return
        for change in changes:
            (self._written / change).parent.mkdir(parents=True, exist_ok=True)
            files.replace(path / change, self._written / change)
        is_untouched_file = path.is_file() and path.stat().st_ctime_ns == self._ctime_ns
        files.replace(path, content)
        if is_untouched_file:  # renaming has changed its ctime, so it would count as modified
            restamp(self._store, self._snapshot.content, content, tree.entries)
