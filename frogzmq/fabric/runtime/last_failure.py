"""Why this machine's last peer refused to start or stopped with an error.

A peer usually runs in the background, so it records the reason in its state directory (the directory with its
key), where commands can read it. The record is removed when a later peer stops cleanly.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ConfigDict

from frogzmq.base.platform.files import make_private_dir
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import ConfigError

FILE_NAME = "last_failure.json"


class PeerFailure(BaseModel):
    """A recorded failure."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    at: float  # Unix time
    reason: str

    def __str__(self) -> str:
        return f"failed at {time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(self.at))}: {self.reason}"


_FAILURE = StoredFormat(PeerFailure, "record of the peer's last failure", uses_python_json=True)


def record(state: Path, reason: str) -> None:
    """Record a failure. Errors are ignored, because a full disk may be the reason."""
    with suppress(OSError, ConfigError):
        make_private_dir(state)
        _FAILURE.write(state / FILE_NAME, PeerFailure(at=time.time(), reason=reason))


def clear(state: Path) -> None:
    with suppress(OSError):
        (state / FILE_NAME).unlink()


def read(state: Path) -> PeerFailure | None:
    """Return the recorded failure, if there is one."""
    return _FAILURE.read_or_report(state / FILE_NAME)
