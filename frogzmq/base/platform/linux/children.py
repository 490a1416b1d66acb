"""Process groups with a parent-death signal. See ``frogzmq.base.platform.children`` for the interface."""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from frogzmq.base.platform import signals
from frogzmq.base.platform.portable.children import PosixGroup

PR_SET_PDEATHSIG = 1  # the prctl(2) option that sets the signal to receive when the parent dies
PR_SET_CHILD_SUBREAPER = 36  # the option that makes a process the parent of its orphaned descendants
_libc = ctypes.CDLL(None)


def set_parent_death_signal(signum: int) -> None:
    _libc.prctl(PR_SET_PDEATHSIG, signum)


def continue_under_reaper(clean_up: Callable[[], None]) -> None:
    # The reaper is a process of its own, because waiting for any child would take exit codes from Popen.
    _libc.prctl(PR_SET_CHILD_SUBREAPER, 1)
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    gc.freeze()  # or the child's collections would copy all pages that it shares with this process
    child = os.fork()
    if child == 0:
        set_parent_death_signal(signal.SIGTERM)
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        return
    if signal.SIGTERM in signal.sigpending():  # it may have arrived before the child existed
        os.kill(child, signal.SIGTERM)
    pid, status = os.wait()
    while pid != child:
        pid, status = os.wait()
    clean_up()
    with suppress(ChildProcessError):  # a container's first process may not reap them
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    os._exit(signals.exit_status(os.waitstatus_to_exitcode(status)))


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
