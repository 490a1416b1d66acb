"""``frogzmq events``: the event log of this machine, or of all that answer."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from frogzmq.cli.machines import NamedMachine, find_machine, list_machines
from frogzmq.cli.monitor.feed import FabricFeed
from frogzmq.cli.monitor.text import event_line
from frogzmq.cli.query import PeerQuery
from frogzmq.commands import console
from frogzmq.config import state_dir
from frogzmq.daemon.watch.event_log import NEWER, OLDER, read_log
from frogzmq.errors import ConfigError
from frogzmq.files import reason
from frogzmq.keys.known_hosts import KnownHosts
from frogzmq.wire.reports import LogEntry, printable

FOLLOW_S = 0.3


def show_events(directory: Path, *, follow: bool, everywhere: bool, machine: str, as_json: bool) -> None:
    out = console()
    shown = set[LogEntry]()
    looks = (
        _of_fabric(directory, machine) if everywhere or machine else _of_file(state_dir(directory), follow)
    )
    for entries in looks:
        for entry in sorted(entries - shown, key=lambda entry: entry.at):
            if as_json:
                print(entry.model_dump_json(), flush=True)
            else:
                out.print(event_line(entry.model_dump(), "%Y-%m-%d %H:%M:%S"), soft_wrap=True)
        if not follow:
            return
        shown = entries


def _read(folder: Path) -> set[LogEntry]:
    try:
        return set(read_log(folder))
    except OSError as error:
        raise ConfigError(f"{folder / NEWER}: cannot read the event log: {reason(error, folder)}") from None


def _of_file(folder: Path, follow: bool) -> Iterator[set[LogEntry]]:
    """Needs no peer: it is read after a crash."""
    entries = _read(folder)
    size = -1
    if not entries and not follow and not any((folder / name).exists() for name in (NEWER, OLDER)):
        raise ConfigError(
            f"no peer has written an event log in {folder}; name its folder with --runtime-dir or "
            "FROGZMQ_RUNTIME_DIR"
        )
    yield entries
    while True:
        time.sleep(FOLLOW_S)
        before, size = size, 0
        with suppress(OSError):
            size = (folder / NEWER).stat().st_size
        if size != before:
            yield _read(folder)


def _of_fabric(directory: Path, name: str) -> Iterator[set[LogEntry]]:
    """Events of all machines, or of the one called ``name``, under the machines' current names."""
    with PeerQuery(directory) as peer, closing(FabricFeed(directory)) as feed:
        rows = {row["peer"]: row for row in feed.read_whole().overview()["machines"]}
        own = _read(state_dir(directory))
        machines = list_machines(KnownHosts(state_dir(directory)).read().machines, peer.snapshot())
        local = next(machine for machine in machines if machine.is_local)
        local.other_names += {entry.machine for entry in own}
        chosen = find_machine(machines, name) if name else None
        if chosen is not None:
            _check_answers(chosen, rows.get(chosen.peer, {}))
        for row in rows.values() if chosen is None else ():
            if not row["answers"]:
                print(f"frogzmq: no events of {row['name']}, which is {row['state']}", file=sys.stderr)
        names = {str(machine.peer): printable(machine.name) for machine in machines}
        while True:
            yield {
                entry.model_copy(update={"machine": names.setdefault(source, entry.machine)})
                for entry, source in (dict.fromkeys(own, str(local.peer)) | feed.state.events).items()
                if chosen is None or source == chosen.peer
            }
            feed.read(FOLLOW_S)
            if peer.pause(0):
                peer.snapshot()  # it has gone, and this says so


def _check_answers(machine: NamedMachine, row: dict[str, Any]) -> None:
    if not row.get("answers"):
        state = "denied" if machine.host and machine.host.barred else row.get("state", "not connected")
        raise ConfigError(
            f"--machine: {machine.name} is {state}, so its events are not available. "
            "Use --all to see what the other machines logged."
        )
