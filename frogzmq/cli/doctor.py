"""``frogzmq doctor``: what is wrong on this machine, or on the way to another one, and how to mend it."""

from __future__ import annotations

import platform
import resource
import shutil
import socket
import time
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Any, Literal, NamedTuple

import frogzmq
from frogzmq.addresses import DEFAULT_PORT
from frogzmq.cli.hosts import places
from frogzmq.cli.machines import NamedMachine, find_machine, list_machines
from frogzmq.cli.monitor.feed import look_once
from frogzmq.cli.query import PeerQuery
from frogzmq.cli.view import BUGS, peer_names, seconds, size, skew, way_to
from frogzmq.config import environment, runtime_dir, state_dir, unknown_variables
from frogzmq.core.names import base_name
from frogzmq.errors import ConfigError, FrogError
from frogzmq.files import disk_of
from frogzmq.keys.keys import KEY_FILE, load, peer_id_of
from frogzmq.memory.arena import clear_all
from frogzmq.runtime import directories, last_failure, process
from frogzmq.runtime.control import NoPeerRunning
from frogzmq.wire import limits
from frogzmq.wire.messages import PROTOCOL

FEW_FILES = 4096
SMALL_SHM = 1 << 30
LITTLE_ROOM = 16 << 20
FIRST_BYTES = 256 << 10  # enough to be cut into full packets; a thin uplink takes seconds for it
QUICK_S = 0.5
PATIENCE_S = 15.0
RECENT_FAILURE_S = 86400.0  # an older failure is not reported once a peer is running again


class Finding(NamedTuple):
    state: Literal["ok", "note", "bad"]
    what: str
    fix: str = ""


def doctor(runtime: Path | None, other: str) -> bool:
    """Print findings as they are made; whether anything is bad."""
    bad = False
    for finding in between(runtime, other) if other else here(runtime):
        bad |= finding.state == "bad"
        print({"ok": "ok   ", "note": "note ", "bad": "BAD  "}[finding.state] + finding.what, flush=True)
        if finding.fix:
            print(f"     -> {finding.fix}")
    return bad


# ---------------------------------------------------------------------- this machine
def here(runtime: Path | None) -> Iterator[Finding]:
    yield _software()
    for text in unknown_variables():
        yield Finding("note", text)
    yield from _system()
    yield from _private(runtime)
    yield from _disks(runtime)
    directory = places(runtime)[0]
    yield from _two_keys(directory)
    failure = last_failure.read(state_dir(directory))
    try:
        with PeerQuery(directory) as peer:
            snapshot = peer.snapshot()
    except NoPeerRunning:
        yield from _not_running(directory, failure)
        return
    except FrogError as error:
        yield Finding("bad", str(error))
        return
    if failure is not None and time.time() - failure.at < RECENT_FAILURE_S:
        yield Finding("note", f"An earlier peer {failure}")
    yield from _running(snapshot)
    yield from _bugs(snapshot, directory)
    yield from _others(snapshot)


def _software() -> Finding:
    try:
        torch = f"torch {metadata.version('torch')}"
    except metadata.PackageNotFoundError:
        torch = "no torch: this machine can run a peer, not ranks"
    python = platform.python_version()
    return Finding("ok", f"frogzmq {frogzmq.__version__}, protocol {PROTOCOL}, Python {python}, {torch}")


def _system() -> Iterator[Finding]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < FEW_FILES:
        text = f"{soft} open files are allowed: enough for about {max(soft // 12, 1)} other machines"
        more = min(hard, 65536) if hard > 0 else 65536
        yield Finding("note", text, f"ulimit -n {more}, or LimitNOFILE= in the systemd unit")
    else:
        yield Finding("ok", f"{soft if soft >= 0 else 'any number of'} open files are allowed")
    clear_all(Path("/dev/shm"))
    try:
        total, _, free = shutil.disk_usage("/dev/shm")
    except OSError:
        text = "there is no /dev/shm: tensors go through a file, which is slower"
        yield Finding("note", text, "mount a tmpfs there")
        return
    text = f"/dev/shm has {size(free)} free of {size(total)}"
    if free < SMALL_SHM:
        fix = "docker run --shm-size=8g (or --ipc=host); elsewhere: mount -o remount,size=8G /dev/shm"
        yield Finding("note", f"{text}: larger tensors go through a file, which is slower", fix)
    else:
        yield Finding("ok", text)


def _private(runtime: Path | None) -> Iterator[Finding]:
    try:
        runtime_dir(explicit=runtime)
        path = places(runtime)[1].path
        known = len(places(runtime)[1].read().machines)
        if (path.parent.parent / KEY_FILE).exists():
            load(path.parent.parent / KEY_FILE)
    except ConfigError as error:
        yield Finding("bad", str(error))
    else:
        yield Finding("ok", f"key and list in {path.parent} are private; known machines: {known}")


def _two_keys(directory: Path) -> Iterator[Finding]:
    """Report both keys if the default identity has two."""
    env = environment()
    states = [state for state in directories.default_state_dirs(env) if (state / KEY_FILE).exists()]
    if len(states) < 2 or not directories.is_default(directory, env):
        return
    in_use = state_dir(directory)
    others = [state for state in states if state != in_use]
    described = "; ".join(_describe_key(state, in_use=state == in_use) for state in states)
    if any(map(directories.is_paired, others)):
        fix = (
            "Machines that know only the unused key must be paired again (`frogzmq invite`). To use that key "
            f"instead, stop the peer and move {in_use} away."
        )
    else:
        fix = f"Nothing to do. The unused key is not paired with any machine, so you can delete {others[0]}."
    yield Finding("note", f"This machine has two keys: {described}.", fix)


def _describe_key(state: Path, *, in_use: bool) -> str:
    try:
        peer: str = peer_id_of(load(state / KEY_FILE).public)
    except ConfigError:
        peer = "an unreadable key"
    paired = "paired" if directories.is_paired(state) else "not paired"
    return f"{peer} in {state} ({paired}, {'in use' if in_use else 'unused'})"


def _not_running(directory: Path, failure: last_failure.PeerFailure | None) -> Iterator[Finding]:
    """Why no peer is running."""
    killed = directories.locking_pid(directory)
    if killed is not None and not process.is_alive(killed):
        text = f"A peer (pid {killed}) was killed or crashed."
        yield Finding(
            "note", text, f"Check {directory / directories.LOG_NAME}, and `dmesg` for the OOM killer."
        )
    if failure is not None:
        fix = "Fix the cause, then run your job again or start a peer with `frogzmq peer`."
        yield Finding("bad", f"no peer runs for {directory}; the last one {failure}", fix)
        return
    fix = "nothing to do: a job starts one; `frogzmq peer` starts one that stays"
    yield Finding("note", f"no peer runs for {directory}", fix)


def _disks(runtime: Path | None) -> Iterator[Finding]:
    """Where a peer writes: its socket, log and lock; its keys and list."""
    directory, hosts = places(runtime)
    for disk in {disk.mount: disk for disk in map(disk_of, (directory, hosts.path))}.values():
        room = f"{size(disk.free)} free of {size(disk.total)}"
        if disk.full:
            yield Finding("bad", f"{disk}: no peer can start", "make room there: df -h; df -i")
        elif disk.free < LITTLE_ROOM:
            yield Finding(
                "note", f"the disk {disk.mount} has only {room}", "make room there before it is full"
            )
        else:
            yield Finding("ok", f"the disk {disk.mount} has {room}")


def _running(snapshot: dict[str, Any]) -> Iterator[Finding]:
    me = snapshot["me"]
    fabric = snapshot["fabric"]
    yield Finding("ok", f"peer {me['name']} ({me['peer']}) runs, pid {snapshot['process']['pid']}")
    if me["endpoints"]:
        yield Finding("ok", f"others may dial it at {', '.join(me['endpoints'])}")
    else:
        text = "it has no address that others could dial: it has to call them"
        yield Finding("note", text, "set `bind` and `advertise` in its configuration if it should have one")
    if fabric["port"] != DEFAULT_PORT:
        yield Finding(
            "note",
            f"it listens on port {fabric['port']}, not on the usual {DEFAULT_PORT}",
            "if others are to dial it, set `port` in its configuration, and open that port in firewalls",
        )
    if not fabric["encrypted"]:
        text = "secrecy is off: whoever reaches its port can read and change what it sends"
        yield Finding(
            "bad", text, "remove `secrecy` from its configuration unless the network is yours alone"
        )
    if me["clear"]:
        yield Finding(
            "note",
            "secrecy is 'control': between machines of the local network that all say so, tensors "
            f"travel in the clear; here they come in by port {fabric['bulk_port']}",
            "remove `secrecy` from its configuration if somebody there must not read them",
        )


def _bugs(snapshot: dict[str, Any], directory: Path) -> Iterator[Finding]:
    count = snapshot.get("counters", {}).get(BUGS)
    if count:
        text = f"the peer has met {count} bugs of its own; each has ended what it was about"
        log = directory / "peer.log"
        yield Finding("bad", text, f"report them with what the peer logged: grep -A30 'internal error' {log}")


def _others(snapshot: dict[str, Any], rows: list[dict[str, Any]] | None = None) -> Iterator[Finding]:
    for row in rows or snapshot["peers"]:
        name = row.get("name") or row.get("endpoint")
        if row["state"] in ("up", "slow"):
            how = way_to(row, peer_names(snapshot))
            yield Finding("ok", f"{name} is {row['state']}, {seconds(row.get('rtt_s'))} away: {how}")
            if row.get("bulk"):
                yield from _bulk(str(name), **row["bulk"])
            if skew(row):
                fix = "set the clock there or here: timedatectl set-ntp true"
                yield Finding("note", f"{name}: {skew(row)}", fix)
        elif row["state"] not in ("self", "known"):
            tried = "; ".join(f"{where}: {why}" for where, why in (row.get("tried") or {}).items())
            why = row.get("reason") or tried or "not tried yet"
            fixes = mend(tried), _reinstalled(row, snapshot)
            yield Finding("bad", f"{name} is {row['state']}: {why}", "; ".join(filter(None, fixes)))


def _reinstalled(row: dict[str, Any], snapshot: dict[str, Any]) -> str:
    """Advice for an unreachable machine that shares its name with a running one."""
    if not row.get("peer"):
        return ""
    name = base_name(row["name"], row["peer"])
    running = [other for other in snapshot["peers"] if other["state"] == "up"]
    for other in (*running, snapshot["me"]):
        if base_name(other["name"], other["peer"]) == name:
            return f"if it was reinstalled and is now {other['name']}: frogzmq forget {row['name']}"
    return ""


def _bulk(name: str, at: str, clear: bool, why: str, failed: bool) -> Iterator[Finding]:
    """How tensors travel to a machine of the same local network."""
    if not at:
        return
    host, _, port = at.removeprefix("tcp://").rpartition(":")
    slow = f"tensors to {name} take more CPU than they must"
    try:
        socket.create_connection((host.strip("[]"), int(port)), QUICK_S).close()
    except OSError as error:
        fix = f"open that port on {name}; `bulk_port` in its configuration gives it another number"
        yield Finding("note", f"{slow}: {at} is not reached ({error})", fix)
        return
    if failed:
        fix = f"if that lasts, give {name} a port that no other peer at its address has: `bulk_port`"
        yield Finding("note", f"{slow}: {why}", fix)
        return
    how = "in the clear" if clear else "sealed"
    yield Finding("ok", f"tensors to {name} travel {how}, to {at}" + (f" ({why})" if why else ""))


def mend(text: str) -> str:
    """What to do about the reasons why a machine was not reached; pure."""
    if "not allowed there" in text:
        return (
            "this machine is unknown or denied there; on the other machine: frogzmq allow KEY, with the key "
            "that `frogzmq keygen` prints here (add --everywhere if it was denied everywhere)"
        )
    if "has not got the key" in text:
        return "its key has changed, or another machine has its address now: join anew, or allow its new key"
    if "connection refused" in text:
        return "no peer runs there (`frogzmq peer`), or it listens on another port"
    if "no connection in time" in text or "route" in text.lower() or "unreachable" in text.lower():
        return (
            "a firewall or router drops packets on the way, or the address is an inner one: open or forward "
            "the port there and set `advertise`; one direction is enough"
        )
    return ""


# ------------------------------------------------------------------------ two machines
def between(runtime: Path | None, other: str) -> Iterator[Finding]:
    with PeerQuery(places(runtime)[0], PATIENCE_S) as peer:
        snapshot = peer.snapshot()
        machine = find_machine(list_machines(places(runtime)[1].read().machines, snapshot), other)
        if machine.is_local:
            yield from here(runtime)
            return
        row = _link_to(peer, machine)
        me = snapshot["me"]
        if row is None or (machine.host and machine.host.barred):
            yield _no_link(machine)
            return
        yield from _others(snapshot, [row])
        if row["state"] not in ("up", "slow"):
            return
        yield _releases(me, row)
        report = peer.examine(row["peer"], FIRST_BYTES)
        yield from _paths(me["name"], row, report)
        arrived = int((report.get("back") or {}).get("bytes") or 0) >= FIRST_BYTES
        if not (report.get("there") and arrived):
            yield _swallowed(f"from {row['name']}" if report.get("there") else f"to {row['name']}")
            return
        yield Finding("ok", f"large messages arrive both ways ({size(FIRST_BYTES)})")
        if (row.get("rtt_s") or 0) < QUICK_S:
            bulk = row.get("bulk", {"why": "there is none"})
            where = "the connections that chunks take" if bulk["why"] else "connections for messages"
            yield _rates(peer.examine(row["peer"], limits.FILLER_BYTES), where)


def _link_to(peer: PeerQuery, machine: NamedMachine) -> dict[str, Any] | None:
    if machine.status.get("state") == "alive":  # a member without an open link: watching it opens one
        look_once(peer.directory)
    return next((row for row in peer.snapshot()["peers"] if row["peer"] == machine.peer), None)


def _no_link(machine: NamedMachine) -> Finding:
    host = machine.host
    if host is not None and not host.trusted:
        state = "denied" if host.barred else "forgotten"
        return Finding("bad", f"{machine} is {state}", f"to accept it again: {host.allow_command}")
    return Finding("bad", f"{machine} is not connected", "check that its peer runs: `frogzmq doctor` there")


def _releases(me: dict[str, Any], row: dict[str, Any]) -> Finding:
    ours, theirs = (f"{one['version']} (Python {one['python']})" for one in (me, row))
    if me["version"] != row["version"]:
        fix = "install one release everywhere"
        return Finding("note", f"releases differ: {ours} here, {theirs} there", fix)
    both = f"both run frogzmq {ours}" if ours == theirs else f"frogzmq {ours} here, {theirs} there"
    return Finding("ok", both)


def _paths(name: str, row: dict[str, Any], report: dict[str, Any]) -> Iterator[Finding]:
    for start, end, said in ((name, row["name"], row), (row["name"], name, report.get("there") or {})):
        if said.get("way") == "direct":
            yield Finding("ok", f"{start} -> {end}: port open at {said.get('endpoint')}")
        elif said.get("way") == "called":
            text = f"{start} -> {end}: cannot dial; it uses the connection that {end} has opened"
            yield Finding("note", text, f"works as it is; to have both ways, open or forward {end}'s port")


def _swallowed(way: str) -> Finding:
    return Finding(
        "bad",
        f"small messages arrive, large ones {way} do not: a part of the way has a smaller MTU",
        "write `segment = 1180` into the peer's settings on both machines; or lower the MTU of the interface "
        "that leads there, such as: ip link set dev eth0 mtu 1280; or clamp the MSS in the tunnel",
    )


def _rates(report: dict[str, Any], where: str) -> Finding:
    found = [(report.get(way) or {}).get("bytes_per_s") for way in ("there", "back")]
    rates = [f"{rate * 8 / 1e6:,.0f} Mbit/s" for rate in found if rate]
    if len(rates) < 2:
        return Finding("note", "the rates could not be measured: the uplink is thin, or busy with a job")
    return Finding("ok", f"{rates[0]} there, {rates[1]} back, on {where}")
