"""``frogzmq upgrade``: switches this machine and others to the build that is installed here."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import frogzmq
from frogzmq.base.platform.shell import quote, shell_command
from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError, FrogError, PeerUnreachable
from frogzmq.fabric.client.machines import NamedMachine, find_machine, read_machines
from frogzmq.fabric.config import runtime_dir, state_dir
from frogzmq.fabric.ssh.destination import Destination
from frogzmq.fabric.ssh.logins import Login, find_login, read_logins
from frogzmq.fleet.install import bundle
from frogzmq.fleet.install.agent import Agent, Command
from frogzmq.fleet.install.rollout import Participant, exit_cleanly_on_signals, for_all, roll_out
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.machines import Absence, Machine


def upgrade(
    names: list[str], timeout_s: float, report: Callable[[str], None], *, now: bool
) -> list[Participant]:
    """Upgrade this machine and those in ``names``, and return what has happened to each."""
    directory = runtime_dir()
    logins = read_logins(state_dir(directory))
    found = {name: find_login(state_dir(directory), Destination(target=name)) for name in names}
    others = []
    for other in _select(directory, [login.key if login else name for name, login in found.items()]):
        retry = shell_command(["frogzmq", "upgrade", "--on", other.name])
        others.append(Participant(other.name, retry, report, key=other.key))
    packed = bundle.pack() if others else b""
    remote = [machine for machine in others if machine.key in logins]
    manual = [machine for machine in others if machine.key not in logins]
    for machine in manual:
        machine.notify("Skipped, because it was not added with `frogzmq add`.")
    exit_cleanly_on_signals()
    with ExitStack() as stack:
        local = stack.enter_context(closing(Participant.local(report)))
        for machine in remote:
            stack.enter_context(closing(machine))
            machine.log_in(logins[machine.key], logins[machine.key].python)
        for_all(remote, lambda machine: _check(machine, logins[machine.key], packed))
        _cancel_if_a_check_failed([local, *remote])
        roll_out([local, *remote], timeout_s, now=now)
    for_all(manual, lambda machine: _explain_manual_upgrade(machine, packed))
    return [local, *others]


def _select(directory: Path, names: list[str]) -> list[NamedMachine]:
    known = read_machines(directory)[0]
    if "all" in names:
        selected = [machine for machine in known if machine.host is not None and machine.host.trusted]
    else:
        selected = [find_machine(known, name, "Add it with `frogzmq add USER@HOST`.") for name in names]
    unique = {machine.name: machine for machine in selected if not machine.is_local}
    return [unique[name] for name in sorted(unique)]


def _check(machine: Participant, login: Login, packed: bytes) -> None:
    machine.start_agent(packed, bundle.Options(known_python=login.python))
    machine.check(Command.UPGRADE)
    if machine.key != login.key:
        machine.retry = shell_command(["frogzmq", "add", *login.arguments])
        raise ConfigError(f"{login.target} now has another frogzmq key, so it may be another machine.")


def _cancel_if_a_check_failed(machines: list[Participant]) -> None:
    """Cancel all switches if a reachable machine has failed its check, so that they stay on one build."""
    failed = [
        machine.name
        for machine in machines
        if machine.error and not isinstance(machine.error, PeerUnreachable)
    ]
    if not failed:
        return
    ready = [machine for machine in machines if machine.must_switch and not machine.error]
    names = ",".join(machine.name for machine in ready if not isinstance(machine.agent, Agent))
    for machine in ready:
        machine.error = ConfigError(f"Not changed, because the check failed on {list_some(failed)}.")
        if names:
            machine.retry = shell_command(["frogzmq", "upgrade", "--on", names])


def _explain_manual_upgrade(machine: Participant, packed: bytes) -> None:
    with suppress(FrogError), open_cluster() as cluster:
        answer = cluster.ask(Machine(machine.key, machine.name))
        if not isinstance(answer, Absence) or not answer.is_unreachable:
            machine.result = "It has the same protocol. Its build is unknown without SSH."
            return
    path = state_dir(runtime_dir()) / f"frogzmq-{frogzmq.__version__}.pyz"
    path.write_bytes(packed)
    machine.retry = f"send its owner {path}, to run there: python3 {path.name}"
    raise ConfigError(
        "It is off or has another protocol, and was not added over SSH. If it is a worker that you can log "
        f"in to, run `frogzmq add {quote(f'USER@{machine.name}')}`."
    )
