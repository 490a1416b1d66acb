"""``frogzmq add``: installs this build on machines, pairs with them, and tests their workers."""

from __future__ import annotations

import json
import re
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from frogzmq.base.compat import module_command
from frogzmq.base.findings import Finding
from frogzmq.errors import ConfigError, PeerUnreachable
from frogzmq.fabric.addresses import DEFAULT_PORT, as_endpoint
from frogzmq.fabric.client.machines import find_allowable
from frogzmq.fabric.client.peer_query import PeerQuery, ensure_persistent_peer
from frogzmq.fabric.config import runtime_dir, state_dir
from frogzmq.fabric.core.connections.contact import is_loopback
from frogzmq.fabric.keys.keys import load_or_create, peer_id_of
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.ssh.destination import Destination
from frogzmq.fabric.ssh.logins import Login, find_login, read_logins
from frogzmq.fabric.wire.launch import WorkerStatus
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fleet.install import bundle, routes
from frogzmq.fleet.install.agent import Command, trust
from frogzmq.fleet.install.installation import run
from frogzmq.fleet.install.rollout import Participant, exit_cleanly_on_signals, for_all, roll_out
from frogzmq.fleet.remote.dependencies.frameworks import framework_versions
from frogzmq.fleet.remote.dependencies.installed import Installed
from frogzmq.fleet.remote.hours import parse_hours
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.machines import Machine

CONNECT_TIMEOUT_S = 60.0
TEST_TIMEOUT_S = 600.0
POLL_INTERVAL_S = 0.5
_TEST_SCRIPT = """\
import json
import os

import torch
import torch.distributed as dist

from frogzmq.fleet.device_checks.probe import probe_devices

device = torch.accelerator.current_accelerator(check_available=True)
findings = []
if device is not None:
    names = [f"{device.type}:{index}" for index in range(torch.accelerator.device_count())]
    findings = list(probe_devices(names, os.environ))
if all(finding.state != "bad" for finding in findings):
    dist.init_process_group("frogzmq")
    dist.all_reduce(torch.ones(1, device=device))
    dist.destroy_process_group()
print(f"torch={torch.__version__}")
for finding in findings:
    print(f"finding={json.dumps(finding)}")
"""


def add(
    targets: list[Destination],
    python: str,
    allowed: list[str],
    hours: str | None,
    timeout_s: float,
    report: Callable[[str], None],
    *,
    now: bool,
    address: str,
) -> list[Participant]:
    """Add the machines at the SSH destinations ``targets``, and return what has happened to each."""
    for target in targets:
        target.check()
    if address and len(targets) > 1:
        raise ConfigError("--address belongs to one machine. Add the others in separate commands.")
    if address.isdigit():
        raise ConfigError(f"--address needs a host too, as in --address HOST:{address}.")
    endpoint = as_endpoint(address, DEFAULT_PORT) if address else ""
    if not python.isprintable():
        raise ConfigError(f"--python {python!r} contains a line break or a control character.")
    hours = None if hours is None else parse_hours(hours)
    directory = runtime_dir()
    others = [find_allowable(directory, name) for name in allowed]
    guests = [
        {"key": other.key, "name": other.name, "addresses": []} for other in others if not other.is_local
    ]
    logins = {
        target.target: find_login(state_dir(directory), target)
        or Login(key="", python="", **target.model_dump())
        for target in targets
    }
    packed, libraries = bundle.pack(), _libraries()

    def check(machine: Participant) -> None:
        known_python = "" if python else logins[machine.name].python
        options = bundle.Options(is_explicit=bool(python), known_python=known_python, libraries=libraries)
        machine.start_agent(packed, options)
        machine.check(Command.ADD)

    exit_cleanly_on_signals()
    retry = "correct this, and run `frogzmq add` again"
    machines = [Participant(target, retry, report) for target in logins]
    with ExitStack() as stack:
        local = _local_if_outdated(directory, stack, report)
        for machine in machines:
            stack.enter_context(closing(machine))
            machine.log_in(logins[machine.name], python or "python3")
        for_all(machines, check)
        for machine in machines:
            for_all([machine], partial(_remember, state_dir(directory), logins[machine.name]))
        roll_out([*local, *machines], timeout_s, now=now)
        if endpoint:
            for_all(machines, partial(routes.use_address, directory, endpoint))
        for_all(machines, partial(_trust_machine, state_dir(directory), endpoint))
        for_all(machines, partial(_introduce_self, guests, hours))
    routes.connect(directory, machines)
    for_all(machines, _test)
    if any(machine.worker for machine in machines) and (warning := routes.check_relaying(directory)):
        report(warning)
    return [*local, *machines]


def _libraries() -> dict[str, str]:
    """Return requirements for this machine's versions of the frameworks."""
    versions = {"torch": ""} | framework_versions(Installed.of_this_process())
    return {name: name + specifier for name, specifier in versions.items()}


def _local_if_outdated(directory: Path, stack: ExitStack, report: Callable[[str], None]) -> list[Participant]:
    """Return this machine if its peer has another protocol, so that it could not reach the others."""
    with suppress(PeerUnreachable), PeerQuery(directory) as peer:
        if peer.protocol != PROTOCOL:
            return [stack.enter_context(closing(Participant.local(report)))]
    return []


def _remember(state: Path, login: Login, machine: Participant) -> None:
    if machine.key == load_or_create(state).public:
        raise ConfigError(
            "That is this machine. To start its worker, run `frogzmq service install --worker`."
        )
    previous = read_logins(state).get(machine.key)
    is_tested = previous is not None and previous.is_tested and not machine.must_switch
    tunnel = previous.tunnel if previous else ""
    fields = {"key": machine.key, "python": machine.python, "is_tested": is_tested, "tunnel": tunnel}
    login.model_copy(update=fields).save(state)


def _introduce_self(guests: list[dict[str, Any]], hours: str | None, machine: Participant) -> None:
    directory = runtime_dir()
    me = ensure_persistent_peer(directory)
    if not me.key:
        raise ConfigError(
            "Pairing requires keys. Remove `encryption` from the settings of this machine's peer."
        )
    own = {"key": me.key, "name": me.name, "addresses": me.endpoints}
    hosts = KnownHosts(state_dir(directory)).read().machines
    known = [host.record().model_dump_json() for host in hosts if host.trusted and host.key != machine.key]
    machine.call("admit", machines=[own, *guests], known=known, hours=hours)


def _trust_machine(state: Path, endpoint: str, machine: Participant) -> None:
    other = machine.call("describe_peer")
    machine.listener, addresses = other["listener"], list(other["endpoints"])
    host = read_logins(state)[machine.key].read_settings().get("hostname", "")
    if endpoint:
        addresses.insert(0, endpoint)
    elif addresses and not is_loopback(host):
        with suppress(ConfigError):  # behind a cloud's NAT, a machine does not know the address that SSH uses
            addresses.append(as_endpoint(host, int(addresses[0].rpartition(":")[2])))
    trust(state, machine.key, other["name"], addresses)


def _test(machine: Participant) -> None:
    """Ask for the worker's status, and run a test job unless one has passed there without a warning."""
    directory = runtime_dir()
    worker = machine.worker = _ask_worker(directory, machine)
    login = read_logins(state_dir(directory))[machine.key]
    if login.is_tested:
        machine.test_result = _refusal(worker)
        return
    if _is_free(worker):
        try:
            torch, problems = _run_test_job(directory, peer_id_of(machine.key))
        except ConfigError:
            worker = _ask_worker(directory, machine)  # it may have taken a queued job first
            if _is_free(worker):
                raise
        else:
            machine.test_result = _describe_test(torch, problems)
            login.model_copy(update={"is_tested": not problems}).save(state_dir(directory))
            return
    machine.test_result = f"No test job was run. {_refusal(worker) or 'It is running another job.'}"


def _describe_test(torch: str, problems: list[Finding]) -> str:
    """Return the result of a test job with its warnings. Raise ``ConfigError`` if a device has failed."""
    if failures := [problem.text for problem in problems if problem.state == "bad"]:
        raise ConfigError("\n".join(["The test job failed.", *failures]))
    warnings = [f"warning: {problem.text}" for problem in problems]
    return "\n".join([f"The test job passed with torch {torch}.", *warnings])


def _refusal(worker: WorkerStatus) -> str:
    return worker.unavailable or worker.draining or worker.no_space


def _is_free(worker: WorkerStatus) -> bool:
    return not _refusal(worker) and all(job.state.is_final for job in worker.jobs)


def _ask_worker(directory: Path, machine: Participant) -> WorkerStatus:
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    with open_cluster(directory) as cluster:
        while True:
            answer = cluster.ask(Machine(machine.key, machine.name))
            is_late = time.monotonic() >= deadline
            if isinstance(answer, WorkerStatus) and (answer.devices is not None or is_late):
                return answer
            if is_late:
                raise PeerUnreachable(
                    f"Its worker is installed, but cannot be used. {answer} Run `frogzmq doctor` on both "
                    "machines."
                )
            time.sleep(POLL_INTERVAL_S)


def _run_test_job(directory: Path, peer: str) -> tuple[str, list[Finding]]:
    """Return the version of the worker's torch, and the problems of its devices."""
    with tempfile.TemporaryDirectory() as project:
        Path(project, "test_job.py").write_text(_TEST_SCRIPT)
        options = [f"--runtime-dir={directory.absolute()}", f"--on={peer}", "--nproc-per-node=1"]
        command = [*module_command("frogzmq"), "run", *options, f"--job=test-{peer[:6]}", "test_job.py"]
        output = run(command, "The test job failed.", TEST_TIMEOUT_S, cwd=Path(project))
    findings = [Finding(*json.loads(fields)) for fields in re.findall(r"finding=(\[.*\])", output)]
    torch = "".join(re.findall(r"torch=(\d\S*)", output)[:1])
    return torch, [finding for finding in findings if finding.state != "ok"]
