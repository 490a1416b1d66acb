"""Process groups with a parent-death signal. See ``frogzmq.platform.children`` for the interface."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence

from frogzmq.platform.portable.children import PosixGroup

PR_SET_PDEATHSIG = 1  # the prctl(2) option that sets the signal to receive when the parent dies
_libc = ctypes.CDLL(None)


def set_parent_death_signal(signum: int) -> None:
    _libc.prctl(PR_SET_PDEATHSIG, signum)


def _prepare_child() -> None:
    os.setpgid(0, 0)  # Popen(process_group=0) needs Python 3.11
    set_parent_death_signal(signal.SIGTERM)


class ProcessGroup(PosixGroup):
    def __init__(self, command: Sequence[str], env: Mapping[str, str], stdout: int, stderr: int) -> None:
        self.process = subprocess.Popen(
            command,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            preexec_fn=_prepare_child,  # noqa: PLW1509  # it takes no locks
        )

    def close(self) -> None:
        """Do nothing, because the kernel keeps all of the group's state."""
