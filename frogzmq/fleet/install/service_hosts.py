"""Which machines run the services. Machines that share a home directory also share the unit files."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from frogzmq.base.files import explain_os_errors
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import ConfigError
from frogzmq.fabric.runtime.directories import is_paired, machine_name, other_state_dirs
from frogzmq.fleet.commands import print_note
from frogzmq.fleet.install import systemd
from frogzmq.fleet.install.installation import OTHER_COMMAND_TIMEOUT_S, locked
from frogzmq.fleet.install.login_shell import worker_variables
from frogzmq.fleet.install.systemd import UNIT_NAME, WORKER_UNIT_NAME
from frogzmq.fleet.remote.worker.settings import SettingsFile

Services = dict[str, dict[str, str]]
"""The units that a machine runs, each with the machine's ``worker_variables``."""


class ServiceHosts(BaseModel):
    """The contents of the file ``systemd.hosts_path()``."""

    format: Literal[1] = 1
    machines: dict[str, Services] = {}  # by `machine_name`, which does not depend on the host name
    unlisted: Services = {}  # of machines that were off when release 0.12 or 0.13 created this file

    def of_machine(self, state: Path, name: str = "") -> Services:
        """Return the services of the machine with this state directory and name, by default this one."""
        inherited = self.unlisted if self._is_set_up(state) else {}
        return dict(self.machines.get(name or machine_name(), inherited))

    def of_others(self, state: Path, unit: str) -> list[dict[str, str]]:
        """Return the variables of each other machine that runs a unit. ``state`` is this machine's."""
        others = [services for name, services in self.machines.items() if name != machine_name()]
        others += [self.of_machine(path, path.name) for path in other_state_dirs(state)]
        if not state.is_relative_to(Path.home()):  # the other machines' state directories cannot be seen
            others.append(self.unlisted)
        return [services[unit] for services in others if unit in services]

    def _is_set_up(self, state: Path) -> bool:
        """Return whether a machine has allowed a launcher, or is paired if only the peer has a unit."""
        if WORKER_UNIT_NAME not in self.unlisted:
            return is_paired(state)
        with suppress(ConfigError):
            return bool(SettingsFile(state).read().allowed)
        return True  # its worker reports the damaged file

    @classmethod
    def read(cls) -> ServiceHosts:
        """Read the list. Without one, any machine runs the units that exist."""
        units = [unit for unit in (UNIT_NAME, WORKER_UNIT_NAME) if systemd.unit_path(unit).exists()]
        if units and (hosts := SERVICE_HOSTS.read(systemd.hosts_path())):
            return hosts
        services = {unit: worker_variables(systemd.unit_variables(unit)) for unit in units}
        return cls(machines={machine_name(): services})


SERVICE_HOSTS = StoredFormat(ServiceHosts, "list of the services' machines", indent=1)


@contextmanager
def editing() -> Iterator[ServiceHosts]:
    """Lock the list and the units while the block changes them."""
    path = systemd.hosts_path()
    with (
        explain_os_errors(f"Cannot write {path}", path),
        locked(path.with_suffix(".lock"), print_note, OTHER_COMMAND_TIMEOUT_S),
    ):
        hosts = ServiceHosts.read()
        yield hosts
        SERVICE_HOSTS.write(path, hosts)


def own_variables(path: Path, state: Path, unit: str) -> dict[str, str] | None:
    """Return the variables that a starting service must set, or None if it is for other machines."""
    hosts = SERVICE_HOSTS.read(path)
    variables = hosts.of_machine(state).get(unit) if hosts else {}
    if variables is None:
        return None
    overrides = path.parents[1].glob(f"systemd/user/{unit}.d/*.conf")  # from `systemctl --user edit`
    text = "\n".join(override.read_text("utf-8", "replace") for override in overrides)
    return {name: value for name, value in variables.items() if not re.search(rf"(?m)^\w.*\b{name}\b", text)}
