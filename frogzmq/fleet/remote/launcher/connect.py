"""Connects a command to the workers of the known machines."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.client.machines import NamedMachine, find_machine, list_machines
from frogzmq.fabric.client.peer_query import read_snapshot
from frogzmq.fabric.config import locate_runtime_dir, state_dir
from frogzmq.fabric.core.connections.authorization import JOB_SOURCES, Source
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.ssh.logins import read_logins
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.commands import print_note
from frogzmq.fleet.remote.launcher.cluster import Cluster
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.tunnels import restore_tunnels


@contextmanager
def open_cluster(
    directory: Path | None = None, *, persistent: bool = False, needed: str = ""
) -> Iterator[Cluster]:
    """Start a peer if none is running. With ``persistent``, it keeps running after the command.

    ``needed`` is ``all`` or the names of machines, as for ``--on``. Their SSH tunnels are restored.
    """
    logins = read_logins(state_dir(locate_runtime_dir(explicit=directory)[0])) if needed else {}
    has_tunnels = any(login.tunnel for login in logins.values())  # they end with the peer
    with RemoteCalls(directory, persistent=persistent or has_tunnels) as calls:
        keys = load_or_create(state_dir(calls.directory))

        def current_machines() -> tuple[list[Machine], float]:
            snapshot = read_snapshot(calls.directory)
            known = list_machines(calls.directory, snapshot)
            machines = [_as_machine(machine, keys.public) for machine in known if _is_addressable(machine)]
            return sorted(machines, key=lambda machine: machine.name), snapshot.uptime_s

        cluster = Cluster(calls, keys, current_machines)
        if has_tunnels:
            machines = cluster.machines if needed == "all" else find_machines(cluster, needed)
            offline = [machine.key for machine in machines if not machine.is_online]
            restore_tunnels(calls.directory, offline, print_note)
            cluster.machines = current_machines()[0]
        yield cluster


def find_machines(cluster: Cluster, text: str) -> list[Machine]:
    """Return the machines in a comma-separated list of names."""
    known = list_machines(cluster.calls.directory, read_snapshot(cluster.calls.directory))
    names = [name.strip() for name in text.split(",") if name.strip()]
    if not names:
        raise ConfigError("--on needs `all`, or the names of machines such as a,b. See `frogzmq peers`.")
    machines = []
    for name in names:
        machine = find_machine(known, name, "Pair it with `frogzmq invite`.")
        if not _is_addressable(machine):
            raise ConfigError(
                f"{machine} is not paired with this machine, or has been denied. See `frogzmq peers`."
            )
        machines.append(_as_machine(machine, cluster.keys.public))
    return list(dict.fromkeys(machines))


def _is_addressable(machine: NamedMachine) -> bool:
    """Return whether a machine may receive jobs. Guests and partners must not see a job's code."""
    if machine.is_local:
        return True
    if machine.host is not None:
        return machine.host.trusted
    return bool(machine.key) and machine.status.authorized_by not in (Source.INVITATION, *JOB_SOURCES)


def _as_machine(machine: NamedMachine, own_key: str) -> Machine:
    is_connected = machine.is_local or machine.connected
    key = own_key if machine.is_local else machine.key
    return Machine(key, printable(machine.name), machine.is_local, is_connected, bool(machine.mismatch))
