"""Fork safety: locks that are released in a forked child, and callbacks that reset module state there.

A fork copies the memory but only the forking thread, so a lock that another thread held would stay locked
forever in the child. All of frogzmq's locks in a training process are therefore created with ``lock()``, and
the child releases them.

Acquiring all locks before the fork, as memory allocators do, would not work. A thread that waits for an
operation may keep reading the peer's socket for minutes, which would block the fork, and a thread that forks
while holding one of the locks would deadlock.

Releasing the locks in the child is safe, because the child never uses the possibly inconsistent state that
they guard. Objects that belong to the parent (clients, groups, messages) check the process id and reject
calls, and ``in_child`` callbacks reset module-level state.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable

_locks: weakref.WeakSet[threading.Lock] = weakref.WeakSet()
_child_callbacks: list[Callable[[], None]] = []
_pid = os.getpid()


def lock() -> threading.Lock:
    """Create a lock that is unlocked in every forked child."""
    new_lock = threading.Lock()
    _locks.add(new_lock)
    return new_lock


def in_child(callback: Callable[[], None]) -> Callable[[], None]:
    """Decorator that runs a function in every forked child, after the locks have been released."""
    _child_callbacks.append(callback)
    return callback


def before_fork(callback: Callable[[], None]) -> None:
    """Run a function in this process before each fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=callback)


def current_pid() -> int:
    """Return the cached process id, which saves a system call (about 1 us)."""
    return _pid


def _after_fork() -> None:
    global _pid
    _pid = os.getpid()
    for inherited_lock in list(_locks):
        if inherited_lock.locked():
            inherited_lock.release()
    for callback in _child_callbacks:
        callback()


if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(after_in_child=_after_fork)
