"""Facts about running processes, a way to terminate them, and the resource limits of this one.

Functions that take a pid never raise if the process has exited or belongs to another user.
"""

from __future__ import annotations

import ctypes
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import psutil

from frogzmq.base.platform import PORTABLE, cgroups, signals

if sys.platform != "win32":
    import resource

if PORTABLE:
    from frogzmq.base.platform.portable import processes as _implementation
else:
    from frogzmq.base.platform.linux import processes as _implementation  # type: ignore[no-redef]

UNLIMITED = -1
_MACOS_MAX_OPEN_FILES = 10240  # OPEN_MAX. macOS reports no hard limit, but can reject more than this.
_T = TypeVar("_T")

# from malloc.h of glibc
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
TRIM_THRESHOLD_BYTES = 256 << 20  # free heap beyond this is returned to the kernel immediately
MMAP_THRESHOLD_BYTES = 32 << 20  # buffers up to this size (glibc's largest threshold) come from the heap

_libc: Any = None if PORTABLE else ctypes.CDLL(None)
_IS_GLIBC = hasattr(_libc, "mallopt") and hasattr(_libc, "malloc_trim")


# ---------------------------------------------------------------------------------------- any process
def _query(pid: int, read: Callable[[psutil.Process], _T], default: _T) -> _T:
    with suppress(psutil.Error, OSError):
        return read(psutil.Process(pid)) if pid > 0 else default
    return default


def is_alive(pid: int) -> bool:
    """Return whether the process is running. A zombie is not."""
    return start_ticks(pid) != 0


def is_stopped(pid: int) -> bool:
    """Return whether the process is suspended, for example by Ctrl-Z or a debugger."""
    return _query(pid, psutil.Process.status, "") in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)


def environment_of(pid: int) -> dict[str, str]:
    """Return the environment that the process was started with, or an empty one if it is unknown."""
    return _query(pid, psutil.Process.environ, {})


def all_pids() -> list[int]:
    return list(psutil.pids())


def with_variable(name: str, value: str) -> list[int]:
    """Return the pids of the processes that were started with this environment variable."""
    return [pid for pid in psutil.pids() if environment_of(pid).get(name) == value]


def with_open_file(name: str) -> dict[Path, int]:
    """Return the files with this name that frogzmq processes have open, each with the oldest such pid."""
    found = {}
    candidates = [pid for pid in psutil.pids() if "frogzmq" in " ".join(command_line_of(pid))]
    for pid in sorted(candidates, key=start_ticks, reverse=True):
        for file in _query(pid, psutil.Process.open_files, list[Any]()):
            if Path(file.path).name == name:
                found[Path(file.path)] = pid
    return found


def written_files_of(pid: int) -> list[str]:
    """Return the files that a process has open for writing. Only Linux tells them from the other ones."""
    files = _query(pid, psutil.Process.open_files, list[Any]())
    return [file.path for file in files if getattr(file, "mode", "") != "r"]


def command_line_of(pid: int) -> list[str]:
    """Return the program and its arguments, or an empty list if they are unknown."""
    return _query(pid, psutil.Process.cmdline, [])


def interpreter_of(pid: int) -> str:
    """Return what ``sys.executable`` is in a Python process, or an empty string if it is unknown."""
    # On Windows and macOS, a launcher may start the real interpreter and pass its own path in this variable.
    return environment_of(pid).get("__PYVENV_LAUNCHER__") or next(iter(command_line_of(pid)), "")


def working_directory_of(pid: int) -> str:
    """Return the working directory, or an empty string if it is unknown."""
    return _query(pid, psutil.Process.cwd, "")


def own_ancestors() -> list[int]:
    """Return the pids of this process's parent, of that one's parent, and so on."""
    return _query(os.getpid(), lambda process: [int(parent.pid) for parent in process.parents()], [])


def descendants_of(pid: int) -> list[int]:
    """Return the pids of the process's children, their children, and so on."""
    return _query(pid, lambda process: [child.pid for child in process.children(recursive=True)], [])


control_groups_of = cgroups.control_groups_of


def shares_network_namespace(pid: int) -> bool:
    """Return whether the process is running and sees the same network interfaces as this one."""
    return _implementation.shares_network_namespace(pid)


def open_exit_descriptor(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits. Close it with ``os.close``.

    Returns -1 if the system has no such descriptors or the process is not visible. Poll ``is_alive`` then.
    """
    try:
        return -1 if PORTABLE else os.pidfd_open(pid)
    except (OSError, AttributeError):  # an old kernel, or a Python built without it (conda-forge's)
        return -1


# ------------------------------------------------------------------- identity, although pids are reused
TICKS_PER_S: int = _implementation.TICKS_PER_S


def kernel_id() -> str:
    """Return a string that is equal only for processes that share their pids and ``kernel_clock``.

    It identifies the machine, its boot and the pid namespace, and is empty if they are unknown.
    """
    return _implementation.kernel_id()


def kernel_clock() -> float:
    """Return the time in seconds on the clock of ``start_ticks``, which keeps running during a suspend."""
    return _implementation.kernel_clock()


def start_ticks(pid: int) -> int:
    """Return the start time of a process on ``kernel_clock``, in units of 1 / ``TICKS_PER_S`` seconds.

    Returns 0 if the process has exited, and -1 if it exists but is hidden from this user.
    """
    return _implementation.start_ticks(pid) if pid > 0 else 0


def terminate(targets: Iterable[int | subprocess.Popen[Any]], grace_s: float) -> None:
    """Send SIGTERM to processes, then SIGKILL to those that are still running after ``grace_s``.

    Returns when all have exited, or ``grace_s`` after SIGKILL. A target is a pid or a ``Popen``, which is
    also reaped. A process that takes over the pid of a target during the wait is left alone.
    """
    started = {target: start_ticks(target) if isinstance(target, int) else 0 for target in targets}

    def is_running(target: int | subprocess.Popen[Any]) -> bool:
        if isinstance(target, int):
            return start_ticks(target) == started[target] != 0
        return target.poll() is None

    for signum in (signal.SIGTERM, signals.KILL):
        for target in filter(is_running, started):
            signals.send(target if isinstance(target, int) else target.pid, signum)
        deadline = time.monotonic() + grace_s
        while any(map(is_running, started)) and time.monotonic() < deadline:
            time.sleep(0.02)


# --------------------------------------------------------------------------------------- this process
class Usage(NamedTuple):
    """The resources that a process uses. ``shared_bytes`` is part of ``rss_bytes``, and 0 if unknown."""

    rss_bytes: int
    shared_bytes: int
    cpu_s: float
    descriptors: int


def own_usage() -> Usage:
    """Return the resources that this process uses. Works even if it has run out of file descriptors."""
    try:
        process = psutil.Process()
        memory = process.memory_info()
        descriptors = process.num_handles() if sys.platform == "win32" else process.num_fds()
    except (psutil.Error, OSError):
        return Usage(_peak_rss_bytes(), 0, time.process_time(), open_file_limits()[0])
    return Usage(memory.rss, getattr(memory, "shared", 0), time.process_time(), descriptors)


def _peak_rss_bytes() -> int:
    if sys.platform == "win32":
        return 0
    else:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def usable_cpus() -> set[int]:
    """Return the numbers of the CPUs that this process may run on."""
    if not PORTABLE:
        return os.sched_getaffinity(0)
    try:
        return set(psutil.Process().cpu_affinity())
    except (AttributeError, psutil.Error, OSError):  # macOS has no affinity
        return set(range(os.cpu_count() or 1))


def usable_cpu_count() -> int:
    """Return the number of CPUs that this process can keep busy, within its affinity and its CPU quota.

    A quota, such as that of ``docker run --cpus`` or systemd's ``CPUQuota=``, is rounded up.
    """
    return math.ceil(min(len(usable_cpus()), cgroups.cpu_quota()))


def idle_cpu_s() -> float:
    """Return the total idle time of the CPUs that this process may run on, or 0 if it is unknown."""
    try:
        times = psutil.cpu_times(percpu=True)
    except (OSError, psutil.Error):
        return 0.0
    usable = [times[cpu] for cpu in usable_cpus() if cpu < len(times)]
    return float(sum(cpu.idle + getattr(cpu, "iowait", 0.0) for cpu in usable))


def open_file_limits() -> tuple[int, int]:
    """Return the soft and the hard limit on open files. Each may be ``UNLIMITED``, as on Windows."""
    if sys.platform == "win32":
        return UNLIMITED, UNLIMITED
    else:
        soft, hard = (
            UNLIMITED if limit == resource.RLIM_INFINITY else limit
            for limit in resource.getrlimit(resource.RLIMIT_NOFILE)
        )
        return soft, hard


def raise_open_file_limit() -> int:
    """Raise the soft limit on open files as far as allowed, and return the limit now in effect."""
    if sys.platform != "win32":
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for limit in (hard, max(soft, _MACOS_MAX_OPEN_FILES)):
            with suppress(ValueError, OSError):  # it exceeds the system-wide maximum
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                break
    return open_file_limits()[0]


def keep_freed_buffers() -> None:
    """Configure glibc's malloc, if in use, to keep freed buffers for reuse. Call it before threads start.

    ZeroMQ allocates a separate buffer for every received chunk. By default glibc maps and unmaps each one,
    and the kernel zeroes every new page on first access. For a 64 MiB operation, that costs as much as
    copying the data.
    """
    if _IS_GLIBC:
        _libc.mallopt(M_ARENA_MAX, 1)  # one heap, shared by the threads that allocate and that free buffers
        _libc.mallopt(M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        _libc.mallopt(M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)


def trim_heap() -> None:
    """Return free heap memory to the kernel, if glibc's malloc is in use. Other allocators do so unasked."""
    if _IS_GLIBC:
        _libc.malloc_trim(0)


# ------------------------------------------------------------------------------ commands for messages
def kill_command(pid: int) -> str:
    """Return the shell command that forces a process to exit."""
    return f"taskkill /F /PID {pid}" if sys.platform == "win32" else f"kill -9 {pid}"
