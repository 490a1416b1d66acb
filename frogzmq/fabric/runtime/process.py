"""Reads facts about a running peer process from the operating system.

This needs no cooperation from the peer, so it works regardless of the release that the peer runs.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.platform import processes

USER_UNIT = "frogzmq-peer.service"


class SystemdUnit(NamedTuple):
    """The systemd service whose main process is the peer."""

    name: str
    is_user_unit: bool

    @property
    def restart_command(self) -> list[str]:
        systemctl = ["systemctl", "--user"] if self.is_user_unit else ["sudo", "systemctl"]
        return [*systemctl, "restart", self.name]


def is_same_installation(pid: int) -> bool:
    """Whether the process runs in this process's Python environment."""
    # Symlinks stay unresolved, because a virtual environment's interpreter is a link that leads out of it.
    return Path(processes.interpreter_of(pid)).parent == Path(sys.executable).parent


def config_file_of(pid: int) -> str:
    """Return the path of the settings file that the peer was started with; empty if it has none."""
    path = processes.environment_of(pid).get("FROGZMQ_CONFIG", "").strip()
    arguments = processes.command_line_of(pid)
    for argument, following in zip(arguments, [*arguments[1:], ""], strict=False):
        if argument == "--config":
            path = following
        elif argument.startswith("--config="):
            path = argument.removeprefix("--config=")
    if not path or path.startswith(("~", "$")):  # expanded when the file is loaded
        return path
    return os.path.join(processes.working_directory_of(pid), path)


def systemd_unit_of(pid: int) -> SystemdUnit | None:
    """Return the service that runs the peer, if any.

    A peer that a cron job or an SSH session started is also in a service's cgroup, that of cron or sshd. It
    is not that service's main process, so the service is not returned: restarting it would be wrong.
    frogzmq's own user unit is always returned.
    """
    is_main = processes.environment_of(pid).get("SYSTEMD_EXEC_PID") == str(pid)
    for line in processes.control_groups_of(pid):
        parent, _, name = line.rpartition("/")
        if name == USER_UNIT or (is_main and name.endswith(".service")):
            return SystemdUnit(name, "/user@" in parent)
    return None


def is_replaceable(pid: int) -> bool:
    """Whether the calling process can stop the process ``pid`` and start a replacement for it.

    False if ``pid`` is in another container or network namespace, or if it is a container's first process,
    whose exit ends the container.
    """
    return pid > 1 and processes.shares_network_namespace(pid)
