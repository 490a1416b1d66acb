"""Writes a file, a directory or a state (as safetensors) from the store to a destination.

Everything is first written to a staging directory and flushed to the disk, and only then renamed. A crash, a
full disk or a corrupt chunk therefore never leaves a wrong or partial file under its final name.
"""

from __future__ import annotations

import json
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from frogzmq.base.files import disk_of, explain_os_errors
from frogzmq.base.platform import files
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError, StoreFull, WireError
from frogzmq.fabric.store import listing, staging, states
from frogzmq.fabric.store.disk import MissingChunks, Store
from frogzmq.fabric.store.importing import absolute_path
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fabric.store.spans import FileState, Location, Span, stamp_of
from frogzmq.fabric.wire.content import ChunkRef, ContentManifest
from frogzmq.fabric.wire.team import StateManifest


def list_files(store: Store, digest: str, *, directories: bool = False) -> list[FileEntry]:
    """Return the files of stored content, and with ``directories`` its directories too.

    Raises:
        MissingChunks: If the listing is not in the store.
        WireError: If the listing is malformed or unsafe.
    """
    entries = _read_listing(store, store.require_manifest(digest))
    return [entry for entry in entries if directories or not entry.is_directory]


def read_state(store: Store, manifest: ContentManifest) -> StateManifest:
    """Parse a stored state. Raises ``MissingChunks``, or ``WireError`` if it is malformed."""
    state = states.from_content(manifest, store.read_index(manifest))
    if sum(map(states.tensor_bytes, state.tensors)) > manifest.size:
        raise WireError(f"The tensors of the state {manifest.digest[:12]} are larger than its stated size.")
    return state


def checkout(
    store: Store,
    digest: str,
    dest: str | Path,
    *,
    keep_chunks: bool = False,
    merge: bool = False,
    read_only: bool = False,
    progress: Callable[[int, int], None] | None = None,
) -> None:
    """Write stored content to ``dest``. Does nothing if ``dest`` is an intact checkout of it.

    Args:
        keep_chunks: Keep the store's copy, for files that may be modified. By default the store refers to
            the files in ``dest`` instead.
        merge: Allow an existing ``dest``. Each file is replaced atomically, and nothing is deleted.
        read_only: Create the files without write permission.
        progress: Called with the bytes written and the total. It may raise an exception to cancel.

    Raises:
        MissingChunks: If a chunk is missing or corrupt. Fetch the content and call this again.
        WireError: If the listing is malformed or unsafe.
        ConfigError: If ``dest`` exists or cannot be written.
        StoreFull: If the disk of ``dest`` is full.
    """
    report = progress or (lambda done, total: None)
    given, dest = dest, Path(os.path.realpath(dest))
    with store.hold(digest), explain_errors(dest):
        manifest = store.require_manifest(digest)
        entries = _read_listing(store, manifest)
        check_kind(digest, manifest.kind, given)
        dest.parent.mkdir(parents=True, exist_ok=True)
        if keep_chunks:
            store.keep_copies(digest)
        if _matches_record(store, digest, dest, entries):
            return
        directory = staging.directory_for(dest)
        with staging.staged(store.index, directory, lambda: report(0, manifest.size)) as new:
            if _matches_record(store, digest, dest, entries):  # written by the process that had the lock
                return
            check_destination(dest, manifest.size, merge=merge)
            check_targets(dest, entries, manifest.kind == "directory")
            if manifest.kind == "state":
                refs = {ref.digest: ref for ref in manifest.data}
                tensors = states.named_tensors(read_state(store, manifest))
                states.write_safetensors(
                    new, tensors, lambda chunk: store.require_chunk(manifest, refs[chunk]), progress=report
                )
            else:
                _write(store, manifest, entries, new, report)
            if read_only:
                for path in (new / entry.path for entry in entries if not entry.is_directory):
                    with suppress(OSError):  # some file systems have no permissions
                        path.chmod(stat.S_IMODE(path.stat().st_mode) & ~0o222)
            file_states = _publish(store, digest, new, dest, entries, merge)
            if file_states is not None and not keep_chunks:
                _refer_to(store, manifest, entries, file_states, dest)


def is_intact(store: Store, digest: str, dest: str | Path) -> bool:
    """Return whether the files of an earlier checkout are unchanged, by their metadata alone.

    Files that were added to ``dest`` later are ignored.
    """
    dest = Path(os.path.realpath(dest))
    if _recorded_stamp(store, digest, dest) is None:
        return False
    try:
        return _matches_record(store, digest, dest, list_files(store, digest, directories=True))
    except MissingChunks:
        return False


def check_kind(digest: str, kind: str, dest: str | Path) -> None:
    """Refuse a directory, or a path that ends with a slash, as the destination of a single file."""
    if kind != "directory" and (os.path.isdir(dest) or os.fspath(dest).endswith(("/", os.sep))):
        raise ConfigError(f"{digest[:12]} is a {kind}, but {str(dest)!r} is a directory. Give a file name.")


def check_destination(dest: str | Path, size: int, *, merge: bool) -> None:
    """Refuse a destination that exists, unless it is an empty directory, or that lacks ``size`` bytes."""
    dest = Path(os.path.realpath(dest))
    with explain_errors(dest):
        if not merge and dest.exists() and not (dest.is_dir() and _is_empty(dest)):
            raise _exists(dest)
        disk = disk_of(dest)
    if disk.total and size > disk.free:
        raise StoreFull(
            f"{dest} needs {format_bytes(size)}, but the disk {disk.mount} has only "
            f"{format_bytes(disk.free)} free. Free up space, or choose another destination."
        )


def _is_empty(directory: Path) -> bool:
    return all(path.name == listing.STAGING_SUFFIX for path in directory.iterdir())


def _exists(dest: Path) -> ConfigError:
    return ConfigError(
        f"{dest} already exists. Choose another destination, or replace its files with --force "
        "(force=True in Python)."
    )


def explain_errors(dest: Path) -> AbstractContextManager[None]:
    return explain_os_errors(f"Cannot write to {dest}", dest, if_full=StoreFull)


def _read_listing(store: Store, manifest: ContentManifest) -> list[FileEntry]:
    if manifest.kind == "state":
        return [FileEntry("", manifest.size)]  # the safetensors file, without its header
    return listing.parse(manifest, (store.require_chunk(manifest, ref) for ref in manifest.index))


def check_targets(dest: Path, entries: Sequence[FileEntry], is_directory: bool) -> None:
    """Refuse paths that this system cannot have, and existing paths that are in the way or lead outside."""
    files.check_length(dest, (entry.path for entry in entries))
    exists = dest.exists()
    if exists and not (dest.is_dir() if is_directory else dest.is_file()):
        raise ConfigError(f"Cannot replace {dest}: it is not a {'directory' if is_directory else 'file'}.")
    if not is_directory:
        return
    for entry in entries:
        if files.is_reserved_name(entry.path.rpartition("/")[2]):
            raise ConfigError(
                f"Cannot write {entry.path!r} to {dest}: this system does not allow that name. Rename it on "
                "the machine that shares it."
            )
        target = absolute_path(str(dest), entry.path)
        if not exists or not os.path.lexists(target):
            continue
        if not entry.is_directory:
            if stat.S_ISDIR(os.lstat(target).st_mode):
                raise ConfigError(f"Cannot replace the directory {target} with a file. Move it away first.")
        elif not Path(os.path.realpath(target)).is_relative_to(dest):
            raise ConfigError(f"Refusing to write through {target}, which is a link that leaves {dest}.")
        elif not os.path.isdir(target):
            raise ConfigError(f"Cannot replace the file {target} with a directory. Move it away first.")


def _write(
    store: Store,
    manifest: ContentManifest,
    entries: Sequence[FileEntry],
    root: Path,
    progress: Callable[[int, int], None],
) -> None:
    """Create the content at ``root``, and flush it to the disk."""
    refs = iter(manifest.data)
    buffer = memoryview(b"")
    done = 0
    if manifest.kind == "directory":
        root.mkdir()
    for entry in entries:
        fd = create(root, entry)
        try:
            offset = 0
            while offset < entry.size:
                if not buffer:
                    progress(done, manifest.size)
                    buffer = memoryview(store.require_chunk(manifest, next(refs)))
                    done += len(buffer)
                part, buffer = buffer[: entry.size - offset], buffer[entry.size - offset :]
                if fd is not None:
                    files.write_at(fd, part, offset)
                offset += len(part)
        finally:
            if fd is not None:
                os.close(fd)
    directories = [root.parent, root] if manifest.kind == "directory" else [root.parent]
    directories += [root / entry.path for entry in entries if entry.is_directory]
    files.sync_many((root / entry.path for entry in entries if not entry.is_directory), directories)
    progress(done, manifest.size)


def _tensor_references(state: StateManifest, path: Path) -> Iterator[tuple[ChunkRef, Path, int]]:
    """Yield where each chunk of a state is in its safetensors file."""
    with path.open("rb") as file:
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        start = file.tell()
    for name, entry in states.named_tensors(state).items():
        offset = start + header[name]["data_offsets"][0]
        for ref in states.tensor_chunks(entry):
            yield ref, path, offset
            offset += ref.size


def create(root: Path, entry: FileEntry) -> int | None:
    """Create a directory, or create and open a file.

    Creation is exclusive, so the file system itself detects names that it cannot tell apart.
    """
    path = root / entry.path
    try:
        if entry.is_directory:
            path.mkdir()
            return None
        fd = files.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    except FileExistsError:
        raise ConfigError(
            f"Cannot write {entry.path!r}: another name in the content differs from it only in case or "
            "Unicode normalization, which this file system ignores. Rename one on the machine that shares it."
        ) from None
    if entry.executable:
        with suppress(OSError):  # some file systems have no permissions
            mode = stat.S_IMODE(os.fstat(fd).st_mode)
            path.chmod(mode | (mode & 0o444) >> 2)
    return fd


def _publish(
    store: Store, digest: str, new: Path, dest: Path, entries: Sequence[FileEntry], merge: bool
) -> list[FileState] | None:
    """Give the files their final names, and record the checkout.

    Returns the state of each file, or None if another program has already changed one.
    """
    written = _states(new, entries)
    let_timestamps_settle(written)
    if new.is_dir() and dest.is_dir() and (merge or new.is_relative_to(dest)):
        _merge(new, dest, entries)
    elif not merge and os.path.lexists(dest):
        raise _exists(dest)
    else:
        is_directory = new.is_dir()
        if is_directory:  # recorded first, because a process that finds `dest` does not wait for the lock
            _record(store, digest, dest, written)
        files.replace(new, dest)
        files.sync_directory(dest.parent)
        if is_directory:
            return written
    try:
        renamed = _states(dest, entries)  # renaming a file changes its ctime
    except FileNotFoundError:
        return None
    if any((a.size, a.mtime_ns) != (b.size, b.mtime_ns) for a, b in zip(written, renamed, strict=True)):
        return None
    _record(store, digest, dest, renamed)
    return renamed


def let_timestamps_settle(file_states: Iterable[FileState]) -> None:
    """Wait until any further write to these files is certain to change their timestamps."""
    now_ns = time.time_ns()
    time.sleep(max((state.unsettled_ns(now_ns) for state in file_states), default=0) / 1e9)


def _merge(new: Path, dest: Path, entries: Sequence[FileEntry]) -> None:
    check_targets(dest, entries, True)  # again, because writing may have taken a long time
    for entry in entries:
        if entry.is_directory:
            (dest / entry.path).mkdir(exist_ok=True)
        else:
            files.replace(new / entry.path, dest / entry.path)
    files.sync_many((), [dest, *(dest / entry.path for entry in entries if entry.is_directory)])


def _record(store: Store, digest: str, dest: Path, file_states: Sequence[FileState]) -> None:
    row = (os.fsencode(dest), digest, stamp_of(file_states))
    store.index.write(lambda db: db.execute("INSERT OR REPLACE INTO checkouts VALUES (?, ?, ?)", row))


def _refer_to(
    store: Store,
    manifest: ContentManifest,
    entries: Sequence[FileEntry],
    file_states: Sequence[FileState],
    dest: Path,
) -> None:
    """Replace the store's copy of the content by references to its checkout."""
    if manifest.kind == "state":
        store.add_references(_tensor_references(read_state(store, manifest), dest))
    else:
        store.add_locations(_locations(manifest, entries, file_states, str(dest)))
    store.release_copies(manifest.digest)


def _locations(
    manifest: ContentManifest, entries: Sequence[FileEntry], file_states: Sequence[FileState], root: str
) -> Iterator[Location]:
    paths = (absolute_path(root, entry.path) for entry in entries if not entry.is_directory)
    by_path = dict(zip(paths, file_states, strict=True))
    for ref, spans in lay_out(manifest, entries, root):
        yield Location(ref, spans, stamp_of(by_path[span.path] for span in spans))


def lay_out(
    manifest: ContentManifest, entries: Sequence[FileEntry], root: str
) -> Iterator[tuple[ChunkRef, list[Span]]]:
    """Yield each data chunk, and where it is in a checkout at ``root``."""
    sources = (entry for entry in entries if entry.size)
    offset = size = 0
    for ref in manifest.data:
        spans = []
        remaining = ref.size
        while remaining:
            if offset == size:
                entry = next(sources)
                offset, size = 0, entry.size
            length = min(remaining, size - offset)
            spans.append(Span(absolute_path(root, entry.path), offset, length))
            offset += length
            remaining -= length
        yield ref, spans


def _states(dest: Path, entries: Sequence[FileEntry]) -> list[FileState]:
    """Return the state of each file. Raises ``OSError`` if a file or directory is missing."""
    root = str(dest)
    infos = ((entry, os.stat(absolute_path(root, entry.path))) for entry in entries)
    return [FileState.of(info) for entry, info in infos if not entry.is_directory]


def _recorded_stamp(store: Store, digest: str, dest: Path) -> bytes | None:
    query = "SELECT stamp FROM checkouts WHERE path = ? AND digest = ?"
    row = store.index.read(lambda db: db.execute(query, (os.fsencode(dest), digest)).fetchone())
    return None if row is None else bytes(row[0])


def _matches_record(store: Store, digest: str, dest: Path, entries: Sequence[FileEntry]) -> bool:
    stamp = _recorded_stamp(store, digest, dest)
    try:
        return stamp is not None and dest.exists() and stamp == stamp_of(_states(dest, entries))
    except OSError:
        return False
