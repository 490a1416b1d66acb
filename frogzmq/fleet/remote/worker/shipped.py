"""The files with which a job starts: its project, its shared data and its earlier output."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.store import listing
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.snapshots import Snapshot, Tree
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.homes import make_parents
from frogzmq.fleet.remote.worker.updating import Update, leads_to

MAX_LINKS = 40  # on the way to a part, as in Linux


class ShippedFiles:
    """The *parts* of a working directory, by their relative paths. That of the project is empty."""

    def __init__(self, spec: JobSpec, store: Store) -> None:
        self._store = store
        self._spec = spec
        self._project = Snapshot(spec.project, spec.project_attributes)
        self._trees: dict[Snapshot, Tree] = {}

    @cached_property
    def _parts(self) -> dict[str, Snapshot]:
        parts, links = {"": self._project}, self._tree_or_empty(self._project).links
        for share in filter(None, (self._spec.shipped_output, *self._spec.shares)):
            parts[_resolve(share.name, links)] = Snapshot(share.digest, share.attributes)
        return parts

    def write(
        self,
        root: Path,
        downloader: Downloader,
        make_space: Callable[[int], None],
        note: Callable[[str], None],
    ) -> None:
        """Make ``root`` contain exactly these files, and download what that needs."""
        root = Path(os.path.realpath(root))
        downloader.use(self._project.digests, _describe(""), partial(self._tree, self._project))
        for part, snapshot in self._parts.items():
            update = partial(self._update, root, part, downloader, make_space)
            downloader.use(snapshot.digests, _describe(part), update)
        for part, snapshot in reversed(self._parts.items()):  # the project's links can lead into the others
            if failed := self._tree(snapshot).apply(root / part, files=False):
                links = join_names(failed)
                note(f"Warning: This system cannot create these links in {_describe(part)}: {links}.")

    def _update(
        self, root: Path, part: str, downloader: Downloader, make_space: Callable[[int], None]
    ) -> None:
        digest, tree = self._parts[part].content, self._tree(self._parts[part])
        inner = [path.removeprefix(f"{part}/") for path in self._parts if _contains(part, path)]
        _check_nesting(tree, inner)
        make_parents(root, part)
        update = Update(self._store, digest, tree, root / part, inner)
        update.require_chunks()
        make_space(update.growth)
        update.apply(partial(downloader.report_writing, _describe(part)))
        if any(share.digest == digest for share in self._spec.shares):
            self._store.release_copies(digest)
        else:  # the job may change these files before the other workers have fetched them from here
            self._store.own_chunks(digest)

    def _tree(self, snapshot: Snapshot) -> Tree:
        if snapshot not in self._trees:
            self._trees[snapshot] = Tree.read(self._store, snapshot)
        return self._trees[snapshot]

    def _tree_or_empty(self, snapshot: Snapshot) -> Tree:
        """Read a listing. If the store has evicted it, every file counts as written."""
        with suppress(FrogError):
            return self._tree(snapshot)
        return self._trees.setdefault(snapshot, Tree())

    def forget(self) -> None:
        """Free the memory of the listings."""
        self._trees.clear()

    def is_unchanged(self, path: str, absolute: str) -> bool:
        """Return whether something is as it was shipped. For a directory, its content is not compared."""
        if leads_to(path, self._parts):
            return files.is_real_directory(Path(absolute))
        tree, inner = self._locate(path)
        return tree.is_unchanged(inner, absolute)

    def _locate(self, path: str) -> tuple[Tree, str]:
        """Return the innermost part that has ``path``, and the path within it."""
        part = max((part for part in self._parts if part == path or _contains(part, path)), key=len)
        return self._tree_or_empty(self._parts[part]), path[len(part) :].removeprefix("/")

    def changes(self, root: str, directory: str = "") -> Iterator[str]:
        """Yield the outermost added or changed paths in the working directory ``root``."""
        tree, inner = self._locate(directory)
        has_parts = not directory or leads_to(directory, self._parts)
        for entry in list(os.scandir(os.path.join(root, directory))):
            path = f"{directory}/{entry.name}" if directory else entry.name
            if has_parts:
                is_unchanged = self.is_unchanged(path, entry.path)
            else:
                is_unchanged = tree.is_unchanged(f"{inner}/{entry.name}" if inner else entry.name, entry.path)
            if not is_unchanged:
                yield path
            elif entry.is_dir(follow_symlinks=False):
                yield from self.changes(root, path)


def _resolve(path: str, links: Mapping[str, str]) -> str:
    """Return where a part is, if the project has links among its parents."""
    for _ in range(MAX_LINKS):
        link = next((link for link in links if path.startswith(f"{link}/")), None)
        if link is None:
            break
        path = posixpath.normpath(posixpath.join(posixpath.dirname(link), links[link], path[len(link) + 1 :]))
    if listing.path_problem(path):
        raise ConfigError(f"{path[:200]!r} leads out of the job's working directory through a symbolic link.")
    return path


def _contains(part: str, path: str) -> bool:
    return path.startswith(f"{part}/") if part else bool(path)


def _describe(part: str) -> str:
    return part or "the working directory"


def _check_nesting(tree: Tree, inner: list[str]) -> None:
    for path in inner:
        if leads_to(path, tree.items):
            raise ConfigError(f"{path} is shipped by itself, but it is also part of the working directory.")
        for step in (Path(path), *Path(path).parents):
            entry = tree.items.get(step.as_posix())
            if step.as_posix() in tree.links or (entry and not entry.is_directory):
                raise ConfigError(
                    f"{path} is shipped by itself, but {step} is also in the working directory."
                )
