"""Keeps the lines of a sweep from sharing a checkpoint directory.

A directory in the line's output directory is its own already. Any other one belongs to the line that has
created the owner file in it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import describe_os_error
from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import JOB_OUTPUT_VARIABLE, SWEEP_LINE_VARIABLE, environment

OWNER_FILE = "_sweep_line"  # a Trainer does not upload names that start with an underscore to the Hub
OWN_DIRECTORY_ADVICE = (
    "Take the directory from an argument, and pass a path in the output directory, as in "
    "`--output 'runs/{n}' train.py --checkpoint 'runs/{n}'`."
)
WRITE_TIMEOUT_S = 10.0  # for the process that has created the owner file to write its line
POLL_INTERVAL_S = 0.02


def claim_for_sweep_line(directory: Path, has_checkpoints: Callable[[], bool]) -> None:
    """Reserve ``directory`` for this process's line of a sweep, if any. Call this before using it.

    Args:
        directory: It is created if needed.
        has_checkpoints: Returns whether the directory, which then exists, has checkpoints.

    Raises:
        ConfigError: If it belongs to another line, has checkpoints of no line, or cannot be written.
    """
    env = environment()
    line, output = env.get(SWEEP_LINE_VARIABLE), env.get(JOB_OUTPUT_VARIABLE)
    if not line or (output and Path(os.path.realpath(directory)).is_relative_to(os.path.realpath(output))):
        return
    try:
        directory.mkdir(parents=True, exist_ok=True)
        # The owner is read last, because another member may claim the directory and save at any moment.
        if not has_checkpoints():
            _create_owner(directory / OWNER_FILE, line)
        owner = _read_owner(directory / OWNER_FILE)
    except OSError as error:
        problem = f"cannot be written: {describe_os_error(error, directory)}"
    else:
        if owner == line:
            return
        if owner is None:
            problem = "already has checkpoints of an earlier run"
        else:
            other = f"line {owner}" if owner else "another line"
            problem = f"belongs to {other}, according to {OWNER_FILE}"
    raise ConfigError(
        f"Line {line} of the sweep needs its own checkpoint directory, but {directory} {problem}. "
        f"{OWN_DIRECTORY_ADVICE}"
    )


def _create_owner(path: Path, line: str) -> None:
    """Create the file unless it exists. A hard link would be atomic, but not all file systems have them."""
    with suppress(FileExistsError):
        file = path.open("xb", buffering=0)
        try:
            with file:
                file.write(os.fsencode(f"{line}\n"))
                os.fsync(file.fileno())
        except OSError:
            files.remove(path)
            raise


def _read_owner(path: Path) -> str | None:
    """Return the line in the owner file, "" if that stays incomplete, or None if there is no such file."""
    deadline = time.monotonic() + WRITE_TIMEOUT_S
    try:
        while not (data := path.read_bytes()).endswith(b"\n"):
            if time.monotonic() >= deadline:
                return ""
            time.sleep(POLL_INTERVAL_S)
    except FileNotFoundError:
        return None
    return os.fsdecode(data[:-1])
