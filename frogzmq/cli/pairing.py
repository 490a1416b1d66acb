"""Commands that manage known hosts: invite, join, allow, deny, forget, peers and keygen.

They edit the known-hosts file. A running peer picks up the changes within a second.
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

from frogzmq.base.files import decode, expand_path, read_limited
from frogzmq.cli.formatting import Columns, Row, describe_route, spell_out_routes, table
from frogzmq.cli.options import read_duration
from frogzmq.errors import ConfigError
from frogzmq.fabric.addresses import DEFAULT_PORT, as_endpoint
from frogzmq.fabric.client.machines import NamedMachine, find_machine, machine_with_key, read_machines
from frogzmq.fabric.client.peer_query import ensure_persistent_peer, read_snapshot
from frogzmq.fabric.client.snapshot import MachineStatus
from frogzmq.fabric.config import environment, locate_runtime_dir, runtime_dir, state_dir
from frogzmq.fabric.core.connections.authorization import Source
from frogzmq.fabric.core.connections.contact import other_protocol_text
from frogzmq.fabric.keys import keys
from frogzmq.fabric.keys.invitations import INVITATION_PREFIX, make_invitation, write_invitation
from frogzmq.fabric.keys.known_hosts import (
    MAX_INVITES,
    Invite,
    KnownHost,
    KnownHosts,
    KnownHostsData,
    valid_endpoints,
)
from frogzmq.fabric.ssh.logins import read_logins, set_tunnel
from frogzmq.fabric.ssh.tunnel import Tunnel
from frogzmq.fabric.wire import limits
from frogzmq.fleet.commands import console, print_note
from frogzmq.fleet.remote.worker.settings import withdraw_revoked

CONNECT_TIMEOUT_S = 25.0  # how long `join` waits for the two peers to connect after pairing
# expired invites are kept this long, so that a late `join` gets a specific error
INVITE_RETENTION_S = 7 * 86400.0
MAX_PATH_CHARS = 4096  # a longer TOKEN argument cannot be a file path
_KEY_CHARS = 40  # length of a key in Z85, ZeroMQ's text encoding for keys; in hex it is 64
_KEY_LIKE = re.compile(r"[0-9a-fA-F]+|\S{40}")


def locate_peer_files() -> tuple[Path, KnownHosts]:
    """Return the runtime directory to use and its known-hosts file."""
    directory = locate_runtime_dir()[0]
    return directory, KnownHosts(state_dir(directory))


def print_public_key() -> None:
    """Print this machine's public key to stdout, creating it if needed, and a hint to stderr."""
    pair = keys.load_or_create(state_dir(locate_peer_files()[0]))
    peer_id = keys.peer_id_of(pair.public)
    print_note(f"This is peer {peer_id}. On the other machine, run: frogzmq allow KEY ADDRESS")
    print(keys.format_key(pair.public))


# --------------------------------------------------------- allow, deny and forget
def allow(target: str, addresses: list[str], name: str, *, everywhere: bool) -> None:
    """Authorize the machine with the name or key ``target``. ``name`` is an optional local alias for it."""
    endpoints = [as_endpoint(address, DEFAULT_PORT) for address in addresses]
    if len(name) > limits.NAME_CHARS or not name.isprintable():
        raise ConfigError(f"--name: Use at most {limits.NAME_CHARS} printable characters.")
    hint = "To allow a new machine, pass its key: the 64 hex digits that `frogzmq keygen` prints there."
    machine, query_error = _resolve_other_machine(target, "allow", hint)
    with locate_peer_files()[1].edit() as contents:
        row = _entry(contents, machine)
        if row.revoked and not everywhere:
            raise ConfigError(
                f"{machine} is denied on all known machines. Undo that with `{row.allow_command}`."
            )
        row.set_revoked(False)
        contents.allow(row.key, name, endpoints)
        row.alias = name or row.alias
    address_text = ", ".join(row.addresses) or "none, so it must connect to this machine"
    known_as = machine.name if machine.name != machine.peer else "peer"
    print(f"Allowed {name or known_as} ({row.peer}). Addresses: {address_text}.")
    if everywhere:
        print("Machines that denied it locally still refuse it, until `frogzmq allow` is run there.")
        _explain_replication(query_error)


def deny(target: str, *, everywhere: bool) -> None:
    """Deny a machine locally, or revoke its key on all known machines if ``everywhere`` is set."""
    machine, query_error = _resolve_other_machine(target, "deny")
    with locate_peer_files()[1].edit() as contents:
        row = _entry(contents, machine)
        if everywhere:
            row.set_revoked(True)
        else:
            row.allowed = False
    if row.revoked:
        print(f"Denied {machine} on all known machines. Undo this with `{row.allow_command}`.")
        _explain_replication(query_error)
    else:
        print(f"Denied {machine} on this machine only. Other machines still accept it.")
        print(f"To revoke its key on all known machines, run `frogzmq deny --everywhere {row.peer}`.")
    print("If it trains in a Team, it continues alone. Stop that job before you allow the machine again.")
    withdraw_revoked(state_dir(locate_peer_files()[0]))


def forget(target: str) -> None:
    """Remove a machine from the known hosts of all machines. It must be disconnected, denied or tunneled."""
    machine, query_error = _resolve_other_machine(target, "forget")
    directory, hosts = locate_peer_files()
    login = read_logins(state_dir(directory)).get(machine.key)
    tunnel = Tunnel(directory, login) if login and login.tunnel else None
    if machine.connected and not tunnel and not (machine.host and machine.host.blocked):
        raise ConfigError(
            f"{machine} is running, so it was not removed. Stop its peer first (`frogzmq peer --stop` "
            f"there), or lock it out with `frogzmq deny --everywhere {machine.peer}`."
        )
    with hosts.edit() as contents:
        row = _entry(contents, machine)
        row.set_forgotten(True)
    consequence = "It stays denied." if row.blocked else "It can join again with a new invite token."
    if login and not row.blocked:
        consequence = f"To undo this, run `frogzmq add {login}`."
    print(f"Removed {machine} from the known hosts of all machines. {consequence}")
    if tunnel:
        set_tunnel(state_dir(directory), machine.key, "")
        if query_error:  # otherwise the peer does that
            tunnel.close()
        print("Its SSH tunnel ends. Its worker keeps running until you stop it there.")
    _explain_replication(query_error)


def _resolve_other_machine(target: str, command: str, hint: str = "") -> tuple[NamedMachine, str]:
    """Resolve a name or key to a machine other than this one.

    Returns the machine, and the error from querying the local peer (empty if the query succeeded).
    ``command`` is the calling subcommand, and ``hint`` is appended to the error for an unknown machine.
    """
    directory = locate_peer_files()[0]
    machines, query_error = read_machines(directory)
    try:
        machine = find_machine(machines, target, hint)
    except ConfigError:
        if len(target) < _KEY_CHARS or command == "forget" or not _KEY_LIKE.fullmatch(target):
            raise
        machine = machine_with_key(machines, keys.read_key(target))
    if machine.is_local or machine.key == keys.load_or_create(state_dir(directory)).public:
        raise ConfigError(f"That is this machine's own key. Run `frogzmq {command}` on another machine.")
    if not machine.key:
        raise ConfigError(
            f"{machine} has not authenticated with a key, so `frogzmq {command}` cannot refer to it by name. "
            "Pass the key that `frogzmq keygen` prints there."
        )
    return machine, query_error


def _entry(contents: KnownHostsData, machine: NamedMachine) -> KnownHost:
    """Return the machine's known-hosts entry, adding it if it is missing."""
    row = contents.entry(machine.key, "by hand")
    if not row.name and machine.name != machine.peer:
        row.name = machine.name
    return row


def _explain_replication(query_error: str) -> None:
    """Print when the other machines will learn of a change. ``query_error`` is set if no peer answered."""
    if query_error:
        print_note(
            "frogzmq: warning: The other machines have not been notified, because no peer is responding on "
            "this machine. Start one with `frogzmq peer`."
        )
    else:
        print("Connected machines apply this within seconds, and offline machines when they reconnect.")


# -------------------------------------------------------------------------- peers
def _is_listed(machine: NamedMachine) -> bool:
    """Whether the machine is a known host, is in the settings, or is connected for any other reason."""
    if machine.is_local:
        return False
    if machine.host is not None and not machine.host.forgotten:
        return True
    has_link = machine.connected and machine.status.endpoint is not None
    is_authorized_member = machine.connected and bool(machine.status.authorized_by)
    return has_link or is_authorized_member or machine.status.authorized_by == Source.CONFIGURATION


def _listing(machine: NamedMachine) -> dict[str, Any]:
    """Return the machine's row in the output of ``frogzmq peers --json``."""
    status = machine.status
    host = machine.host
    if host is None or host.forgotten:
        host = KnownHost.model_construct(key=machine.key, how=status.authorized_by or "not authenticated")
    state = status.state
    if host.blocked:
        state = "revoked" if host.revoked else "denied"
    reason = status.reason if status.other_protocol is None else other_protocol_text(status.other_protocol)
    return {
        "peer": machine.peer,
        "name": machine.name,
        "alias": host.alias,
        "state": state,
        "endpoint": status.endpoint or "",
        "way": status.way,
        "addresses": host.addresses,
        "how": host.how,
        "key": keys.format_key(host.key),
        "reason": "" if host.blocked else reason,
        "other_protocol": status.other_protocol,
    }


def show_peers(*, as_json: bool) -> None:
    """Print the known and the connected machines and their connection states, as a table or as JSON."""
    machines, query_error = read_machines(locate_peer_files()[0])
    rows = [_listing(machine) for machine in machines if _is_listed(machine)]
    if as_json:
        print(json.dumps({"machines": rows, "note": query_error}, indent=2))
        return
    names = {row["peer"]: row["name"] for row in rows}

    def name_cell(row: Row) -> object:
        return row["name"] if row["alias"] in ("", row["name"]) else f"{row['name']} ({row['alias']})"

    def address_cell(row: Row) -> Text:
        address = describe_route(row, names) if row["endpoint"] else ", ".join(row["addresses"]) or "-"
        reason = spell_out_routes(row["reason"], names)
        return Text(address).append(f"\n{reason}" if reason else "", "yellow")

    columns: Columns = {
        "name": name_cell,
        "peer id": lambda row: str(row["peer"]),
        "state": lambda row: str(row["state"]),
        "address": address_cell,
        "how added": lambda row: row["how"] or "-",
    }
    if rows:
        console().print(table(columns, rows, len(rows)))
    else:
        print("No other machine is known. To pair one, create a token with `frogzmq invite`.")
    if query_error:
        print_note(f"({query_error})")


def report_other_protocols() -> bool:
    """Name the machines that are left out because of their protocol version. Return whether there are any."""
    machines = read_machines(locate_runtime_dir()[0])[0]
    messages = [machine.mismatch for machine in machines if machine.mismatch]
    for message in messages:
        print_note(f"frogzmq: A machine is left out. {message}")
    return bool(messages)


# ---------------------------------------------------------------- invite and join
def _expiry(valid_for: str) -> float:
    """Return the Unix time after a duration such as ``2h``."""
    return time.time() + read_duration("--for", valid_for, "0s", "9999d")


def invite_many(valid_for: str, output: Path | None) -> None:
    """Create a reusable invitation, and print it or write it to ``output``."""
    invitation = make_invitation(_expiry(valid_for))
    if invitation.has_expired:
        raise ConfigError(f"With --for {valid_for}, the invitation would expire at once. Use a longer time.")
    if output is None:
        print(invitation.encode())
        variable = "FROGZMQ_INVITATION to it"
    else:
        path = expand_path(output, environment(), "--output").absolute()
        write_invitation(path, invitation)
        variable = f"FROGZMQ_INVITATION_FILE to {path} or a copy of it"
    print_note(
        f"Machines can enroll with this invitation until {invitation.expiry_text}, so keep it private.\n"
        f"On each one, set {variable}, and set FROGZMQ_ENROLL_DIR or FROGZMQ_ENROLL_HOSTS."
    )


def invite(valid_for: str) -> None:
    """Record a single-use invite that expires after ``valid_for`` (such as ``2h``), and print its token."""
    expires_at = _expiry(valid_for)
    me = ensure_persistent_peer(runtime_dir())
    if not me.key:
        raise ConfigError(
            "Cannot create an invite token, because encryption is off on this machine's peer and pairing "
            "requires keys. Remove `encryption` from its settings."
        )
    token = keys.make_token(me.key, me.endpoints or [me.local_endpoint])  # for another local user
    with locate_peer_files()[1].edit() as contents:
        retained = [row for row in contents.invites if row.until > time.time() - INVITE_RETENTION_S]
        contents.invites = [
            *retained[1 - MAX_INVITES :],  # the most recent invites, leaving space for the new one
            Invite(key=token.key_pair().public, until=expires_at),
        ]
    expiry_text = time.strftime("%Y-%m-%d %H:%M", time.localtime(expires_at))
    print_note(
        f"The token below can be used once, until {expiry_text}. On the other machine, run: "
        "frogzmq join TOKEN\n"
        f"That machine will connect to {', '.join(token.endpoints)}. Anyone with the token can join, so "
        "share it privately."
    )
    print(keys.write_token(token))


def join(text: str) -> None:
    """Redeem an invite token, authorize the inviting machine, and wait for the two peers to connect."""
    from frogzmq.fabric.daemon.discovery.join import join as redeem_token

    text = _read_token_argument(text)
    if INVITATION_PREFIX in text:
        raise ConfigError(
            "This is a reusable invitation, which does not pair machines. To pair them, create a token with "
            "`frogzmq invite`. To enroll them instead, see `frogzmq invite --help`."
        )
    token = keys.read_token(text)
    directory = runtime_dir()
    me = ensure_persistent_peer(directory)
    if token.key == me.key:
        raise ConfigError("This token was created on this machine. Run `frogzmq join` on the other machine.")
    inviter = locate_peer_files()[1].read().find(token.key)
    if inviter is not None and inviter.revoked:
        raise ConfigError(
            f"This token is from {inviter.name or 'a machine'} ({inviter.peer}), whose key is revoked on all "
            f"known machines. To trust it again, run `{inviter.allow_command}` and then join again."
        )
    other = redeem_token(token, me)
    addresses = valid_endpoints([*token.endpoints, *other.endpoints])
    with locate_peer_files()[1].edit() as contents:
        contents.allow(token.key, other.name, addresses, "joined with its token")
    print(f"Joined {other.name} ({other.peer}).")
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    link = MachineStatus()
    while time.monotonic() < deadline and link.state != "up":
        time.sleep(0.2)
        link = read_snapshot(directory).link_to(other.peer) or link
    if link.state == "up":
        print(f"Connected to {link.name}. Run `frogzmq peers` to list all machines in the cluster.")
    else:
        reason = link.reason or link.tried or ""
        print_note(f"frogzmq: Not connected to {other.name} yet (state: {link.state}). {reason}")


def _read_token_argument(text: str) -> str:
    """Return the token that a TOKEN argument refers to.

    The argument is ``-`` for standard input, the path of a file that contains the token, or the token itself.
    """
    if len(text) >= MAX_PATH_CHARS or keys.TOKEN_PREFIX in text:
        return text
    file = expand_path(text, environment())
    try:
        if text == "-":
            return decode(sys.stdin.buffer.read(4096))
        return decode(read_limited(file, "token")) if os.path.isfile(file) else text
    except (OSError, ValueError) as error:
        raise ConfigError(f"Cannot read a token from {text}: {error}") from None
