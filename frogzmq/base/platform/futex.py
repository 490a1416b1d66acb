"""Futexes, with which processes sleep on a word of shared memory. Use them only if ``SUPPORTED`` is true.

There is no portable implementation. Without futexes, the ranks of one machine communicate through their peer.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import platform
import weakref
from collections.abc import Callable
from functools import partial

from frogzmq.base.platform import PORTABLE

SUPPORTED = not PORTABLE and platform.machine() == "x86_64"
WAIT = 0
WAKE = 1
_SYS_FUTEX = 202  # The number of the system call on x86-64.


def load() -> Callable[[int, int, int, int | None], int]:
    """Return the system call ``futex(address, operation, value, address of a Timespec or None)``."""
    syscall = ctypes.CDLL(None).syscall
    syscall.argtypes = (ctypes.c_long, ctypes.c_void_p, ctypes.c_int, ctypes.c_uint, ctypes.c_void_p)
    syscall.restype = ctypes.c_long
    return partial(syscall, _SYS_FUTEX)


class Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


def map_file(fd: int, size: int) -> ctypes.Array[ctypes.c_char]:
    """Create a shared mapping of a file. It is unmapped when the returned array is garbage collected.

    This calls libc directly, because before Python 3.13 each ``mmap`` object keeps a file descriptor open,
    and a process may have thousands of groups.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (
        ctypes.c_void_p,
        ctypes.c_size_t,
        ctypes.c_int,
        ctypes.c_int,
        ctypes.c_int,
        ctypes.c_long,
    )
    libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    address = libc.mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, 0)
    if address in (None, ctypes.c_void_p(-1).value):
        error_number = ctypes.get_errno()
        raise OSError(error_number, os.strerror(error_number))
    mapped = (ctypes.c_char * size).from_address(address)
    # Do not unmap at exit, because other threads may still be using the memory.
    weakref.finalize(mapped, libc.munmap, address, size).atexit = False
    return mapped
