"""Stops and starts this machine's peer and worker, of any release, with or without systemd."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel

from frogzmq.compat import StrEnum
from frogzmq.config import environment, locate_runtime_dir, runtime_dir, state_dir
from frogzmq.errors import ConfigError, FrogError, PeerUnreachable
from frogzmq.fleet import systemd
from frogzmq.fleet.installation import last_lines, run
from frogzmq.fleet.systemd import START_TIMEOUT_S, unit_path
from frogzmq.platform import children, local_socket, processes
from frogzmq.remote.worker.lock import LOCK_NAME
from frogzmq.remote.worker.settings import worker_dir
from frogzmq.runtime import directories, process

POLL_INTERVAL_S = 0.25
# All releases that have a worker can run this.
_WORKER_CHECK = (
    "import pathlib, sys; from frogzmq.cli.worker import query_status; "
    "sys.exit(query_status(pathlib.Path(sys.argv[1])) is None)"
)


class Role(StrEnum):
    """The daemons, in the order in which they start."""

    PEER = "peer"
    WORKER = "worker"

    @property
    def unit(self) -> str:
        return systemd.UNIT_NAME if self is Role.PEER else systemd.WORKER_UNIT_NAME

    def read_unit(self) -> str:
        """Return the text of its systemd unit, or an empty string if it has none."""
        with suppress(OSError, ConfigError):
            return unit_path(self.unit).read_text("utf-8")
        return ""


class Launch(BaseModel):
    """How a daemon was started. Its variables select, for example, the GPUs that jobs may use."""

    python: str = sys.executable
    env: dict[str, str]

    @property
    def is_this_environment(self) -> bool:
        return Path(self.python).parent.resolve() == Path(sys.executable).parent.resolve()


class Daemons:
    """The daemons of the runtime directory ``runtime``, or of the default one."""

    def __init__(self, runtime: Path | None) -> None:
        self._runtime = runtime
        self.state = state_dir(self.directory)
        self._children: list[subprocess.Popen[bytes]] = []

    @property
    def directory(self) -> Path:
        """The runtime directory. The default one depends on the variables that the peer was started with."""
        return locate_runtime_dir(explicit=self._runtime)[0]

    def pids(self) -> dict[Role, int]:
        """Return the daemons that are running."""
        pids = {}
        if peer := local_socket.listener_pid(self.directory / directories.SOCKET_NAME):
            pids[Role.PEER] = peer
        lock = (worker_dir(self.state) / LOCK_NAME).resolve()
        if worker := processes.with_open_file(LOCK_NAME).get(lock):
            pids[Role.WORKER] = worker
        return pids

    def launches(self) -> dict[Role, Launch]:
        """Return how the running daemons were started. Raise if they cannot be restarted from here."""
        launches = {}
        for role, pid in self.pids().items():
            unit = process.systemd_unit_of(pid)
            if not process.is_replaceable(pid) or (unit is not None and not self.is_service(role)):
                manager = unit.name if unit else "a container"
                raise ConfigError(
                    f"Its {role} belongs to {manager}, which frogzmq cannot restart. Once the jobs have "
                    "ended, install the new release by hand, and restart that."
                )
            env = processes.environment_of(pid)
            python = processes.interpreter_of(pid)
            python = shutil.which(python, path=env.get("PATH")) or python
            if config := process.config_file_of(pid):
                env["FROGZMQ_CONFIG"] = config
            if role is Role.PEER:  # the process that started it has added its own build
                env["PYTHONPATH"] = environment().get("PYTHONPATH", "")
            launches[role] = Launch(python=os.path.join(processes.working_directory_of(pid), python), env=env)
        return launches

    def is_service(self, role: Role) -> bool:
        """Return whether ``frogzmq service install`` has set up this daemon."""
        if not (text := role.read_unit()):
            return False
        if "FROGZMQ_RUNTIME_DIR=" in text:
            is_ours = f"FROGZMQ_RUNTIME_DIR={self.directory}" in text
        else:
            is_ours = directories.is_default(self.directory, environment())
        return is_ours and not systemd.unavailable_reason()

    def stop(self) -> None:
        """Stop the worker first, because its jobs need the peer in order to leave their teams."""
        for role in reversed(Role):
            if self.is_service(role):
                systemd.systemctl("stop", role.unit)
            if pid := self.pids().get(role):
                processes.terminate([pid], systemd.WORKER_STOP_TIMEOUT_S)
        processes.terminate(self._children, systemd.WORKER_STOP_TIMEOUT_S)  # one may have hung while starting

    def install_services(self, launches: Mapping[Role, Launch]) -> None:
        env = {**environment(), **launches[Role.WORKER].env}
        env["FROGZMQ_CONFIG"] = launches[Role.PEER].env.get("FROGZMQ_CONFIG", "")
        command = [sys.executable, "-m", "frogzmq", "service", "install", "--worker"]
        run(command, "The service did not start.", 4 * START_TIMEOUT_S, env, self.state)

    def start(self, launches: Mapping[Role, Launch]) -> None:
        """Start daemons, and wait until they answer."""
        for role in Role:
            if role in launches:
                self._start(role, launches[role])

    def _start(self, role: Role, launch: Launch) -> None:
        directory = runtime_dir(explicit=self._runtime)
        log, child = directory / f"{role}.log", None
        if self.is_service(role):
            systemd.systemctl("start", role.unit)
        else:
            command = [launch.python, "-m", "frogzmq", role, "--runtime-dir", os.fspath(directory)]
            with log.open("ab") as file:
                child = children.start_detached(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=file,
                    env=launch.env,
                    cwd=self.state,
                )
            self._children.append(child)
        deadline = time.monotonic() + START_TIMEOUT_S
        while not self._answers(role, launch):
            has_exited = child.poll() is not None if child else systemd.has_exited(role.unit)
            if has_exited or time.monotonic() >= deadline:
                output = log.read_bytes() if child else systemd.status(role.unit).encode()
                raise PeerUnreachable(f"The {role} did not start:\n{last_lines(output)}")
            time.sleep(POLL_INTERVAL_S)

    def _answers(self, role: Role, launch: Launch) -> bool:
        if role not in self.pids():
            return False
        if role is Role.WORKER:
            try:
                run([launch.python, "-c", _WORKER_CHECK, self.directory], "", START_TIMEOUT_S, cwd=self.state)
            except FrogError:
                return False
        return True
