"""The system's conventional per-user directories, and the identifier that tells machines apart in them."""

from __future__ import annotations

import platform
import sys
from pathlib import Path


def native_runtime_dir() -> Path | None:
    """Return frogzmq's default runtime directory on macOS and Windows. Linux uses XDG's rules instead."""
    if sys.platform == "linux":
        return None
    else:
        import platformdirs

        return platformdirs.user_runtime_path("frogzmq", appauthor=False)


def native_state_dir() -> Path | None:
    """Return the system's per-user directory for files that must survive a reboot, or None on Linux."""
    if sys.platform == "linux":
        return None
    else:
        import platformdirs

        return platformdirs.user_state_path("frogzmq", appauthor=False)


def machine_id() -> str:
    """Return a stable name that differs between machines that share a home directory.

    It is constant on macOS and Windows. Their state directories are local, and a Mac's host name changes with
    the network.
    """
    if sys.platform != "linux":
        return "local"
    else:
        try:
            return Path("/etc/machine-id").read_text("ascii").strip() or platform.node()
        except (OSError, UnicodeDecodeError):
            return platform.node()
