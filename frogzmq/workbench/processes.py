"""Starts the processes of a measurement, reads their output, and lets signals end them in order."""

from __future__ import annotations

import signal
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence

from frogzmq.base.platform import children, signals
from frogzmq.base.platform.processes import terminate
from frogzmq.base.types import Closable


class Processes(Closable):
    """Processes that Ctrl-C does not reach, so that the command can end them in order.

    ``close`` terminates them, and waits for their last output. Each stage of that has ``grace_s``.
    """

    def __init__(self, grace_s: float) -> None:
        self.all: list[subprocess.Popen[str]] = []
        self._readers: list[threading.Thread] = []
        self._grace_s = grace_s

    def start(self, command: Sequence[str], env: Mapping[str, str], on_line: Callable[[str], None]) -> None:
        """Start a process. A thread calls ``on_line`` with each line of its stdout and stderr."""
        process = children.start_detached(
            command,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
        )
        self.all.append(process)
        reader = threading.Thread(target=_read_lines, args=(process, on_line), daemon=True)
        reader.start()
        self._readers.append(reader)

    def close(self) -> None:
        terminate(self.all, self._grace_s)
        for reader in self._readers:
            reader.join(self._grace_s)


def _read_lines(process: subprocess.Popen[str], on_line: Callable[[str], None]) -> None:
    assert process.stdout is not None
    with process.stdout:
        for line in process.stdout:
            on_line(line.rstrip("\n"))


def interrupt_on_signals() -> None:
    """Make the first SIGINT, SIGTERM or SIGHUP raise ``KeyboardInterrupt``, so that the command cleans up.

    This also re-enables SIGINT, which a shell ignores for commands started with ``&``. A SIGTERM or SIGHUP
    that is already ignored, for example by ``nohup``, stays ignored.
    """
    others = [n for n in (signal.SIGTERM, *signals.HANGUP) if signal.getsignal(n) != signal.SIG_IGN]
    handled = [signal.SIGINT, *others]

    def interrupt(*_: object) -> None:
        # Further signals must not interrupt the cleanup. Closing a terminal sends SIGHUP twice.
        for other in handled:
            signal.signal(other, lambda signum, frame: None)
        raise KeyboardInterrupt

    for signum in handled:
        signal.signal(signum, interrupt)
