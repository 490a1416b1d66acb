"""Turns Ctrl-C into requests to stop what ``frogzmq run --on`` has launched."""

from __future__ import annotations

import math
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from types import FrameType

from frogzmq.fleet.remote.launcher.display import Display

REPEAT_S = 0.3  # A wrapper such as `uv run` forwards Ctrl-C, so that it arrives twice.
MAX_PRESSES = 3
REASON = "Ctrl-C was pressed"


class Interrupts:
    """The first Ctrl-C stops the ``subject``, the second kills it, and the third ends the command."""

    def __init__(self, display: Display, subject: str = "job") -> None:
        self._display = display
        self._subject = subject
        self._pressed_at = -math.inf
        self._presses = 0
        self._handled = 0  # of those presses

    def catching(self) -> AbstractContextManager[None]:
        """Outside of this, Ctrl-C raises ``KeyboardInterrupt``."""
        return self._handled_by(self._on_interrupt)

    def released(self) -> AbstractContextManager[None]:
        """Inside ``catching``, make Ctrl-C raise ``KeyboardInterrupt`` again, for a download."""
        return self._handled_by(signal.default_int_handler)

    @contextmanager
    def _handled_by(self, handler: Callable[[int, FrameType | None], object]) -> Iterator[None]:
        is_main = threading.current_thread() is threading.main_thread()
        if not is_main or signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
            yield
            return
        previous = signal.signal(signal.SIGINT, handler)
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, previous)

    def _on_interrupt(self, *_: object) -> None:
        self._display.ignore_closed_pipes()  # Ctrl-C also ends the rest of a pipeline, such as `tee`
        now = time.monotonic()
        if now >= self._pressed_at + REPEAT_S:
            self._pressed_at = now
            self._presses += 1
        if self._presses - self._handled >= MAX_PRESSES:  # the command is busy, for example with a download
            raise KeyboardInterrupt

    def take(self) -> Iterator[bool]:
        """Yield for each new Ctrl-C whether it kills."""
        while self._handled < self._presses:
            self._handled += 1
            if self._handled == 1:
                self._display.say(
                    f"Stopping the {self._subject}. A Team saves a checkpoint first. Press Ctrl-C again to "
                    "kill it."
                )
            elif self._handled == 2:
                self._display.say(
                    f"Killing the {self._subject}'s processes. Press Ctrl-C to stop waiting for that."
                )
            else:
                raise KeyboardInterrupt
            yield self._handled > 1
