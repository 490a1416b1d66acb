"""Carries out the steps of a rollout on this machine. Their arguments and results are JSON values."""

from __future__ import annotations

import getpass
import re
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel

import frogzmq
from frogzmq.base.compat import StrEnum
from frogzmq.base.platform import files, processes
from frogzmq.base.platform.shell import quote
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import ConfigError, FrogError, PeerUnreachable
from frogzmq.fabric.addresses import tcp_endpoint
from frogzmq.fabric.client.peer_query import PeerQuery, read_snapshot
from frogzmq.fabric.config import environment
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.keys.known_hosts import KnownHost, KnownHosts, valid_endpoints
from frogzmq.fabric.store import settings as store_settings
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.pairing import HostRecord
from frogzmq.fleet.install import login_shell, systemd
from frogzmq.fleet.install.backup import Backup
from frogzmq.fleet.install.daemons import Daemons, Launch, Role
from frogzmq.fleet.install.installation import OTHER_COMMAND_TIMEOUT_S, Installation, describe, locked
from frogzmq.fleet.remote.accelerators import selects_devices
from frogzmq.fleet.remote.worker.lock import LOCK_NAME, UPGRADE_LOCK_NAME
from frogzmq.fleet.remote.worker.records import JobRecord
from frogzmq.fleet.remote.worker.settings import SettingsFile, worker_dir

OLDEST_PROTOCOL = 30  # of a worker that can be upgraded while it runs
# Variables that jobs probably need, unlike the many that a login shell sets.
_JOB_VARIABLE = re.compile(
    r"(HF|WANDB|MLFLOW|TORCH|PYTORCH|NCCL|OMP|AWS)_\w+|\w+_(TOKEN|KEY)"
    r"|FROGZMQ_(?!CONFIG|RUNTIME_DIR|LOGIN_VARIABLES)\w+"
)


class Command(StrEnum):
    """Why a machine takes part in a rollout."""

    ADD = "add"
    UPGRADE = "upgrade"
    LOCAL_UPGRADE = "local upgrade"


class _Switch(BaseModel):
    """What a repeated command needs if a switch is killed. It is private, because it has variables."""

    format: Literal[1] = 1
    launches: dict[Role, Launch]
    store: Path


_JOURNAL = StoredFormat(_Switch, "journal of an upgrade", uses_python_json=True)


def trust(state: Path, key: str, name: str, addresses: list[str]) -> KnownHost:
    """Add a machine to the known hosts. SSH has authenticated its key, so no token is needed."""
    with KnownHosts(state).edit() as hosts:
        host = hosts.find(key)
        if host is not None and host.blocked:
            raise ConfigError(f"{name} is denied. Run `{host.allow_command}` on the machine that denied it.")
        new = [address for address in addresses if host is None or address not in host.addresses]
        return hosts.allow(key, name, valid_endpoints(new), "over SSH")


class Agent:
    """Switches this machine's peer and worker to this process's build.

    Args:
        installation: Installs the build. It is None if the build is installed already.
        may_move: Whether a worker that runs in another Python environment may move to this one.
    """

    def __init__(
        self,
        notify: Callable[[str], None],
        installation: Installation | None = None,
        *,
        may_move: bool = False,
    ) -> None:
        self._daemons = Daemons()
        self._notify = notify
        self._installation = installation
        self._may_move = may_move
        self._state = self._daemons.state
        self._worker_dir = worker_dir(self._state)
        self._journal = self._worker_dir / "upgrade.journal"
        self._needs_worker = False
        self._needs_service = False
        self._worker_env: dict[str, str] | None = None  # set if an existing worker is set up again
        self._drain = ExitStack()
        self._step_lock = threading.Lock()

    def call(self, step: str, **arguments: Any) -> Any:
        """Run one of the public methods below."""
        with self._step_lock:
            try:
                return getattr(self, step)(**arguments)
            except OSError as error:
                raise ConfigError(describe(error)) from None

    def close(self) -> None:
        """Wait for the current step, and let the worker take jobs again."""
        with self._step_lock:
            self._drain.close()

    def check(self, command: Command) -> dict[str, Any]:
        """Return this machine's key and interpreter, and whether it has to switch."""
        launches = self._daemons.launches()
        self._check_switchable(launches, may_move=self._may_move)
        service = self._daemons.installed_worker()
        worker = service or launches.get(Role.WORKER)
        if command == Command.ADD:
            self._needs_worker = True
            can_have_service = self._can_have_service()
            if service:  # its environment may also have been deleted
                self._needs_service = not service.is_this_environment
            else:
                self._needs_service = can_have_service and self._can_become_service(worker)
        elif command == Command.UPGRADE and Role.WORKER not in launches:
            # A service returns after a reboot, so only its owner can have stopped it.
            self._needs_worker = bool(systemd.unavailable_reason()) or not systemd.is_lingering()
            if not self._needs_worker and not self._journal.exists():
                self._notify("Its worker is stopped, and stays stopped. `frogzmq add` starts it.")
        is_missing = self._needs_worker and Role.WORKER not in launches
        env = dict(environment())
        if self._needs_worker or Role.WORKER in launches:
            env = self._follow_login(worker)
            if worker and (env != worker.env or self._needs_service):
                self._worker_env = env
                self._needs_service |= service is not None
        must_switch = (
            is_missing or self._needs_service or bool(self._worker_env) or self._is_outdated(launches)
        )
        if command == Command.ADD and not must_switch:
            must_switch = self._daemons.has_new_gpus(env | launches[Role.WORKER].env)
        return {
            "key": load_or_create(self._state).public,
            "python": sys.executable,
            "has_worker": Role.WORKER in launches,
            "must_switch": must_switch,
        }

    def _follow_login(self, worker: Launch | None) -> dict[str, str]:
        """Return the variables that the worker should have, and say what the login changes."""
        login, old = environment(), worker.env if worker else {}
        new = login_shell.follow_login(old, login)
        changes = []
        for name in sorted(login_shell.followed_names(old) | login_shell.followed_names(login)):
            if name not in new:
                changes.append(f"no {name}")
            elif new[name] != old.get(name):  # other values may contain a password
                changes.append(f"{name}={new[name]}" if selects_devices(name) else name)
            elif new[name] != login.get(name, new[name]):
                self._notify(f"Its worker was started with another {name} than its login's, and keeps that.")
        if changes:
            self._notify(f"Its worker gets these settings of its login: {', '.join(changes)}.")
        return new

    def _check_switchable(self, launches: dict[Role, Launch], *, may_move: bool = False) -> None:
        if max(self._protocols().values(), default=0) > PROTOCOL:
            raise ConfigError("It runs a newer frogzmq. Install that on your own machine instead.")
        if self._protocols().get(Role.WORKER, PROTOCOL) < OLDEST_PROTOCOL:
            raise ConfigError("Its worker is older than 0.13.0. Stop it there, and then run `frogzmq add`.")
        for role, launch in launches.items():
            is_service = self._daemons.is_service(role)
            is_tied = (is_service or role is Role.WORKER) and not may_move
            if is_tied and not launch.is_this_environment:
                remedy = "run `frogzmq service uninstall`" if is_service else "stop it"
                raise ConfigError(
                    f"Its {role} runs with {launch.python}, not {sys.executable}. Use that interpreter, as "
                    f"with `frogzmq add --python`, or {remedy} there first."
                )
        if self._installation and Role.WORKER not in launches:
            for path, pid in processes.with_open_file(LOCK_NAME).items():
                if path.parent.name == self._worker_dir.name and processes.shares_network_namespace(pid):
                    raise ConfigError(
                        f"Its worker (pid {pid}) has its files in {path.parent}, not in {self._worker_dir}. "
                        "Set its FROGZMQ_RUNTIME_DIR for SSH commands too, as at the top of ~/.bashrc."
                    )

    def _can_become_service(self, worker: Launch | None) -> bool:
        needed = filter(_JOB_VARIABLE.fullmatch, worker.env if worker else [])
        lost = sorted(name for name in needed if not login_shell.WORKER_VARIABLE.fullmatch(name))
        if lost:
            self._notify(
                f"Its worker will not start at boot, because a service would lack {', '.join(lost)}. "
                "To change that, stop the worker, repeat this command, and set them there with `systemctl "
                "--user edit frogzmq-worker`."
            )
        return not lost

    def _can_have_service(self) -> bool:
        """Enable lingering, without which a service would end with the SSH connection."""
        if systemd.unavailable_reason():
            self._notify("It has no systemd user instance. After a reboot, repeat this command.")
            return False
        try:
            if not systemd.is_lingering():
                systemd.enable_lingering()
        except FrogError:
            self._notify(
                "Its worker will not start at boot. To change that, have an administrator run `sudo loginctl "
                f"enable-linger {quote(getpass.getuser())}` there, and repeat this command."
            )
            return False
        return True

    def _protocols(self) -> dict[Role, int]:
        protocols = {}
        with suppress(PeerUnreachable), PeerQuery(self._daemons.directory) as peer:
            protocols[Role.PEER] = peer.protocol
        if Role.WORKER in self._daemons.pids():
            protocols[Role.WORKER] = int.from_bytes((self._worker_dir / LOCK_NAME).read_bytes()[:1], "big")
        return protocols

    def _is_outdated(self, launches: dict[Role, Launch]) -> bool:
        """Return whether a daemon, which may be of any release, runs another build than this one."""
        if self._journal.exists() or (self._installation and self._installation.is_staged):
            return True
        if set(self._protocols().values()) - {PROTOCOL}:
            return True
        if not all(launch.is_this_environment for launch in launches.values()):
            return True
        if self._installation:
            paths = list(self._installation.package_files().values())
        else:
            paths = list(Path(frogzmq.__file__).parent.rglob("*.py"))
        # uv links files from its cache, so only the newest of them or their dist-info shows an installation.
        site_packages = min(paths, key=lambda path: len(path.parts)).parents[1]
        paths += site_packages.glob("frogzmq-*.dist-info")
        build_age_s = time.time() - max(path.stat().st_mtime for path in paths)
        installed_at_ticks = (processes.kernel_clock() - build_age_s) * processes.TICKS_PER_S
        return any(processes.start_ticks(pid) < installed_at_ticks for pid in self._daemons.pids().values())

    def drain(self) -> None:
        """Keep the worker from taking jobs until ``close``."""
        self._drain.enter_context(
            locked(self._worker_dir / UPGRADE_LOCK_NAME, self._notify, OTHER_COMMAND_TIMEOUT_S)
        )

    def obstacles(self) -> list[str]:
        """Return what a switch would interrupt. The records are read, since the protocol may differ."""
        if Role.WORKER in self._daemons.pids():
            is_paused = SettingsFile(self._state).read().unavailable(datetime.now())
            records = filter(None, map(JobRecord.load, self._worker_dir.glob("jobs/*")))
            active = [record.spec for record in records if record.ended_at is None]
            if jobs := [f"job {spec.full_name}" for spec in active if not (is_paused and spec.elastic)]:
                return sorted(jobs)
        with suppress(PeerUnreachable), PeerQuery(self._daemons.directory) as peer:
            usage = peer.usage()
            if usage.pids:
                return [f"process {pid}" for pid in usage.pids]
            if usage.has_job_state:
                return ["a job on other machines that uses its peer"]
        return []

    def switch(self) -> str:
        """Stop, install and restart, or restore the old build. Return what has happened."""
        old = self._begin_switch()
        backup = Backup(self._state, old.store)
        new = {role: Launch(env=launch.env) for role, launch in old.launches.items()}
        if self._worker_env is not None:
            new[Role.WORKER] = Launch(env=self._worker_env)
        if self._needs_worker or Role.WORKER in new:
            default = new.get(Role.WORKER) or Launch(env=dict(environment()))
            new = dict.fromkeys(Role, default) | new
        try:
            self._daemons.stop()
            if self._installation:
                backup.save()
                self._installation.apply()
            if self._needs_service:
                self._daemons.install_services(new)
            self._daemons.start(new)
            self._check_switchable(self._daemons.launches())  # a service may name another interpreter
            if set(self._protocols().values()) - {PROTOCOL}:
                raise ConfigError("It has started another build. Remove frogzmq from its PYTHONPATH.")
        except Exception as error:
            raise ConfigError(f"{describe(error)}\n{self._restore(old, backup)}") from None
        files.remove(self._journal)
        backup.discard()
        if self._installation:
            self._installation.commit()
        return self._summary(old)

    def _begin_switch(self) -> _Switch:
        """Continue an interrupted switch, unless the worker has been at work since. Otherwise begin one."""
        store = store_settings.resolve(self._daemons.directory, None).directory
        switch = _Switch(launches=self._daemons.launches(), store=store)
        if Role.WORKER not in switch.launches:
            with suppress(FileNotFoundError):
                if (self._worker_dir / "jobs").stat().st_mtime <= self._journal.stat().st_mtime:
                    return _JOURNAL.read(self._journal) or switch
        Backup(self._state, store).discard()
        if self._installation:
            self._installation.commit()
        files.make_private_dir(self._worker_dir / "jobs")
        _JOURNAL.write(self._journal, switch)
        return switch

    def _restore(self, old: _Switch, backup: Backup) -> str:
        if self._installation is None:
            return "Install a build that works, and run `frogzmq upgrade` again."
        try:
            self._daemons.stop()
            self._installation.undo()
            backup.restore()
            worker = old.launches.get(Role.WORKER)
            if worker and not worker.is_this_environment and self._daemons.is_service(Role.WORKER):
                self._daemons.install_services(old.launches)
            self._daemons.start(old.launches)
            files.remove(self._journal)
        except (FrogError, OSError) as error:
            return f"Returning to the previous build failed too. {describe(error)}"
        if not self._installation.old_version:
            return f"frogzmq stays installed in {self._installation.prefix}."
        return "The previous installation and its records were restored."

    def _summary(self, old: _Switch) -> str:
        if self._installation is None or not self._installation.is_staged:
            text = "Restarted with" if old.launches else "Started"
        elif self._installation.old_version == frogzmq.__version__:
            text = "Upgraded to another build of"
        elif self._installation.old_version:
            text = f"Upgraded from {self._installation.old_version} to"
        else:
            text = "Installed"
        text += f" {frogzmq.__version__} (protocol {PROTOCOL})."
        if (pid := self._daemons.pids().get(Role.WORKER)) and not self._daemons.is_service(Role.WORKER):
            log = self._daemons.directory / "worker.log"
            text += f"\nIts worker runs in the background (pid {pid}), and logs to {log}."
        return text

    def describe_peer(self) -> dict[str, Any]:
        """Return the peer's name and endpoints. ``listener`` is where sshd reaches its encrypted port."""
        snapshot = read_snapshot(self._daemons.directory)
        host = snapshot.listener.bind.strip("[]")
        host = "127.0.0.1" if host in ("*", "0.0.0.0", "::") else host
        listener = tcp_endpoint(host, snapshot.listener.port).removeprefix("tcp://")
        return {"name": snapshot.me.name, "endpoints": snapshot.me.endpoints, "listener": listener}

    def admit(self, machines: list[dict[str, Any]], known: list[str], hours: str | None) -> None:
        """Let ``machines`` run jobs, and add the ``known`` hosts, one of which may be needed as a relay."""
        hosts = [trust(self._state, **machine) for machine in machines]
        with SettingsFile(self._state).edit() as settings:
            for host in hosts:
                settings.allow(host.key, host.name, host)
            if hours is not None:
                settings.hours = hours
        with KnownHosts(self._state).edit() as stored:
            for record in map(HostRecord.model_validate_json, known):
                if entry := stored.find(record.key):  # gossip does not add to a host's addresses
                    entry.addresses = valid_endpoints([*entry.addresses, *record.endpoints])
                else:
                    stored.entry(record.key, "over SSH").merge(record)
        self._link_command()

    def _link_command(self) -> None:
        command, link = Path(sys.executable).with_name("frogzmq"), Path.home() / ".local" / "bin" / "frogzmq"
        has_moved = self._may_move and link.is_symlink() and link.resolve() != command.resolve()
        if command.exists() and (has_moved or not link.exists()):
            link.parent.mkdir(parents=True, exist_ok=True)
            files.remove(link)
            files.create_link(link, command)
            self._notify(f"Its owner can run frogzmq as {link}.")
