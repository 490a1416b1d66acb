"""The identity of this machine's network, free ports, ZeroMQ's Unix sockets, and AES instructions."""

from __future__ import annotations

import hashlib
import os
import socket
from functools import cache
from pathlib import Path

import psutil

from frogzmq.base.platform import PORTABLE

# The boot time is derived from the wall clock, so two processes may read slightly different values.
BOOT_TIME_RESOLUTION_S = 300
HAS_IPC = not PORTABLE
"""Whether ZeroMQ's ``ipc://`` transport (Unix sockets) is used. Windows does not have it."""


def netns_id() -> str:
    """Identify this machine and network namespace, or return "" if that is not possible.

    Two processes with the same id can reach each other over loopback.
    """
    if PORTABLE:
        return _machine_fingerprint()
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot_id}:{os.stat('/proc/self/ns/net').st_ino}"
    except OSError:
        return ""


@cache
def _machine_fingerprint() -> str:
    """Hash the host name, the boot time and the MAC addresses of the interfaces that have an IPv4 address.

    Two peers on one machine get different ids if the interfaces changed between their starts. They then
    connect like peers on different machines.
    """
    try:
        boot = int(psutil.boot_time() // BOOT_TIME_RESOLUTION_S)
        interfaces = psutil.net_if_addrs().values()
    except (psutil.Error, OSError):
        return ""
    macs = sorted(
        row.address
        for rows in interfaces
        if any(row.family == socket.AF_INET for row in rows)
        for row in rows
        if row.family == psutil.AF_LINK
    )
    return f"{boot}:{hashlib.sha256(repr((socket.gethostname(), macs)).encode()).hexdigest()[:24]}"


@cache
def has_aes_instructions() -> bool:
    """Return whether the CPU has AES instructions. Without them, AES-GCM is slower than CURVE."""
    if PORTABLE:
        return True  # Apple silicon and nearly all PCs have them, and only the speed depends on it.
    try:
        with open("/proc/cpuinfo", encoding="utf-8", errors="replace") as cpuinfo:
            flags = next((line for line in cpuinfo if line.lower().startswith(("flags", "features"))), "")
    except OSError:
        return False
    return "aes" in flags.split()  # on x86 and on ARM


def free_port() -> int:
    """Return a TCP port that is currently unused. The port is not reserved."""
    with socket.socket() as sock:
        sock.bind(("", 0))
        return int(sock.getsockname()[1])


def ipc_address(path: Path) -> str:
    """Return ZeroMQ's address for the Unix socket at ``path``. Needs ``HAS_IPC``."""
    return f"ipc://{path}"


def listen_ipc(path: Path) -> socket.socket:
    """Return a listening Unix socket, to which ZeroMQ can connect as ``ipc://PATH``. Needs ``HAS_IPC``."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(os.fspath(path))
        listener.listen(16)
    except OSError:
        listener.close()
        raise
    return listener
