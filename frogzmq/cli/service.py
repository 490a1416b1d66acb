"""``frogzmq service``: keep this machine's peer running as a systemd user service."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Annotated

import typer

from frogzmq.cli import systemd
from frogzmq.cli.query import PeerQuery
from frogzmq.cli.systemd import UNIT_NAME, systemctl
from frogzmq.commands import new_app
from frogzmq.compat import module_command
from frogzmq.config import SOCKET_NAME, environment, load_config, locate_runtime_dir, runtime_dir, xdg_dir
from frogzmq.errors import ConfigError, FrogError, PeerUnreachable
from frogzmq.files import describe_os_error, expand_path, write_atomic
from frogzmq.platform import local_socket, processes
from frogzmq.platform.files import current_user, make_private_dir

START_TIMEOUT_S = 60.0
# How long the service waits for another peer to exit. After that, it exits and systemd starts it again.
TAKEOVER_TIMEOUT_S = 3600.0
POLL_INTERVAL_S = 0.1
TAKEOVER_POLL_INTERVAL_S = 1.0
RESTART_COMMAND = "systemctl --user restart frogzmq-peer"

app = new_app("Keep this machine's peer running as a systemd user service.")


@app.command()
def install(
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            metavar="FILE",
            help="TOML file with the peer's settings. Default: FROGZMQ_CONFIG if set, else "
            "~/.config/frogzmq/peer.toml if it exists.",
        ),
    ] = None,
    runtime: Annotated[
        Path | None,
        typer.Option(
            "--runtime-dir",
            metavar="DIR",
            help="Runtime directory for the peer. Default: FROGZMQ_RUNTIME_DIR if set, else the directory of "
            "this user's default peer.",
        ),
    ] = None,
    linger: Annotated[
        bool, typer.Option(help="Enable lingering, so that the peer starts at boot and survives logout.")
    ] = True,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the systemd unit file and change nothing.")
    ] = False,
) -> None:
    """Install, enable and start the service. Running jobs are not interrupted."""
    settings = _settings_file(config)
    load_config(settings)  # report mistakes here, not in the journal
    # -P: a file such as ~/random.py must not be imported. sys.executable is not resolved, because a virtual
    # environment's python is a symbolic link that leads out of the environment.
    command = [*module_command("frogzmq"), "service", "run"]
    text = systemd.unit_text(command, _service_variables(settings, runtime))
    if dry_run:
        print(text, end="")
        return
    if problem := systemd.unavailable_reason():
        raise ConfigError(problem)
    runtime_dir(explicit=runtime)  # raises if it is unusable
    path = _unit_path()
    _write_unit(path, text)
    print(f"Installed {path} with {f'the settings in {settings}' if settings else 'default settings'}.")
    systemctl("daemon-reload")
    systemctl("enable", os.fspath(path))  # by path: systemd may not share this shell's XDG_CONFIG_HOME
    _set_up_lingering(linger)
    _start(runtime)


@app.command()
def uninstall(
    force: Annotated[bool, typer.Option("--force", help="Stop the peer even if jobs are using it.")] = False,
) -> None:
    """Stop and remove the service. This machine's key, known hosts and settings are kept."""
    path = _unit_path()
    if not os.path.lexists(path):
        print(f"The service is not installed: there is no {path}.")
        return
    reachable = not systemd.unavailable_reason()
    if reachable:
        if not force and _service_is_busy():
            raise ConfigError(
                "Jobs may be using the service's peer. Wait until they finish, or add --force to end them."
            )
        systemctl("stop", UNIT_NAME)
        systemctl("disable", UNIT_NAME)
    try:
        (path.parent / "default.target.wants" / UNIT_NAME).unlink(missing_ok=True)
        path.unlink(missing_ok=True)
    except OSError as error:
        raise ConfigError(f"Cannot remove {error.filename}: {error.strerror}.") from None
    print(f"Removed {path}.")
    if not reachable:
        print(
            "systemd could not be reached. If the service is still running, log in directly and run "
            "`systemctl --user stop frogzmq-peer`."
        )
        return
    systemctl("daemon-reload")
    if systemd.is_lingering():
        print("Lingering stays on, as other services may need it. To turn it off: loginctl disable-linger")


@app.command()
def run() -> None:
    """Run the peer as soon as no other peer is running. This is the command that systemd starts."""
    from frogzmq.daemon.main import run as run_peer

    deadline = time.monotonic() + TAKEOVER_TIMEOUT_S
    if (pid := _peer_pid(_directory())) is not None:
        print(
            f"Waiting for the peer that is already running (pid {pid}) to exit.", file=sys.stderr, flush=True
        )
    while _peer_pid(_directory()) is not None and time.monotonic() < deadline:
        time.sleep(TAKEOVER_POLL_INTERVAL_S)
    raise typer.Exit(run_peer())


# ------------------------------------------------------------------------------------- the unit file
def _config_home() -> Path:
    base = xdg_dir("XDG_CONFIG_HOME", ".config")
    if base is None:
        raise ConfigError(
            "This user has no writable configuration directory for a systemd unit. Check HOME and "
            "XDG_CONFIG_HOME."
        )
    return base


def _unit_path() -> Path:
    return _config_home() / "systemd" / "user" / UNIT_NAME


def _settings_file(explicit: Path | None) -> Path | None:
    env = environment()
    if path := explicit or env.get("FROGZMQ_CONFIG"):
        return expand_path(path, env, "settings file").absolute()
    default = _config_home() / "frogzmq" / "peer.toml"
    return default if default.exists() else None


def _service_variables(settings: Path | None, runtime: Path | None) -> dict[str, str | None]:
    """Return the environment variables that give the service this shell's installation, settings and key.

    The unit must set them, because systemd does not read shell profiles. FROGZMQ_RUNTIME_DIR is set only if
    the user chose a directory, because a directory other than the default has its own key.
    """
    env = environment()
    has_explicit_dir = runtime is not None or env.get("FROGZMQ_RUNTIME_DIR")
    variables = {
        "FROGZMQ_RUNTIME_DIR": os.fspath(_directory(runtime)) if has_explicit_dir else None,
        "FROGZMQ_CONFIG": os.fspath(settings) if settings else None,
        "XDG_STATE_HOME": env.get("XDG_STATE_HOME"),
    }
    for name in ("PYTHONPATH", "LD_LIBRARY_PATH"):
        if entries := [os.path.abspath(entry) for entry in env.get(name, "").split(os.pathsep) if entry]:
            variables[name] = os.pathsep.join(entries)
    return variables


def _write_unit(path: Path, text: str) -> None:
    """Write the unit file. An existing file that this command did not write is kept as a backup."""
    try:
        make_private_dir(path.parent)
        if path.exists() and not path.read_bytes().startswith(systemd.UNIT_HEADER.encode()):
            backup = path.replace(path.with_name(f"{UNIT_NAME}.bak"))
            print(f"Moved the previous unit to {backup}.")
    except OSError as error:
        raise ConfigError(f"Cannot write {path}: {describe_os_error(error, path)}.") from None
    write_atomic(path, text, "systemd unit")


def _set_up_lingering(enable: bool) -> None:
    """Enable lingering if requested, and warn if it is off. It lets user services run without a login."""
    if systemd.is_lingering():
        return
    problem = "Lingering is off"
    if enable:
        try:
            systemd.enable_lingering()
        except FrogError as error:
            problem = f"Could not enable lingering ({error})"
        else:
            print("Enabled lingering: the peer starts at boot and keeps running after you log out.")
            return
    print(
        f"frogzmq: warning: {problem}, so the peer runs only while you are logged in. To keep it running: "
        f"sudo loginctl enable-linger {current_user()}",
        file=sys.stderr,
    )


# ---------------------------------------------------------------------------------- the running peer
def _start(runtime: Path | None) -> None:
    """Start the service. It replaces an idle peer immediately, and a busy peer after that peer has exited."""
    if _service_is_busy():
        print(
            "The service was not restarted, because jobs may be using it. To apply any changes after they "
            f"finish: {RESTART_COMMAND}"
        )
        return
    systemctl("stop", UNIT_NAME)
    directory = _directory(runtime)
    other_pid = _peer_pid(directory)  # started by `frogzmq join`, manually, or by a job
    if other_pid is not None and _is_idle(directory):
        with PeerQuery(directory) as peer:
            if peer.stop_if_idle():
                print(f"Stopped the idle peer that was running (pid {other_pid}).")
    systemctl("start", UNIT_NAME)
    deadline = time.monotonic() + START_TIMEOUT_S
    while (pid := _peer_pid(_directory(runtime))) is None:
        if systemd.has_exited() or time.monotonic() >= deadline:
            raise PeerUnreachable(
                f"The service is installed, but no peer has started in {directory}. systemd keeps retrying; "
                f"`journalctl --user -u frogzmq-peer` shows the log.\n{systemd.status()}"
            )
        time.sleep(POLL_INTERVAL_S)
    if pid == systemd.main_pid():
        print(f"The peer is running (pid {pid}). Its log: journalctl --user -u frogzmq-peer")
    else:
        print(
            f"Another peer (pid {pid}) is running, and jobs may be using it. The service takes over when it "
            f"exits. If it does not exit with its jobs, stop it then: kill {pid}"
        )


def _directory(runtime: Path | None = None) -> Path:
    return locate_runtime_dir(explicit=runtime)[0]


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
