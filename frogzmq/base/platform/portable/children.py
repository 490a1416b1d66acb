"""Process groups on macOS. See ``frogzmq.base.platform.children`` for the interface."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress

# Its standard input is a pipe from this process, so ``read`` returns when this process dies.
_WATCHDOG_SCRIPT = 'read _; kill -TERM "$0"'


class PosixGroup:
    """The Unix process group that ``process`` leads."""

    process: subprocess.Popen[bytes]

    def __contains__(self, pid: int) -> bool:
        try:
            return os.getpgid(pid) == self.process.pid
        except OSError:
            return False

    def send_signal(self, signum: int) -> None:
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for a group of zombies
            os.killpg(self.process.pid, signum)


class ProcessGroup(PosixGroup):
    def __init__(self, command: Sequence[str], env: Mapping[str, str], stdout: int, stderr: int) -> None:
        self.process = subprocess.Popen(
            command, env=env, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, start_new_session=True
        )
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG_SCRIPT, str(self.process.pid)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def close(self) -> None:
        with self._watchdog:  # closes the pipe and waits
            self._watchdog.kill()
            self._watchdog.wait()
