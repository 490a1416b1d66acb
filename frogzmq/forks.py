"""What a forked child finds of its parent: free locks, and nothing else that it may use.

A fork copies the thread that forks and the memory, so a lock that another thread held stays held for ever in
the child. Every lock of a training process comes from ``lock``, and is free in each child.

*Why not take them all before a fork*, as is done for allocators: a thread that waits for an operation may
read the peer's socket as long as that takes, which can be minutes, and a fork would wait with it; and
whoever forks with one of our locks in its hands would wait for itself. To free them in the child is safe,
as it uses nothing that they guard, which may be half changed: what belongs to the parent's process
(clients, groups, messages) refuses by its number, and ``in_child`` sets anew what belongs to a module.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable

_locks: weakref.WeakSet[threading.Lock] = weakref.WeakSet()
_anew: list[Callable[[], None]] = []
_pid = os.getpid()


def lock() -> threading.Lock:
    """A lock that is free in every forked child."""
    made = threading.Lock()
    _locks.add(made)
    return made


def in_child(anew: Callable[[], None]) -> Callable[[], None]:
    """Have a function called in every forked child, after its locks are free; for use as a decorator."""
    _anew.append(anew)
    return anew


def process() -> int:
    """This process's number, without asking the kernel (1 us)."""
    return _pid


def _after_fork() -> None:
    global _pid
    _pid = os.getpid()
    for each in list(_locks):
        if each.locked():
            each.release()
    for anew in _anew:
        anew()


os.register_at_fork(after_in_child=_after_fork)
