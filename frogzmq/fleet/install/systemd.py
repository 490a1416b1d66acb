"""The peer's and the worker's systemd units: their files, and calls to ``systemctl`` and ``loginctl``."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import explain_os_errors
from frogzmq.base.platform.files import current_user
from frogzmq.base.platform.shell import shell_command
from frogzmq.errors import ConfigError, DeadlineExceeded
from frogzmq.fabric.config import xdg_dir
from frogzmq.fabric.runtime.process import USER_UNIT
from frogzmq.fleet.install.installation import run

UNIT_NAME = USER_UNIT
WORKER_UNIT_NAME = "frogzmq-worker.service"
START_TIMEOUT_S = 60.0
COMMAND_TIMEOUT_S = 60.0
WORKER_STOP_TIMEOUT_S = 45  # more than the worker needs to end its job, and less than COMMAND_TIMEOUT_S
HOSTS_VARIABLE = "FROGZMQ_SERVICE_HOSTS"
EXIT_OTHER_MACHINE = 78  # of a service that only other machines with this home directory run
UNIT_HEADER = "# Written by `frogzmq service install`, which replaces this file.\n"
# There is no RuntimeDirectory=, because systemd would delete the directory when the unit stops, even if
# another peer is using it. The peer creates the directory itself.
_PEER_UNIT = """\
[Unit]
Description=frogzmq peer
# Never stop retrying: a user unit cannot wait for the network, which may come up late.
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={command}
{environment}
# Also after a clean exit: after an upgrade, the next job stops an idle peer of the old version.
Restart=always
RestartSec=5
TimeoutStopSec=10
MemoryMax=80%
NoNewPrivileges=yes

[Install]
WantedBy=default.target
"""
_WORKER_UNIT = f"""\
[Unit]
Description=frogzmq worker
Wants={UNIT_NAME}
# The worker also stops before the peer, which a job needs in order to leave its team.
After={UNIT_NAME}
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={{command}}
{{environment}}
Restart=always
RestartSec=5
# Only the worker receives SIGTERM. It asks its job to leave, and waits for that.
KillMode=mixed
TimeoutStopSec={WORKER_STOP_TIMEOUT_S}
# If a job runs out of memory, the worker keeps running and reports the failure.
OOMPolicy=continue
# NoNewPrivileges= is not set, because CUDA runs the setuid program nvidia-modprobe after a boot.

[Install]
WantedBy=default.target
"""


def config_home() -> Path:
    base = xdg_dir("XDG_CONFIG_HOME", ".config")
    if base is None:
        raise ConfigError(
            "This user has no writable configuration directory for a systemd unit. Check HOME and "
            "XDG_CONFIG_HOME."
        )
    return base


def unit_path(unit: str) -> Path:
    return config_home() / "systemd" / "user" / unit


def hosts_path() -> Path:
    return config_home() / "frogzmq" / "services.json"


def read_unit(unit: str) -> str:
    """Return the text of a unit, or an empty string if there is none."""
    with suppress(OSError, ConfigError):
        return unit_path(unit).read_text("utf-8")
    return ""


def unit_setting(unit: str, name: str) -> list[str]:
    """Return the unquoted words of a unit's ``name=`` lines."""
    lines = re.findall(rf"(?m)^{name}=(.*)$", read_unit(unit).replace("\\\n", " "))
    return [word for line in lines for word in shlex.split(line.replace("%%", "%"))]


def unit_variables(unit: str) -> dict[str, str]:
    return dict(word.split("=", 1) for word in unit_setting(unit, "Environment") if "=" in word)


def _host_check() -> str:
    return (
        "# Machines that share this file run the service only if this list has them.\n"
        f"Environment={_quote(f'{HOSTS_VARIABLE}={hosts_path()}')}\n"
        f"SuccessExitStatus={EXIT_OTHER_MACHINE}\nRestartPreventExitStatus={EXIT_OTHER_MACHINE}"
    )


def unit_text(command: Sequence[str], variables: Mapping[str, str | None], unit: str = UNIT_NAME) -> str:
    """Return the text of the peer's or the worker's unit file.

    Args:
        command: The absolute path of the executable, and its arguments.
        variables: Environment variables of the service. A variable whose value is ``None`` is unset, so the
            service does not inherit it from systemd.
    """
    if any(char in command[0] for char in "\"'\\$"):  # systemd allows these only in arguments
        command = ["/usr/bin/env", *command]
    lines = [
        f"Environment={_quote(f'{name}={value}')}" for name, value in variables.items() if value is not None
    ]
    if unset := [name for name, value in variables.items() if value is None]:
        lines.append(f"UnsetEnvironment={' '.join(unset)}")
    lines.append(_host_check())
    words = [_quote(word.replace("$", "$$")) for word in command]
    hint = f"# To change it, use `systemctl --user edit {short_name(unit)}`.\n"
    template = _WORKER_UNIT if unit == WORKER_UNIT_NAME else _PEER_UNIT
    return UNIT_HEADER + hint + template.format(command=" ".join(words), environment="\n".join(lines))


def short_name(unit: str) -> str:
    return unit.removesuffix(".service")


def _quote(word: str) -> str:
    """Quote one word as systemd.syntax(7) describes, and escape ``%`` specifiers."""
    if not word.isprintable():
        raise ConfigError(
            f"A systemd unit cannot contain {word!r}. Use a path without unprintable characters."
        )
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"' if any(char in word for char in " \"'\\") else escaped


def unavailable_reason() -> str:
    """Why this user's systemd instance cannot be used, and what to do. Empty if it can be used."""
    if shutil.which("systemctl") is None:
        return (
            "This machine has no systemd (systemctl was not found). Run `frogzmq peer` under the service "
            "manager that it has, or in tmux."
        )
    try:
        main_pid()
    except ConfigError as error:
        cause = " ".join(str(error).split()).rstrip(".")
        return (
            f"Cannot reach this user's systemd instance: {cause}. Log in directly (ssh or console, not su or "
            "sudo) and try again. If systemd does not run here, as in most containers, run `frogzmq peer`."
        )
    return ""


def systemctl(*arguments: str) -> str:
    """Run ``systemctl --user`` and return its output. Raises ``ConfigError`` if it fails."""
    return _run("systemctl", "--user", *arguments)


def main_pid(unit: str = UNIT_NAME) -> int:
    """Return the process id of the service, or 0 if it is not running."""
    text = _property("MainPID", unit)
    return int(text) if text.isdigit() else 0


def has_exited(unit: str) -> bool:
    """Whether the service has exited, including if it is about to be restarted."""
    return _property("SubState", unit).startswith(("auto-restart", "failed", "dead"))


def status(unit: str) -> str:
    """Return the state of the service and the end of its log."""
    return _run("systemctl", "--user", "status", "--no-pager", "--full", unit, check=False)


def _property(name: str, unit: str) -> str:
    return systemctl("show", f"--property={name}", "--value", unit)


def is_lingering() -> bool:
    """Whether this user's services start at boot and keep running after logout."""
    try:
        return _run("loginctl", "show-user", current_user(), "--property=Linger", "--value") == "yes"
    except (ConfigError, DeadlineExceeded):
        return False


def enable_lingering() -> None:
    """Turn on lingering for this user. Raises ``ConfigError`` if only an administrator may do that."""
    _run("loginctl", "--no-ask-password", "enable-linger", current_user())


def _run(*command: str, check: bool = True) -> str:
    with explain_os_errors(f"Cannot run {command[0]}", Path(command[0])):
        return run(command, f"`{shell_command(command)}` failed.", COMMAND_TIMEOUT_S, check=check).strip()
