"""The machines' reports as one picture, which terminal, page, metrics and JSON all show. No I/O."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from frogzmq.wire import limits
from frogzmq.wire.reports import GroupReport, LinkReport, LogEntry, MachineReport, OpReport, ProcessReport

Row = dict[str, Any]

SILENT_S = 4.0  # a report that is older says nothing of the present
WAITING_S = 1.0  # an operation that is open for less is not worth a word
HISTORY = 60  # reports of each machine whose rates are kept
SHOWN_EVENTS = 50
KEPT_EVENTS = limits.EVENTS_TOLD * (limits.WATCHED + 1)
GONE = ("lost", "down", "dead", "left")


@dataclass
class HeardMachine:
    name: str
    report: MachineReport
    at: float
    rates: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=HISTORY))


class FabricState:
    """Takes what a peer publishes. Times are seconds of any monotonic clock."""

    def __init__(self) -> None:
        self.here = ""
        self.now = 0.0
        self.events: dict[LogEntry, str] = {}  # in order of arrival, each with the peer that logged it
        self._machines: dict[str, HeardMachine] = {}

    def take(self, topic: str, message: Row) -> None:
        """What has come by ``now``."""
        if topic == "event":
            self.events[LogEntry.model_validate(message)] = message["peer"]
            if len(self.events) > KEPT_EVENTS:
                del self.events[next(iter(self.events))]
            return
        peer = message["peer"]
        report = MachineReport.model_validate(message["report"])
        machine = self._machines.setdefault(peer, HeardMachine(message["name"], report, self.now))
        machine.name = message["name"]
        machine.report = report
        machine.at = self.now
        machine.rates.append((round(report.load.sent_bytes_per_s), round(report.load.received_bytes_per_s)))
        if message["local"]:
            self.here = peer
            known = {peer, *self._links, *self._answering}
            self._machines = {peer: each for peer, each in self._machines.items() if peer in known}

    @property
    def _links(self) -> dict[str, LinkReport]:
        return {link.peer: link for link in self._machines[self.here].report.links} if self.here else {}

    @property
    def _answering(self) -> dict[str, HeardMachine]:
        gone = {peer for peer, link in self._links.items() if link.state in GONE}
        fresh = ((peer, each) for peer, each in self._machines.items() if self.now - each.at < SILENT_S)
        return {peer: each for peer, each in fresh if peer not in gone}

    @property
    def whole(self) -> bool:
        """Whether all have answered that are thought to live; twice where they work, as rates need."""
        living = [peer for peer, link in self._links.items() if link.state in ("up", "alive")]
        heard = [self._machines.get(peer) for peer in (self.here, *living)]
        return all(each and (each.report.load.cpu is not None or not each.report.groups) for each in heard)

    def overview(self) -> Row:
        """Plain values; docs/LOOKING_INSIDE.md has the keys."""
        answering = self._answering
        links = self._links
        machines = [self._machine(peer, answering, links.get(peer)) for peer in {**self._machines, **links}]
        groups = defaultdict[str, dict[str, GroupReport]](dict)
        for peer, machine in answering.items():
            for group in machine.report.groups:
                groups[group.gid][peer] = group
        waiting = [row for views in groups.values() for row in self._waiting(views)]
        latest = sorted(self.events, key=lambda each: each.at)[-SHOWN_EVENTS:]
        return {
            "jobs": self._jobs(answering, groups),
            "waiting": sorted(waiting, key=lambda row: -row["for_s"]),
            "machines": sorted(machines, key=lambda row: (row["name"], row["peer"])),
            "ops": [row for views in groups.values() for row in self._ops(views)],
            "events": [each.model_dump() | {"peer": self.events[each]} for each in latest],
        }

    def _machine(self, peer: str, answering: dict[str, HeardMachine], link: LinkReport | None) -> Row:
        known = self._machines.get(peer)
        answers = peer in answering
        row: Row = {
            "peer": peer,
            "name": known.name if known else (link and link.name) or peer,
            "state": "up",
            "here": peer == self.here,
            "answers": answers,
            "reason": "",
            "links": [],
            "history": [],
        }
        if known is not None and answers:
            report = known.report
            return (
                row
                | report.load.model_dump()
                | {
                    "rtt_s": link and link.rtt_s,
                    "counters": report.counters,
                    "history": list(known.rates),
                    "links": [each.model_dump() for each in report.links if each.way],
                }
            )
        if link is not None and link.state not in ("up", "alive", "slow"):
            return row | {"state": link.state, "reason": link.reason}
        why = f"no report for {self.now - known.at:.0f} s" if known else "no report yet"
        return row | {"state": "silent", "reason": why}

    def _jobs(
        self, answering: dict[str, HeardMachine], groups: dict[str, dict[str, GroupReport]]
    ) -> list[Row]:
        processes = defaultdict[str, list[Row]](list)
        for peer, machine in answering.items():
            for process in machine.report.processes:
                processes[process.job].append(_process(peer, machine, process, groups))
        jobs = []
        for name, rows in sorted(processes.items()):
            own = [group for views in groups.values() for group in views.values() if group.job == name]
            rates = [row["steps_per_s"] for row in rows if row["steps"]]
            job = {
                "name": name,
                "steps": max(row["steps"] for row in rows),
                "steps_per_s": median(rates or [0.0]),
                "elapsed_s": max([row["elapsed_s"] for row in rows] + [group.elapsed_s for group in own]),
                "left_s": median([row["left_s"] for row in rows if row["left_s"]] or [0.0]),
                "ops_done": sum({group.gid: group.ops_done for group in own}.values()),
                "error": next((group.error for group in own if group.error), ""),
                "peers": sorted({row["peer"] for row in rows} | {h.peer for each in own for h in each.hosts}),
                "processes": sorted(rows, key=lambda row: (row["rank"] or 0, row["machine"], row["pid"])),
            }
            jobs.append(job)
        return jobs

    def _waiting(self, views: dict[str, GroupReport]) -> Iterator[Row]:
        """Who is missing in a group's first open operation. A rank's own machine knows why."""
        waits = [
            (op, self._machines[peer].at - op.age_s, peer)
            for peer, group in views.items()
            for op in group.ops
            if not op.complete and op.age_s >= WAITING_S
        ]
        if not waits:
            return
        op, began, peer = min(waits, key=lambda wait: (not wait[0].seq, wait[0].seq, wait[1]))
        same = [wait for wait in waits if (wait[0].seq, wait[0].what) == (op.seq, op.what)]
        group = views[peer]
        lacked = {rank for wait in same for rank in wait[0].missing}
        whys = [
            (rank, host, self._why(views, host.peer, rank, op, began))
            for host in group.hosts
            for rank in host.ranks
            if op.seq or rank in lacked
        ]
        absent = [each for each in whys if each[2]]
        for rank, host, why in absent or [each for each in whys if each[0] in lacked]:
            yield {
                "job": group.job,
                "group": group.name,
                "op": op.seq,
                "what": op.what,
                "rank": rank,
                "machine": host.name,
                "peer": host.peer,
                "why": why or "its bytes are under way",
                "absent": bool(why),
                "for_s": self.now - began,
                "waiters": sorted(self._machines[wait[2]].name for wait in same),
            }

    def _why(self, views: dict[str, GroupReport], peer: str, rank: int, op: OpReport, began: float) -> str:
        if peer not in views:
            return "" if peer in self._answering else "its machine does not answer"
        machine = self._machines[peer]
        own = next((each for each in views[peer].ranks if each.rank == rank), None)
        if own is None or machine.at < began:
            return ""
        in_part = any(each.seq == op.seq and rank in each.missing for each in views[peer].ops)
        if op.seq and own.called >= op.seq and not in_part:
            return ""
        if any(each.pid == own.pid and each.state == "stopped" for each in machine.report.processes):
            return f"process {own.pid} is stopped"
        return "it has not called it" if op.seq else "it has not sent it"

    def _ops(self, views: dict[str, GroupReport]) -> Iterator[Row]:
        for peer, group in views.items():
            names = {host.peer: host.name for host in group.hosts}
            for op in reversed(group.ops):
                arrivals = sorted(op.observed, key=lambda each: each.at_s)
                yield op.model_dump() | {
                    "job": group.job,
                    "group": group.name,
                    "seen_by": peer,
                    "observed": [x.model_dump() | {"machine": names.get(x.peer, "?")} for x in arrivals],
                }


def _process(
    peer: str, machine: HeardMachine, process: ProcessReport, groups: dict[str, dict[str, GroupReport]]
) -> Row:
    seats = [(g, rank) for g in machine.report.groups for rank in g.ranks if rank.pid == process.pid]
    widest = max(seats, key=lambda seat: sum(len(host.ranks) for host in seat[0].hosts), default=None)
    waited = [  # its own machine does not see what its line adds
        max(view.waited_for_s.get(own.rank, 0.0) for view in groups[group.gid].values())
        for group, own in seats
    ]
    stands = process.steps_per_s * (process.told_s_ago - 2) > 3  # three steps are overdue
    return process.model_dump(exclude={"job", "told_s_ago"}) | {
        "peer": peer,
        "machine": machine.name,
        "rank": widest[1].rank if widest else None,
        "steps_per_s": 0.0 if stands else process.steps_per_s,
        "left_s": 0.0 if stands else process.left_s,
        "elapsed_s": process.elapsed_s + process.told_s_ago,
        "waiting_share": process.waiting_share if process.steps_per_s and not stands else None,
        "waited_for_s": sum(waited),
        "grouped_s": widest[0].elapsed_s if widest else 0.0,
    }
