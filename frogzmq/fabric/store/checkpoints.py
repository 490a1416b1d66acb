"""The files in a checkpoint directory, which is self-contained: it needs neither a store nor a peer.

``chunks/DIGEST``       tensor data, shared by all checkpoints that contain it
``step-N.json``         the manifest of the checkpoint for step N
``step-N.superseded``   a manifest from before a rollback, kept until training reaches step N
``set-aside/N/``        an earlier run, with its own manifests and chunks (see ``runs``)
``_run-*.lock``         held by each member that is using the directory
``step-N.finishing``    an empty file, until the leader's code after the loop has succeeded
``step-N.damaged``      a manifest that could not be loaded; its chunks stay as long as it does
``HOST-RANDOM.pending`` a copy of the manifest that a process is saving
``lock``                serializes the processes that share the directory
``_sweep_line``         the line of a sweep that owns the directory, if any (see ``checkpoint_owner``)

Chunks reach the disk before the manifest that names them, and the previous checkpoint is kept. A power
failure at any moment therefore leaves a complete checkpoint.

The lock may not exclude other machines, as on NFS with ``nolock``, so pruning does not rely on it. A save
writes its pending manifest before it looks for chunks. Pruning renames a chunk to ``DIGEST.RANDOM`` before it
looks for manifests. Either the save finds the chunk missing and writes it, or pruning sees that it is needed
and restores it.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import platform
import re
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from frogzmq.base.files import describe_os_error, write_atomic
from frogzmq.base.platform import files, forks
from frogzmq.base.stored import UnreadableFile
from frogzmq.errors import ConfigError, DeadlineExceeded, IntegrityError
from frogzmq.fabric.runtime.directories import machine_name
from frogzmq.fabric.store.checkpoint_owner import claim_for_sweep_line
from frogzmq.fabric.store.states import MANIFEST
from frogzmq.fabric.wire.runs import CheckpointRecord
from frogzmq.fabric.wire.team import StateManifest

logger = logging.getLogger(__name__)

T = TypeVar("T")

# In a trainer's output directory. Trainer does not upload names that start with an underscore to the Hub.
CHECKPOINT_DIRECTORY = "_team"
KEPT_CHECKPOINTS = 2
PREVIOUS_SUFFIX = ".previous"  # of the manifests that release 0.13 has set aside
DISK_TIMEOUT_S = 600.0  # for one save, by this process or by another that shares the directory
ABANDONED_AFTER_S = 3600.0  # the age at which another machine's pending manifest is ignored
CONCURRENT_WRITES = 32  # the threads mostly wait for fsync, which file systems can batch
LOAD_ATTEMPTS = 5
_MANIFEST_STEM = re.compile(r"step-\d{12}")
_CHUNK_NAME = re.compile(r"[0-9a-f]{64}")
_RENAMED_CHUNK = re.compile(r"[0-9a-f]{64}\.[0-9a-f]{8}")
_PENDING_NAME = re.compile(r"[0-9a-f]{8}-[0-9a-f]{8}\.pending")
_NO_LOCK_ERRNOS = (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.ENOLCK)

_thread_locks: dict[str, threading.Lock] = {}  # by directory; a record lock excludes only other processes


class SavedCheckpoint(NamedTuple):
    """A manifest in a checkpoint directory. ``saved_at`` is its modification time, in Unix seconds."""

    path: Path
    manifest: StateManifest
    saved_at: float


class CheckpointFiles:
    """Loads, saves and prunes the checkpoints in one directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._chunk_directory = directory / "chunks"
        self._verified: set[str] = set()  # chunks that this process has written, or read and found intact
        self._damaged: dict[Path, bytes] = {}  # renamed by the next save, or they would evict intact ones
        self._last_step = 0  # of the last checkpoint that this object loaded or saved

    def claim(self) -> None:
        """Reserve the directory for this process's line of a sweep, if any, or raise ``ConfigError``."""
        claim_for_sweep_line(self.directory, self.has_checkpoints)

    def has_checkpoints(self, suffix: str = ".json") -> bool:
        return self.directory.is_dir() and bool(self.manifest_paths(suffix))

    def prepare(self) -> str:
        """Create the directory if needed. Return why it cannot be written, or "" if it can.

        Raises:
            ConfigError: If the path cannot hold checkpoints at all.
        """
        try:
            self._chunk_directory.mkdir(parents=True, exist_ok=True)
            for directory in (self.directory, self._chunk_directory):
                # On Windows, `tempfile` would retry almost forever in a directory that denies access.
                probe = directory / f".probe-{os.urandom(8).hex()}"
                os.close(files.open_file(probe, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
                files.remove(probe)
        except OSError as error:
            if isinstance(error, FileExistsError) or not os.path.isdir(self.directory):
                raise self._cannot("store", error) from None
            return str(self._cannot("store", error))
        return ""

    def _cannot(self, verb: str, error: OSError) -> ConfigError:
        reason = describe_os_error(error, self.directory)
        return ConfigError(f"Cannot {verb} checkpoints in {self.directory}: {reason}.")

    # ------------------------------------------------------------------------------ reading
    def manifest_paths(self, suffix: str = ".json") -> list[Path]:
        """Return the paths of the manifests, highest step first."""
        try:
            paths = [path for path in self.directory.iterdir() if _MANIFEST_STEM.fullmatch(path.stem)]
        except OSError as error:
            raise self._cannot("read", error) from None
        return sorted((path for path in paths if path.suffix == suffix), reverse=True)

    def saved(self, suffix: str = ".json") -> list[SavedCheckpoint]:
        """Return the checkpoints that are not known to be damaged, highest step first. No chunk is read."""
        found = []
        for path, text in self._read_manifests(suffix).items():
            if text != self._damaged.get(path):
                with _unless_deleted():
                    saved_at = path.stat().st_mtime
                    found += [SavedCheckpoint(path, manifest, saved_at) for manifest in _parse([text])]
        return found

    def chunk_path(self, digest: str) -> Path:
        return self._chunk_directory / digest

    def read_chunk(self, digest: str) -> NDArray[np.uint8] | None:
        """Return a chunk without verifying it, or None if it cannot be read."""
        try:
            return np.fromfile(self.chunk_path(digest), np.uint8)
        except OSError:
            return None

    def read_renamed_chunks(self, digests: Collection[str]) -> dict[str, NDArray[np.uint8]]:
        """Return those of the chunks that pruning has renamed and not yet restored, unverified."""
        found = {}
        with suppress(OSError):
            for path in self._chunk_directory.iterdir():
                if path.stem in digests and _RENAMED_CHUNK.fullmatch(path.name):
                    found[path.stem] = np.fromfile(path, np.uint8)
        return found

    def load(
        self,
        read: Callable[[StateManifest], T | None],
        suffix: str = ".json",
        accepts: Callable[[StateManifest], bool] | None = None,
    ) -> T | None:
        """Load the newest intact checkpoint, or return None if there is none. Needs no write access.

        ``read`` loads and verifies the chunks of a manifest. It returns None if one is missing or damaged.
        If ``accepts`` is given, all other manifests are ignored.
        """
        with ExitStack() as stack:
            with suppress(OSError):
                stack.enter_context(self._locked())
            try:
                # Without the lock, a concurrent save can prune a checkpoint while it is being read.
                for _ in range(LOAD_ATTEMPTS):
                    manifests = self._read_manifests(suffix)
                    selected = _select(manifests, accepts) if accepts else manifests
                    content = self._load_newest(selected, read)
                    if not self._damaged or manifests == self._read_manifests(suffix):
                        break
            except OSError as error:
                raise self._cannot("read", error) from None
        for path in self._damaged:
            logger.warning("Skipping the checkpoint %s. It is damaged or from a newer release.", path)
        if content is None and self._damaged:
            raise IntegrityError(
                f"All checkpoints in {self.directory} are damaged. First start another machine that has an "
                "intact checkpoint, or move the directory away to start from scratch."
            )
        return content

    def _read_manifests(self, suffix: str = ".json") -> dict[Path, bytes]:
        manifests = {}
        for path in self.manifest_paths(suffix):
            with _unless_deleted():
                manifests[path] = path.read_bytes()
        return manifests

    def _load_newest(
        self, manifests: dict[Path, bytes], read: Callable[[StateManifest], T | None]
    ) -> T | None:
        self._verified = set()
        self._damaged = {}
        self._last_step = 0
        for path, text in manifests.items():
            for manifest in _parse([text]):
                content = read(manifest)
                if content is not None:
                    self._verified = _digests([manifest])
                    self._last_step = manifest.position.step
                    return content
            self._damaged[path] = text
        return None

    # ------------------------------------------------------------------------------ writing
    def save(
        self,
        manifest: StateManifest,
        chunks: Mapping[str, NDArray[np.uint8]],
        check: Callable[[list[StateManifest]], None],
    ) -> None:
        """Write a checkpoint, unless ``check`` raises an error when given the existing manifests."""
        step = manifest.position.step
        text = manifest.model_dump_json()
        path = self.directory / f"step-{step:012}.json"
        try:
            self._chunk_directory.mkdir(parents=True, exist_ok=True)
            with self._locked() as exclusive:
                existing = self._read_manifests()
                # Another process may have replaced a damaged manifest since it was loaded.
                damaged = [old for old in existing if existing[old] == self._damaged.get(old)]
                check(_parse(existing[old] for old in existing if old not in damaged))
                try:
                    with self._pending(text, exclusive):
                        self._store_all(chunks)
                        for old in damaged:
                            with suppress(FileNotFoundError):
                                files.replace(old, old.with_suffix(".damaged"))
                        self._damaged = {}
                        write_atomic(path, text, "checkpoint")
                    if step < self._last_step:
                        self._supersede_after(path)
                    files.sync_directory(self.directory)
                except Exception:
                    with suppress(OSError, ConfigError):  # free the space that the partial save took
                        self._prune_chunks()
                    raise
                self._verified = set(chunks)
                self._last_step = step
                self._prune_manifests(path)
                self._prune_chunks()
        except OSError as error:
            raise self._cannot("store", error) from None

    @contextmanager
    def _pending(self, text: str, exclusive: bool) -> Iterator[None]:
        """Protect the chunks of a manifest from pruning, and delete abandoned pending manifests."""
        host = hashlib.sha256(f"{machine_name()} {platform.node()}".encode()).hexdigest()[:8]
        others = self._pending_paths()
        path = self.directory / f"{host}-{os.urandom(4).hex()}.pending"
        try:
            path.write_bytes(text.encode())
            now = path.stat().st_mtime  # by the file server's clock
            for other in others:
                with _unless_deleted():
                    is_locked_out = exclusive and other.name.startswith(host)
                    if is_locked_out or now - other.stat().st_mtime > ABANDONED_AFTER_S:
                        files.remove(other)
            yield
        finally:
            files.remove(path)

    def _pending_paths(self) -> list[Path]:
        return [path for path in self.directory.iterdir() if _PENDING_NAME.fullmatch(path.name)]

    def _store_all(self, chunks: Mapping[str, NDArray[np.uint8]]) -> None:
        # NFS asks the server when a directory is listed, but may answer `exists` from its cache.
        intact = self._verified.intersection(os.listdir(self._chunk_directory))
        missing = [name for name in chunks if name not in intact]
        _run_concurrently(lambda name: self._store(name, chunks[name]), missing)
        files.sync_directory(self._chunk_directory)

    def _store(self, digest: str, data: NDArray[np.uint8]) -> None:
        """Make sure that a chunk is intact on disk. Called from several threads."""
        path = self.chunk_path(digest)
        found = self.read_chunk(digest)
        if found is not None and np.array_equal(found, data):
            with _unless_deleted():
                files.sync_file(path)  # the process that wrote it may have crashed before its own fsync
                return
        # Truncate last: without file locks, another process may have written the same bytes in the meantime.
        with open(files.open_file(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
            file.write(data.data)
            file.truncate()
            os.fsync(file.fileno())

    def _supersede_after(self, saved: Path) -> None:
        """Set aside the later checkpoints after a rollback, so that a restart does not resume from them."""
        for path in self.manifest_paths():
            if path > saved:
                with suppress(FileNotFoundError):
                    renamed = path.with_suffix(".superseded")
                    files.replace(path, renamed)
                    logger.warning(
                        "Training was rolled back to before the checkpoint %s, which is now named %s. It is "
                        "deleted when training reaches that step again. To use it, restore its name.",
                        path,
                        renamed.name,
                    )

    def copy_from(self, source: CheckpointFiles, paths: Iterable[Path]) -> None:
        """Add these manifests of ``source``, and link their chunks. Use this within ``editing``."""
        texts = {path.stem: path.read_bytes() for path in paths}
        manifests = _parse(texts.values())
        is_known = len(manifests) == len(texts)  # otherwise any chunk may be needed
        self._chunk_directory.mkdir(parents=True, exist_ok=True)
        for digest in _digests(manifests) if is_known else os.listdir(source._chunk_directory):
            with _unless_deleted():
                _link_or_copy(source.chunk_path(digest), self.chunk_path(digest))
        files.sync_directory(self._chunk_directory)
        for stem, text in texts.items():
            write_atomic(self.directory / f"{stem}.json", text.decode(errors="replace"), "checkpoint")
        files.sync_directory(self.directory)

    def mark_finished(self) -> None:
        """Record in the newest checkpoint that no command continues it. Use this within ``editing``."""
        for path, manifest, _ in self.saved()[:1]:
            record = (manifest.position.record or CheckpointRecord()).model_copy(update={"is_finished": True})
            position = manifest.position.model_copy(update={"record": record})
            text = manifest.model_copy(update={"position": position}).model_dump_json()
            write_atomic(path, text, "checkpoint")

    @contextmanager
    def editing(self) -> Iterator[None]:
        """Keep other processes from saving or loading, and report errors as ``ConfigError``."""
        try:
            with self._locked():
                yield
        except OSError as error:
            raise self._cannot("store", error) from None

    def _prune_manifests(self, saved: Path) -> None:
        for path in self.manifest_paths()[KEPT_CHECKPOINTS:]:
            # ``saved`` is not the newest if another process that shares the directory is ahead.
            if path != saved and not is_initial_state(path):
                files.remove(path)
        for rank, path in enumerate(self.manifest_paths(".superseded")):
            if path.stem <= saved.stem or rank >= KEPT_CHECKPOINTS:
                files.remove(path)

    def _needed_chunks(self) -> set[str]:
        # Read the manifests in the order in which they are written, so that none is missed.
        texts = []
        for path in self._pending_paths():
            with _unless_deleted():
                texts.append(path.read_bytes())
        for suffix in (".json", ".superseded", ".damaged", PREVIOUS_SUFFIX):
            texts += self._read_manifests(suffix).values()
        # The texts are not parsed, because one that this release cannot read needs its chunks too.
        return {digest for text in texts for digest in _CHUNK_NAME.findall(text.decode(errors="replace"))}

    def _prune_chunks(self) -> None:
        """Delete the chunks that no manifest names."""
        paths = list(self._chunk_directory.iterdir())  # first, so that the chunks of later saves are left out
        needed = self._needed_chunks()
        renamed = []
        for path in paths:
            if _RENAMED_CHUNK.fullmatch(path.name):
                renamed.append(path)
            elif _CHUNK_NAME.fullmatch(path.name) and path.name not in needed:
                with _unless_deleted():
                    renamed.append(path.with_suffix(f".{os.urandom(4).hex()}"))
                    files.replace(path, renamed[-1])
        needed = self._needed_chunks()
        for path in renamed:
            with _unless_deleted():
                if path.stem in needed and not self.chunk_path(path.stem).exists():
                    files.replace(path, self.chunk_path(path.stem))
                else:
                    files.remove(path)

    @contextmanager
    def _locked(self) -> Iterator[bool]:
        """Lock the directory. Yield False if the file system has no locks to exclude other processes."""
        lock_path = self.directory / "lock"
        deadline = time.monotonic() + DISK_TIMEOUT_S
        thread_lock = _thread_locks.setdefault(os.path.realpath(self.directory), forks.lock())
        if not thread_lock.acquire(timeout=DISK_TIMEOUT_S):
            raise DeadlineExceeded(
                f"Another thread has held the checkpoint lock {lock_path} for {DISK_TIMEOUT_S:g} s. "
                "Check that disk."
            )
        try:
            with open(lock_path, "ab") as file:
                yield _lock_file(file.fileno(), lock_path, deadline)
        finally:
            thread_lock.release()


def is_initial_state(path: Path) -> bool:
    """Return whether a manifest is that of a state from which every new run in its directory starts."""
    with _unless_deleted():
        if path.stem == f"step-{0:012}":
            return any(not manifest.position.data for manifest in _parse([path.read_bytes()]))
    return False


def _link_or_copy(source: Path, target: Path) -> None:
    """Replace ``target``, which may be the remainder of an interrupted write."""
    draft = target.with_suffix(f".{os.urandom(4).hex()}")
    try:
        os.link(source, draft)
    except OSError:  # the file system has no hard links
        shutil.copyfile(source, draft)
        files.sync_file(draft)
    files.replace(draft, target)
    files.remove(draft)  # it remains if both were links to one file


@contextmanager
def _unless_deleted() -> Iterator[None]:
    """Ignore the error for a file that is gone. NFS reports ``ESTALE`` if another machine has deleted it."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE):
            raise


def _lock_file(fd: int, path: Path, deadline: float) -> bool:
    """Take a record lock, which forked DataLoader workers do not inherit. Return False if unsupported."""
    try:
        is_locked = files.lock_for_process(fd, deadline - time.monotonic())
    except OSError as error:
        if error.errno in _NO_LOCK_ERRNOS:
            return False
        raise
    if not is_locked:
        raise DeadlineExceeded(
            f"Another process has held the checkpoint lock {path} for {DISK_TIMEOUT_S:g} s. End that process."
        )
    return True


def _parse(texts: Iterable[bytes]) -> list[StateManifest]:
    """Parse manifests, and leave out the invalid ones, which ``load`` reports."""
    manifests = []
    for text in texts:
        with suppress(UnreadableFile):
            manifests.append(MANIFEST.parse(text, "The file"))
    return manifests


def _select(manifests: dict[Path, bytes], accepts: Callable[[StateManifest], bool]) -> dict[Path, bytes]:
    return {path: text for path, text in manifests.items() if any(map(accepts, _parse([text])))}


def _digests(manifests: list[StateManifest]) -> set[str]:
    return {digest for manifest in manifests for entry in manifest.tensors for digest in entry.chunks}


def _run_concurrently(function: Callable[[str], None], items: Iterable[str]) -> None:
    """Call ``function`` for every item, and raise the first error after all calls in flight have ended.

    ``ThreadPoolExecutor`` would refuse the work at interpreter exit, when the last checkpoint may be written.
    """
    remaining = deque(items)
    errors: list[Exception] = []

    def work() -> None:
        while not errors:
            try:
                item = remaining.popleft()
            except IndexError:
                return
            try:
                function(item)
            except Exception as error:
                errors.append(error)

    threads: list[threading.Thread] = []
    with suppress(RuntimeError):  # no more threads can be started, so continue with fewer
        while len(remaining) > 1 and len(threads) < CONCURRENT_WRITES - 1 and not errors:
            thread = threading.Thread(target=work, name="frogzmq-checkpoint-chunks", daemon=True)
            thread.start()
            threads.append(thread)
    work()
    for thread in threads:
        thread.join()  # ``Checkpoint.wait`` enforces the deadline
    if errors:
        del errors[1:]
        raise errors.pop()  # a reference from the list would keep the snapshot alive through the traceback
