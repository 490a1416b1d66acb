"""Reads facts about a running peer process from ``/proc``.

This needs no cooperation from the peer, so it works regardless of the release that the peer runs.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

USER_UNIT = "frogzmq-peer.service"


class SystemdUnit(NamedTuple):
    """The systemd service whose main process is the peer."""

    name: str
    is_user_unit: bool

    @property
    def restart_command(self) -> list[str]:
        systemctl = ["systemctl", "--user"] if self.is_user_unit else ["sudo", "systemctl"]
        return [*systemctl, "restart", self.name]


def _read(pid: int, name: str) -> str:
    """A file in the process's ``/proc`` directory; empty if it cannot be read."""
    try:
        return os.fsdecode(Path(f"/proc/{pid}/{name}").read_bytes())
    except OSError:
        return ""


def is_alive(pid: int) -> bool:
    """Whether the process is running. A zombie is not."""
    fields = _read(pid, "stat").rpartition(")")[2].split()
    return bool(fields) and fields[0] not in ("Z", "X")


def environment_of(pid: int) -> dict[str, str]:
    """The environment that the process was started with."""
    pairs = (entry.partition("=") for entry in _read(pid, "environ").split("\0") if entry)
    return {name: value for name, _, value in pairs}


def interpreter_of(pid: int) -> Path:
    """The interpreter's path from ``argv[0]``, with symlinks unresolved. It identifies the virtual
    environment."""
    return Path(_read(pid, "cmdline").partition("\0")[0])


def config_file_of(pid: int) -> str:
    """The path of the settings file that the peer was started with; empty if it has none."""
    path = environment_of(pid).get("FROGZMQ_CONFIG", "")
    arguments = _read(pid, "cmdline").split("\0")
    for argument, following in zip(arguments, [*arguments[1:], ""], strict=True):
        if argument == "--config":
            path = following
        elif argument.startswith("--config="):
            path = argument.removeprefix("--config=")
    if not path or path.startswith(("~", "$")):  # expanded when the file is loaded
        return path
    return os.path.join(os.path.realpath(f"/proc/{pid}/cwd"), path)


def systemd_unit_of(pid: int) -> SystemdUnit | None:
    """The service that runs the peer, if any.

    A peer that a cron job or an SSH session started is also in a service's cgroup, that of cron or sshd. It
    is not that service's main process, so the service is not returned: restarting it would be wrong.
    frogzmq's own user unit is always returned.
    """
    is_main = environment_of(pid).get("SYSTEMD_EXEC_PID") == str(pid)
    for line in _read(pid, "cgroup").splitlines():
        parent, _, name = line.rpartition("/")
        if name == USER_UNIT or (is_main and name.endswith(".service")):
            return SystemdUnit(name, "/user@" in parent)
    return None


def is_replaceable(pid: int) -> bool:
    """Whether the calling process can stop the process ``pid`` and start a replacement for it.

    False if ``pid`` is in another container or network namespace, or if it is a container's first process,
    whose exit ends the container.
    """
    try:
        return pid > 1 and os.readlink(f"/proc/{pid}/ns/net") == os.readlink("/proc/self/ns/net")
    except OSError:
        return False
