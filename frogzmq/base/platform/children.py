"""Starting child processes that either end with this process or outlive it."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NoReturn, Protocol

import psutil

from frogzmq.base.platform import PORTABLE, polling, processes, signals

if sys.platform == "win32":
    from frogzmq.base.platform.portable.windows import ProcessGroup as _ProcessGroup
elif PORTABLE:
    from frogzmq.base.platform.portable.children import ProcessGroup as _ProcessGroup
else:
    from frogzmq.base.platform.linux.children import ProcessGroup as _ProcessGroup  # type: ignore[assignment]

WATCH_INTERVAL_S = 1.0  # between checks on a process, unless the system reports its exit at once
_JOIN_TIMEOUT_S = 5.0


class ProcessGroup(Protocol):
    """A child process together with the processes that it starts, except those from ``start_detached``.

    Ctrl-C in the terminal does not reach the group. If this process dies, the child receives SIGTERM. On
    Windows, the whole group is killed instead.
    """

    process: subprocess.Popen[bytes]

    def __contains__(self, pid: int, /) -> bool: ...

    def send_signal(self, signum: int, /) -> None:
        """Signal all processes. On Windows, this kills the group if none of them accepts the signal."""

    def close(self) -> None:
        """Release the group after ``process`` has exited. On Windows, this kills its remaining processes."""


def start_group(command: Sequence[str], env: Mapping[str, str], *, stdout: int, stderr: int) -> ProcessGroup:
    """Start a process without standard input, in a new group. Call this from the main thread."""
    return _ProcessGroup(command, env, stdout, stderr)


def start_detached(command: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
    """Start a process that has no terminal or window, and survives Ctrl-C and this process's exit.

    ``options`` are passed to ``subprocess.Popen``.
    """
    if sys.platform == "win32":
        # With DETACHED_PROCESS, the interpreter that a virtual environment's python.exe starts gets a window.
        flags = subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP
        try:
            return subprocess.Popen(
                command, creationflags=flags | subprocess.CREATE_BREAKAWAY_FROM_JOB, **options
            )
        except PermissionError:  # this process is in a job object that does not allow it
            return subprocess.Popen(command, creationflags=flags, **options)
    else:
        return subprocess.Popen(command, start_new_session=True, **options)


def replace_process(command: Sequence[str], env: Mapping[str, str]) -> NoReturn:
    """Become ``command``. On Windows, run it in this process's group, and exit with its code."""
    sys.stdout.flush()
    if sys.platform == "win32":
        sys.exit(signals.exit_status(subprocess.call(command, env=env)))
    else:
        os.execvpe(command[0], list(command), env)


def as_grandchild(command: Sequence[str]) -> list[str]:
    """Put a shell that passes on the exit code between the caller and ``command``, except on Windows."""
    return list(command) if sys.platform == "win32" else ["/bin/sh", "-c", '"$@"; exit $?', "sh", *command]


def kill_with_parent() -> None:
    """Have the kernel kill this process when its parent exits, even if it hangs. Only Linux can do that."""
    if not PORTABLE:
        from frogzmq.base.platform.linux.children import set_parent_death_signal

        set_parent_death_signal(signals.KILL)


def continue_under_reaper(clean_up: Callable[[], None]) -> None:
    """Keep all descendants in this process's tree, even orphans. Only Linux can do that.

    The call returns in a forked child, so make it before threads start, and send signals to the whole group.
    The original process reaps orphans until that child exits, calls ``clean_up``, and exits with its code.
    """
    if not PORTABLE:
        from frogzmq.base.platform.linux import children

        children.continue_under_reaper(clean_up)


def parent_pid() -> int:
    """Return the pid of the process that started this interpreter."""
    pid = os.getppid()
    if sys.platform == "win32" and sys.prefix != sys.base_prefix:
        # A virtual environment's python.exe starts the real interpreter with its own arguments, and waits.
        with suppress(psutil.Error, OSError):
            parent = psutil.Process(pid)
            if parent.cmdline()[1:] == psutil.Process().cmdline()[1:]:
                return int(parent.ppid())
    return pid


class ExitWatch:
    """A thread that calls ``on_exit`` once the process ``pid`` has exited."""

    def __init__(self, pid: int, on_exit: Callable[[], None], thread_name: str) -> None:
        self._pid = pid
        self._on_exit = on_exit
        self._owner_pid = os.getpid()
        # An orphan gets a new parent, except on Windows. That check needs no free file descriptor.
        self._is_parent = sys.platform != "win32" and pid == os.getppid()
        self._start_ticks = processes.start_ticks(pid)
        self._exit_fd = processes.open_exit_descriptor(pid)
        self._stop = polling.create_wakeup()
        self._poller = polling.create_poller()
        for fd in {self._stop.fd, self._exit_fd} - {-1}:
            self._poller.register(fd, polling.READ)
        self._thread = threading.Thread(target=self._run, name=thread_name, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop watching, and release the descriptors. Call it at most once. It is ignored after a fork."""
        if os.getpid() != self._owner_pid:
            return
        self._stop.set()
        if self._thread is not threading.current_thread():
            self._thread.join(_JOIN_TIMEOUT_S)
        self._poller.close()
        self._stop.close()
        if self._exit_fd >= 0:
            os.close(self._exit_fd)

    def _has_exited(self) -> bool:
        if self._is_parent:
            return os.getppid() != self._pid
        return not self._start_ticks or processes.start_ticks(self._pid) != self._start_ticks

    def _run(self) -> None:
        while not self._has_exited():
            if any(fd == self._stop.fd for fd, _ in self._poller.poll(WATCH_INTERVAL_S)):
                return
        self._on_exit()
