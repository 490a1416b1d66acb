"""Whom this machine knows: ``frogzmq invite``, ``join``, ``allow``, ``deny``, ``peers``, ``keygen``.

They change the file of known hosts, and a running peer follows within a second.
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
from frogzmq.cli.query import PeerQuery
from frogzmq.cli.view import Columns, Row, path, table
from frogzmq.client.lifecycle import connect
from frogzmq.commands import console
from frogzmq.config import environment, locate_runtime_dir, runtime_dir, state_dir
from frogzmq.errors import ConfigError, FrogError
from frogzmq.files import decode, follow
from frogzmq.keys import keys
from frogzmq.keys.known_hosts import MAX_INVITES, Contents, Invite, KnownHosts, clean

LINK_S = 25.0  # how long `join` waits for the link that the two peers make after it
KEPT_S = 7 * 86400.0  # invitations that are over are remembered this long, so that who comes late is told why
MAX_PATH = 4096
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


# ----------------------------------------------------------------- allow and deny
def allow(runtime: Path | None, who: str, addresses: list[str], name: str) -> None:
    endpoints = [as_endpoint(address, DEFAULT_PORT) for address in addresses]
    directory, hosts = places(runtime)
    own = keys.load_or_create(state_dir(directory)).public
    with hosts.edit() as contents:
        key = keys.read_key(who) if _looks_like_key(who) else _denied(contents, who)
        if key == own:
            raise ConfigError("that is this machine's own key: allow it on the other machines")
        contents.allow(key, name, endpoints, "by hand")
        row = contents.named(key)
        where = ", ".join(row.addresses) or "no address: it has to dial this machine"
        print(f"allowed {row.name or 'peer'} ({row.peer}): {where}")


def _denied(contents: Contents, who: str) -> str:
    """The key of a machine in the list; others are allowed by their keys, for want of anything to trust."""
    try:
        return contents.named(who).key
    except ConfigError as error:
        raise ConfigError(
            f"{error}; one that is new here is allowed by its key, the 64 hex digits that `frogzmq keygen` "
            "prints there"
        ) from None


def _looks_like_key(text: str) -> bool:
    return keys.is_key(text) or len(text) >= 40


def deny(runtime: Path | None, who: str) -> None:
    with places(runtime)[1].edit() as contents:
        if _looks_like_key(who):
            who = keys.read_key(who)
            if contents.find(who) is None:
                contents.allow(who, how="by hand")
        row = contents.named(who)
        row.allowed = False
        print(f"denied {row.name or 'peer'} ({row.peer})")


# -------------------------------------------------------------------------- peers
def show(runtime: Path | None, *, as_json: bool) -> None:
    directory, hosts = places(runtime)
    live, note = {}, ""
    try:
        live = _rows(directory)
    except FrogError as error:
        note = str(error)
    rows: list[dict[str, Any]] = []
    for host in hosts.read().machines:
        now = live.get(host.peer, {})
        state = str(now.get("state", "unknown")) if host.allowed else "denied"
        rows.append({
            "peer": host.peer, "name": now.get("name") or host.name, "state": state,
            "endpoint": now.get("endpoint") or "", "way": now.get("way") or "",
            "addresses": host.addresses, "how": host.how,
            "key": keys.show_key(host.key), "reason": now.get("reason") or "",
        })  # fmt: skip
    if as_json:
        print(json.dumps({"machines": rows, "note": note}, indent=2))
        return
    names = {row["peer"]: row["name"] for row in rows}

    def where(row: Row) -> Text:
        found = path(row, names) if row["endpoint"] else ", ".join(row["addresses"]) or "-"
        return Text(found).append(f"\n{row['reason']}" if row["reason"] else "", "yellow")

    columns: Columns = {
        "name": lambda row: row["name"] or "?",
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
    other = ask(token, me)
    addresses = clean([*token.endpoints, *other.endpoints])
    with places(runtime)[1].edit() as contents:
        contents.allow(token.key, other.name[:64], addresses, "joined with its token")
    print(f"joined {other.name} ({other.peer})")
    until, row = time.monotonic() + LINK_S, dict[str, Any]()
    while time.monotonic() < until and row.get("state") != "up":
        time.sleep(0.2)
        row = _rows(directory).get(other.peer, row)
    if row.get("state") == "up":
        print(f"there is a link to {other.name}; `frogzmq peers` lists all machines that it introduces")
    else:
        state, why = row.get("state", "unknown"), row.get("reason") or row.get("tried") or ""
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
