"""Hides Linux's own facilities from frogzmq in every Python process that has FROGZMQ_PLATFORM=portable.

Only frogzmq's modules lose them. The standard library, other packages, the tests and the network emulator
still see them, because on another system they would have their own replacements.
"""

import errno
import os
import select
import selectors
import socket
import sys
import time
import types

HIDDEN_PREFIXES = {
    os: (
        "eventfd",
        "EFD_",
        "memfd_",
        "pidfd_",
        "pipe2",
        "posix_fadvise",
        "posix_fallocate",
        "sched_getaffinity",
        "sched_setaffinity",
        "fdatasync",
        "O_PATH",
        "O_TMPFILE",
    ),
    select: ("epoll", "EPOLL", "poll", "POLL"),
    socket: (
        "AF_NETLINK",
        "AF_UNIX",
        "MSG_DONTWAIT",
        "MSG_NOSIGNAL",
        "SO_PEERCRED",
        "SOCK_CLOEXEC",
        "SOCK_NONBLOCK",
        "SOCK_SEQPACKET",
        "TCP_CONGESTION",
        "TCP_INFO",
        "TCP_KEEPIDLE",
    ),
    time: ("CLOCK_BOOTTIME",),
}
HIDDEN_DIRECTORIES = ("/proc/", "/sys/", "/dev/shm/")


def _is_frogzmq(frame):
    name = frame.f_globals.get("__name__", "") if frame else ""
    return name.partition(".")[0] == "frogzmq" and not name.startswith("frogzmq.workbench.lab")


def _restrict(module, name, replacement=None):
    """Return a property that gives frogzmq ``replacement``, or no attribute, and other code the real one."""

    def get(_):
        if _is_frogzmq(sys._getframe(1)):
            if replacement:
                return replacement
        elif name in vars(module):
            return vars(module)[name]
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    return property(
        get, lambda _, value: vars(module).update({name: value}), lambda _: vars(module).pop(name)
    )


def _hide_directories(event, arguments):
    if event not in ("open", "os.listdir", "os.scandir") or not isinstance(arguments[0], str | os.PathLike):
        return
    if f"{arguments[0]}/".startswith(HIDDEN_DIRECTORIES):
        frame = sys._getframe(1)
        while frame and frame.f_globals.get("__name__", "").partition(".")[0] in sys.stdlib_module_names:
            frame = frame.f_back
        if _is_frogzmq(frame):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(arguments[0]))


def hide_linux():
    if type(os) is not types.ModuleType:
        return  # already hidden
    properties = {
        module: {name: _restrict(module, name) for name in vars(module) if name.startswith(prefixes)}
        for module, prefixes in HIDDEN_PREFIXES.items()
    }
    select_only = _restrict(selectors, "DefaultSelector", selectors.SelectSelector)  # as on Windows
    properties[selectors] = {"DefaultSelector": select_only}
    for module, attributes in properties.items():
        module.__class__ = type("RestrictedModule", (types.ModuleType,), attributes)
    sys.addaudithook(_hide_directories)


if os.environ.get("FROGZMQ_PLATFORM") == "portable":
    hide_linux()
