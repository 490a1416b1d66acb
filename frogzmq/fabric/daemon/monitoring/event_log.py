"""The event log and its files: machines that join, leave or fail, slow links, and failed operations."""

from __future__ import annotations

import math
import os
import time
from collections import deque
from collections.abc import Hashable
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.base.stored import StoredFormat
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.connections.contact import AMPLE_BPS, State
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.daemon.driver import EffectHandlers
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.heartbeats import Heartbeat, HeartbeatReceived, TeamPhase
from frogzmq.fabric.wire.reports import LogEntry, printable

LINK_CHECK_INTERVAL_S = 2.0  # how often links are checked while there is a group
RATE_CHANGE_FACTOR = 2.0  # A change in uplink bandwidth is logged if it is at least this factor, up or down.
MAX_SUBJECTS = 4096  # maximum number of subjects (machines, groups, processes) whose last event is remembered


class EventLog:
    """Writes notable events to the event log.

    Its ``observers`` see a few infrequent effects before their handlers do. It also polls the links as a
    ``PeriodicTask``. Each entry has a kind, which is displayed before its text, as in "began: group ...".
    The kind ``line`` (meaning a network link) reports that a link has recovered, or that the uplink was
    measured for the first time or has become faster.
    """

    def __init__(self, core: PeerCore, file: EventFile) -> None:
        self.deadline = math.inf
        self._core = core
        self.file = file
        self._last_event: dict[Hashable, tuple[str, str]] = {}  # subject -> (kind, text) of its last event
        self._slow: set[str] = set()
        self._logged_rate = 0.0
        self.observers: EffectHandlers = {
            events.PeerUp: self._on_peer_up,
            events.PeerDown: self._on_peer_down,
            effects.Fail: self._on_group_failed,
            effects.CloseGroup: self._on_group_closed,
            effects.NotifyJoined: self._on_group_formed,
            effects.SendToProcess: self._on_process_message,
            effects.LogDeparture: self._on_departure,
            effects.Fault: self._on_internal_error,
            effects.Warn: lambda effect: self.file.write("warning", effect.text),
        }

    def _write_if_changed(self, subject: Hashable, kind: str, text: str) -> None:
        """Write an event, unless the previous event about ``subject`` had the same kind."""
        last = self._last_event.pop(subject, ("", ""))
        if last[0] != kind:
            last = kind, text
            self.file.write(kind, text)
        self._last_event[subject] = last
        if len(self._last_event) > MAX_SUBJECTS:
            del self._last_event[next(iter(self._last_event))]

    def departure(self, peer: str) -> dict[str, str]:
        """Return the state and reason with which a machine left or was lost, or {} if it did neither.

        The peer table cannot provide this, because it knows only why the latest connection attempt failed.
        """
        kind, text = self._last_event.get(peer, ("joined", ""))
        return {} if kind == "joined" else {"state": "down" if kind == "lost" else kind, "reason": text}

    def _on_peer_up(self, effect: events.PeerUp) -> None:
        identity = self._core.peers.identity_of(effect.peer)
        self._write_if_changed(
            effect.peer, "joined", f"machine {identity.name if identity else effect.peer} is connected"
        )

    def _on_peer_down(self, effect: events.PeerDown) -> None:
        self._write_if_changed(effect.peer, "left" if effect.graceful else "lost", effect.reason)

    def _on_group_formed(self, effect: effects.NotifyJoined) -> None:
        group = self._core.groups.get(effect.gid)
        self.deadline = 0.0
        if group is not None and not self._core.jobs.teams.is_running(group.job):
            names = ", ".join(who.name for who in group.identities)
            job = f" of job {group.job}" if group.job else ""
            self._write_if_changed(
                effect.gid, "began", f"group {group.name}{job}: {group.size} ranks on {names}"
            )

    def _on_group_closed(self, effect: effects.CloseGroup) -> None:
        kind, text = self._last_event.pop(effect.gid, ("", ""))
        if kind == "began":
            self.file.write("ended", text)

    def _on_group_failed(self, effect: effects.Fail) -> None:
        group = self._core.groups.get(effect.gid)
        if group is None:
            self._write_if_changed(effect.gid, "failed", f"{effect.code}: {effect.text}")
        # A team survives the loss of a rank, so that is not logged as a failure.
        elif effect.code != "RankLost" or not self._core.jobs.teams.is_running(group.job):
            text = f"group {group.name}, starting at operation {effect.seq}: {effect.code}: {effect.text}"
            self._write_if_changed(effect.gid, "failed", text)

    def process_lost(self, pid: int, reason: str) -> None:
        self._write_if_changed(pid, "lost", reason if str(pid) in reason else f"process {pid}: {reason}")

    def checkpoint_failed(self, pid: int, text: str) -> None:
        self.file.write("failed", f"checkpoint of process {pid}: {text}")

    def _on_process_message(self, effect: effects.SendToProcess) -> None:
        message = effect.message
        participant = self._core.jobs.participants.get(effect.conn)
        if participant is not None and isinstance(message, HeartbeatReceived):
            self._on_heartbeat(participant.join.job, message.who.name, message.beat)

    def _on_departure(self, effect: effects.LogDeparture) -> None:
        """Log a local member's final heartbeat. If it was the last one here, no process receives that."""
        self._on_heartbeat(effect.job, self._core.me.name, effect.beat)

    def _on_heartbeat(self, job: str, machine: str, heartbeat: Heartbeat) -> None:
        status = heartbeat.status
        kind = "joined" if status.phase == TeamPhase.TRAINING else str(status.phase)
        member = f"{machine} (pid {heartbeat.pid}) in {job}"
        if kind in ("joined", "left", "lost"):
            last_seen = ", last seen" if kind == "lost" else ""
            text = f"{member}{last_seen} at step {heartbeat.progress.step}"
            self._write_if_changed(heartbeat.id, kind, f"{text}: {status.text}" if status.text else text)
        elif kind in ("stalled", "following"):
            text = f"{member} is {kind} at step {heartbeat.progress.step}: {status.text}"
            self._write_if_changed(heartbeat.id, "warning", text)

    def _on_internal_error(self, effect: effects.Fault) -> None:
        self._write_if_changed(
            repr(effect.error), "failed", f"internal error affecting {effect.subject}: {effect.error!r}"
        )

    def run(self, now: float) -> None:
        core = self._core
        write = self.file.write
        self.deadline = now + LINK_CHECK_INTERVAL_S if core.groups else math.inf
        previously_slow, self._slow = self._slow, set()
        for peer, contact in core.peers.contacts.items():
            if contact.state == State.SLOW:
                self._slow.add(peer)
                if peer not in previously_slow:
                    write(
                        "slow",
                        f"machine {contact.who.name} has not responded for {now - contact.last_seen:.0f} s",
                    )
            elif peer in previously_slow and contact.state == State.UP:
                write("line", f"machine {contact.who.name} is responding again")
        rate = core.measured_uplink
        old_rate = self._logged_rate
        if 0 < rate < AMPLE_BPS and not old_rate / RATE_CHANGE_FACTOR < rate < old_rate * RATE_CHANGE_FACTOR:
            self._logged_rate = rate
            change = f"changed from {old_rate / 1e6:,.1f} to" if old_rate else "is"
            write(
                "slow" if rate < old_rate else "line", f"upload bandwidth {change} {rate / 1e6:,.1f} Mbit/s"
            )


# ----------------------------------------------------------------------------------------------------
# The event log on disk: JSON Lines in two files. When the current file is full, it replaces the older one.

FILE_BYTES = 1 << 20
CURRENT_FILE = "events.jsonl"
ROTATED_FILE = "events.1.jsonl"
_EVENTS = StoredFormat(LogEntry, "event log")


def read_log(directory: Path, max_entries: int = 2 * FILE_BYTES) -> list[LogEntry]:
    """Return the most recent entries, oldest first. Lines that a power failure truncated are skipped."""
    lines = list[bytes]()
    for name in (ROTATED_FILE, CURRENT_FILE):
        with suppress(FileNotFoundError, NotADirectoryError):
            lines += (directory / name).read_bytes().splitlines()
    return list(_EVENTS.parse_lines(lines[-max_entries:], directory / CURRENT_FILE))


class EventFile:
    """Appends entries to the log on disk.

    Recent entries stay available to monitors even if the disk is full.
    """

    def __init__(self, directory: Path, machine: str) -> None:
        self._directory = directory
        self._machine = machine
        self._last_timestamp = 0.0
        self._recent: deque[LogEntry] | None = None

    def rename(self, machine: str) -> None:
        self._machine = machine

    def write(self, kind: str, text: str) -> None:
        # The 2 microseconds keep timestamps unique, because ``entries_after`` identifies an entry by its
        # time.
        self._last_timestamp = round(max(time.time(), self._last_timestamp + 2e-6), 6)
        entry = LogEntry(at=self._last_timestamp, machine=self._machine, kind=kind, text=printable(text))
        if self._recent is not None:
            self._recent.append(entry)
        path = self._directory / CURRENT_FILE
        with suppress(OSError):
            with open(files.open_file(path, os.O_RDWR | os.O_CREAT, private=True), "r+b", 0) as file:
                size = file.seek(0, os.SEEK_END)
                line = entry.model_dump_json().encode() + b"\n"
                if size > 0 and files.read_at(file.fileno(), 1, size - 1) != b"\n":
                    line = b"\n" + line  # The previous entry was truncated.
                files.write_at(file.fileno(), line, size)
            if size + len(line) >= FILE_BYTES:
                # Windows refuses while a reader has a file open. The peer must not wait, so the next entry
                # tries again.
                path.replace(self._directory / ROTATED_FILE)

    def entries_after(self, at: float) -> list[LogEntry]:
        """Return the recent entries after the one with timestamp ``at``, or all of them if none matches.

        Entries are selected by position instead of by comparing times, because the clock can be set back.
        """
        if self._recent is None:
            self._recent = deque(maxlen=limits.REPORTED_EVENTS)
            with suppress(OSError):
                self._recent.extend(read_log(self._directory, limits.REPORTED_EVENTS))
        recent = list(self._recent)
        return recent[next((position for position, entry in enumerate(recent, 1) if entry.at == at), 0) :]
