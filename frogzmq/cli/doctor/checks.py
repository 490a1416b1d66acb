"""``frogzmq doctor``: diagnoses this machine or the connection to another one, and suggests fixes."""

from __future__ import annotations

import platform
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any

import frogzmq
from frogzmq.base.findings import Finding
from frogzmq.base.platform import system
from frogzmq.base.platform.processes import is_alive
from frogzmq.base.platform.shell import quote_operand
from frogzmq.base.text import format_bytes, format_duration, plural
from frogzmq.cli.doctor import system_checks
from frogzmq.cli.formatting import describe_route_with_reason, describe_skew, spell_out_routes
from frogzmq.cli.monitor.fabric import describe_sites, machines_by_site
from frogzmq.cli.monitor.feed import read_state_once
from frogzmq.cli.pairing import locate_peer_files
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.addresses import BULK_PORT, DEFAULT_PORT
from frogzmq.fabric.client.machines import NamedMachine, find_machine, list_machines
from frogzmq.fabric.client.peer_query import PeerQuery, read_snapshot
from frogzmq.fabric.client.snapshot import BulkPort, MachineStatus, PeerSnapshot
from frogzmq.fabric.config import environment, load_config, runtime_dir, state_dir, unknown_variables
from frogzmq.fabric.core.connections.contact import other_protocol_text
from frogzmq.fabric.core.names import base_name
from frogzmq.fabric.keys.keys import KEY_FILE, load
from frogzmq.fabric.runtime import directories, last_failure
from frogzmq.fabric.runtime.control import NoPeerRunning
from frogzmq.fabric.ssh.logins import read_logins
from frogzmq.fabric.ssh.tunnel import Tunnel
from frogzmq.fabric.store import space
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.device_checks.probe import check_compiler
from frogzmq.fleet.remote import accelerators
from frogzmq.fleet.remote.unused_gpus import explain_unused_gpus
from frogzmq.fleet.remote.worker.lock import OTHER_PROTOCOL_TEXT, has_worker_with_other_protocol

MIN_DISK_BYTES = 16 << 20  # less free disk space is reported
# Test data for detecting an MTU (maximum packet size) problem. It is large enough to need full-size packets,
# and takes seconds on a slow uplink.
MTU_PROBE_BYTES = 256 << 10
# Bandwidth is measured only below this round-trip time. It is also the timeout for connecting to a bulk port.
MAX_RTT_S = 0.5
QUERY_TIMEOUT_S = 15.0  # for each query to the local peer while testing a connection
RECENT_FAILURE_S = 86400.0  # an older failure is not reported once a peer is running again


def doctor(other: str) -> bool:
    """Print each finding as soon as it is known, and return whether any was bad.

    ``other`` names the machine to test the connection to. If it is empty, this machine is checked.
    """
    findings = check_connection(other) if other else check_local_machine()
    bad = False
    for finding in findings:
        bad |= finding.state == "bad"
        print(finding.render(), flush=True)
    return bad


# ---------------------------------------------------------------------- this machine
def check_local_machine() -> Iterator[Finding]:
    """Check this machine's software, limits, keys and disks, and its peer if one is running."""
    yield _check_software()
    yield system_checks.describe_system()
    yield from _check_gpus()
    for text in unknown_variables():
        yield Finding("note", text)
    yield system_checks.check_open_file_limit()
    yield from _check_permissions()
    yield from _check_disks()
    directory = locate_peer_files()[0]
    yield system_checks.check_shared_memory(directory)
    if has_worker_with_other_protocol(state_dir(directory)):
        yield Finding("bad", OTHER_PROTOCOL_TEXT)
    failure = last_failure.read(state_dir(directory))
    try:
        snapshot = read_snapshot(directory)
    except NoPeerRunning:
        yield from _explain_missing_peer(directory, failure)
        yield from _check_configured_ports()
        return
    except FrogError as error:
        yield Finding("bad", str(error))
        return
    if failure is not None and time.time() - failure.at < RECENT_FAILURE_S:
        yield Finding("note", f"An earlier peer {failure}")
    yield from _check_running_peer(snapshot)
    ports = [snapshot.listener.port, snapshot.listener.bulk_port]
    yield from system_checks.check_inbound_connections([port for port in ports if port])
    yield from _check_internal_errors(snapshot, directory)
    logins = read_logins(state_dir(directory))
    for link in snapshot.links:
        login = logins.get(link.key)
        if login and login.tunnel and not link.has_open_link and not Tunnel(directory, login).pid():
            fix = f"Check that `ssh {login}` works. `frogzmq jobs` reopens it, or shows ssh's error."
            yield Finding("bad", f"The SSH tunnel to {link.name} is closed.", fix)
        else:
            yield from _check_link(snapshot, link)
    yield from _check_sites(snapshot, directory)


def _check_software() -> Finding:
    try:
        torch = f"torch {metadata.version('torch')}"
    except metadata.PackageNotFoundError:
        torch = "torch not installed (this machine can run a peer, but no ranks)"
    python = platform.python_version()
    return Finding("ok", f"frogzmq {frogzmq.__version__}, protocol {PROTOCOL}, Python {python}, {torch}")


def _check_gpus() -> Iterator[Finding]:
    """Check what is known without running anything on the GPUs, which ``--device`` does."""
    env = environment()
    if problem := explain_unused_gpus(env):
        yield problem
    with suppress(ConfigError):
        if (problem := check_compiler(env)) and accelerators.count(env):
            yield problem


def _check_configured_ports() -> Iterator[Finding]:
    """Check the ports that the next peer will use. For "any free port", the advice names the default."""
    try:
        config = load_config()
    except ConfigError as error:
        yield Finding("bad", str(error))
        return
    ports = [config.port or DEFAULT_PORT, config.bulk_port or BULK_PORT]
    yield from system_checks.check_inbound_connections(ports)


def _check_permissions() -> Iterator[Finding]:
    """Check that the runtime directory, the key and the known hosts are readable and private to this user."""
    try:
        runtime_dir()
        hosts = locate_peer_files()[1]
        path, known_count = hosts.path, len(hosts.read().machines)
        if (path.parent.parent / KEY_FILE).exists():
            load(path.parent.parent / KEY_FILE)
    except ConfigError as error:
        yield Finding("bad", str(error))
    else:
        yield Finding(
            "ok", f"The key and known hosts in {path.parent} are private. Known machines: {known_count}."
        )


def _explain_missing_peer(directory: Path, failure: last_failure.PeerFailure | None) -> Iterator[Finding]:
    """Report why no peer is running."""
    lock_pid = directories.locking_pid(directory)
    if lock_pid is not None and not is_alive(lock_pid):
        text = f"A peer (pid {lock_pid}) was killed or crashed."
        yield Finding(
            "note", text, f"Check {directory / directories.LOG_NAME}, and {system.advice().crash_reports}."
        )
    if failure is not None:
        fix = "Fix the cause, then run your job again or start a peer with `frogzmq peer`."
        yield Finding("bad", f"No peer is running in {directory}. The last one {failure}", fix)
        return
    fix = "Nothing to do: a job starts a peer automatically. To keep one running, use `frogzmq peer`."
    yield Finding("note", f"No peer is running in {directory}.", fix)


def _check_disks() -> Iterator[Finding]:
    """Check the disks with the runtime directory (socket, log, lock) and with the key and known hosts."""
    directory, hosts = locate_peer_files()
    for disk in {disk.mount: disk for disk in map(space.measure, (directory, hosts.path))}.values():
        free_text = f"{format_bytes(disk.free)} free of {format_bytes(disk.total)}"
        if disk.full:
            usage = "`quota -s` shows the quota." if disk.over_quota else system.advice().disk_usage
            fix = f"Free some space on it. {usage}"
            yield Finding("bad", f"No peer can start: {disk}.", fix)
        elif disk.free < MIN_DISK_BYTES:
            yield Finding(
                "note", f"The disk {disk.mount} has only {free_text}.", "Free some space before it fills up."
            )
        else:
            yield Finding("ok", f"The disk {disk.mount} has {free_text}.")


def _check_running_peer(snapshot: PeerSnapshot) -> Iterator[Finding]:
    """Report the running peer's addresses, port and encryption mode."""
    me = snapshot.me
    listener = snapshot.listener
    yield Finding("ok", f"Peer {me.name} ({me.peer}) is running with pid {snapshot.pid}.")
    if me.endpoints:
        yield Finding("ok", f"Other machines can connect to it at {', '.join(me.endpoints)}.")
    else:
        text = "The peer has no address that other machines can connect to. It can only connect to them."
        yield Finding(
            "note", text, "To accept inbound connections, set `bind` and `advertise` in its settings."
        )
    if listener.port != DEFAULT_PORT:
        yield Finding(
            "note",
            f"The peer listens on port {listener.port} instead of the default port {DEFAULT_PORT}.",
            "If other machines need to connect to it, make sure that its settings fix `port`, and open that "
            "port in your firewalls.",
        )
    if not listener.encrypted:
        text = "Encryption is off. Anyone who can reach the peer's port can read and modify its traffic."
        yield Finding(
            "bad", text, "Remove `encryption` from its settings, unless you alone have access to the network."
        )
    if me.clear:  # whether the peer sends and accepts plaintext chunks
        yield Finding(
            "note",
            "`encryption` is 'control', so tensors are sent in plaintext between machines on the local "
            f"network that have the same setting. This machine receives them on port {listener.bulk_port}.",
            "Remove `encryption` from its settings if others on that network must not read the tensors.",
        )


def _check_internal_errors(snapshot: PeerSnapshot, directory: Path) -> Iterator[Finding]:
    if snapshot.internal_errors:
        errors = plural(snapshot.internal_errors, "internal error")
        text = f"The peer has had {errors}. Each ended only the affected group, job or process."
        search = system.advice().search_log.format(text="internal error", path=directory / "peer.log")
        yield Finding("bad", text, f"Please report this bug with the output of: {search}")


def _check_link(snapshot: PeerSnapshot, link: MachineStatus) -> Iterator[Finding]:
    """Report the connection to one machine."""
    name = link.name or link.endpoint or ""
    names = {str(other.peer): printable(other.name) for other in snapshot.links if other.name}
    if link.has_open_link:
        route = describe_route_with_reason(link.model_dump(), names)
        yield Finding("ok", f"{name} is {link.state} (RTT {format_duration(link.rtt_s)}): {route}")
        if link.bulk and link.bulk.at:
            yield _check_bulk_port(name, link.bulk)
        if skew := describe_skew(link.model_dump()):
            fix = f"Synchronize the clocks of both machines with `{system.advice().synchronize_clock}`."
            yield Finding("note", f"{name}: {skew}.", fix)
    elif link.other_protocol is not None:
        yield Finding("bad", other_protocol_text(link.other_protocol, name))
    elif link.state not in ("self", "known"):  # these two are not connection failures
        tried = "; ".join(f"{endpoint}: {reason}" for endpoint, reason in link.tried.items())
        reason = spell_out_routes(link.reason or tried or "no connection has been attempted yet", names)
        fixes = suggest_fix(tried), _reinstall_advice(link, snapshot)
        yield Finding("bad", f"{name} is {link.state}: {reason}", " ".join(filter(None, fixes)))


def _check_sites(snapshot: PeerSnapshot, directory: Path) -> Iterator[Finding]:
    """Report which machines share an uplink. That matters only with three or more machines."""
    if sum(link.state == "up" for link in snapshot.links) < 2:
        return
    machines = read_state_once(directory).overview()["machines"]
    sites = machines_by_site(machines)
    if sites:
        text = f"Sites (machines that share a fast network and one uplink): {describe_sites(sites)}."
        yield Finding("ok", f"{text} To override this, set `site` on each machine of a site.")
    own_site = snapshot.me.site
    if len(sites.get(own_site, ())) == 1:
        fix = "If other machines share this machine's uplink, give them the same setting."
        yield Finding("note", f'No other connected machine has `site = "{own_site}"`.', fix)
    unknown = [row["name"] for row in machines if row["answers"] and not row["site"]]
    if unknown:
        yield Finding("note", f"The site of {', '.join(unknown)} has not been measured yet.")


def _reinstall_advice(link: MachineStatus, snapshot: PeerSnapshot) -> str:
    """Return advice for an unreachable machine that was probably reinstalled, or an empty string.

    A reinstalled machine has a new key, so its old entry has the same name as a running machine.
    """
    if not link.peer:
        return ""
    name = base_name(link.name, link.peer)
    running: list[MachineStatus | Identity] = [other for other in snapshot.links if other.state == "up"]
    for other in (*running, snapshot.me):
        if base_name(other.name, other.peer) == name:
            command = f"frogzmq forget {quote_operand(link.name)}"
            return f"If it was reinstalled and is now {other.name}, run `{command}`."
    return ""


def _check_bulk_port(name: str, bulk: BulkPort) -> Finding:
    host, _, port = bulk.at.removeprefix("tcp://").rpartition(":")
    problem = f"Sending tensors to {name} uses more CPU than necessary"
    try:
        socket.create_connection((host.strip("[]"), int(port)), MAX_RTT_S).close()
    except OSError as error:
        fix = f"Open that port on {name}, or choose another with `bulk_port` in its settings."
        return Finding("note", f"{problem}: its bulk port {bulk.at} is unreachable ({error}).", fix)
    if bulk.failed:
        fix = f"If this persists, set `bulk_port` on {name} to a port that no other peer at its address uses."
        return Finding("note", f"{problem}: {bulk.why}", fix)
    protection = "in plaintext" if bulk.clear else "encrypted"
    reason = f" ({bulk.why})" if bulk.why else ""
    return Finding("ok", f"Tensors for {name} are sent {protection} to {bulk.at}{reason}.")


def suggest_fix(text: str) -> str:
    """Return advice for the connection errors in ``text``, or an empty string if none is recognized.

    This matches on messages from ``daemon.transport`` and ``core.connections.contact``.
    """
    if "not allowed there" in text:
        return (
            "The other machine does not know this one or has denied it. Run `frogzmq allow KEY` there, with "
            "the key that `frogzmq keygen` prints here. Add --everywhere if it was denied everywhere."
        )
    if "does not have the expected key" in text:
        return (
            "Its key has changed, or another machine now has its address. Pair the machines again with "
            "`frogzmq invite`, or authorize its new key with `frogzmq allow`."
        )
    if "connection refused" in text:
        return "Its peer is not running or listens on another port. Start it there with `frogzmq peer`."
    if "no connection in time" in text or "route" in text.lower() or "unreachable" in text.lower():
        return (
            "A firewall or router is dropping packets, or the address is private (behind NAT). Open or "
            "forward the port on that machine and set `advertise`. Only one of the two machines has to be "
            "reachable."
        )
    return ""


# ------------------------------------------------------------------------ two machines
def check_connection(other: str) -> Iterator[Finding]:
    """Test the connection to the machine named ``other``: versions, routes, large messages and bandwidth."""
    with PeerQuery(locate_peer_files()[0], QUERY_TIMEOUT_S) as peer:
        snapshot = PeerSnapshot.parse(peer.snapshot())
        machine = find_machine(list_machines(peer.directory, snapshot), other)
        if machine.is_local:
            yield from check_local_machine()
            return
        if machine.status.state == "alive":  # it is in the cluster, but this peer has no link to it
            read_state_once(peer.directory)  # requesting the machines' status reports opens one
        link = PeerSnapshot.parse(peer.snapshot()).link_to(machine.peer)
        me = snapshot.me
        if link is None or (machine.host and machine.host.blocked):
            yield _explain_missing_link(machine)
            return
        yield from _check_link(snapshot, link)
        if not link.has_open_link:
            return
        yield _compare_versions(me, link)
        report = peer.examine(link.peer, MTU_PROBE_BYTES)
        # The report's keys are "there" for the direction to the other machine, and "back" for the return.
        yield from _check_routes(me.name, link, report)
        echo_complete = int((report.get("back") or {}).get("bytes") or 0) >= MTU_PROBE_BYTES
        if not (report.get("there") and echo_complete):
            yield _mtu_finding(f"from {link.name}" if report.get("there") else f"to {link.name}")
            return
        yield Finding("ok", f"Large messages ({format_bytes(MTU_PROBE_BYTES)}) arrive in both directions.")
        if (link.rtt_s or 0) < MAX_RTT_S:
            uses_bulk_port = link.bulk is not None and not link.bulk.why
            connections = (
                "the control connections" if uses_bulk_port else "the connections that carry tensors"
            )
            yield _bandwidth_finding(peer.examine(link.peer, limits.FILLER_BYTES), connections)


def _explain_missing_link(machine: NamedMachine) -> Finding:
    host = machine.host
    if host is not None and not host.trusted:
        state = "denied" if host.blocked else "forgotten"
        return Finding("bad", f"{machine} is {state}.", f"To authorize it again, run `{host.allow_command}`.")
    fix = "Run `frogzmq doctor` on that machine to check that its peer is running."
    return Finding("bad", f"{machine} is not connected.", fix)


def _compare_versions(me: Identity, link: MachineStatus) -> Finding:
    here = f"{me.version} (Python {me.python})"
    there = f"{link.version} (Python {link.python})"
    if me.version != link.version:
        fix = "Install the same version of frogzmq on all machines."
        return Finding("note", f"The frogzmq versions differ: {here} here, {there} there.", fix)
    if here == there:
        return Finding("ok", f"Both machines run frogzmq {here}.")
    return Finding("ok", f"This machine runs frogzmq {here}, and the other one runs {there}.")


def _check_routes(name: str, link: MachineStatus, report: dict[str, Any]) -> Iterator[Finding]:
    """Report for each direction whether the sender could connect directly. ``name`` is this machine.

    A route's ``way`` is its type. ``called`` means that it uses a connection that the destination opened.
    """
    directions = [(name, link.name, link.model_dump()), (link.name, name, report.get("there") or {})]
    for source, destination, route in directions:
        if route.get("way") == "direct":
            yield Finding("ok", f"{source} -> {destination}: direct connection to {route.get('endpoint')}")
        elif route.get("way") == "called":
            text = (
                f"{source} -> {destination}: cannot connect directly, so it uses the inbound connection from "
                f"{destination}."
            )
            fix = f"This works. To connect in both directions, open or forward the port of {destination}."
            yield Finding("note", text, fix)


def _mtu_finding(direction: str) -> Finding:
    return Finding(
        "bad",
        f"Small messages arrive, but large messages {direction} do not. Part of the route has a smaller MTU "
        "(a path MTU black hole).",
        "Set `tcp_mss = 1180` in the peer's settings on both machines. Alternatively, lower the MTU of the "
        f"outgoing interface (for example, `{system.advice().lower_mtu}`), or clamp the MSS in the tunnel.",
    )


def _bandwidth_finding(report: dict[str, Any], connections: str) -> Finding:
    bytes_per_s = [(report.get(direction) or {}).get("bytes_per_s") for direction in ("there", "back")]
    rates = [f"{rate * 8 / 1e6:,.0f} Mbit/s" for rate in bytes_per_s if rate]
    if len(rates) < 2:
        return Finding("note", "Could not measure the bandwidth. The uplink is slow, or a job is using it.")
    return Finding(
        "ok", f"Bandwidth is {rates[0]} to that machine and {rates[1]} from it, over {connections}."
    )
