"""A command on a real terminal, and what stands on its screen."""

from __future__ import annotations

import os
import pty
import re
import select
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pyte

PEEK = [sys.executable, "-m", "frogzmq", "peek", "--runtime-dir"]


class Terminal:
    """``frogzmq peek`` for a peer's folder."""

    def __init__(self, folder: Path, columns: int = 80, lines: int = 24) -> None:
        self._fd, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (lines, columns))
        env = {
            name: text for name, text in os.environ.items() if name not in ("COLUMNS", "LINES", "NO_COLOR")
        }
        self.process = subprocess.Popen(
            [*PEEK, folder],
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
            env=env | {"TERM": "xterm-256color", "COLORTERM": "truecolor"},
        )
        os.close(theirs)
        self.screen = pyte.Screen(columns, lines)
        self._stream = pyte.ByteStream(self.screen)

    def text(self) -> str:
        with suppress(OSError):  # it has ended
            while select.select([self._fd], [], [], 0.05)[0]:
                self._stream.feed(os.read(self._fd, 1 << 16))
        return "\n".join(self.screen.display)

    def shows(self, pattern: str, seconds: float = 40.0) -> re.Match[str]:
        until = time.monotonic() + seconds
        while not (found := re.search(pattern, self.text(), re.MULTILINE | re.DOTALL)):
            assert time.monotonic() < until, f"no {pattern} in\n{self.text()}"
        return found

    def press(self, keys: str) -> Terminal:
        os.write(self._fd, keys.encode())
        return self

    def code(self) -> int | None:
        until = time.monotonic() + 30
        while self.process.poll() is None and time.monotonic() < until:
            self.text()
        return self.process.returncode

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._fd)


@contextmanager
def serving(folder: Path, *more: str) -> Iterator[str]:
    """``frogzmq peek --web``: its address."""
    with subprocess.Popen(
        [*PEEK, folder, "--web", "--port", "0", *more], stdout=subprocess.PIPE, text=True
    ) as web:
        try:
            assert web.stdout is not None
            yield web.stdout.readline().split()[0]
        finally:
            web.kill()
