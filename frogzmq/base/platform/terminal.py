"""Terminals, and reading the output of child processes from pipes and pseudo-terminals."""

from __future__ import annotations

import io
import os
import struct
import sys
from collections.abc import Callable
from typing import Protocol, TextIO

from frogzmq.base.platform import PORTABLE

if sys.platform == "win32":
    from frogzmq.base.platform.portable import windows
else:
    import fcntl
    import termios
    import tty

if PORTABLE:
    from frogzmq.base.platform.portable import terminal as _implementation
else:
    from frogzmq.base.platform.linux import terminal as _implementation  # type: ignore[no-redef]

UTF8_ENVIRONMENT = {"PYTHONIOENCODING": "utf-8"} if sys.platform == "win32" else {}
"""The variables that make a Python child process write UTF-8 to a pipe."""


def use_utf8_output() -> None:
    """Write UTF-8 to files and pipes too, instead of the limited code page that Windows defaults to."""
    if UTF8_ENVIRONMENT and "PYTHONIOENCODING" not in os.environ:
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors=stream.errors)


def enable_escape_sequences(stream: TextIO) -> bool:
    """Turn on escape sequences if necessary, and return whether ``stream`` is a terminal that has them."""
    if sys.platform == "win32":
        return stream.isatty() and windows.enable_escape_sequences(stream.fileno())
    else:
        return stream.isatty()


def open_pseudo_terminal() -> tuple[int, int]:
    """Return the reading and the writing end of a pseudo-terminal. On Windows, it is only a pipe."""
    if sys.platform == "win32":
        return os.pipe()
    else:
        read_fd, write_fd = os.openpty()
        tty.setraw(write_fd)  # otherwise, every newline arrives with a carriage return
        return read_fd, write_fd


def resize_pseudo_terminal(fd: int, lines: int, columns: int) -> None:
    """Set the size that the program on the other end of ``open_pseudo_terminal`` sees."""
    if sys.platform != "win32":
        fcntl.ioctl(fd, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))


class OutputReader(Protocol):
    """Reads from several pipes and pseudo-terminals, for use by one thread."""

    def add(self, fd: int, /) -> None:
        """Start reading from a descriptor, and take ownership of it."""

    def read(self, timeout_s: float, /) -> list[tuple[int, bytes]]:
        """Wait up to ``timeout_s``, and return ``(fd, data)`` pairs. Empty data ends a stream."""

    def remove(self, fd: int, /) -> None:
        """Stop reading from a descriptor, and close it."""

    def close(self) -> None:
        """Release the reader, after all descriptors have been removed."""


create_output_reader: Callable[[], OutputReader] = _implementation.OutputReader


def can_prompt() -> bool:
    """Return whether ssh could ask for a password, even if the standard streams are redirected."""
    try:
        with open("/dev/tty", "rb"):
            return True
    except OSError:
        return False
