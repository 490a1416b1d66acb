"""Adds an ended job's files to the store in the background, while launchers ask for the result."""

from __future__ import annotations

import math
import threading
import time

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import FilesReply

RESULT_LIFETIME_S = 10.0  # the launcher may have left, and the disk and the store may have changed since


class Export:
    """The progress and result of one attempt. ``changed`` is the worker's lock."""

    def __init__(self, changed: threading.Condition) -> None:
        self.reply = FilesReply()
        self._changed = changed
        self._error = ""
        self._expires_at = math.inf

    @property
    def is_expired(self) -> bool:
        """Whether a request needs a new attempt, which repairs whatever the store has lost."""
        return time.monotonic() >= self._expires_at

    def report(self, done_bytes: int, total_bytes: int) -> None:
        self.reply = FilesReply(done_bytes=done_bytes, total_bytes=total_bytes)

    def finish(self, error: str) -> None:
        with self._changed:
            self._error = error
            self._expires_at = time.monotonic() + RESULT_LIFETIME_S
            self._changed.notify_all()

    def wait(self, timeout_s: float) -> FilesReply:
        """Return the progress, or the result, which then expires. Hold the lock to call this."""
        if self._changed.wait_for(lambda: self._expires_at < math.inf, timeout_s):
            self._expires_at = -math.inf
        if self._error:
            raise ConfigError(self._error)
        return self.reply
