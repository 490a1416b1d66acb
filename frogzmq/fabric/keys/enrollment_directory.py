"""A shared directory in which enrolling machines leave their addresses.

Each address is an empty file that is named ``PEER@ADDRESS.peer``, so one listing finds them all. An address
is only a hint: the machine there must still prove that it has the invitation.
"""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from urllib.parse import quote, unquote

from frogzmq.base.files import explain_os_errors
from frogzmq.base.platform import files
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError

REFRESH_INTERVAL_S = 600.0  # how often a machine touches its files, and deletes stale ones
STALE_AFTER_S = 86400.0  # an older file is from a machine that was killed
_NAME = re.compile(r"([0-9a-f]{16})@([\w.%-]+%3A\d{1,5})\.peer")


def prepare_directory(path: Path) -> None:
    """Create the directory if it is missing. Raise ``ConfigError`` unless only this user can write it."""
    with _explain_errors(path):
        files.make_private_dir(path)
        is_shared = not files.access_of(path).is_own or files.others_can_write(path)
    if is_shared:
        raise ConfigError(
            f"Other users can write to {path}, where machines leave their addresses. Set FROGZMQ_ENROLL_DIR "
            f"to a directory of your own, or run: {files.make_private_command(path)}"
        )


def _explain_errors(path: Path) -> AbstractContextManager[None]:
    remedy = "Set FROGZMQ_ENROLL_DIR to a writable directory that all machines share."
    return explain_os_errors(f"Cannot leave this machine's address in {path}", path, remedy)


class EnrollmentDirectory:
    """One peer's use of the directory. All methods block on the file system."""

    def __init__(self, path: Path, peer: PeerId) -> None:
        self._path = path
        self._peer = peer
        self._own: set[Path] = set()
        self._refresh_at = 0.0

    def exchange(self, endpoints: Sequence[str]) -> dict[str, PeerId]:
        """Publish this peer's endpoints, and return the others' with their peers. Raises ``ConfigError``."""
        prepare_directory(self._path)
        names = (quote(endpoint.removeprefix("tcp://"), safe="") for endpoint in endpoints)
        own = {self._path / f"{self._peer}@{name}.peer" for name in names}
        if own != self._own:
            self.leave()
            self._own = own
        is_refresh_due = time.monotonic() >= self._refresh_at
        with _explain_errors(self._path):
            for path in self._own:
                if is_refresh_due or not path.exists():
                    path.touch()
            matches = [_NAME.fullmatch(path.name) for path in self._path.iterdir()]
        others = [match for match in matches if match and self._path / match[0] not in self._own]
        if is_refresh_due:
            self._refresh_at = time.monotonic() + REFRESH_INTERVAL_S
            for match in others:
                self._remove_if_stale(self._path / match[0])
        return {f"tcp://{unquote(match[2])}": PeerId(match[1]) for match in others}

    @staticmethod
    def _remove_if_stale(path: Path) -> None:
        with suppress(OSError):
            if path.stat().st_mtime < time.time() - STALE_AFTER_S:
                files.remove(path)

    def leave(self) -> None:
        for path in self._own:
            with suppress(OSError):
                files.remove(path)
