"""The event log and its files: who came, who went and why, slow lines, failed operations."""

from __future__ import annotations

import json
import math
import os
import time
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from frogzmq.core import effects, events
from frogzmq.core.connections.contact import PLENTY_BPS, State
from frogzmq.daemon.driver import Driver
from frogzmq.wire import limits, local
from frogzmq.wire.messages import TeamPhase
from frogzmq.wire.reports import LogEntry, printable

LINES_S = 2.0  # how often lines are looked at, while there is a group
CHANGED = 2.0  # an uplink that takes so many times less, or more, is told of
KEPT = 4096  # subjects whose last word is remembered


class EventLog:
    """A ``PeriodicTask``, which also sees rare effects before the driver carries them out."""

    def __init__(self, driver: Driver, file: EventFile) -> None:
        self.deadline = math.inf
        self._core = driver.core
        self.file = file
        self._last: dict[Hashable, tuple[str, str]] = {}
        self._slow: set[str] = set()
        self._rate = 0.0
        seers: dict[type, Callable[[Any], None]] = {
            events.PeerUp: self._peer_up,
            events.PeerDown: self._peer_down,
            effects.Fail: self._failed,
            effects.CloseGroup: self._closed,
            effects.TellJoined: self._formed,
            effects.TellProcess: self._told,
            effects.Fault: self._fault,
            effects.Warn: lambda effect: self.file.write("warning", effect.text),
        }
        for kind, see in seers.items():
            driver.effects[kind] = partial(_both, see, driver.effects[kind])

    def _once(self, subject: Hashable, kind: str, text: str) -> None:
        """Unless the same kind was the last word on that subject."""
        last = self._last.pop(subject, ("", ""))
        if last[0] != kind:
            last = kind, text
            self.file.write(kind, text)
        self._last[subject] = last
        if len(self._last) > KEPT:
            del self._last[next(iter(self._last))]

    def departure(self, peer: str) -> dict[str, str]:
        """How a machine went, if it has; the peer table only knows how the latest dialling failed."""
        kind, text = self._last.get(peer, ("joined", ""))
        return {} if kind == "joined" else {"state": "down" if kind == "lost" else kind, "reason": text}

    def _peer_up(self, effect: events.PeerUp) -> None:
        who = self._core.peers.who(effect.peer)
        self._once(effect.peer, "joined", f"machine {who.name if who else effect.peer} is reached")

    def _peer_down(self, effect: events.PeerDown) -> None:
        self._once(effect.peer, "left" if effect.said_bye else "lost", effect.reason)

    def _formed(self, effect: effects.TellJoined) -> None:
        group = self._core.groups.get(effect.gid)
        self.deadline = 0.0
        if group is not None and not self._core.jobs.teams.runs(group.job):
            names = ", ".join(group.members[host.ranks[0]].who.name for host in group.hosts)
            job = f" of job {group.job}" if group.job else ""
            self._once(effect.gid, "began", f"group {group.name}{job}: {group.size} ranks on {names}")

    def _closed(self, effect: effects.CloseGroup) -> None:
        kind, text = self._last.pop(effect.gid, ("", ""))
        if kind == "began":
            self.file.write("ended", text)

    def _failed(self, effect: effects.Fail) -> None:
        group = self._core.groups.get(effect.gid)
        if group is None:
            self._once(effect.gid, "failed", f"{effect.code}: {effect.text}")
        elif effect.code != "RankLost" or not self._core.jobs.teams.runs(group.job):  # else it goes on
            text = f"group {group.name} from op {effect.seq} on: {effect.code}: {effect.text}"
            self._once(effect.gid, "failed", text)

    def process_lost(self, pid: int, reason: str) -> None:
        self._once(pid, "lost", reason if str(pid) in reason else f"process {pid}: {reason}")

    def _told(self, effect: effects.TellProcess) -> None:
        heard = effect.message
        one = self._core.jobs.participants.get(effect.conn)
        if one is not None and isinstance(heard, local.TeamHeard):
            beat = heard.beat
            kind = "joined" if beat.phase == TeamPhase.TRAINING else str(beat.phase)
            if kind in ("joined", "left", "lost"):
                when = ", last heard" if kind == "lost" else ""
                text = f"{heard.who.name} (pid {beat.pid}) in {one.join.job}{when} at step {beat.step}"
                self._once(beat.id, kind, f"{text}: {beat.text}" if beat.text else text)

    def _fault(self, effect: effects.Fault) -> None:
        self._once(repr(effect.error), "failed", f"internal error about {effect.what}: {effect.error!r}")

    def run(self, now: float) -> None:
        core = self._core
        write = self.file.write
        self.deadline = now + LINES_S if core.groups else math.inf
        before, self._slow = self._slow, set()
        for peer, contact in core.peers.contacts.items():
            if contact.state == State.SLOW:
                self._slow.add(peer)
                if peer not in before:
                    write("slow", f"machine {contact.who.name} is silent for {now - contact.heard_at:.0f} s")
            elif peer in before and contact.state == State.UP:
                write("line", f"machine {contact.who.name} answers again")
        rate = core.measured_uplink
        old = self._rate
        if 0 < rate < PLENTY_BPS and not old / CHANGED < rate < old * CHANGED:
            self._rate = rate
            took = f", and took {old / 1e6:,.1f}" if old else ""
            write("slow" if rate < old else "line", f"the uplink takes {rate / 1e6:,.1f} Mbit/s{took}")


def _both(see: Callable[[Any], None], do: Callable[[Any], None], effect: object) -> None:
    try:
        see(effect)
    finally:
        do(effect)


# ----------------------------------------------------------------------------------------------------
# The event log on disk: JSON lines, in two files of which the older gives way.

FILE_BYTES = 1 << 20
NEWER = "events.jsonl"
OLDER = "events.1.jsonl"


def read_log(folder: Path, most: int = 2 * FILE_BYTES) -> list[LogEntry]:
    """The last entries, oldest first; lines that a power cut has torn are left out."""
    lines = list[bytes]()
    entries = []
    for name in (OLDER, NEWER):
        with suppress(FileNotFoundError, NotADirectoryError):
            lines += (folder / name).read_bytes().splitlines()
    for line in lines[-most:]:
        with suppress(ValueError):
            entries.append(LogEntry.model_validate(json.loads(line)))
    return entries


class EventFile:
    """What a full disk does not take is still told to whoever looks."""

    def __init__(self, folder: Path, machine: str) -> None:
        self._folder = folder
        self._machine = machine
        self._at = 0.0
        self._recent: deque[LogEntry] | None = None

    def rename(self, machine: str) -> None:
        self._machine = machine

    def write(self, kind: str, text: str) -> None:
        self._at = round(max(time.time(), self._at + 2e-6), 6)
        entry = LogEntry(at=self._at, machine=self._machine, kind=kind, text=printable(text))
        if self._recent is not None:
            self._recent.append(entry)
        path = self._folder / NEWER
        with suppress(OSError), open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "ab") as file:
            size = file.tell()
            torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
            file.write(b"\n" * torn + entry.model_dump_json().encode() + b"\n")
            if file.tell() >= FILE_BYTES:
                path.replace(self._folder / OLDER)

    def after(self, at: float) -> list[LogEntry]:
        """What follows the entry of that time, by place: clocks are set back. All recent, if it is none."""
        if self._recent is None:
            self._recent = deque(maxlen=limits.EVENTS_TOLD)
            with suppress(OSError):
                self._recent.extend(read_log(self._folder, limits.EVENTS_TOLD))
        recent = list(self._recent)
        return recent[next((place for place, each in enumerate(recent, 1) if each.at == at), 0) :]
