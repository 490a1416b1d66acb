"""Commands that manage known hosts: invite, join, allow, deny, forget, peers and keygen.

They change the known-hosts file, and a running peer follows within a second.
"""

from __future__ import annotations

import json
import os
import re
import sys
import time
from pathlib import Path
from typing import Any

from rich.text import Text

from frogzmq.addresses import DEFAULT_PORT, as_endpoint
from frogzmq.cli.machines import NamedMachine, find_machine, machine_with_key, read_machines
from frogzmq.cli.query import PeerQuery
from frogzmq.cli.view import Columns, Row, path, table
from frogzmq.client.lifecycle import connect
from frogzmq.commands import console
from frogzmq.config import environment, locate_runtime_dir, runtime_dir, state_dir
from frogzmq.errors import ConfigError
from frogzmq.files import decode, follow
from frogzmq.keys import keys
from frogzmq.keys.known_hosts import MAX_INVITES, Contents, Invite, KnownHost, KnownHosts, clean
from frogzmq.wire import limits

LINK_S = 25.0  # how long `join` waits for the link that the two peers make after it
KEPT_S = 7 * 86400.0  # invitations that are over are remembered this long, so that who comes late is told why
MAX_PATH = 4096
_KEY_CHARS = 40  # of a key in Z85; in hex it has 64
_KEY_LIKE = re.compile(r"[0-9a-fA-F]+|\S{40}")
_TIME = re.compile(r"\s*(\d{1,4})\s*(m|min|h|d)\s*", re.IGNORECASE)
_SECONDS = {"m": 60, "min": 60, "h": 3600, "d": 86400}


def places(runtime: Path | None) -> tuple[Path, KnownHosts]:
    directory = locate_runtime_dir(explicit=runtime)[0]
    return directory, KnownHosts(state_dir(directory))


def own_key(runtime: Path | None) -> None:
    pair = keys.load_or_create(state_dir(places(runtime)[0]))
    me = keys.peer_id_of(pair.public)
    print(f"peer {me}; on the other machine: frogzmq allow KEY ADDRESS", file=sys.stderr)
    print(keys.show_key(pair.public))


# --------------------------------------------------------- allow, deny and forget
def allow(runtime: Path | None, who: str, addresses: list[str], name: str, *, everywhere: bool) -> None:
    endpoints = [as_endpoint(address, DEFAULT_PORT) for address in addresses]
    if len(name) > limits.NAME_CHARS:
        raise ConfigError(f"--name is too long. Use at most {limits.NAME_CHARS} characters.")
    hint = "To allow a new machine, give its key: the 64 hex digits that `frogzmq keygen` prints there."
    machine, note = _choose(runtime, who, "allow", hint)
    with places(runtime)[1].edit() as contents:
        row = _entry(contents, machine)
        if row.revoked and not everywhere:
            raise ConfigError(
                f"{machine} is denied on all known machines. Undo that with `{row.allow_command}`."
            )
        row.set_revoked(False)
        contents.allow(row.key, name, endpoints)
        row.alias = name or row.alias
    where = ", ".join(row.addresses) or "no address: it has to dial this machine"
    known_as = machine.name if machine.name != machine.peer else "peer"
    print(f"allowed {name or known_as} ({row.peer}): {where}")
    if everywhere:
        print("Machines that denied it locally still refuse it, until `frogzmq allow` is run there.")
        _explain_replication(note)


def deny(runtime: Path | None, who: str, *, everywhere: bool) -> None:
    machine, note = _choose(runtime, who, "deny")
    with places(runtime)[1].edit() as contents:
        row = _entry(contents, machine)
        if everywhere:
            row.set_revoked(True)
        else:
            row.allowed = False
    if row.revoked:
        print(f"denied {machine} on all known machines. Undo this with `{row.allow_command}`.")
        _explain_replication(note)
    else:
        print(f"denied {machine} on this machine only. Other machines still accept it.")
        print(f"To revoke its key on all known machines, run `frogzmq deny --everywhere {row.peer}`.")
    print("If it trains in a Team, it continues alone. Stop that job before you allow the machine again.")


def forget(runtime: Path | None, who: str) -> None:
    machine, note = _choose(runtime, who, "forget")
    if machine.connected and not (machine.host and machine.host.barred):
        raise ConfigError(
            f"{machine} is running, so it was not removed. Stop its peer first (`frogzmq peer --stop` "
            f"there), or lock it out with `frogzmq deny --everywhere {machine.peer}`."
        )
    with places(runtime)[1].edit() as contents:
        row = _entry(contents, machine)
        row.set_forgotten(True)
    after = "It stays denied." if row.barred else "It can join again with a new invitation."
    print(f"removed {machine} from the lists of all known machines. {after}")
    _explain_replication(note)


def _choose(runtime: Path | None, who: str, command: str, hint: str = "") -> tuple[NamedMachine, str]:
    """Resolve a name or key to another machine. Also return why the peer could not be asked, if so."""
    directory = places(runtime)[0]
    machines, note = read_machines(directory)
    try:
        machine = find_machine(machines, who, hint)
    except ConfigError:
        if len(who) < _KEY_CHARS or command == "forget" or not _KEY_LIKE.fullmatch(who):
            raise
        machine = machine_with_key(machines, keys.read_key(who))
    if machine.is_local or machine.key == keys.load_or_create(state_dir(directory)).public:
        raise ConfigError(f"That is this machine's own key. Run `frogzmq {command}` on another machine.")
    if not machine.key:
        raise ConfigError(
            f"{machine} has not authenticated with a key, so `frogzmq {command}` cannot refer to it by name. "
            "Give the key that `frogzmq keygen` prints there."
        )
    return machine, note


def _entry(contents: Contents, machine: NamedMachine) -> KnownHost:
    row = contents.entry(machine.key, "by hand")
    if not row.name and machine.name != machine.peer:
        row.name = machine.name
    return row


def _explain_replication(note: str) -> None:
    if note:
        print(
            "frogzmq: warning: The other machines have not been notified, because no peer answers on this "
            "machine. Start one with `frogzmq peer`.",
            file=sys.stderr,
        )
    else:
        print("Connected machines apply this within seconds, and offline machines when they reconnect.")


# -------------------------------------------------------------------------- peers
def _listing(machine: NamedMachine, host: KnownHost) -> dict[str, Any]:
    status = machine.status
    state = str(status.get("state", "unknown")) if "endpoint" in status else "unknown"
    if host.barred:
        state = "revoked" if host.revoked else "denied"
    return {
        "peer": host.peer,
        "name": machine.name,
        "alias": host.alias,
        "state": state,
        "endpoint": status.get("endpoint") or "",
        "way": status.get("way") or "",
        "addresses": host.addresses,
        "how": host.how,
        "key": keys.show_key(host.key),
        "reason": "" if host.barred else status.get("reason") or "",
    }


def show(runtime: Path | None, *, as_json: bool) -> None:
    machines, note = read_machines(places(runtime)[0])
    rows = [_listing(each, each.host) for each in machines if each.host and not each.host.forgotten]
    if as_json:
        print(json.dumps({"machines": rows, "note": note}, indent=2))
        return
    names = {row["peer"]: row["name"] for row in rows}

    def where(row: Row) -> Text:
        found = path(row, names) if row["endpoint"] else ", ".join(row["addresses"]) or "-"
        return Text(found).append(f"\n{row['reason']}" if row["reason"] else "", "yellow")

    columns: Columns = {
        "name": lambda row: row["name"] + (f" ({row['alias']})" * (row["alias"] not in ("", row["name"]))),
        "peer": lambda row: str(row["peer"]),
        "state": lambda row: str(row["state"]),
        "address": where,
        "known": lambda row: row["how"] or "-",
    }
    if rows:
        console().print(table(columns, rows, len(rows)))
    else:
        print("no machine is known here; `frogzmq invite` makes a token with which one can join")
    if note:
        print(f"({note})", file=sys.stderr)


def _rows(directory: Path) -> dict[str, dict[str, Any]]:
    with PeerQuery(directory) as peer:
        return {row["peer"]: row for row in peer.snapshot()["peers"] if row.get("peer")}


# ---------------------------------------------------------------- invite and join
def running(runtime: Path | None) -> Path:
    """The folder of this machine's peer, which is started to stay where there is none."""
    directory = runtime_dir(explicit=runtime)
    connect(directory, lasting=True).close()
    with PeerQuery(directory) as peer:
        if peer.welcome.ephemeral:
            raise ConfigError(
                f"the peer that runs here (pid {peer.welcome.pid}) ends with its job: wait for that, "
                "or start one that stays with `frogzmq peer`"
            )
    return directory


def invite(runtime: Path | None, lasts: str) -> None:
    match = _TIME.fullmatch(lasts)
    if match is None:
        raise ConfigError(f"--for {lasts!r}: a time such as '30m', '2h' or '7d'")
    until = time.time() + int(match[1]) * _SECONDS[match[2].lower()]
    with PeerQuery(running(runtime)) as peer:
        me = peer.welcome.who
    if not me.key:
        raise ConfigError(
            "this machine's peer has secrecy switched off, so there is nothing to trust each other by"
        )
    token = keys.make_token(me.key, me.endpoints)
    with places(runtime)[1].edit() as contents:
        fresh = [row for row in contents.invites if row.until > time.time() - KEPT_S]
        contents.invites = [*fresh[1 - MAX_INVITES :], Invite(key=token.pair().public, until=until)]
    where = ", ".join(token.endpoints) or "an address that `frogzmq join` finds on the LAN"
    end = time.strftime("%a %H:%M", time.localtime(until))
    print(
        f"on the other machine, once, until {end}: frogzmq join TOKEN\n"
        f"it will call {where}; whoever has the token can join, so hand it on in private",
        file=sys.stderr,
    )
    print(keys.write_token(token))


def join(runtime: Path | None, text: str) -> None:
    from frogzmq.daemon.discovery.join import join as ask

    token = keys.read_token(_pasted(text))
    directory = running(runtime)
    with PeerQuery(directory) as peer:
        me = peer.welcome.who
    if token.key == me.key:
        raise ConfigError("this token is this machine's own: use it on another one")
    inviter = places(runtime)[1].read().find(token.key)
    if inviter is not None and inviter.revoked:
        raise ConfigError(
            f"This token is from {inviter.name or 'a machine'} ({inviter.peer}), whose key is revoked on all "
            f"known machines. To trust it again, run `{inviter.allow_command}` and then join again."
        )
    other = ask(token, me)
    addresses = clean([*token.endpoints, *other.endpoints])
    with places(runtime)[1].edit() as contents:
        contents.allow(token.key, other.name, addresses, "joined with its token")
    print(f"joined {other.name} ({other.peer})")
    until = time.monotonic() + LINK_S
    row = dict[str, Any]()
    while time.monotonic() < until and row.get("state") != "up":
        time.sleep(0.2)
        row = _rows(directory).get(other.peer, row)
    if row.get("state") == "up":
        print(f"there is a link to {row['name']}; `frogzmq peers` lists all machines that it introduces")
    else:
        state = row.get("state", "unknown")
        why = row.get("reason") or row.get("tried") or ""
        print(f"frogzmq: there is no link to {other.name} yet ({state}): {why}", file=sys.stderr)


def _pasted(text: str) -> str:
    """The token that is meant by the argument: itself, what comes by standard input, or what a file has."""
    file = follow(text, environment()) if len(text) < MAX_PATH and keys.PREFIX not in text else Path()
    try:
        if text == "-":
            return decode(sys.stdin.buffer.read(4096))
        if not os.path.isfile(file):
            return text
        with file.open("rb") as stream:
            return decode(stream.read(4096))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{text}: cannot read a token there: {error}") from None
