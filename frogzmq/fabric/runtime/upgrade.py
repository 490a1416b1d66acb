"""Decides whether a running peer of another release may be replaced, and builds the error if it may not."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping
from pathlib import Path

import frogzmq
from frogzmq.base.platform import files
from frogzmq.base.platform.shell import shell_command
from frogzmq.errors import FrogError, from_code
from frogzmq.fabric.runtime import directories, process
from frogzmq.fabric.runtime.control import ControlConnection
from frogzmq.fabric.wire.messages import PROTOCOL

IDLE_TIMEOUT_S = 2.0  # a job that has just ended may take this long to leave its peer
POLL_INTERVAL_S = 0.2
WORKER_LOCK = Path("worker", "worker.lock")  # in the state directory

# Those that this process holds. It must not test them, because closing the file would release its lock.
own_worker_locks: set[Path] = set()


def has_worker(directory: Path, env: Mapping[str, str]) -> bool:
    """Whether another process, of any release, runs the worker of the peer in ``directory``."""
    path = directories.state_dir(directory, env) / WORKER_LOCK
    if path.resolve() in own_worker_locks:
        return False
    try:
        with open(files.open_file(path, os.O_RDWR), "rb") as file:
            return not files.lock_for_process(file.fileno(), 0)
    except OSError:
        return False


def is_older_release(version: str) -> bool:
    """Whether ``version`` is a release before this one. False if ``version`` contains no numbers."""
    other, current = (
        [int(n) for n in re.findall(r"\d+", text)[:3]] for text in (version, frogzmq.__version__)
    )
    return bool(other) and other < current


def should_replace(peer: ControlConnection, env: Mapping[str, str]) -> bool:
    """Whether the peer is outdated and idle, and should be restarted. False means that it is usable as it is.

    A newer peer is never replaced, so two installations on one machine do not take turns restarting it. For
    the same reason, an older peer with the current protocol is replaced only if it runs from the same Python
    environment as this process. While a worker runs, only the worker itself replaces its peer.

    Raises:
        VersionMismatch: The peer can be neither used nor replaced.
    """
    unit = process.systemd_unit_of(peer.pid)
    replaceable = process.is_replaceable(peer.pid) and (unit is None or unit.is_user_unit)
    if peer.protocol == PROTOCOL:
        same_installation = process.is_same_installation(peer.pid)
        return (
            replaceable
            and same_installation
            and is_older_release(peer.welcome.who.version)
            and not peer.usage().pids
            and not has_worker(peer.directory, env)
        )
    if peer.protocol > PROTOCOL or not replaceable or has_worker(peer.directory, env):
        raise mismatch(peer, env)
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while True:
        usage = peer.usage()
        if usage.pids:
            pids = ", ".join(map(str, usage.pids[:8]))
            raise mismatch(peer, env, f"It was not replaced because a job is using it (pid {pids}).")
        if not usage.has_job_state:
            return True
        if time.monotonic() >= deadline:
            raise mismatch(peer, env, "It was not replaced because a job on other machines is using it.")
        time.sleep(POLL_INTERVAL_S)


def mismatch(peer: ControlConnection, env: Mapping[str, str], detail: str = "") -> FrogError:
    """Return the ``VersionMismatch`` for a peer with another protocol, with the command that restarts it."""
    if has_worker(peer.directory, env):
        advice = (
            "A worker is using the peer. To restart both once its jobs have ended, run: "
            f"{upgrade_command(peer.directory, env)}"
        )
    else:
        advice = (
            f"Restarting the peer ends the jobs that use it. To restart it, run: {restart_command(peer, env)}"
        )
    sentences = [
        f"This machine's peer (pid {peer.welcome.pid}) runs frogzmq {peer.welcome.who.version} (protocol "
        f"{peer.protocol}), but this process uses {frogzmq.__version__} (protocol {PROTOCOL}).",
        detail,
        "Upgrade frogzmq in this environment, or restart the peer." if peer.protocol > PROTOCOL else "",
        advice,
    ]
    return from_code("VersionMismatch", " ".join(filter(None, sentences)))


def restart_command(peer: ControlConnection, env: Mapping[str, str]) -> str:
    """Return the shell command that restarts the peer."""
    unit = process.systemd_unit_of(peer.pid)
    if unit is not None:
        return shell_command(unit.restart_command)
    return _command_for(peer.directory, env, "peer", "--restart")


def upgrade_command(directory: Path, env: Mapping[str, str]) -> str:
    """Return the shell command that waits for a worker's jobs, and then restarts the worker and its peer."""
    return _command_for(directory, env, "upgrade")


def _command_for(directory: Path, env: Mapping[str, str], *arguments: str) -> str:
    command = ["frogzmq", *arguments]
    if not directories.is_default(directory, env):
        command += ["--runtime-dir", str(directory)]
    return shell_command(command)
