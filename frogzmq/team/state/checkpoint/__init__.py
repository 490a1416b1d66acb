"""``Checkpoint``: decides when a team's state is saved, and reports saves that fail.

The files are kept and pruned by ``fabric.store.checkpoints``, and the writer thread by ``background.py``.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from frogzmq import pickles
from frogzmq.base.advice import option
from frogzmq.base.files import disk_of, expand_path
from frogzmq.base.logs import log_routine
from frogzmq.base.text import format_bytes, format_duration
from frogzmq.devices.conversion import Bytes
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.config import environment, locate_runtime_dir
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.store import checkpoint_entries
from frogzmq.fabric.store.checkpoints import DISK_TIMEOUT_S, CheckpointFiles
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.runs import StoredRun
from frogzmq.fabric.store.states import data_chunks
from frogzmq.fabric.wire.team import StateManifest
from frogzmq.team.state.checkpoint.background import BackgroundWriter
from frogzmq.team.state.checkpoint.finite import FiniteCheck
from frogzmq.team.state.content import Assembly, Content

if TYPE_CHECKING:
    from frogzmq.team.state.checkpoint.dcp import CheckpointReader, CheckpointWriter

logger = logging.getLogger(__name__)

DEFAULT_INTERVAL_S = 60.0
# For a large state, the default interval grows with each save until the writes average this rate.
TARGET_BYTES_PER_S = 5e6
INTERVAL_GROWTH = 3
MAX_INTERVAL_S = 1800.0
REPEAT_ERROR_INTERVAL_S = 600.0  # a failure that persists is logged again this often


def _load_newest(
    files: CheckpointFiles, suffix: str = ".json", accepts: Callable[[StateManifest], bool] | None = None
) -> Content | None:
    def read(manifest: StateManifest) -> Content | None:
        assembly = Assembly([manifest])
        assembly.fill(files.read_chunk)
        if assembly.missing:
            assembly.fill(files.read_renamed_chunks(assembly.missing).get)
        return None if assembly.missing else assembly.contents()[0]

    return files.load(read, suffix, accepts)


def _announce() -> None:
    """Make a running peer gossip its store now, so that an immediate export finds the last step."""
    directory = locate_runtime_dir()[0]
    if is_listening(directory):
        with suppress(FrogError), StoreClient(directory) as client:  # the peer also polls its store
            client.refresh()


class Checkpoint:
    """The directory in which a `Team` saves its training state, and how often it does so.

    Checkpoints are written in the background, and once more when training ends. Only the chunks that changed
    are written. The two newest checkpoints are kept, and the older one is used if the newer one is damaged.
    Training never waits for the disk: if the disk cannot keep up, intermediate checkpoints are skipped.

    A state is not saved if it has NaN or infinity in a tensor that is finite in the newest checkpoint. Like
    any other failure to save, this is logged and does not stop training.

    No shared file system is needed, but the members of a team can share a directory, also across machines.
    After a restart, the team continues from the most advanced checkpoint of any member.

    `reader` and `writer` connect to `torch.distributed.checkpoint`. The keys are `model`, `optimizer`, the
    keywords passed to `Team`, and `part3`, `part4` and so on for its further positional arguments.

    Args:
        folder: The checkpoint directory. It is created if needed. `~` and environment variables are expanded.
        steps: Save every this many steps. With DiLoCo, this counts exchanges.
        seconds: Save every this many seconds. If `steps` is also given, either one triggers a save. If
            neither is, the interval begins at 60 seconds. For a state of more than 300 MB, it then triples
            with each save until the writes average 5 MB/s, up to half an hour.

    Attributes:
        error: Why the last save failed, or why the directory cannot be written. Empty after a successful
            save.
        on_error: A function that is called with `error` after each failure, and with an empty string when
            the failure clears. It may be called from any thread. `Team` sets it.

    Raises:
        ConfigError: If `steps` or `seconds` is not positive, or if `folder` uses a variable that is not set.

    Example:
        ```python
        checkpoint = frogzmq.Checkpoint("out/checkpoint", steps=500)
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
        self.seconds = seconds or (None if steps else DEFAULT_INTERVAL_S)
        self._has_default_interval = steps is None and seconds is None
        self._init_process_state()

    def _init_process_state(self) -> None:
        self.error = ""
        self.on_error: Callable[[str], None] | None = None
        self._files = CheckpointFiles(self.folder)
        self._finite_check = FiniteCheck()
        self._background = BackgroundWriter(self._save_in_background, DISK_TIMEOUT_S)
        self._last_step = 0  # of the last snapshot that was loaded or submitted
        self._last_time = time.monotonic()
        self._logged_cause = ""
        self._logged_time = 0.0
        self._default_interval_s = DEFAULT_INTERVAL_S
        self._may_lengthen = False  # whether the default interval has caused the current save
        self._job = ""  # the name under which the peer serves the checkpoints, if it does
        self._is_served = True

    def reader(self) -> CheckpointReader:
        """Open the newest intact checkpoint for `torch.distributed.checkpoint.load`.

        The optimizer state can be requested by parameter index, as in `optimizer.state_dict()`, or by
        parameter name, as in torch's `get_state_dict`. The key `optim` is accepted for `optimizer`, and all
        keys may be nested under `app`. The directory may be read-only.

        A team with `frozen="verify"` does not save its frozen base. Load the same base into the model first.
        The reader then compares it with the checkpoint's digests.

        Returns:
            The object to pass as `storage_reader`.

        Raises:
            ConfigError: If the directory has no checkpoint or cannot be accessed.
            IntegrityError: If all checkpoints in the directory are damaged.

        Example:
            ```python
            import torch.distributed.checkpoint as dcp
            from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

            model_state, optimizer_state = get_state_dict(model, optimizer)
            reader = frogzmq.Checkpoint("out/checkpoint").reader()
            dcp.load({"model": model_state, "optimizer": optimizer_state}, storage_reader=reader)
            set_state_dict(model, optimizer, model_state_dict=model_state, optim_state_dict=optimizer_state)
            ```
        """
        from frogzmq.team.state.checkpoint.dcp import CheckpointReader

        self.wait()
        content = _load_newest(CheckpointFiles(self.folder)) if self.folder.is_dir() else None
        if content is None:
            raise ConfigError(
                f"There is no checkpoint in {self.folder}. Pass the directory that the Team saved to."
            )
        return CheckpointReader(content)

    def writer(self) -> CheckpointWriter:
        """Let `torch.distributed.checkpoint.save` write a state that a new team starts from at step 0.

        Start the machine that has this checkpoint before the others. The state may have any of the forms
        that `reader` accepts.

        Returns:
            The object to pass as `storage_writer`.

        Raises:
            ConfigError: If the directory already contains a checkpoint.

        Example:
            ```python
            import torch.distributed.checkpoint as dcp

            state = {"model": model, "optimizer": optimizer}
            dcp.save(state, storage_writer=frogzmq.Checkpoint("out/next").writer())
            ```
        """
        from frogzmq.team.state.checkpoint.dcp import CheckpointWriter

        self._files.claim()
        if self._files.has_checkpoints():
            raise ConfigError(f"{self.folder} already contains a checkpoint. Write to a new directory.")
        return CheckpointWriter(self.save)

    def __getstate__(self) -> dict[str, Any]:
        """Pickle only the settings. See ``frogzmq.pickles`` before you rename or move anything."""
        return {name: getattr(self, name) for name in ("folder", "steps", "seconds", "_has_default_interval")}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(pickles.migrate_checkpoint(state))
        self._init_process_state()

    # ------------------------------------------------------------------------------ reading
    def load(self) -> Content | None:
        """Load the newest intact checkpoint to start a training run. In your own code, use `reader`.

        If the directory exists but cannot be written, loading still works, and `error` is set.

        Returns:
            The state and its position in the training run, or `None` if there is no checkpoint.

        Raises:
            ConfigError: If the directory cannot be created or read.
            IntegrityError: If all checkpoints in the directory are damaged.
        """
        return self._start(lambda: _load_newest(self._files))

    def _load(self, run: StoredRun | None) -> Content | None:
        """Load ``run``. A new run starts from the initial state that was written for it, if there is one."""
        if run is None:
            return self._start(
                lambda: _load_newest(self._files, accepts=lambda saved: not saved.position.data)
            )
        files = self._files if run.is_current_in(self.folder) else CheckpointFiles(run.directory)
        return self._start(lambda: _load_newest(files, run.paths[0].suffix))

    def _require_space(self, nbytes: int) -> None:
        """Raise ``ConfigError`` unless a state of this size can be written."""
        if self.error:
            raise ConfigError(f"{self.error} Choose another checkpoint directory, or make this one writable.")
        if (free := disk_of(self.folder).free) < nbytes:
            raise ConfigError(
                f"Cannot store checkpoints in {self.folder}: each needs {format_bytes(nbytes)}, but its disk "
                f"has {format_bytes(free)} free. Free some space, or choose a directory on another disk."
            )

    def _start(self, load: Callable[[], Content | None]) -> Content | None:
        self.wait()
        self._last_step = 0
        self._last_time = time.monotonic()
        self._logged_cause = ""
        self._default_interval_s = DEFAULT_INTERVAL_S
        self._set_error(self._files.prepare())
        content = load()
        if content is not None:
            self._last_step = content.position.step
        self._register()
        return content

    def chunk(self, digest: str) -> Bytes | None:
        """Read the chunk with this digest, unverified, or return `None` if it is missing. Used by `Team`."""
        return self._files.read_chunk(digest)

    # ------------------------------------------------------------------------------ writing
    def allow_infinities(self, initial_state: Any) -> None:
        """Let the tensors that contain infinities in `initial_state` do so at any time. Used by `Team`.

        Without this, a running minimum that is reset to infinity would look as if training had diverged.
        """
        self._finite_check.allow_infinities(initial_state)

    def is_due(self, step: int) -> bool:
        """Return whether the state at `step` should be saved. Used by `Team`.

        A save is due when the step or time interval has passed, and after a rollback to before the last save.
        A save that is due only by time is postponed until the current write has finished.
        """
        if step < self._last_step or (self.steps and step // self.steps > self._last_step // self.steps):
            return True
        if self.seconds is None or step == self._last_step or self._background.busy:
            return False
        is_default = self._has_default_interval and self.seconds == DEFAULT_INTERVAL_S  # a script may set it
        interval_s = self._default_interval_s if is_default else self.seconds
        is_due = time.monotonic() - self._last_time >= interval_s
        self._may_lengthen = is_default and is_due
        return is_due

    def save_behind(self, content: Content) -> None:
        """Save `content` in the background, without blocking. Used by `Team`.

        If a write is in progress, `content` is written next, and replaces any snapshot that was waiting. A
        failure, such as a full disk, sets `error` and does not stop training. This method is safe to call
        from a signal handler.
        """
        self._last_step = content.position.step
        self._last_time = time.monotonic()
        self._background.submit(content)

    def wait(self) -> None:
        """Wait for all background saves to finish. Check `error` to see whether the last one succeeded.

        Raises:
            DeadlineExceeded: If they are still running after 10 minutes.
        """
        if not self._background.wait(DISK_TIMEOUT_S):
            text = (
                f"Writing a checkpoint to {self.folder} did not finish in {DISK_TIMEOUT_S:g} s. "
                "Check that disk."
            )
            self._set_error(text)
            raise DeadlineExceeded(text)

    def save(self, content: Content) -> None:
        """Write the new chunks of `content`, then its manifest, and prune old checkpoints. Used by `Team`.

        Raises:
            ConfigError: If the directory cannot be written.
            IntegrityError: If `content` has NaN or infinity in a tensor that is finite on disk.
        """
        try:
            self._files.save(
                content.manifest,
                {digest: chunk.data for digest, chunk in content.chunks.items()},
                lambda existing: self._finite_check.check(content, existing, self._files.read_chunk),
            )
        except Exception as error:
            reason = str(error) if isinstance(error, FrogError) else f"{type(error).__name__}: {error}"
            self._set_error(f"Could not save the checkpoint for step {content.position.step}: {reason}")
            raise
        self._set_error("")
        self._register()

    def serve_as(self, job: str) -> None:
        """Let this machine's peer serve the checkpoints that are loaded or saved. Used by `Team`."""
        self._job = job

    def _register(self) -> None:
        """Update the directory's entries in this machine's store. Training does not depend on them."""
        if not self._job:
            return
        try:
            with Store.of_peer() as store:
                checkpoint_entries.register(store, self._files, self._job)
            _announce()
        except Exception as error:
            if self._is_served:
                logger.warning(
                    "The checkpoints in %s are saved, but cannot be added to this machine's store. To export "
                    "them, pass that directory to `frogzmq checkpoint export`. Cause: %s",
                    self.folder,
                    error,
                )
            self._is_served = False
        else:
            self._is_served = True

    def _save_in_background(self, content: Content) -> None:
        with suppress(Exception):  # ``save`` has reported it
            self.save(content)
            if self._may_lengthen:
                self._lengthen_interval(sum(size for _, size in data_chunks(content.manifest)))

    def _lengthen_interval(self, nbytes: int) -> None:
        self._may_lengthen = False
        interval_s = min(
            INTERVAL_GROWTH * self._default_interval_s, nbytes // TARGET_BYTES_PER_S, MAX_INTERVAL_S
        )
        if interval_s > self._default_interval_s:
            self._default_interval_s = interval_s
            log_routine(
                logger,
                "A checkpoint has %s, so the interval between saves grows to %s. To choose it, pass %s.",
                format_bytes(nbytes),
                format_duration(interval_s),
                option("checkpoint=frogzmq.Checkpoint(DIR, seconds=N)", "--checkpoint-interval"),
            )

    def _set_error(self, text: str) -> None:
        """Publish the outcome of a save. A failure is logged unless the same one was logged recently."""
        previous = self.error
        self.error = text
        cause = re.sub(r"\d+", "", text)  # steps and free bytes change from one save to the next
        now = time.monotonic()
        if text and (cause != self._logged_cause or now - self._logged_time >= REPEAT_ERROR_INTERVAL_S):
            logger.warning("%s", text)
            self._logged_time = now
        elif previous and not text:
            logger.info("Checkpoints can be saved to %s again.", self.folder)
        self._logged_cause = cause
        callback = self.on_error
        if callback is not None and (text or previous):
            try:
                callback(text)
            except Exception:
                logger.exception("The on_error callback of the checkpoint in %s failed.", self.folder)
