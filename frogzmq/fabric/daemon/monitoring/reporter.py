"""Builds this machine's monitoring report and collects the reports of other machines.

Reports are pulled and never pushed, so there is no subscription to cancel when monitoring stops.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from frogzmq.base.platform.processes import is_stopped
from frogzmq.base.types import PeerId
from frogzmq.errors import WireError
from frogzmq.fabric.core.connections.contact import AMPLE_BPS
from frogzmq.fabric.core.effects import Effect
from frogzmq.fabric.core.events import Received
from frogzmq.fabric.daemon.monitoring.event_log import EventLog
from frogzmq.fabric.daemon.monitoring.status import CACHE_TTL_S, ComputeLoad
from frogzmq.fabric.daemon.ranks.progress import RunProgress
from frogzmq.fabric.daemon.ranks.server import RankServer
from frogzmq.fabric.daemon.transport.network import PeerNetwork
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.monitoring import ReportReply, ReportRequest
from frogzmq.fabric.wire.metrics import round_metric
from frogzmq.fabric.wire.reports import CurveReport, MachineReport, MachineUpdate, printable

MAX_GROUPS = 16
MAX_PROCESSES = 128
MAX_OPS = 4  # per group, applied separately to completed and pending operations
Row = dict[str, Any]


class Reporter:
    """Requests reports from the machines, and answers their requests.

    ``on_report(peer, name, update)`` receives each result of ``request_reports``. It is called immediately
    for this machine, and for other machines when their answers arrive.
    """

    def __init__(
        self, network: PeerNetwork, ranks: RankServer, log: EventLog, read_state: Callable[[], Row]
    ) -> None:
        self._network = network
        self._driver = network.driver
        self._core = network.core
        self._ranks = ranks
        self._log = log
        self._read_state = read_state
        self.on_report: Callable[[str, str, MachineUpdate], None]
        self.last_event_at: dict[PeerId, float] = {}  # polled machine -> timestamp of its last received event
        self._load = ComputeLoad()
        self._cached_report: MachineReport
        self._cached_at = -math.inf
        self.message_handlers = {ReportRequest: self._on_request, ReportReply: self._on_answer}

    def request_reports(self, now: float, *, curves: bool) -> None:
        """Poll all machines. With ``curves``, their answers include the history of the training metrics."""
        core = self._core
        out = list[Effect]()
        peers = sorted(core.peers.reachable(), key=lambda peer: core.peers.contacts[peer].idle)
        peers = peers[: limits.MONITORED_MACHINES]
        core.membership.keep_links(limits.MONITORED_MACHINES, now, out)
        self._driver.execute(core.apply_flow_control(out) + core.peers.ping_idle(peers, now))
        self.last_event_at = {peer: self.last_event_at.get(peer, 0.0) for peer in (core.id, *peers)}
        self._deliver(core.id, self._local_update(core.id, self.last_event_at[core.id], curves))
        for peer in peers:
            self._network.transport.send(peer, ReportRequest(after=self.last_event_at[peer], curves=curves))

    def _on_request(self, event: Received) -> None:
        assert isinstance(event.message, ReportRequest)
        after = event.message.after
        update = self._local_update(event.peer, after, event.message.curves)
        self._network.transport.send(event.peer, ReportReply(after=after, news=update.to_bytes()))

    def _on_answer(self, event: Received) -> None:
        assert isinstance(event.message, ReportReply)
        # Ignore answers to outdated requests, which would duplicate or skip events.
        if self.last_event_at.get(event.peer) == event.message.after:
            try:
                self._deliver(event.peer, MachineUpdate.from_bytes(event.message.news))
            except WireError as error:
                self._network.rejected(event.peer, error)

    def _deliver(self, peer: PeerId, update: MachineUpdate) -> None:
        identity = self._core.peers.identity_of(peer)
        if update.events:
            self.last_event_at[peer] = update.events[-1].at
        self.on_report(peer, printable(identity.name) if identity else peer, update)

    # ------------------------------------------------------------------------- this machine's report
    def _local_update(self, reader: PeerId, after: float, with_curves: bool) -> MachineUpdate:
        now = self._driver.clock()
        if now >= self._cached_at + CACHE_TTL_S:
            self._cached_report = MachineReport.model_validate(self._build_report(now))
            self._cached_at = now
        if reader == self._core.id or self._core.authorization.is_trusted(reader):
            report, events = self._cached_report, self._log.file.entries_after(after)
        else:
            report, events = self._report_for_partner(reader), []
        return MachineUpdate(
            report=report, events=events, curves=self._curves(report) if with_curves else None
        )

    def _report_for_partner(self, partner: PeerId) -> MachineReport:
        """Return the part of the report that describes the job in which ``partner`` takes part."""
        report = self._cached_report
        may_see = partial(self._core.authorization.may_see_process, partner)
        groups = [group for group in self._core.groups.values() if partner in group.host_of]
        gids = {group.gid_hex for group in groups}
        machines = {peer for group in groups for peer in group.host_of}
        return MachineReport(
            load=report.load,
            counters={},
            links=[link for link in report.links if link.peer == partner],
            processes=[process for process in report.processes if may_see(process.pid)],
            groups=[group for group in report.groups if group.gid in gids],
            site=report.site,
            neighbors=report.neighbors and [peer for peer in report.neighbors if peer in machines],
        )

    def _runs(self) -> dict[int, RunProgress]:
        """Return the current training run of each local process, by pid."""
        runs = [(conn.reported_pid, conn.progress) for conn in self._ranks.conns.values() if conn.progress]
        return dict(sorted(runs, key=lambda entry: entry[1].received_at))

    def _curves(self, report: MachineReport) -> list[CurveReport]:
        """Return one curve per job and metric: that of the process whose history covers the most steps."""
        runs = self._runs()
        candidates = [
            (process.job, name, curve.points)
            for process in report.processes
            if process.pid in runs
            for name, curve in runs[process.pid].curves.items()
            if curve.points
        ]
        candidates.sort(key=lambda candidate: candidate[2][-1][0] - candidate[2][0][0])
        longest = {(job, name): points for job, name, points in candidates}
        return [
            CurveReport(
                job=job,
                name=name,
                points=[(step, round_metric(mean) if count else None) for step, mean, count in points],
            )
            for (job, name), points in longest.items()
        ]

    def _build_report(self, now: float) -> Row:
        state = self._read_state()
        me = self._core.me
        uplink = me.uplink or (self._core.measured_uplink if self._core.measured_uplink < AMPLE_BPS else 0.0)
        processes = self._processes(state)
        listed = list(processes.values())[:MAX_PROCESSES]
        for pid, run in self._runs().items():
            if pid in processes:
                processes[pid] |= _progress_fields(run, now)
        _deduplicate_metrics(listed)
        groups = sorted(state["groups"], key=lambda group: not group["ops"])[:MAX_GROUPS]
        teams = {row["job"] for row in state["teams"]}
        return {
            "load": self._load.read(now) | state["traffic"] | {"uplink": uplink, "downlink": me.downlink},
            "counters": {name: count for name, count in state["counters"].items() if isinstance(count, int)},
            "links": [row | self._log.departure(row["peer"]) for row in _links(state)],
            "processes": listed,
            "groups": [_group_report(group, processes, group["job"] in teams, now) for group in groups],
            "site": me.site,
            "neighbors": self._neighbors(),
        }

    def _neighbors(self) -> list[PeerId] | None:
        peers = self._core.peers
        machines = [peers.contacts[peer].who for peer in peers.reachable()]
        indices = self._core.site_finder.neighbors(machines)
        return None if indices is None else [machines[index].peer for index in indices]

    def _processes(self, state: Row) -> dict[int, Row]:
        """Return the local processes by pid.

        A process belongs to the job of its first group. An unnamed job is labeled with that group's id.
        """
        processes: dict[int, Row] = {}
        for group in state["groups"]:
            job = group["gid"][:6] if group["job"] in ("", "none") else group["job"]
            for pid in [rank["pid"] for rank in group["ranks"] if rank["alive"]]:
                processes.setdefault(pid, {"pid": pid, "job": job, "state": group["state"]})
        for participant in self._core.jobs.participants.values():
            if participant.state in ("waiting", "member"):
                processes.setdefault(
                    participant.pid, {"pid": participant.pid, "job": participant.join.job, "state": "waiting"}
                )
                processes[participant.pid]["member"] = participant.join.member
        for row in state["teams"]:
            if row["machine"] == state["me"]["name"] and row["pid"] in processes:
                processes[row["pid"]] |= {"state": row["phase"], "reason": row["text"]}
                processes[row["pid"]] |= {"share": row["share"], "speed": row["speed"]}
                processes[row["pid"]]["speedup"] = row["speedup"]
        for conn in self._ranks.conns.values():
            process = processes.get(conn.reported_pid)
            if process is not None and is_stopped(conn.pid):
                process["state"] = "stopped"
        return processes


def _progress_fields(run: RunProgress, now: float) -> Row:
    """Return the fields of a ``ProcessReport`` that come from the process's latest progress report."""
    fields = run.report.model_dump(exclude={"metrics": {"__all__": {"points"}}})
    epoch = run.report.epoch if run.report.epoch >= 0 else None
    return fields | {"epoch": epoch, "told_s_ago": now - run.received_at}


def _deduplicate_metrics(processes: list[Row]) -> None:
    """Keep only the latest value of each job's metrics, because all its members record the same values."""
    latest: dict[tuple[str, str], Row] = {}
    for process in processes:
        for metric in process.get("metrics", ()):
            key = process["job"], metric["name"]
            if key not in latest or metric["step"] > latest[key]["step"]:
                latest[key] = metric
    for process in processes:
        metrics = process.get("metrics", ())
        process["metrics"] = [
            metric for metric in metrics if latest[process["job"], metric["name"]] is metric
        ]


def _links(state: Row) -> list[Row]:
    """Return a row for each linked machine, then for each other machine known through gossip (``swarm``)."""
    links = {row["peer"]: row for row in state["peers"] if row["peer"]}
    members = state["swarm"].get("members", ())
    others = [row for row in members if row["peer"] not in links and row["state"] != "self"]
    return [*links.values(), *others][: limits.MONITORED_MACHINES]


def _group_report(group: Row, processes: dict[int, Row], is_team: bool, now: float) -> Row:
    waited = {rank: row["waited_s"] for row in group["waits"]["for"] for rank in row["ranks"]}
    jobs = (processes[rank["pid"]]["job"] for rank in group["ranks"] if rank["pid"] in processes)
    receives = [
        {
            "seq": 0,
            "what": f"recv of rank {row['rank']} with tag {row['tag']}",
            "complete": False,
            "age_s": row["age_s"],
            "missing": [row["peer_rank"]],
        }
        for row in group["mail"]["waiting"]  # pending point-to-point sends and receives
        # Team members always have a receive posted, so it does not indicate a wait.
        if row["what"] == "recv" and row["peer_rank"] >= 0 and not is_team
    ]
    pending = [op for op in group["ops"] if op["mode"] and not op["complete"]]
    done = {op["seq"]: op for op in [*group["recent"], *group["ops"]] if op.get("complete", True)}
    return group | {
        "job": next(jobs, group["job"] or group["gid"][:6]),
        "error": group["error"] if group["state"] == "broken" and not is_team else "",
        "elapsed_s": now - (group["waits"]["began_at"] or now),
        "waited_for_s": waited,
        "ops": [done[seq] for seq in sorted(done)[-MAX_OPS:]] + (pending + receives)[:MAX_OPS],
    }
