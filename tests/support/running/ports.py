"""TCP ports for tests that must know a port before anything listens on it, or after it was closed.

Binding port 0 and closing the socket is not enough. Test files run in parallel, and the kernel can give that
port to any other process, also on the other IP version while it is still bound. These ports are below the
kernel's ephemeral range, and each pytest worker has its own block of them.
"""

from __future__ import annotations

import errno
import itertools
import os
import socket

FIRST_PORT = 10_000
PORTS_PER_WORKER = 1_000
WORKERS = 18

_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % WORKERS
_counter = itertools.count(os.getpid() * 389)  # separate pytest runs start at different ports


def free_port() -> int:
    """Return a port that is unused on IPv4 and IPv6, and that no other test will be given."""
    for _ in range(PORTS_PER_WORKER):
        port = FIRST_PORT + _worker * PORTS_PER_WORKER + next(_counter) % PORTS_PER_WORKER
        if not _is_in_use(socket.AF_INET, port) and not _is_in_use(socket.AF_INET6, port):
            return port
    raise RuntimeError(f"All {PORTS_PER_WORKER} ports of this pytest worker are in use.")


def _is_in_use(family: socket.AddressFamily, port: int) -> bool:
    try:
        with socket.socket(family) as sock:
            sock.bind(("", port))
    except OSError as error:
        return error.errno == errno.EADDRINUSE  # any other error means that there is no IPv6
    return False
