"""Days in the life of a small paired cluster, in virtual time: jobs, idle gaps and faults, all with jitter.

Peers run the production core. ``ClusterLife`` asserts that

* a job forms within ``FORM_S`` if its machines are connected, or ``RECOVER_S`` after their last fault;
* team members that are connected receive each other's heartbeats;
* every table returns to its idle size once nothing runs.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations

from frogzmq.core.effects import SendToProcess, Warn
from frogzmq.core.events import JobClosed, JobRequestReceived
from frogzmq.types import ConnId
from frogzmq.wire.local import (
    HeartbeatReceived,
    JobFailed,
    JobFormed,
    JobJoin,
    JobJson,
    JobNote,
    ParticipantGone,
    SendHeartbeat,
)
from frogzmq.wire.messages import Heartbeat
from frogzmq.workbench.simulator.cluster import Cluster, SimPeer
from frogzmq.workbench.simulator.network import LinkModel

FORM_S = 5.0
RECOVER_S = 60.0  # a lost machine is dialed again every 30 s, and a silent one is declared dead after 15 s
SETTLE_S = 150.0  # after the last job and fault, until all tables are idle
DAY_S = 86_400.0
REUSED_NAMES = ("train.py", "eval.py", "sweep")


@dataclass(eq=False)
class Process:
    """A launcher or team member on one machine."""

    peer: SimPeer
    conn: ConnId
    job: str
    told: list[JobJson] = field(default_factory=list)

    def received(self, kind: type) -> list:
        return [message for message in self.told if isinstance(message, kind)]

    def notes(self) -> list[str]:
        return [message.text for message in self.told if isinstance(message, (JobNote, JobFailed))]


class PairedCluster(Cluster):
    """Machines ``A``, ``B``, ... that have each other as known hosts, and processes that start on them."""

    def __init__(self, count: int, seed: str = "0", link: LinkModel | None = None) -> None:
        super().__init__([1] * count, seed=seed, link=link)
        self.checks = False
        self.rng = self.world.rng("life")
        self.processes: dict[ConnId, Process] = {}
        self.warnings: dict[str, list[str]] = {name: [] for name in self.peers}
        self.on_process_message = self._told
        self._conn = self._serial = 0
        for peer in self.peers.values():
            self._pair(peer)
            self.world.advance(self.rng.uniform(0, 1))
        self.world.advance(5)

    def _pair(self, peer: SimPeer) -> None:
        peer.driver.effects[Warn] = lambda effect: self.warnings[peer.name].append(effect.text)
        for other in self.peers.values():
            who = other.me.model_copy(update={"instance": "", "endpoints": []})
            self.call(peer.name, partial(peer.core.add_known_host, who, [other.endpoint]))

    def call(self, name: str, method: Callable[[float], list]) -> None:
        """Call a method of a machine's core with the time, and carry out its effects."""
        peer = self.peers[name]
        peer.run_action(lambda: peer.driver.execute(method(peer.now)))

    def _told(self, peer: SimPeer, effect: SendToProcess) -> None:
        process = self.processes.get(effect.conn)
        if process is None:
            return
        process.told.append(effect.message)
        # a launcher ends its job
        if isinstance(effect.message, ParticipantGone) and not effect.message.clean:
            self.world.after(self.rng.uniform(0.1, 4), partial(self.end, [process], clean=False))

    # ------------------------------------------------------------------------ processes
    def launch(self, job: str, names: Iterable[str], size: int = 0, **options: object) -> list[Process]:
        """Start a job on these machines, one after the other as a loop over ssh does."""
        names = list(names)
        started = []
        size = size or len(names)
        fields = {"slots": 1, "place": -1, "low": size, "high": size, "last_call_s": 0.0, "timeout_s": 600.0}
        for name in names:
            self.world.advance(self.rng.uniform(0, 0.5))
            self._conn += 1
            process = Process(self.peers[name], ConnId(self._conn), job)
            started.append(process)
            if process.peer.alive:
                self.processes[process.conn] = process
                process.peer.event(
                    JobRequestReceived(process.conn, self._conn, JobJoin(job=job, **fields | options))
                )
        return started

    def end(self, processes: Iterable[Process], *, clean: bool = True) -> None:
        for process in processes:
            if self.processes.get(process.conn) is process:
                process.peer.run_action(partial(self._exit, process, clean))

    def _exit(self, process: Process, clean: bool) -> None:
        self.processes.pop(process.conn, None)
        process.peer.driver.feed(JobClosed(process.conn, clean, "ended"))

    def run_job(self, job: str, names: Iterable[str], limit_s: float = FORM_S) -> None:
        """Run a short job, which must form in time."""
        processes = self.launch(job, names)
        until = self.world.now + limit_s
        while not formed(processes) and self.world.now < until:
            self.world.advance(0.05)
        assert formed(processes), [process.notes()[-1:] for process in processes]
        self.end(processes)

    def heartbeats(self, members: list[Process]) -> dict[str, set[str]]:
        """Each member sends a heartbeat; by machine, the machines whose heartbeat arrived there."""
        self._serial += 1
        for member in members:
            member.told = [message for message in member.told if not isinstance(message, HeartbeatReceived)]
        for member in members:
            beat = Heartbeat(id=f"{member.conn:016x}", pid=member.conn, setup="", serial=self._serial)
            member.peer.event(JobRequestReceived(member.conn, member.conn, SendHeartbeat(beat=beat)))
        self.world.advance(0.5)
        return {
            member.peer.name: {
                heard.who.name
                for heard in member.received(HeartbeatReceived)
                if heard.beat.serial == self._serial
            }
            for member in members
        }

    # --------------------------------------------------------------------------- faults
    def crash(self, name: str, *, power_cut: bool = False) -> None:
        """The peer and all processes die. After a power cut, nothing closes their connections."""
        peer = self.peers[name]
        self.processes = {conn: one for conn, one in self.processes.items() if one.peer is not peer}
        if power_cut:
            peer.alive = False
        else:
            peer.kill()

    def boot(self, name: str) -> None:
        peer = self.peers[name]
        peer.monotonic_offset_s = 20.0 - self.world.now
        peer.start()
        for other in self.peers.values():
            other.close_connections(peer.endpoint, "connection reset")
        self._pair(peer)

    def disconnect(self, one: str, other: str) -> None:
        """Both ends see their connections close."""
        self.peers[one].close_connections(self.peers[other].endpoint, "connection lost")
        self.peers[other].close_connections(self.peers[one].endpoint, "connection lost")

    def table_sizes(self, name: str) -> dict[str, int]:
        """The size of every container of a peer's job state that is not empty or of a fixed size."""
        core = self.peers[name].core
        fixed = ("events", "messages", "_requests", "_handlers")
        sizes = {"held links": len(core.membership.job_peers)}
        for part in (core.jobs, core.jobs.directory, core.jobs.teams):
            for attribute, value in vars(part).items():
                if isinstance(value, (dict, list, set, deque)) and attribute not in fixed:
                    sizes[f"{type(part).__name__}.{attribute}"] = len(value)
        return {table: size for table, size in sizes.items() if size}


def formed(processes: list[Process]) -> bool:
    """Whether these processes, and no others, are in one round."""
    rounds = [process.received(JobFormed) for process in processes]
    return all(rounds) and {(found[0].round, len(found[0].seats)) for found in rounds} == {
        (rounds[0][0].round, len(processes))
    }


class ClusterLife:
    """One seeded history. ``stats`` counts what happened, so that tests can tell that it was eventful."""

    def __init__(self, count: int, seed: str) -> None:
        delay_s = 0.02 if int(seed) % 3 == 0 else 0.001
        self.cluster = PairedCluster(count, seed, LinkModel(delay_s=delay_s))
        self.world = self.cluster.world
        self.rng = self.cluster.rng
        self.peers = self.cluster.peers
        self.stats: Counter[str] = Counter()
        self.slowest_s = 0.0  # of the jobs whose machines had no recent fault
        self._side = dict.fromkeys(self.peers, 0)
        self._disturbed_at: dict[str, float] = {}  # by machine, and by the names of jobs that it ran
        self._recoveries: dict[str, Callable[[], None]] = {}  # by machine, or "network"
        self._team: dict[str, Process] = {}

    def live(self, days: int, jobs_per_day: int, *, nights: str = "off") -> None:
        """``nights``: "off" if machines are shut down or suspended overnight, "on" if they stay up."""
        for day in range(1, days + 1):
            for _ in range(jobs_per_day):
                if self.rng.random() < 0.2:
                    self.world.after(self.rng.uniform(0, 4), self._fault)
                self._job()
                self._idle_gap()
                if self.rng.random() < 0.2:
                    self._check_team()
            self._evening()
            if day < days:
                self._night(max(0.0, day * DAY_S - self.world.now), nights)

    # ----------------------------------------------------------------------------- jobs
    def _connected(self, names: Iterable[str]) -> bool:
        peers = [self.peers[name] for name in names]
        running = all(peer.alive and not peer.paused for peer in peers)
        return running and len({self._side[peer.name] for peer in peers}) == 1

    def _some_connected(self) -> list[str]:
        first = self.rng.choice(list(self.peers))
        return [name for name in self.peers if self._connected([first, name])]

    def _recovered_at(self, subjects: Iterable[str]) -> float:
        return max(self._disturbed_at.get(subject, -math.inf) for subject in subjects) + RECOVER_S

    def _job(self) -> None:
        while not (available := self._some_connected()):
            self.world.advance(1)
        names = self.rng.sample(available, self.rng.randint(min(2, len(available)), len(available)))
        in_use = {process.job for process in self.cluster.processes.values()}
        free = [name for name in REUSED_NAMES if name not in in_use]
        job = self.rng.choice(free) if free and self.rng.random() < 0.6 else f"lr-{self.stats['jobs']}"
        self.stats["jobs"] += 1
        began = self.world.now
        processes = self.cluster.launch(job, names)
        launched = self.world.now
        while not formed(processes):
            if max(self._disturbed_at.get(name, 0.0) for name in names) >= began:  # a fault hit this job
                self.cluster.end(processes, clean=False)
                self._disturbed_at[job] = self.world.now
                return
            deadline = max(launched + FORM_S, self._recovered_at([job, *names]))
            assert self.world.now < deadline, (
                f"at {self.world.now:.0f} s, job {job!r} has not formed on {names}: "
                f"{[process.notes()[-1:] for process in processes]}"
            )
            self.world.advance(0.05)
        self.stats["formed"] += 1
        if self._recovered_at([job, *names]) < began:
            self.stats["undisturbed"] += 1
            self.slowest_s = max(self.slowest_s, self.world.now - launched)
        runs_s = self.rng.uniform(30, 200) if self.rng.random() < 0.04 else self.rng.uniform(0.2, 3)
        for process in processes:
            self.world.after(runs_s + self.rng.uniform(0, 0.3), partial(self.cluster.end, [process]))

    def _idle_gap(self) -> None:
        longest_s = self.rng.choices((2, 10, 130, 500), (60, 32, 7, 1))[0]
        gap_s = self.rng.uniform(longest_s / 2, longest_s)
        self.stats["long gaps"] += gap_s > 60
        self.world.advance(gap_s)

    def _check_team(self) -> None:
        """One team runs all day on up to three machines; a member whose machine crashed is started again."""
        self._team = {name: one for name, one in self._team.items() if one.conn in self.cluster.processes}
        for name in list(self.peers)[-3:]:
            if name not in self._team and self._connected([name]):
                (self._team[name],) = self.cluster.launch("team", [name], member=True)
        self.world.advance(2)
        heard = self.cluster.heartbeats(list(self._team.values()))
        for pair in combinations(self._team, 2):
            if self._connected(pair) and self._recovered_at(pair) < self.world.now - 3:
                self.stats["team checks"] += 1
                one, other = pair
                assert one in heard[other], f"at {self.world.now:.0f} s, the team is split: {heard}"
                assert other in heard[one], f"at {self.world.now:.0f} s, the team is split: {heard}"

    # --------------------------------------------------------------------------- faults
    def _disturb(self, names: Iterable[str]) -> None:
        names = set(names)
        jobs = {process.job for process in self.cluster.processes.values() if process.peer.name in names}
        # A record that was current a moment ago may still be all that others know of these machines.
        recent = {job for name in names for job, owner in self._records(name) if owner == self.peers[name].id}
        self._disturbed_at |= dict.fromkeys(names | jobs | recent, self.world.now)

    def _records(self, name: str) -> list:
        return list(self.peers[name].core.jobs.directory.records)

    def _fault(self) -> None:
        kind = self.rng.choice(["crash", "power cut", "clock change", "pause", "suspend", "partition"])
        name = "network" if kind == "partition" else self.rng.choice(list(self.peers))
        if name in self._recoveries or len(self._recoveries) >= 2:
            return
        self.stats[kind] += 1
        longest_s = self.rng.choice((3, 20, 100, 100, 450))
        recover = self._recoveries[name] = self._partition() if kind == "partition" else self._hit(name, kind)
        self.world.after(self.rng.uniform(longest_s / 2, longest_s), partial(self._recover, name, recover))

    def _recover(self, name: str, recover: Callable[[], None]) -> None:
        if self._recoveries.get(name) is recover:
            del self._recoveries[name]
            self._disturb(self.peers if name == "network" else [name])
            recover()

    def _hit(self, name: str, kind: str) -> Callable[[], None]:
        peer = self.peers[name]
        self._disturb([name])
        if kind == "pause":
            peer.pause()
            return partial(peer.resume)
        if kind == "suspend":
            peer.pause()
            return partial(self._wake, name)
        if kind == "clock change":  # the wall clock is read only when a peer starts
            peer.wall_clock_error_s = self.rng.choice((-1, -1, 1)) * self.rng.uniform(60, 30 * DAY_S)
        self.cluster.crash(name, power_cut=kind == "power cut")
        return partial(self.cluster.boot, name)

    def _wake(self, name: str) -> None:
        for other in [other for other in self.peers if other != name]:
            self.cluster.disconnect(name, other)
        self.peers[name].resume(clock_stopped=True)

    def _partition(self) -> Callable[[], None]:
        self._disturb(self.peers)
        self._side = {name: self.rng.randrange(2) for name in self.peers}
        pairs = [(a, b) for a, b in combinations(self.peers, 2) if self._side[a] != self._side[b]]
        silent = self.rng.random() < 0.5
        for pair in pairs:
            self.cluster.network.partition(*pair)
            if not silent:
                self.cluster.disconnect(*pair)
        return partial(self._heal, pairs)

    def _heal(self, pairs: list[tuple[str, str]]) -> None:
        self._side = dict.fromkeys(self.peers, 0)
        for pair in pairs:
            self.cluster.network.heal(*pair)
            self.cluster.disconnect(*pair)  # connections that have lost data do not continue

    # --------------------------------------------------------------- evenings and nights
    def _evening(self) -> None:
        self.world.advance(5)  # a fault that is about to begin
        for name, recover in list(self._recoveries.items()):
            self._recover(name, recover)
            self.world.advance(self.rng.uniform(0, 5))
        self.cluster.end(list(self.cluster.processes.values()))
        self.world.advance(SETTLE_S)
        for name, peer in self.peers.items():
            sizes = self.cluster.table_sizes(name)
            assert not sizes, f"at {self.world.now:.0f} s, {name} is idle but holds {sizes}"
            assert peer.core.membership.members.live_count == len(self.peers), f"{name} has lost members"
            assert len(peer.core.membership.members.records) == len(self.peers)
            assert len(peer.core.membership.swim.runtime._timers) < 100
            assert len(peer.core.peers._timers) < 100
            peer.core.membership.swim.check()
            peer.core.peers.check()

    def _night(self, duration_s: float, nights: str) -> None:
        if nights == "on":
            self.world.advance(duration_s)
            return
        mornings = []
        for name in self.rng.sample(list(self.peers), len(self.peers)):
            mornings.append((name, self._hit(name, self.rng.choice(("pause", "suspend", "crash")))))
            self.world.advance(self.rng.uniform(0, 20))
        self.world.advance(duration_s)
        for name, morning in self.rng.sample(mornings, len(mornings)):
            self._disturb([name])
            morning()
            self.world.advance(self.rng.uniform(0, 20))
