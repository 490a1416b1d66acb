"""Resolves the machine names that commands accept, from the known-hosts file and the running peer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from frogzmq.base.text import list_some
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.client.peer_query import read_snapshot
from frogzmq.fabric.client.snapshot import MachineStatus, PeerSnapshot
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.core.connections.contact import other_protocol_text
from frogzmq.fabric.core.names import base_name, distinct_names, suffixed_names
from frogzmq.fabric.keys.keys import format_key, peer_id_of, read_key
from frogzmq.fabric.keys.known_hosts import KnownHost, KnownHosts
from frogzmq.fabric.wire.reports import printable


@dataclass
class NamedMachine:
    """A machine with the names that commands print and accept for it."""

    peer: PeerId
    name: str
    key: str = ""  # empty if the machine is not in the known-hosts file and has not authenticated
    host: KnownHost | None = None  # its entry in the known-hosts file
    status: MachineStatus = field(default_factory=MachineStatus)
    other_names: list[str] = field(default_factory=list)
    is_local: bool = False

    def __str__(self) -> str:
        return self.name if self.name == self.peer else f"{self.name} ({self.peer})"

    @property
    def connected(self) -> bool:
        """Whether the machine is up. ``peers``, ``jobs``, ``run`` and the workers all go by this."""
        return self.status.has_open_link or self.status.state == "alive"

    @property
    def mismatch(self) -> str:
        """A message with the remedy if the machine has another protocol version, or an empty string."""
        protocol = self.status.other_protocol
        return "" if protocol is None else other_protocol_text(protocol, printable(self.name))

    @property
    def forgotten(self) -> bool:
        """Whether the machine was removed with ``frogzmq forget`` and is not connected."""
        return self.host is not None and self.host.forgotten and not self.connected


def read_machines(directory: Path) -> tuple[list[NamedMachine], str]:
    """Return the machines known to the peer in this runtime directory, and any error from querying it.

    The error is empty on success. If the query fails, the machines come from the known-hosts file only.
    """
    try:
        snapshot = read_snapshot(directory)
    except FrogError as error:
        return list_machines(directory, None), str(error)
    return list_machines(directory, snapshot), ""


def list_machines(directory: Path, snapshot: PeerSnapshot | None) -> list[NamedMachine]:
    """Combine a peer's known hosts with its snapshot, which is None if it is not running."""
    machines = {
        host.peer: NamedMachine(host.peer, host.name, host.key, host, other_names=list(host.other_names))
        for host in KnownHosts(state_dir(directory)).read().machines
    }
    if snapshot is not None:
        me = MachineStatus(peer=snapshot.me.peer, name=snapshot.me.name, key=snapshot.me.key)
        for status in (*snapshot.machines(), me):
            machine = machines.setdefault(status.peer, NamedMachine(status.peer, ""))
            machine.other_names.append(machine.name)
            machine.name = status.name or machine.name
            machine.key = machine.key or status.key
            machine.status = status
            machine.is_local = status is me
        machines[me.peer].other_names += snapshot.former_names
    names = distinct_names({peer: entry.name for peer, entry in machines.items() if not entry.forgotten})
    for peer, machine in machines.items():
        machine.name = names.get(peer, machine.name or peer)
    return list(machines.values())


def find_machine(machines: Sequence[NamedMachine], text: str, hint: str = "") -> NamedMachine:
    """Return the one machine that ``text`` refers to.

    A current name takes precedence over an alias, a former name, and a prefix of a peer id or key.

    Raises:
        ConfigError: No machine matches (``hint`` is appended to that message), or several do.
    """
    listed = [machine for machine in machines if not machine.forgotten]
    lower = text.lower()
    attempts: list[tuple[Sequence[NamedMachine], Callable[[NamedMachine], bool]]] = [
        (machines, lambda candidate: text in (candidate.peer, candidate.key)),
        (listed, lambda candidate: text in (candidate.name, printable(candidate.name))),
        (listed, lambda candidate: candidate.host is not None and text == candidate.host.alias),
        (listed, lambda candidate: lower == candidate.name.lower()),
        (listed, lambda candidate: lower in _all_names(candidate)),
        (listed, lambda candidate: _matches_table_cell(text, candidate)),
        (machines, lambda candidate: lower in _all_names(candidate)),
        (
            machines,
            lambda candidate: candidate.peer.startswith(lower) or format_key(candidate.key).startswith(lower),
        ),
    ]
    if not text:  # it would be a prefix of every peer id
        attempts.clear()
    for candidates, matches in attempts:
        found = list(filter(matches, candidates))
        if len(found) == 1:
            return found[0]
        if found:
            names = list_some(sorted(map(str, found)))
            raise ConfigError(f"{text!r} matches several machines: {names}. Use one of these instead.")
    names = list_some(sorted(map(str, listed)))
    known = f"Known machines: {names}." if listed else "No machines are known yet."
    raise ConfigError(f"{text!r} is not a known machine. {known} {hint}".rstrip())


def machine_with_key(machines: Sequence[NamedMachine], key: str) -> NamedMachine:
    """Return the machine that has ``key``, which need not be known yet."""
    peer = peer_id_of(key)
    machine = next((candidate for candidate in machines if candidate.peer == peer), NamedMachine(peer, peer))
    machine.key = key
    return machine


def find_allowable(directory: Path, name: str) -> NamedMachine:
    """Return the machine with this name or key, provided that a worker can be told to allow it."""
    machines = read_machines(directory)[0]
    try:
        machine = machine_with_key(machines, read_key(name)) if len(name) == 64 else None
    except ConfigError:
        machine = None
    machine = machine or find_machine(machines, name, "Pair it first: see `frogzmq invite`.")
    if machine.is_local:
        return machine
    if machine.host is not None and not machine.host.trusted:
        raise ConfigError(f"{machine} was denied or forgotten. Run `{machine.host.allow_command}` first.")
    if not machine.key:
        raise ConfigError(
            f"The key of {machine} is not known. Pass the key that `frogzmq keygen` prints on that machine."
        )
    return machine


def _all_names(machine: NamedMachine) -> set[str]:
    """Return every name under which the machine may have been printed, in lowercase."""
    names = [machine.name, *machine.other_names, machine.host.alias if machine.host else ""]
    return {
        printable(variant).lower()
        for name in filter(None, names)
        for variant in (base_name(name, machine.peer), *suffixed_names(name, machine.peer))
    }


def _matches_table_cell(text: str, machine: NamedMachine) -> bool:
    """Whether ``text`` is the machine's name as ``frogzmq peek`` shows it.

    That command marks the local machine with ``*`` and shortens long names with an ellipsis.
    """
    name = printable(machine.name)
    start, ellipsis, end = (text.removesuffix("*") if machine.is_local else text).partition("…")
    return name.startswith(start) and name.endswith(end) if ellipsis else name == start
