"""A team's state on this machine's disk, by content: ``chunks/DIGEST``, and manifests ``step-N.json``.

Chunks reach the disk before the manifest that names them, and the one before stays, so a power cut at any
moment leaves a whole state.
"""

from __future__ import annotations

import fcntl
import logging
import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from pydantic import ValidationError

from frogzmq.backend.tensors import Bytes
from frogzmq.config import environment
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError, IntegrityError
from frogzmq.files import describe_os_error, expand_path, write_atomic
from frogzmq.team.state.content import Assembly, Content
from frogzmq.wire.team import StateManifest

if TYPE_CHECKING:
    from frogzmq.team.state.dcp import CheckpointReader, CheckpointWriter

logger = logging.getLogger("frogzmq")

KEPT = 2
DEFAULT_S = 60.0
DISK_S = 600.0  # for one writing, by this process or another that shares the folder
_MANIFEST = re.compile(r"step-\d{12}\.json")
_CHUNK = re.compile(r"[0-9a-f]{64}")


class Checkpoint:
    """The directory in which a `Team` saves its training state, and how often it does so.

    Checkpoints are written in the background, and once more when training ends. Only the chunks that changed
    are written. The two newest checkpoints are kept, and the older one is used if the newer one is damaged.

    No shared file system is needed: each machine uses its own disk, and processes on one machine can share a
    directory. After a restart, the team continues from the most advanced checkpoint of any member.

    `reader` and `writer` connect to `torch.distributed.checkpoint`. The keys are `model`, `optimizer`, the
    keywords passed to `Team`, and `part3`, `part4` and so on for its further positional arguments.

    Args:
        folder: The checkpoint directory. It is created if needed. `~` and environment variables are expanded.
        steps: Save every this many steps. With DiLoCo, this counts exchanges.
        seconds: Save every this many seconds. Defaults to 60 unless `steps` is given. If both are given,
            either one triggers a save.

    Raises:
        ConfigError: If `steps` or `seconds` is not positive, or if `folder` uses a variable that is not set.

    Example:
        ```python
        checkpoint = frogzmq.Checkpoint("~/runs/digits", steps=500)
        team = frogzmq.Team(model, optimizer, checkpoint=checkpoint)
        ```
    """

    def __init__(
        self, folder: str | os.PathLike[str], *, steps: int | None = None, seconds: float | None = None
    ) -> None:
        for name, value in (("steps", steps), ("seconds", seconds)):
            if value is not None and not (isinstance(value, int | float) and value > 0):
                raise ConfigError(
                    f"Checkpoint: {name}={value!r} is not allowed. It must be a number greater than 0."
                )
        self.folder = expand_path(os.fspath(folder), environment(), "checkpoint").absolute()
        self.steps = steps
        self.seconds = seconds or (None if steps else DEFAULT_S)
        self._chunks = self.folder / "chunks"
        self._verified: set[str] = set()  # chunks that this process has written or read whole
        self._damaged: list[Path] = []  # put aside by the next writing: they would push whole ones out
        self._writing: threading.Thread | None = None
        self._step = 0
        self._at = time.monotonic()

    def reader(self) -> CheckpointReader:
        """Open the newest intact checkpoint for `torch.distributed.checkpoint.load`.

        Returns:
            The object to pass as `storage_reader`.

        Raises:
            ConfigError: If the directory has no checkpoint or cannot be accessed.
            IntegrityError: If all checkpoints in the directory are damaged.

        Example:
            ```python
            import torch.distributed.checkpoint as dcp

            dcp.load({"model": model}, storage_reader=frogzmq.Checkpoint("~/runs/digits").reader())
            ```
        """
        from frogzmq.team.state.dcp import CheckpointReader

        content = self.load() if self.folder.is_dir() else None
        if content is None:
            raise ConfigError(
                f"There is no checkpoint in {self.folder}. Pass the directory that the Team saved to."
            )
        return CheckpointReader(content)

    def writer(self) -> CheckpointWriter:
        """Let `torch.distributed.checkpoint.save` write a state that a new team starts from at step 0.

        Start the machine that has this checkpoint before the others.

        Returns:
            The object to pass as `storage_writer`.

        Raises:
            ConfigError: If the directory already contains a checkpoint.

        Example:
            ```python
            import torch.distributed.checkpoint as dcp

            state = {"model": model, "optimizer": optimizer}
            dcp.save(state, storage_writer=frogzmq.Checkpoint("~/runs/next").writer())
            ```
        """
        from frogzmq.team.state.dcp import CheckpointWriter

        if self._manifests():
            raise ConfigError(f"{self.folder} already contains a checkpoint. Write to a new directory.")
        return CheckpointWriter(self.save)

    # ------------------------------------------------------------------------------ reading
    def load(self) -> Content | None:
        """Load the newest intact checkpoint for a `Team`. In your own code, use `reader`.

        Returns:
            The state and its position in the training run, or `None` if there is no checkpoint.

        Raises:
            IntegrityError: If all checkpoints in the directory are damaged.
        """
        with self._locked():
            paths = self._manifests()
            for path in paths:
                manifest = _read(path)
                if manifest is not None:
                    assembly = Assembly([manifest])
                    assembly.fill(self.chunk)
                    if not assembly.missing:
                        self._verified = set(assembly.found)
                        self._step = manifest.position.step
                        return assembly.contents()[0]
                self._damaged.append(path)
                logger.warning("Skipping the checkpoint %s. It is damaged or from a newer release.", path)
        if paths:
            raise IntegrityError(
                f"All checkpoints in {self.folder} are damaged. First start another machine that has an "
                "intact checkpoint, or move the directory away to start from scratch."
            )
        return None

    def chunk(self, digest: str) -> Bytes | None:
        """Read the chunk with this digest, unverified, or return `None` if it is missing. Used by `Team`."""
        try:
            return np.fromfile(self._chunks / digest, np.uint8)
        except OSError:
            return None

    def _manifests(self) -> list[Path]:
        return sorted(
            (path for path in self.folder.glob("*") if _MANIFEST.fullmatch(path.name)), reverse=True
        )

    # ------------------------------------------------------------------------------ writing
    def is_due(self, step: int) -> bool:
        """Return whether the step or time interval has passed since the last save. Used by `Team`."""
        if self.steps and step // self.steps > self._step // self.steps:
            return True
        return self.seconds is not None and step != self._step and time.monotonic() - self._at >= self.seconds

    def save_behind(self, content: Content) -> None:
        """Wait for the previous save, then save `content` in the background. Used by `Team`.

        A failure, such as a full disk, is logged and does not stop training.
        """

        def write() -> None:
            try:
                self.save(content)
            except FrogError as error:
                logger.warning("Could not save the checkpoint for step %d: %s", content.position.step, error)

        self.wait()
        self._step = content.position.step
        self._at = time.monotonic()
        self._writing = threading.Thread(target=write, name="frogzmq-checkpoint", daemon=True)
        self._writing.start()

    def wait(self) -> None:
        """Wait for a background save to finish.

        Raises:
            DeadlineExceeded: If it is still running after 10 minutes.
        """
        if self._writing is not None:
            self._writing.join(DISK_S)
            if self._writing.is_alive():
                raise DeadlineExceeded(
                    f"Writing a checkpoint to {self.folder} did not finish in {DISK_S:g} s. Check that disk."
                )

    def save(self, content: Content) -> None:
        """Write the new chunks of `content`, then its manifest, and prune old checkpoints. Used by `Team`."""
        text = content.manifest.model_dump_json()
        path = self.folder / f"step-{content.position.step:012}.json"
        with self._locked():
            try:
                new = [
                    digest for digest, chunk in content.chunks.items() if not self._has(digest, chunk.data)
                ]
                for digest in new:
                    (self._chunks / digest).write_bytes(content.chunks[digest].data.data)
                for digest in {*new, *(content.chunks.keys() - self._verified)}:
                    _sync(self._chunks / digest)
                _sync(self._chunks)
                while self._damaged:
                    with suppress(FileNotFoundError):
                        damaged = self._damaged.pop()
                        damaged.replace(damaged.with_suffix(".damaged"))
                write_atomic(path, text, "checkpoint")
                _sync(self.folder)
                self._verified = set(content.chunks)
            finally:
                self._prune()

    def _has(self, digest: str, data: Bytes) -> bool:
        if digest in self._verified:
            return (self._chunks / digest).exists()
        found = self.chunk(digest)
        return found is not None and np.array_equal(found, data)

    def _prune(self) -> None:
        paths = self._manifests()
        for path in paths[KEPT:]:
            path.unlink()
        kept = filter(None, map(_read, paths[:KEPT]))
        needed = {digest for manifest in kept for entry in manifest.tensors for digest in entry.chunks}
        for path in self._chunks.iterdir():
            if _CHUNK.fullmatch(path.name) and path.name not in needed:
                path.unlink()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Have the folder alone. A record lock: a loader's forked workers would inherit ``flock``'s."""
        try:
            self._chunks.mkdir(parents=True, exist_ok=True)
            with open(self.folder / "lock", "ab") as lock:
                until = time.monotonic() + DISK_S
                while True:
                    with suppress(BlockingIOError, PermissionError):
                        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        break
                    if time.monotonic() > until:
                        raise DeadlineExceeded(
                            f"Another process has held the checkpoint lock {lock.name} for {DISK_S:g} s. "
                            "End that process."
                        )
                    time.sleep(0.02)
                yield
        except OSError as error:
            raise ConfigError(
                f"Cannot store checkpoints in {self.folder}: {describe_os_error(error, self.folder)}."
            ) from None


def _read(path: Path) -> StateManifest | None:
    try:
        return StateManifest.model_validate_json(path.read_bytes())
    except ValidationError:
        return None


def _sync(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
