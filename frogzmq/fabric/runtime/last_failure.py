"""Why this machine's last peer refused to start or stopped with an error.

A peer usually runs in the background, so it records the reason in its state directory (the directory with its
key), where commands can read it. The record is removed when a later peer stops cleanly.
"""

from __future__ import annotations

import json
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.files import read_json, write_atomic
from frogzmq.base.platform.files import make_private_dir
from frogzmq.errors import ConfigError

FILE_NAME = "last_failure.json"
_FILE_DESCRIPTION = "record of the peer's last failure"


class PeerFailure(NamedTuple):
    """A recorded failure."""

    at: float  # Unix time
    reason: str

    def __str__(self) -> str:
        return f"failed at {time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(self.at))}: {self.reason}"


def record(state: Path, reason: str) -> None:
    """Record a failure. Errors are ignored, because a full disk may be the reason."""
    with suppress(OSError, ConfigError):
        make_private_dir(state)
        text = json.dumps({"at": time.time(), "reason": reason})
        write_atomic(state / FILE_NAME, text, _FILE_DESCRIPTION, private=True)


def clear(state: Path) -> None:
    with suppress(OSError):
        (state / FILE_NAME).unlink()


def read(state: Path) -> PeerFailure | None:
    """Return the recorded failure; None if there is none or it cannot be read."""
    try:
        fields = read_json(state / FILE_NAME, _FILE_DESCRIPTION)
        return PeerFailure(float(fields["at"]), str(fields["reason"]))
    except (ConfigError, KeyError, TypeError, ValueError):
        return None
