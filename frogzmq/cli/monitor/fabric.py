"""Merges the machines' status reports into one overview of the fabric (all peers and their connections).

The terminal, the web page, the metrics and the JSON output are all produced from this overview. The module
does no I/O.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from frogzmq.fabric.core.connections.sites import number_sites
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.metrics import LOSS, CurvePoint, Departure, merge_departures
from frogzmq.fabric.wire.reports import (
    CurveReport,
    GroupReport,
    LinkReport,
    LogEntry,
    MachineReport,
    OpReport,
    ProcessReport,
)

Row = dict[str, Any]

REPORT_TIMEOUT_S = 4.0  # a machine whose latest report is older than this counts as not responding
MIN_BLOCKED_S = 1.0  # an operation is reported as blocked once it has been in flight this long
HISTORY_LENGTH = 60  # number of reports per machine whose transfer rates are kept
SHOWN_EVENTS = 50  # the overview includes this many of the latest events
KEPT_EVENTS = limits.REPORTED_EVENTS * (limits.MONITORED_MACHINES + 1)  # beyond this, the oldest is dropped
# "lost" (just closed) and "down" are states of a connection, like "up". "dead" and "left" (shut down cleanly)
# come from the membership protocol, like "alive", and apply to machines without a connection.
UNREACHABLE_STATES = ("lost", "down", "dead", "left")
NOT_CALLED = "operation not called yet"
_STATE_WORDS = {"spare": "on standby", "left": "gone"}  # how a warning describes a member's state


@dataclass
class MachineState:
    """A machine's latest report.

    ``rates`` holds ``(sent, received)`` in bytes per second for its recent reports, oldest first.
    """

    name: str
    report: MachineReport
    received_at: float
    rates: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=HISTORY_LENGTH))
    curves: list[CurveReport] = field(default_factory=list)


class FabricState:
    """The state of the cluster, built from the messages that the local peer publishes.

    The caller sets ``now``, in seconds on any monotonic clock, before it calls ``apply`` or ``overview``.
    """

    def __init__(self) -> None:
        self.local_peer = ""  # id of the local peer; empty until its first report
        self.now = 0.0
        self.events: dict[LogEntry, str] = {}  # entry -> id of the peer that logged it, in order of arrival
        self._machines: dict[str, MachineState] = {}

    def apply(self, topic: str, message: Row) -> None:
        """Apply an ``event``, ``machine`` or ``curves`` message, using ``now`` as its time of arrival."""
        if topic == "event":
            self.events[LogEntry.model_validate(message)] = message["peer"]
            if len(self.events) > KEPT_EVENTS:
                del self.events[next(iter(self.events))]
            return
        peer = message["peer"]
        if topic == "curves":
            if peer in self._machines:
                self._machines[peer].curves = list(map(CurveReport.model_validate, message["curves"]))
            return
        report = MachineReport.model_validate(message["report"])
        machine = self._machines.setdefault(peer, MachineState(message["name"], report, self.now))
        machine.name = message["name"]
        machine.report = report
        machine.received_at = self.now
        reported = {(process.job, metric.name) for process in report.processes for metric in process.metrics}
        machine.curves = [curve for curve in machine.curves if (curve.job, curve.name) in reported]
        machine.rates.append((round(report.load.sent_bytes_per_s), round(report.load.received_bytes_per_s)))
        if message["local"]:
            self.local_peer = peer
            known = {peer, *self._links, *self._responding}
            self._machines = {peer: state for peer, state in self._machines.items() if peer in known}

    @property
    def _links(self) -> dict[str, LinkReport]:
        """The state of each other machine as the local peer reports it, by peer id."""
        if not self.local_peer:
            return {}
        return {link.peer: link for link in self._machines[self.local_peer].report.links}

    @property
    def _responding(self) -> dict[str, MachineState]:
        """The machines that have reported recently and that the local peer does not consider gone."""
        gone = {peer for peer, link in self._links.items() if link.state in UNREACHABLE_STATES}
        return {
            peer: machine
            for peer, machine in self._machines.items()
            if self.now - machine.received_at < REPORT_TIMEOUT_S and peer not in gone
        }

    @property
    def _expected(self) -> list[MachineState | None]:
        """The machines that are believed to be alive, with None for each that has not reported."""
        alive = [peer for peer, link in self._links.items() if link.state in ("up", "alive")]
        return [self._machines.get(peer) for peer in (self.local_peer, *alive)]

    @property
    def has_all_reports(self) -> bool:
        return all(self._expected)

    @property
    def is_complete(self) -> bool:
        """Whether all machines have reported, and those with process groups twice, as rates need that.

        A first report is recognized by ``load.cpu`` being None.
        """
        return all(
            machine and (machine.report.load.cpu is not None or not machine.report.groups)
            for machine in self._expected
        )

    def overview(self) -> Row:
        """Return the overview as JSON values. docs/reference/monitoring.md describes the keys."""
        responding_machines = self._responding
        links = self._links
        sites = _site_names(responding_machines)
        machines = [
            self._machine_row(peer, responding_machines, links.get(peer)) | {"site": sites.get(peer, "")}
            for peer in {**self._machines, **links}
        ]
        groups = defaultdict[str, dict[str, GroupReport]](dict)
        for peer, machine in responding_machines.items():
            for group in machine.report.groups:
                groups[group.gid][peer] = group
        waiting = [row for reports in groups.values() for row in self._waiting_rows(reports)]
        latest = sorted(self.events, key=lambda event: event.at)[-SHOWN_EVENTS:]
        return {
            "jobs": self._job_rows(responding_machines, groups),
            "waiting": sorted(waiting, key=lambda row: -row["for_s"]),
            "machines": sorted(machines, key=lambda row: (row["name"], row["peer"])),
            "ops": [row for reports in groups.values() for row in self._op_rows(reports)],
            "events": [event.model_dump() | {"peer": self.events[event]} for event in latest],
        }

    def curves(self) -> dict[str, dict[str, list[CurvePoint]]]:
        """Return the history of each metric, by job and name.

        A machine has the history only from when it joined. The curve that starts first is therefore used, and
        it is extended with any later points from the other machines.
        """
        reports = [curve for machine in self._responding.values() for curve in machine.curves if curve.points]
        merged: dict[str, dict[str, list[CurvePoint]]] = {}
        for curve in sorted(reports, key=lambda curve: curve.points[0][0]):
            points = merged.setdefault(curve.job, {}).setdefault(curve.name, [])
            for step, mean in curve.points:
                if not points or step > points[-1][0]:
                    points.append((step, mean or 0.0, int(mean is not None)))
        return merged

    def _machine_row(
        self, peer: str, responding_machines: dict[str, MachineState], link: LinkReport | None
    ) -> Row:
        """Return a machine's overview row. It has load figures only if the machine is responding."""
        known = self._machines.get(peer)
        responding = peer in responding_machines
        link_name = link.name if link and link.name else peer
        row: Row = {
            "peer": peer,
            "name": known.name if known else link_name,
            "state": "up",
            "here": peer == self.local_peer,  # whether this is the local machine
            "answers": responding,  # whether the machine is responding
            "reason": "",
            "links": [],
            "history": [],
        }
        if known is not None and responding:
            report = known.report
            row |= report.load.model_dump()
            return row | {
                "rtt_s": link.rtt_s if link else None,
                "counters": report.counters,
                "history": list(known.rates),
                # `way` is the type of route, and is empty if there is no connection.
                "links": [peer_link.model_dump() for peer_link in report.links if peer_link.way],
            }
        if link is not None and link.state not in ("up", "alive", "slow"):
            return row | {"state": link.state, "reason": link.reason}
        reason = f"no report for {self.now - known.received_at:.0f} s" if known else "no report yet"
        return row | {"state": "silent", "reason": reason}

    def _job_rows(
        self, responding_machines: dict[str, MachineState], groups: dict[str, dict[str, GroupReport]]
    ) -> list[Row]:
        """Return one overview row per job. ``groups`` maps group id, then peer id, to that peer's report."""
        processes = defaultdict[str, list[Row]](list)
        for peer, machine in responding_machines.items():
            for process in machine.report.processes:
                processes[process.job].append(_process_row(peer, machine, process, groups))
        jobs = []
        for name, rows in sorted(processes.items()):
            job_groups = [
                group for reports in groups.values() for group in reports.values() if group.job == name
            ]
            rates = [row["steps_per_s"] for row in rows if row["steps"]]
            elapsed = [row["elapsed_s"] for row in rows] + [group.elapsed_s for group in job_groups]
            hosts = {host.peer for group in job_groups for host in group.hosts}
            job = {
                "name": name,
                "steps": max(row["steps"] for row in rows),
                "steps_per_s": median(rates or [0.0]),
                "elapsed_s": max(elapsed),
                "left_s": median([row["left_s"] for row in rows if row["left_s"]] or [0.0]),
                "ops_done": sum({group.gid: group.ops_done for group in job_groups}.values()),
                "error": next((group.error for group in job_groups if group.error), ""),
                "peers": sorted(hosts | {row["peer"] for row in rows}),
                "processes": sorted(rows, key=lambda row: (row["rank"] or 0, row["machine"], row["pid"])),
            }
            jobs.append(job | _training_fields(job["processes"]))
        return jobs

    def _waiting_rows(self, reports: dict[str, GroupReport]) -> Iterator[Row]:
        """Yield a row for each rank that blocks the group's earliest incomplete operation.

        ``reports`` holds each machine's report of the group, by peer id. A rank blocks the operation if
        ``_absence_reason`` can say why it has not contributed. If there is no such rank, the rows list the
        ranks whose data is still in flight instead, with ``absent`` set to False.
        """
        # Each entry is the operation, its start time, and the peer that is waiting in it.
        waits = [
            (op, self._machines[peer].received_at - op.age_s, peer)
            for peer, group in reports.items()
            for op in group.ops
            if not op.complete and op.age_s >= MIN_BLOCKED_S
        ]
        if not waits:
            return
        # Collectives take precedence over receives, whose sequence number is 0.
        op, started_at, peer = min(waits, key=lambda wait: (not wait[0].seq, wait[0].seq, wait[1]))
        same_op = [wait for wait in waits if (wait[0].seq, wait[0].what) == (op.seq, op.what)]
        group = reports[peer]
        missing_ranks = {rank for wait in same_op for rank in wait[0].missing}
        reasons = [
            (rank, host, self._absence_reason(reports, host.peer, rank, op, started_at))
            for host in group.hosts
            for rank in host.ranks
            if op.seq or rank in missing_ranks
        ]
        absent = [entry for entry in reasons if entry[2]]
        for rank, host, reason in absent or [entry for entry in reasons if entry[0] in missing_ranks]:
            yield {
                "job": group.job,
                "group": group.name,
                "op": op.seq,
                "what": op.what,
                "rank": rank,
                "machine": host.name,
                "peer": host.peer,
                "why": reason or "data is in flight",
                "absent": bool(reason),
                "for_s": self.now - started_at,
                "waiters": sorted(self._machines[wait[2]].name for wait in same_op),
            }

    def _absence_reason(
        self, reports: dict[str, GroupReport], peer: str, rank: int, op: OpReport, started_at: float
    ) -> str:
        """Return why ``rank`` on ``peer`` has not contributed to ``op``. Empty if it has, or if unknown."""
        if peer not in reports:
            return "" if peer in self._responding else "machine is not responding"
        machine = self._machines[peer]
        rank_report = next((item for item in reports[peer].ranks if item.rank == rank), None)
        if rank_report is None or machine.received_at < started_at:
            return ""
        partly_submitted = any(item.seq == op.seq and rank in item.missing for item in reports[peer].ops)
        if op.seq and rank_report.called >= op.seq and not partly_submitted:
            return ""
        if any(item.pid == rank_report.pid and item.state == "stopped" for item in machine.report.processes):
            return f"process {rank_report.pid} is stopped"
        return NOT_CALLED if op.seq else "message not sent yet"

    def _op_rows(self, reports: dict[str, GroupReport]) -> Iterator[Row]:
        """Yield a row for each of the group's recent operations in each machine's report, latest first."""
        for peer, group in reports.items():
            names = {host.peer: host.name for host in group.hosts}
            for op in reversed(group.ops):
                arrivals = sorted(op.observed, key=lambda arrival: arrival.at_s)
                yield op.model_dump() | {
                    "job": group.job,
                    "group": group.name,
                    "seen_by": peer,
                    "observed": [
                        part.model_dump() | {"machine": names.get(part.peer, "?")} for part in arrivals
                    ],
                }


def _site_names(machines: dict[str, MachineState]) -> dict[str, str]:
    """Return the site of each machine that knows it, named by the setting or after its first machine."""
    known = [peer for peer, machine in machines.items() if machine.report.neighbors is not None]
    peers = sorted(known, key=lambda peer: machines[peer].name)
    neighbors = [
        [peers.index(other) for other in machines[peer].report.neighbors or () if other in peers]
        for peer in peers
    ]
    site_of = number_sites(neighbors)
    firsts = [machines[peers[site_of.index(site)]] for site in site_of]
    return {peer: first.report.site or first.name for peer, first in zip(peers, firsts, strict=True)}


def machines_by_site(machines: Iterable[Mapping[str, Any]]) -> dict[str, list[str]]:
    """Return the names of the machines in each known site, given the overview's machines."""
    sites = defaultdict[str, list[str]](list)
    for row in sorted(machines, key=lambda row: row["name"]):
        if row["site"]:
            sites[row["site"]].append(row["name"])
    return dict(sites)


def describe_sites(sites: dict[str, list[str]]) -> str:
    """Describe the result of ``machines_by_site``, as in ``(a, b), lab (c, d)``."""
    texts = []
    for site, names in sites.items():
        listed = f"({', '.join(names)})"
        texts.append(listed if site in names else f"{site} {listed}")
    return ", ".join(texts)


def _training_fields(processes: list[Row]) -> Row:
    """Return the fields of a job's row that describe its training, and remove the processes' own metrics."""
    reported = [metric for row in processes for metric in row.pop("metrics")]
    latest = {metric["name"]: metric["value"] for metric in sorted(reported, key=lambda row: row["step"])}
    furthest = max(processes, key=lambda row: (row["steps"], row["epoch"] is not None))
    warnings = [
        f"{_process_name(row)} is {_STATE_WORDS.get(row['state'], row['state'])}: {row['reason']}"
        for row in processes
        if row["member"] and row["reason"]
    ]
    warnings += [f"{_process_name(row)}: {row['advice']}" for row in processes if row["advice"]]
    if not math.isfinite(float(latest.get(LOSS, 0.0))):
        warnings.insert(0, f"The loss is {latest[LOSS]}.")
    teams = [team for row in processes if (team := row.pop("team"))]
    departures = [Departure.model_validate(departure) for team in teams for departure in team["departures"]]
    speedup = max((row["speedup"] for row in processes if row["state"] == "training"), default=0)
    return {
        "run_id": max(teams, key=lambda team: team["elapsed_s"])["run_id"] if teams else "",
        "departures": [departure.model_dump() for departure in merge_departures(departures)],
        "epoch": furthest["epoch"],
        "total_steps": furthest["total_steps"],
        "loss": latest.pop(LOSS, None),
        "metrics": dict(sorted(latest.items())),
        "members": sum(row["member"] for row in processes),
        "speedup": speedup or None,
        "checkpoint_errors": [
            f"{_process_name(row)}: {row['checkpoint_error']}" for row in processes if row["checkpoint_error"]
        ],
        "warnings": warnings,
    }


def is_overdue(steps_per_s: float, elapsed_s: float) -> bool:
    """Return whether more than three steps are overdue, after allowing 2 s for the reporting interval."""
    return steps_per_s * (elapsed_s - 2) > 3


def _process_name(row: Row) -> str:
    return f"{row['machine']} (pid {row['pid']})"


def _process_row(
    peer: str, machine: MachineState, process: ProcessReport, groups: dict[str, dict[str, GroupReport]]
) -> Row:
    """Return a process's overview row. Its rank is the one in the largest group that it belongs to."""
    memberships = [
        (report, rank) for report in machine.report.groups for rank in report.ranks if rank.pid == process.pid
    ]
    largest = max(
        memberships, key=lambda membership: sum(len(host.ranks) for host in membership[0].hosts), default=None
    )
    waited_for_s: float = 0
    for group, own in memberships:  # Only remote machines include the transfer time, so take the maximum.
        waited_for_s += max(report.waited_for_s.get(own.rank, 0.0) for report in groups[group.gid].values())
    stalled = is_overdue(process.steps_per_s, process.told_s_ago)  # the age of its last progress report
    return process.model_dump(exclude={"job", "told_s_ago"}) | {
        "peer": peer,
        "machine": machine.name,
        "rank": largest[1].rank if largest else None,
        "steps_per_s": 0.0 if stalled else process.steps_per_s,
        "left_s": 0.0 if stalled else process.left_s,
        "elapsed_s": process.elapsed_s + process.told_s_ago,
        "waiting_share": process.waiting_share if process.steps_per_s and not stalled else None,
        "waited_for_s": waited_for_s,  # how long others waited for this rank
        "grouped_s": largest[0].elapsed_s if largest else 0.0,  # elapsed time of its largest process group
    }
