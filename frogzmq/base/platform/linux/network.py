"""Facts from /proc, and Unix sockets. See ``frogzmq.base.platform.network`` for the interface."""

from __future__ import annotations

import os
import socket
from functools import cache
from pathlib import Path

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_NET_NAMESPACE = Path("/proc/self/ns/net")


def netns_id() -> str:
    try:
        return f"{_BOOT_ID.read_text().strip()}:{os.stat(_NET_NAMESPACE).st_ino}"
    except OSError:
        return ""


@cache
def has_aes_instructions() -> bool:
    try:
        with open("/proc/cpuinfo", encoding="utf-8", errors="replace") as cpuinfo:
            flags = next((line for line in cpuinfo if line.lower().startswith(("flags", "features"))), "")
    except OSError:
        return False
    return "aes" in flags.split()  # on x86 and on ARM


def listen_ipc(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(os.fspath(path))
        listener.listen(16)
    except OSError:
        listener.close()
        raise
    return listener
