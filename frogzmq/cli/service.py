"""``frogzmq service``: keep this machine's peer and worker running as systemd user services."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from frogzmq.base.compat import module_command
from frogzmq.base.files import expand_path, explain_os_errors, write_atomic
from frogzmq.base.platform import local_socket, processes
from frogzmq.base.platform.files import current_user, make_private_dir
from frogzmq.base.platform.shell import quote
from frogzmq.cli import worker as worker_commands
from frogzmq.errors import ConfigError, FrogError, PeerUnreachable
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.fabric.config import (
    SOCKET_NAME,
    environment,
    load_config,
    locate_runtime_dir,
    mutable_environment,
    runtime_dir,
    state_dir,
    xdg_dir,
)
from frogzmq.fabric.runtime.directories import machine_name
from frogzmq.fabric.runtime.upgrade import has_worker
from frogzmq.fabric.store.settings import recorded_directory
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.commands import EXIT_CHECK_FAILED, RuntimeDir, new_app, print_note
from frogzmq.fleet.install import service_hosts, systemd
from frogzmq.fleet.install.login_shell import worker_variables
from frogzmq.fleet.install.service_hosts import ServiceHosts
from frogzmq.fleet.install.systemd import UNIT_NAME, WORKER_UNIT_NAME, short_name, systemctl, unit_path
from frogzmq.fleet.remote.worker.lock import exclusive
from frogzmq.fleet.remote.worker.settings import Policy, describe_allowed, worker_dir

# How long the service waits for another peer to exit. After that, it exits and systemd starts it again.
TAKEOVER_TIMEOUT_S = 3600.0
POLL_INTERVAL_S = 0.1
TAKEOVER_POLL_INTERVAL_S = 1.0
RESTART_COMMAND = "systemctl --user restart frogzmq-peer"

app = new_app("Keep this machine's peer and worker running as systemd user services.")


ConfigOption = Annotated[
    Path | None,
    typer.Option(
        "--config",
        metavar="FILE",
        help="TOML file with the peer's settings. Default: FROGZMQ_CONFIG if set, else "
        "~/.config/frogzmq/peer.toml if it exists.",
    ),
]


@app.command()
def install(
    config: ConfigOption = None,
    runtime: RuntimeDir = None,
    linger: Annotated[
        bool, typer.Option(help="Enable lingering, so that the peer starts at boot and survives logout.")
    ] = True,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the systemd unit file and change nothing.")
    ] = False,
    worker: Annotated[
        bool, typer.Option("--worker", help="Also install a service that runs 'frogzmq worker'.")
    ] = False,
    allow: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="With --worker: let this machine run jobs here. Can be repeated."),
    ] = None,
    hours: Annotated[
        str | None,
        typer.Option(metavar="RANGE", help="With --worker: when jobs may run, such as 19:00-07:00."),
    ] = None,
) -> None:
    """Install, enable and start the service. Running jobs are not interrupted."""
    if not worker and (allow or hours is not None):
        raise ConfigError("--allow and --hours configure the worker. Add --worker to install it.")
    settings = _settings_file(config)
    load_config(settings)  # report mistakes here, not in the journal
    variables = _service_variables(settings)
    units: service_hosts.Services = {UNIT_NAME: {}}
    if worker:
        units[WORKER_UNIT_NAME] = worker_variables(environment())
    # This also refuses unusable values before anything is changed.
    texts = [_unit_text(unit, {**variables, **own}) for unit, own in units.items()]
    if dry_run:
        print("\n".join(texts), end="")
        return
    if problem := systemd.unavailable_reason():
        raise ConfigError(problem)
    directory = runtime_dir()  # raises if it is unusable
    if worker:
        worker_commands.configure(directory, allow or [], hours)
    _install_units(state_dir(directory), units, variables)
    for unit in units:
        used = f"the settings in {settings}" if settings else "default settings"
        print(f"Installed {unit_path(unit)} with {used}.")
    systemctl("daemon-reload")
    for unit in units:  # by path: systemd may not share this shell's XDG_CONFIG_HOME
        systemctl("enable", os.fspath(unit_path(unit)))
    _set_up_lingering(linger)
    if worker:
        _start_with_worker()
        return
    _start()
    if _is_installed(WORKER_UNIT_NAME):
        print("The worker's service was not changed. To update it too, add --worker.")


@app.command()
def uninstall(
    force: Annotated[bool, typer.Option("--force", help="Stop the peer even if jobs are using it.")] = False,
    worker: Annotated[bool, typer.Option("--worker", help="Remove only the worker's service.")] = False,
) -> None:
    """Stop and remove the services, and list the files that stay, such as this machine's key."""
    named = [WORKER_UNIT_NAME] if worker else [WORKER_UNIT_NAME, UNIT_NAME]
    state = state_dir(_directory())  # while the peer still runs
    if units := [unit for unit in named if _is_installed(unit)]:
        _uninstall_units(units, force=force)
    else:
        print("The service is not installed on this machine.")
    if not worker:
        _print_remaining_files(state)


def _uninstall_units(units: list[str], *, force: bool) -> None:
    reachable = not systemd.unavailable_reason()
    if reachable and not force:
        _refuse_if_busy(units)
    for unit in units:
        if reachable:
            systemctl("stop", unit)
        _uninstall_unit(unit, reachable)
    if not reachable:
        print(
            "systemd could not be reached. If the service is still running, log in directly and run "
            f"`systemctl --user stop {' '.join(map(short_name, units))}`."
        )
        return
    systemctl("daemon-reload")
    if UNIT_NAME in units and systemd.is_lingering():
        print("Lingering stays on, as other services may need it. To turn it off: loginctl disable-linger")


def _print_remaining_files(state: Path) -> None:
    store = recorded_directory(state) or state / "store"
    data, link = xdg_dir("XDG_DATA_HOME", ".local/share"), Path.home() / ".local" / "bin" / "frogzmq"
    paths = {
        "Keys, pairings and job history": state,
        "The store of models, data and code": store,
        "The worker's jobs, results and environments": worker_dir(state),
        "Settings": systemd.hosts_path().parent,
        "The installation that `frogzmq add` made": data / "frogzmq" if data else None,
        "The link to the command": link if link.is_symlink() else None,
    }
    if lines := [f"  {what}: {path}" for what, path in paths.items() if path and os.path.lexists(path)]:
        print("These stay on this machine:", *lines, sep="\n")
        print("To remove frogzmq, delete them, unless another machine shares them.")


@app.command()
def status(
    worker: Annotated[bool, typer.Option("--worker", help="Show only the worker's service.")] = False,
) -> None:
    """Show whether the services are installed and running.

    The exit code is 1 if an installed service is not running, or if none is installed.
    """
    states = []
    units = [WORKER_UNIT_NAME] if worker else [UNIT_NAME, WORKER_UNIT_NAME]
    for unit in units:
        name = short_name(unit)
        if not _is_installed(unit):
            print(f"{name} is not installed.")
            continue
        if problem := systemd.unavailable_reason():
            raise ConfigError(problem)
        states.append(pid := systemd.main_pid(unit))
        state = f"is running (pid {pid})" if pid else "is installed, but not running"
        print(f"{name} {state}. Its log: journalctl --user -u {name}")
    if not states or not all(states):
        raise typer.Exit(EXIT_CHECK_FAILED)


@app.command()
def run(
    worker: Annotated[
        bool, typer.Option("--worker", help="Run the worker instead, as soon as the peer is running.")
    ] = False,
) -> None:
    """Run the peer as soon as no other peer is running. This is the command that systemd starts."""
    if path := environment().get(systemd.HOSTS_VARIABLE):
        unit = WORKER_UNIT_NAME if worker else UNIT_NAME
        variables = service_hosts.own_variables(Path(path), state_dir(_directory()), unit)
        if variables is None:
            print_note(
                "This service is for other machines. To run it here too, use `frogzmq service install`."
            )
            raise typer.Exit(systemd.EXIT_OTHER_MACHINE)
        mutable_environment().update(variables)
    if worker:
        _run_worker()
        return
    from frogzmq.fabric.daemon.main import run as run_peer

    deadline = time.monotonic() + TAKEOVER_TIMEOUT_S
    if (pid := _peer_pid(_directory())) is not None:
        print_note(f"Waiting for the peer that is already running (pid {pid}) to exit.")
    while _peer_pid(_directory()) is not None and time.monotonic() < deadline:
        time.sleep(TAKEOVER_POLL_INTERVAL_S)
    raise typer.Exit(run_peer())


# ------------------------------------------------------------------------------------- the unit file
def _unit_text(unit: str, variables: dict[str, str | None]) -> str:
    # -P: a file such as ~/random.py must not be imported. sys.executable is not resolved, because a virtual
    # environment's python is a symbolic link that leads out of the environment.
    command = [*module_command("frogzmq"), "service", "run"]
    if unit == WORKER_UNIT_NAME:
        command.append("--worker")
    return systemd.unit_text(command, variables, unit)


def _is_installed(unit: str) -> bool:
    state = state_dir(_directory())
    return os.path.lexists(unit_path(unit)) and unit in ServiceHosts.read().of_machine(state)


def _install_units(state: Path, units: service_hosts.Services, variables: dict[str, str | None]) -> None:
    """Write the units with the variables on which their machines agree. `service run` sets the others."""
    with service_hosts.editing() as hosts:
        hosts.machines[machine_name()] = hosts.of_machine(state) | units
        for unit, own in units.items():
            agreed = set(own.items()).intersection(*(other.items() for other in hosts.of_others(state, unit)))
            _write_unit(unit_path(unit), _unit_text(unit, variables | dict(sorted(agreed))))


def _uninstall_unit(unit: str, has_systemd: bool) -> None:
    state = state_dir(_directory())
    with service_hosts.editing() as hosts:
        hosts.machines.setdefault(machine_name(), hosts.of_machine(state)).pop(unit, None)
        if hosts.of_others(state, unit):
            print(f"Removed {short_name(unit)} here. Its file stays for the machines that share it.")
            return
        if has_systemd:
            systemctl("disable", unit)
        _remove_unit(unit_path(unit))


def _settings_file(explicit: Path | None) -> Path | None:
    env = environment()
    if path := explicit or env.get("FROGZMQ_CONFIG"):
        return expand_path(path, env, "settings file").absolute()
    default = systemd.config_home() / "frogzmq" / "peer.toml"
    return default if default.exists() else None


def _service_variables(settings: Path | None) -> dict[str, str | None]:
    """Return the environment variables that give the service this shell's installation, settings and key.

    The unit must set them, because systemd does not read shell profiles. FROGZMQ_RUNTIME_DIR is set only if
    the user chose a directory, because a directory other than the default has its own key.
    """
    env = environment()
    has_explicit_dir = env.get("FROGZMQ_RUNTIME_DIR")
    variables = {
        "FROGZMQ_RUNTIME_DIR": os.fspath(_directory()) if has_explicit_dir else None,
        "FROGZMQ_CONFIG": os.fspath(settings) if settings else None,
        "XDG_STATE_HOME": env.get("XDG_STATE_HOME") or None,
    }
    for name in ("PYTHONPATH", "LD_LIBRARY_PATH"):
        if entries := [os.path.abspath(entry) for entry in env.get(name, "").split(os.pathsep) if entry]:
            variables[name] = os.pathsep.join(entries)
    return variables


def _write_unit(path: Path, text: str) -> None:
    """Write the unit file. An existing file that this command did not write is kept as a backup."""
    with explain_os_errors(f"Cannot write {path}", path):
        make_private_dir(path.parent)
        if path.exists() and not path.read_bytes().startswith(systemd.UNIT_HEADER.encode()):
            backup = path.replace(path.with_name(f"{path.name}.bak"))
            print(f"Moved the previous unit to {backup}.")
    # The address of a proxy or a package index may contain a password.
    write_atomic(path, text, "systemd unit", private=path.name == WORKER_UNIT_NAME)


def _remove_unit(path: Path) -> None:
    try:
        (path.parent / "default.target.wants" / path.name).unlink(missing_ok=True)
        path.unlink(missing_ok=True)
    except OSError as error:
        raise ConfigError(f"Cannot remove {error.filename}: {error.strerror}.") from None
    print(f"Removed {path}.")


def _set_up_lingering(enable: bool) -> None:
    """Enable lingering if requested, and warn if it is off. It lets user services run without a login."""
    if systemd.is_lingering():
        return
    if enable:
        try:
            systemd.enable_lingering()
        except FrogError as error:
            print_note(f"frogzmq: {error}")
        else:
            print("Enabled lingering: the peer starts at boot and keeps running after you log out.")
            return
    print_note(
        "frogzmq: warning: Lingering is off, so the peer runs only while you are logged in. To keep it "
        f"running: sudo loginctl enable-linger {quote(current_user())}"
    )


# ---------------------------------------------------------------------------------- the running peer
def _start() -> None:
    """Start the service. It replaces an idle peer immediately, and a busy peer after that peer has exited."""
    if _service_is_busy():
        print(
            "The service was not restarted, because jobs may be using it. To apply any changes after they "
            f"finish: {RESTART_COMMAND}"
        )
        return
    systemctl("stop", UNIT_NAME)
    directory = _directory()
    other_pid = _peer_pid(directory)  # started by `frogzmq join`, manually, or by a job
    if other_pid is not None and _is_idle(directory):
        with PeerQuery(directory) as peer:
            if peer.stop_if_idle():
                print(f"Stopped the idle peer that was running (pid {other_pid}).")
    systemctl("start", UNIT_NAME)
    pid = _wait_for_start(UNIT_NAME, _peer_pid)
    if pid == systemd.main_pid():
        print(f"The peer is running (pid {pid}). Its log: journalctl --user -u frogzmq-peer")
    else:
        print(
            f"Another peer (pid {pid}) is running, and jobs may be using it. The service takes over when it "
            f"exits. If it does not exit with its jobs, stop it then: kill {pid}"
        )


def _wait_for_start(unit: str, query: Callable[[Path], object]) -> object:
    """Return the first answer of ``query`` for the runtime directory. Raise if the unit fails first."""
    deadline = time.monotonic() + systemd.START_TIMEOUT_S
    while (answer := query(_directory())) is None:
        if systemd.has_exited(unit) or time.monotonic() >= deadline:
            name = short_name(unit)
            raise PeerUnreachable(
                f"{name} is installed, but has not started in {_directory()}. systemd keeps retrying; "
                f"`journalctl --user -u {name}` shows the log.\n{systemd.status(unit)}"
            )
        time.sleep(POLL_INTERVAL_S)
    return answer


def _directory() -> Path:
    return locate_runtime_dir()[0]


def _service_is_busy() -> bool:
    """Whether the service is running a peer that is not known to be idle."""
    pid = systemd.main_pid()
    if not pid:
        return False
    directory = locate_runtime_dir(processes.environment_of(pid))[0]  # may differ from this shell's
    return _peer_pid(directory) == pid and not _is_idle(directory)


def _is_idle(directory: Path) -> bool:
    """Whether the peer confirms that no job is using it. This works with a peer of any release."""
    try:
        with PeerQuery(directory) as peer:
            return not any(peer.usage())
    except FrogError:
        return False


def _peer_pid(directory: Path) -> int | None:
    """Return the pid of the peer (of any release) that listens in ``directory``, or None if there is none."""
    return local_socket.listener_pid(directory / SOCKET_NAME)


# -------------------------------------------------------------------------------- the running worker
def _run_worker() -> None:
    """Run the worker. It waits for the peer's service, whose place a peer that it started would take."""
    from frogzmq.fleet.remote.worker.main import WorkerProcess

    deadline = time.monotonic() + systemd.START_TIMEOUT_S
    while _peer_pid(_directory()) is None:
        if time.monotonic() >= deadline:
            raise PeerUnreachable(
                f"No peer has started in {_directory()}. `journalctl --user -u frogzmq-peer` shows why."
            )
        time.sleep(POLL_INTERVAL_S)
    with exclusive(state_dir(_directory())), RemoteCalls(_directory(), persistent=True) as calls:
        WorkerProcess(calls, dict(environment()), starts_peer=False).run()


def _start_with_worker() -> None:
    """Start both services, or restart them unless the worker has a job."""
    if _worker_is_busy():
        print(
            "The services were not restarted, because the worker has a job. --allow and --hours apply at "
            f"once. To apply other changes after the job: {RESTART_COMMAND} frogzmq-worker"
        )
        return
    systemctl("stop", WORKER_UNIT_NAME)
    other_is_running = has_worker(_directory(), environment())
    try:
        _start()
    finally:
        systemctl("start", WORKER_UNIT_NAME)  # also if the peer is late, since systemd retries both
    if other_is_running:
        print("Another worker is running, probably in a terminal. The service takes over when it exits.")
        return
    _wait_for_start(WORKER_UNIT_NAME, worker_commands.query_status)
    allowed = describe_allowed(Policy(state_dir(_directory()), "").settings)
    print(
        f"The worker is running (pid {systemd.main_pid(WORKER_UNIT_NAME)}). Its log: journalctl --user -u "
        f"frogzmq-worker\nMachines that may run any code as this user: {printable(allowed)}"
    )


def _worker_is_busy() -> bool:
    """Whether the worker's service has a job. A paused job does not count, as it survives a restart."""
    pid = systemd.main_pid(WORKER_UNIT_NAME)
    if not pid:
        return False
    try:
        report = worker_commands.query_status(locate_runtime_dir(processes.environment_of(pid))[0])
    except FrogError:  # for example, it runs another release; its peer tells whether a job is running
        return _service_is_busy()
    jobs = report.jobs if report is not None else []
    return any(not job.state.is_final and job.state is not JobState.PAUSED for job in jobs)


def _refuse_if_busy(units: list[str]) -> None:
    if WORKER_UNIT_NAME in units and _worker_is_busy():
        raise ConfigError("The worker has a job. Wait until it finishes, or add --force to end it here.")
    if UNIT_NAME in units and _service_is_busy():
        raise ConfigError(
            "Jobs may be using the service's peer. Wait until they finish, or add --force to end them."
        )
