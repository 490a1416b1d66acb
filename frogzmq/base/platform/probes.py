"""The measurements that ``frogzmq bench`` takes of running processes: CPU time, memory and bytes sent."""

from __future__ import annotations

import sys
from collections.abc import Callable

from frogzmq.base.platform import IS_LINUX, PORTABLE

if PORTABLE:
    from frogzmq.base.platform.portable import probes as _implementation
else:
    from frogzmq.base.platform.linux import probes as _implementation  # type: ignore[no-redef]

GLOO_ON_LOOPBACK = {} if sys.platform == "win32" else {"GLOO_SOCKET_IFNAME": "lo" if IS_LINUX else "lo0"}
"""The variables that make Gloo use the loopback interface. On Windows, it uses the host name's address."""

cpu_seconds: Callable[[int], float] = _implementation.cpu_seconds
"""Return the CPU time of a process, including its finished threads, or 0.0 if it no longer exists."""

private_bytes: Callable[[int], int] = _implementation.private_bytes
"""Return the memory of a process without mapped files such as the arena, or 0 if it no longer exists."""

tcp_sockets: Callable[[], list[tuple[int, int, int]]] = _implementation.tcp_sockets
"""Return (local port, remote port, bytes sent) for each connected TCP socket of this process.

Retransmitted bytes are not counted. The list is empty unless ``frogzmq.base.platform.tcp.HAS_STATISTICS``.
"""
