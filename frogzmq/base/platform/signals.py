"""Signals, including the parts that Windows lacks.

On Windows, one process cannot send a signal to another: ``os.kill`` ends its target at once. A process that
has called ``accept_from_other_processes`` still receives SIGINT and SIGTERM through ``send``, so its handlers
run as on other systems.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from contextlib import suppress

if sys.platform == "win32":
    from frogzmq.base.platform.portable import windows


def _existing(*names: str) -> tuple[int, ...]:
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


STOP_REQUESTS = _existing("SIGINT", "SIGTERM", "SIGBREAK")
"""The signals that ask a process to exit. SIGBREAK is Ctrl-Break on Windows."""
HANGUP = _existing("SIGHUP")
"""The signal for a closed terminal, if the system has one."""
USER_DEFINED = _existing("SIGUSR1", "SIGUSR2")
CHILD_EXITED = _existing("SIGCHLD")
KILL = 9
"""SIGKILL. Windows has no such signal, but ``send`` and ``ProcessGroup.send_signal`` accept it there too."""

_WINDOWS_INTERRUPTED = 0xC000013A  # the exit code after an unhandled Ctrl-C
_WINDOWS_FIRST_ERROR = 0x80000000  # exit codes from here on are the system's own, such as an access violation
STOPPED_EXIT_CODES = (*(-signum for signum in (*STOP_REQUESTS, *HANGUP)), _WINDOWS_INTERRUPTED)
"""The exit codes of a process that was asked to stop, rather than crashed."""


def accept_from_other_processes() -> None:
    """Let ``send`` reach the handlers of this process. Only Windows needs this. It may be repeated."""
    if sys.platform == "win32":
        windows.accept_signals()


def send(pid: int, signum: int) -> None:
    """Send SIGINT, SIGTERM or ``KILL`` to a process. Do nothing if it has exited or is another user's."""
    with suppress(OSError):
        if sys.platform != "win32" or not windows.send_signal(pid, signum):
            os.kill(pid, signum)


def raise_in_main_thread(signum: int) -> None:
    """Deliver a signal to this process from any thread, and interrupt the main thread's wait if possible."""
    if sys.platform == "win32":
        signal.raise_signal(signum)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, signum)


def describe_exit(code: int) -> str:
    """Describe a ``Popen.returncode`` as a fragment such as ``exited with code 1``."""
    if code == _WINDOWS_INTERRUPTED:
        return "exited after Ctrl-C"
    if code >= 0:
        return f"exited with code {code:#x}" if code >= _WINDOWS_FIRST_ERROR else f"exited with code {code}"
    try:
        return f"killed by {signal.Signals(-code).name}"
    except ValueError:  # real-time signals have no names
        return f"killed by signal {-code}"


def exit_status(code: int) -> int:
    """Return the argument for ``sys.exit`` that passes a child's ``Popen.returncode`` on, as a shell does."""
    if code < 0:
        return 128 - code
    return code - (1 << 32) if code >= _WINDOWS_FIRST_ERROR else code  # sys.exit takes a signed number
