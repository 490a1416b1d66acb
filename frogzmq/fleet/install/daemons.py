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

from frogzmq.base.compat import StrEnum
from frogzmq.base.platform import children, local_socket, processes
from frogzmq.errors import ConfigError, FrogError, PeerUnreachable
from frogzmq.fabric.config import environment, locate_runtime_dir, runtime_dir, state_dir
from frogzmq.fabric.runtime import directories, process
from frogzmq.fabric.wire.launch import WorkerStatus
from frogzmq.fleet.install import systemd
from frogzmq.fleet.install.installation import last_lines, run
from frogzmq.fleet.install.login_shell import FOLLOWED
from frogzmq.fleet.install.service_hosts import ServiceHosts
from frogzmq.fleet.install.systemd import START_TIMEOUT_S
from frogzmq.fleet.remote import accelerators
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.unused_gpus import explain_unused_gpus
from frogzmq.fleet.remote.worker.lock import LOCK_NAME
from frogzmq.fleet.remote.worker.settings import worker_dir

POLL_INTERVAL_S = 0.25
# After a rollback, the previous release runs this.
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


class Launch(BaseModel):
    """How a daemon was started. Its variables select, for example, the GPUs that jobs may use."""

    python: str = sys.executable
    env: dict[str, str]

    @property
    def is_this_environment(self) -> bool:
        return Path(self.python).parent.resolve() == Path(sys.executable).parent.resolve()


class Daemons:
    """The peer and the worker of this process's runtime directory."""

    def __init__(self) -> None:
        self.state = state_dir(self.directory)
        self._children: list[subprocess.Popen[bytes]] = []

    @property
    def directory(self) -> Path:
        """The runtime directory. The default one depends on the variables that the peer was started with."""
        return locate_runtime_dir()[0]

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
            if not process.is_replaceable(pid) or (unit is not None and not self._has_unit(role)):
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
        """Return whether ``frogzmq service install`` has set up this daemon on this machine."""
        return self._has_unit(role) and role.unit in ServiceHosts.read().of_machine(self.state)

    def installed_worker(self) -> Launch | None:
        """Return how the worker's service starts, even if it is stopped."""
        unit = Role.WORKER.unit
        if not self.is_service(Role.WORKER):
            return None
        words = [word for word in systemd.unit_setting(unit, "ExecStart") if word != "/usr/bin/env"]
        own = ServiceHosts.read().of_machine(self.state)[unit]
        return Launch(python=words[0].replace("$$", "$"), env=systemd.unit_variables(unit) | own)

    def has_new_gpus(self, env: Mapping[str, str]) -> bool:
        """Return whether the worker cannot use its GPUs, and a restart would fix that or find a new cause."""
        with suppress(FrogError), open_cluster() as cluster:
            status = cluster.ask(next(machine for machine in cluster.machines if machine.is_local))
            if isinstance(status, WorkerStatus) and (status.devices == [] or status.gpu_problem):
                if problem := explain_unused_gpus(env):
                    return problem.text not in status.gpu_problem
                return accelerators.count(env) > 0
        return False

    def _has_unit(self, role: Role) -> bool:
        if not (text := systemd.read_unit(role.unit)):
            return False
        if "FROGZMQ_RUNTIME_DIR=" in text:
            is_ours = f"FROGZMQ_RUNTIME_DIR={self.directory}" in text
        else:
            is_ours = directories.is_default(self.directory, environment())
        return is_ours and not systemd.unavailable_reason()

    def stop(self) -> None:
        """Stop the worker first, because its jobs need the peer in order to leave their teams."""
        for role in reversed(Role):
            if self._has_unit(role):
                systemd.systemctl("stop", role.unit)
            if pid := self.pids().get(role):
                processes.terminate([pid], systemd.WORKER_STOP_TIMEOUT_S)
        processes.terminate(self._children, systemd.WORKER_STOP_TIMEOUT_S)  # one may have hung while starting

    def install_services(self, launches: Mapping[Role, Launch]) -> None:
        env = {**environment(), FOLLOWED: "", **launches[Role.WORKER].env}
        env["FROGZMQ_CONFIG"] = launches[Role.PEER].env.get("FROGZMQ_CONFIG", "")
        command = [launches[Role.WORKER].python, "-m", "frogzmq", "service", "install", "--worker"]
        run(command, "The service did not start.", 4 * START_TIMEOUT_S, env, self.state)

    def start(self, launches: Mapping[Role, Launch]) -> None:
        """Start daemons, and wait until they answer."""
        if self._has_unit(Role.PEER):
            systemd.systemctl("daemon-reload")
        for role in Role:
            if role in launches:
                self._start(role, launches[role])

    def _start(self, role: Role, launch: Launch) -> None:
        directory = runtime_dir()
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
