"""The identity of this machine's network, free ports, ZeroMQ's Unix sockets, and AES instructions."""

from __future__ import annotations

import socket
from pathlib import Path

from frogzmq.base.platform import PORTABLE

if PORTABLE:
    from frogzmq.base.platform.portable import network as _implementation
else:
    from frogzmq.base.platform.linux import network as _implementation  # type: ignore[no-redef]

HAS_IPC = not PORTABLE
"""Whether ZeroMQ's ``ipc://`` transport (Unix sockets) is used. Windows does not have it."""


def netns_id() -> str:
    """Identify this machine and network namespace, or return "" if that is not possible.

    Two processes with the same id can reach each other over loopback.
    """
    return _implementation.netns_id()


def has_aes_instructions() -> bool:
    """Return whether the CPU has AES instructions. Without them, AES-GCM is slower than CURVE."""
    return _implementation.has_aes_instructions()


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
    from frogzmq.base.platform.linux.network import listen_ipc

    return listen_ipc(path)
