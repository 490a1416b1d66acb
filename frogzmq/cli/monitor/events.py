"""``frogzmq events``: prints the event log of this machine or of all reachable machines."""

from __future__ import annotations

import sys
import time
from collections.abc import Generator
from contextlib import closing
from pathlib import Path
from typing import Any

from frogzmq.base.files import explain_os_errors, file_version
from frogzmq.cli.monitor.feed import FabricFeed
from frogzmq.cli.monitor.text import event_line
from frogzmq.cli.pairing import report_other_protocols
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.machines import NamedMachine, find_machine, list_machines
from frogzmq.fabric.client.peer_query import PeerQuery, read_snapshot
from frogzmq.fabric.config import locate_runtime_dir, state_dir
from frogzmq.fabric.daemon.monitoring.event_log import CURRENT_FILE, read_log
from frogzmq.fabric.wire.reports import LogEntry, printable
from frogzmq.fleet.commands import EXIT_ERROR, console, print_note

POLL_INTERVAL_S = 0.3


def show_events(*, follow: bool, everywhere: bool, machine: str, as_json: bool) -> None:
    """Print events in time order. With ``follow``, keep printing new ones until interrupted."""
    directory, out = locate_runtime_dir()[0], console()
    shown = set[LogEntry]()
    if everywhere or machine:
        batches = _poll_cluster(directory, machine)
    else:
        batches = _poll_log_file(state_dir(directory), follow)
    is_partial = everywhere and not machine and report_other_protocols()
    with closing(batches):
        for entries in batches:
            for entry in sorted(entries - shown, key=lambda entry: entry.at):
                if as_json:
                    print(entry.model_dump_json(), flush=True)
                else:
                    out.print(event_line(entry.model_dump(), "%Y-%m-%d %H:%M:%S"), soft_wrap=True)
            if not follow:
                break
            shown = entries
    if is_partial:
        sys.exit(EXIT_ERROR)


def _read_entries(directory: Path) -> set[LogEntry]:
    with explain_os_errors(f"Cannot read the event log {directory / CURRENT_FILE}", directory):
        return set(read_log(directory))


def _poll_log_file(directory: Path, follow: bool) -> Generator[set[LogEntry], None, None]:
    """Yield all entries of the local log, and again whenever the file changes.

    This needs no running peer, so it also works after a crash.
    """
    version = file_version(directory / CURRENT_FILE)
    entries = _read_entries(directory)
    if not (entries or follow or version):
        raise ConfigError(
            f"There is no event log in {directory}. If the peer uses another runtime directory, select it "
            "with --runtime-dir or FROGZMQ_RUNTIME_DIR."
        )
    yield entries
    while True:
        time.sleep(POLL_INTERVAL_S)
        previous, version = version, file_version(directory / CURRENT_FILE)
        if version != previous:
            yield _read_entries(directory)


def _poll_cluster(directory: Path, name: str) -> Generator[set[LogEntry], None, None]:
    """Repeatedly yield the known events of all machines, or of the machine ``name`` if it is not empty.

    Each event is labeled with its machine's current name, even if it was logged before a rename.
    """
    with PeerQuery(directory) as peer, closing(FabricFeed(directory)) as feed:
        rows = {row["peer"]: row for row in feed.read_until_complete().overview()["machines"]}
        local_entries = _read_entries(state_dir(directory))
        machines = list_machines(directory, read_snapshot(directory))
        local = next(machine for machine in machines if machine.is_local)
        local.other_names += {entry.machine for entry in local_entries}
        selected = find_machine(machines, name) if name else None
        if selected is not None:
            _require_responding(selected, rows.get(selected.peer, {}))
        for row in rows.values():
            if selected is None and not row["answers"]:
                text = f"Cannot get the events of {row['name']}, because its state is {row['state']!r}."
                print_note(f"frogzmq: {text}")
        names = {str(machine.peer): printable(machine.name) for machine in machines}
        while True:
            sources = dict.fromkeys(local_entries, str(local.peer)) | feed.state.events
            yield {
                entry.model_copy(update={"machine": names.setdefault(source, entry.machine)})
                for entry, source in sources.items()
                if selected is None or source == selected.peer
            }
            feed.read(POLL_INTERVAL_S)
            if peer.wait_for_exit(0):
                peer.snapshot()  # the peer has exited, so this raises an error with the reason


def _require_responding(machine: NamedMachine, row: dict[str, Any]) -> None:
    """Raise ``ConfigError`` if the machine is not responding. ``row`` is from ``FabricState.overview``."""
    if machine.mismatch:
        raise ConfigError(f"--machine: {machine.mismatch}")
    if not row.get("answers"):
        state = "denied" if machine.host and machine.host.blocked else row.get("state", "not connected")
        raise ConfigError(
            f"--machine: {machine.name} is {state}, so its events are not available. "
            "Use --all to see what the other machines logged."
        )
