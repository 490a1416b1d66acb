"""The Windows calls for signals, process groups and consoles. Other systems do not import this module.

Signals between processes are emulated with named events: a process creates one event per signal, and a thread
raises the signal when another process sets its event. Console control events would not do, because they need
a shared console and cannot send Ctrl-C to a single process group. An event gets its creator's default access
rights, so other users cannot set it.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from ctypes import wintypes
from functools import cache
from typing import Any

import psutil

assert sys.platform == "win32"

import msvcrt  # noqa: E402

_EMULATED_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_INFINITE = 0xFFFFFFFF
_EVENT_MODIFY_STATE = 0x2
_CREATE_SUSPENDED = 0x4
_PROCESS_SET_QUOTA_AND_TERMINATE = 0x101
_JOB_PROCESS_ID_LIST = 3
_JOB_EXTENDED_LIMITS = 9
_JOB_LIMIT_BREAKAWAY_OK = 0x800
_JOB_LIMIT_KILL_ON_CLOSE = 0x2000
_MAX_JOB_PROCESSES = 4096
_ENABLE_ESCAPE_SEQUENCES = 0x5  # ENABLE_PROCESSED_OUTPUT | ENABLE_VIRTUAL_TERMINAL_PROCESSING

_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
for _name in ("CreateEventW", "OpenEventW", "CreateJobObjectW", "OpenProcess"):
    getattr(_kernel32, _name).restype = wintypes.HANDLE


def _checked(result: Any) -> Any:
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())
    return result


# -------------------------------------------------------------------------------------------- signals
def _event_name(pid: int, signum: int) -> str:
    return f"Local\\frogzmq-signal-{pid}-{int(signum)}"


@cache
def accept_signals() -> None:
    """Start the thread that raises the signals that other processes pass to ``send_signal``."""
    names = [_event_name(os.getpid(), signum) for signum in _EMULATED_SIGNALS]
    handles = [_checked(_kernel32.CreateEventW(None, False, False, name)) for name in names]
    events = (wintypes.HANDLE * len(handles))(*handles)

    def relay() -> None:
        wait = _kernel32.WaitForMultipleObjects
        while (index := wait(len(events), events, False, wintypes.DWORD(_INFINITE))) in range(len(events)):
            signal.raise_signal(_EMULATED_SIGNALS[index])

    threading.Thread(target=relay, name="frogzmq-signals", daemon=True).start()


def send_signal(pid: int, signum: int) -> bool:
    """Send a signal to a process that has called ``accept_signals``. Return whether it accepts the signal."""
    event = wintypes.HANDLE(_kernel32.OpenEventW(_EVENT_MODIFY_STATE, False, _event_name(pid, signum)))
    if not event:
        return False
    was_set = _kernel32.SetEvent(event)
    _kernel32.CloseHandle(event)
    return bool(was_set)


# ------------------------------------------------------------------------------------- process groups
class _JobLimits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION, of which only the flags are used."""

    _fields_ = (
        ("time_limits", ctypes.c_int64 * 2),
        ("flags", wintypes.DWORD),
        ("working_set", ctypes.c_size_t * 2),
        ("process_limit", wintypes.DWORD),
        ("affinity", ctypes.c_size_t),
        ("classes", wintypes.DWORD * 2),
        ("io_counters", ctypes.c_uint64 * 6),
        ("memory", ctypes.c_size_t * 4),
    )


class _JobProcesses(ctypes.Structure):
    """JOBOBJECT_BASIC_PROCESS_ID_LIST."""

    _fields_ = (
        ("assigned", wintypes.DWORD),
        ("listed", wintypes.DWORD),
        ("pids", ctypes.c_size_t * _MAX_JOB_PROCESSES),
    )


class ProcessGroup:
    """A job object. Windows ends its processes when its handle is closed, also if this process dies."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str], stdout: int, stderr: int) -> None:
        self._job = wintypes.HANDLE(_checked(_kernel32.CreateJobObjectW(None, None)))
        limits = _JobLimits(flags=_JOB_LIMIT_KILL_ON_CLOSE | _JOB_LIMIT_BREAKAWAY_OK)  # a peer breaks away
        _checked(
            _kernel32.SetInformationJobObject(
                self._job, _JOB_EXTENDED_LIMITS, ctypes.byref(limits), ctypes.sizeof(limits)
            )
        )
        # It starts suspended, because a virtual environment's python.exe starts the real interpreter at once.
        # A new process group does not receive the console's Ctrl-C.
        self.process = subprocess.Popen(
            command,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            creationflags=subprocess.CREATE_NEW_PROCESS_GROUP | _CREATE_SUSPENDED,
        )
        pid = self.process.pid
        handle = wintypes.HANDLE(_kernel32.OpenProcess(_PROCESS_SET_QUOTA_AND_TERMINATE, False, pid))
        try:
            _checked(_kernel32.AssignProcessToJobObject(self._job, handle))
            psutil.Process(pid).resume()
        except BaseException:
            self.process.kill()
            raise
        finally:
            _kernel32.CloseHandle(handle)

    def _pids(self) -> list[int]:
        found = _JobProcesses()
        if self._job:  # a null handle would stand for the job of this process
            _kernel32.QueryInformationJobObject(
                self._job, _JOB_PROCESS_ID_LIST, ctypes.byref(found), ctypes.sizeof(found), None
            )
        return list(found.pids[: found.listed])

    def __contains__(self, pid: int) -> bool:
        return pid in self._pids()

    def send_signal(self, signum: int) -> None:
        signum = signal.SIGTERM if signum == signal.SIGBREAK else signum
        receivers = [pid for pid in self._pids() if send_signal(pid, signum)]
        if self._job and not receivers:
            _kernel32.TerminateJobObject(self._job, 128 + signum)

    def close(self) -> None:
        if self._job:
            _kernel32.CloseHandle(self._job)
            self._job = wintypes.HANDLE(0)


# ------------------------------------------------------------------------------------------- consoles
def enable_escape_sequences(fd: int) -> bool:
    """Make a console interpret escape sequences. Return False for other devices, such as NUL."""
    console = wintypes.HANDLE(msvcrt.get_osfhandle(fd))
    mode = wintypes.DWORD()
    return bool(
        _kernel32.GetConsoleMode(console, ctypes.byref(mode))
        and _kernel32.SetConsoleMode(console, mode.value | _ENABLE_ESCAPE_SEQUENCES)
    )
