"""Runs a command in private namespaces, in which it can create a lab without being root.

The command gets its own network, mounts and process ids, and an empty ``/run`` and ``/dev/shm``. It cannot
reach any real network. When it exits, the kernel ends all of its processes and frees what they created.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

_PREPARE = """
PATH="$PATH:/usr/sbin:/sbin"
mount -n -t tmpfs -o mode=755 tmpfs /run && mount -n -t tmpfs tmpfs /dev/shm && ip link set lo up && exec "$@"
"""


def sandboxed(command: Sequence[str]) -> list[str]:
    """Wrap ``command`` so that it runs in a new sandbox. Killing the wrapper kills the whole sandbox."""
    as_root = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    namespaces = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    return ["unshare", *as_root, *namespaces, "sh", "-c", _PREPARE, "sandbox", *command]
