"""Networking facts without /proc. See ``frogzmq.base.platform.network`` for the interface."""

from __future__ import annotations

import hashlib
import socket
from functools import cache

import psutil

# The boot time is derived from the wall clock, so two processes may read slightly different values.
BOOT_TIME_RESOLUTION_S = 300


@cache
def netns_id() -> str:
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


def has_aes_instructions() -> bool:
    """Assume that they exist, as in Apple silicon and nearly all PCs. Only the speed depends on it."""
    return True
