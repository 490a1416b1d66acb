"""Merges the changes that the machines have made since the last synchronization. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from posixpath import dirname
from typing import TypeAlias

from frogzmq.base.platform.files import is_reserved_name
from frogzmq.errors import ConfigError, WireError
from frogzmq.fabric.store import listing
from frogzmq.fabric.wire.outputs import OutputEntry

Entries: TypeAlias = dict[str, OutputEntry]
Changes: TypeAlias = dict[str, OutputEntry | None]


def find_changes(before: Entries, after: Entries) -> Changes:
    """Return the differences. A write includes its parents, so that it beats their concurrent deletion."""
    if before == after:  # this is much faster than the loop
        return {}
    changes: Changes = dict.fromkeys(before.keys() - after.keys())
    for path, entry in after.items():
        if entry is not before.get(path) and entry != before.get(path):
            parent = path
            while parent not in changes:
                changes[parent] = after[parent]
                parent = dirname(parent)
    return changes


def merge(own: Entries, changes: Iterable[Changes]) -> tuple[Entries, set[str]]:
    """Apply all machines' changes to this one's entries. Also returns the paths that stay local."""
    writes: dict[str, list[OutputEntry]] = {}
    for of_machine in changes:
        for path, entry in of_machine.items():
            versions = writes.setdefault(path, [])
            if entry is not None:
                _check(path, entry)
                versions.append(entry)
    conflicts = {path for path, versions in writes.items() if len({entry.content for entry in versions}) > 1}
    merged: Entries = {}
    for path in sorted(own.keys() | writes.keys(), key=listing.sort_key):
        entry = own.get(path) if path in conflicts or path not in writes else _choose(own, writes, path)
        parent = merged.get(dirname(path))
        if entry is not None and (not path or (parent is not None and parent.kind == "directory")):
            merged[path] = entry
        elif entry is not None and path in writes:
            raise ConfigError(f"{dirname(path)} is a directory on only some machines. Use separate names.")
    return merged, conflicts


def _choose(own: Entries, writes: Mapping[str, list[OutputEntry]], path: str) -> OutputEntry | None:
    """Choose among equal writes. This machine's own needs no work, and without any the path is deleted."""
    return own[path] if own.get(path) in writes[path] else next(iter(writes[path]), None)


def _check(path: str, entry: OutputEntry) -> None:
    """Refuse a path or a link that could lead out of the directory."""
    problem = None if not path and entry.kind != "link" else listing.path_problem(path)
    if is_reserved_name(path.rpartition("/")[2]):
        problem = "this system does not allow its name"
    if entry.kind == "link" and not listing.is_inner_link(path, entry.target):
        problem = "it is a link that could lead outside"
    if problem:
        raise WireError(f"Cannot write {path[:200]!r}: {problem}. Rename or move it.")
