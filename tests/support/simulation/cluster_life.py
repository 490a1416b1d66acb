"""Simulates a small paired cluster for days of virtual time, with random jobs, idle periods and faults.

The peers run the production core. ``ClusterLife`` asserts that:

* A job whose machines are connected forms within ``FORM_TIMEOUT_S``, or within ``RECOVERY_TIMEOUT_S`` of
  their last fault.
* Connected team members receive each other's heartbeats.
* Every table returns to its idle size once no job is running.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations

from support.simulation.cluster import Cluster, SimPeer
from support.simulation.invariants import check_table
from support.simulation.network import LinkModel

from frogzmq.base.types import ConnId
from frogzmq.fabric.core.effects import SendToProcess, Warn
from frogzmq.fabric.core.events import JobClosed, JobRequestReceived
from frogzmq.fabric.wire.messages.heartbeats import Envelope, Heartbeat, HeartbeatReceived, SendHeartbeat
from frogzmq.fabric.wire.messages.jobs import JobFailed, JobFormed, JobJoin, JobJson, JobNote, ParticipantGone

FORM_TIMEOUT_S = 5.0
# A lost machine is redialed every 30 s, and an unresponsive one is declared failed after 15 s.
RECOVERY_TIMEOUT_S = 60.0
SETTLE_S = 150.0  # Time allowed for all tables to become idle after the last job and fault.
DAY_S = 86_400.0
REUSED_NAMES = ("train.py", "eval.py", "sweep")


@dataclass(eq=False)
class Process:
    """A launcher or team member on one machine."""

    peer: SimPeer
    conn: ConnId
    job: str
    messages: list[JobJson] = field(default_factory=list)

    def received(self, kind: type) -> list:
        return [message for message in self.messages if isinstance(message, kind)]

    def notes(self) -> list[str]:
        return [message.text for message in self.messages if isinstance(message, (JobNote, JobFailed))]


class PairedCluster(Cluster):
    """Paired machines named ``A``, ``B``, ..., with helpers to start processes and inject faults."""

    def __init__(self, count: int, seed: str = "0", link: LinkModel | None = None) -> None:
        super().__init__([1] * count, seed=seed, link=link)
        self.checks = False
        self.rng = self.world.rng("life")
        self.processes: dict[ConnId, Process] = {}
        self.warnings: dict[str, list[str]] = {name: [] for name in self.peers}
        self.on_process_message = self._on_message
        self._conn = self._serial = 0
        for peer in self.peers.values():
            self._pair(peer)
            self.world.advance(self.rng.uniform(0, 1))
        self.world.advance(5)

    def _pair(self, peer: SimPeer) -> None:
        peer.driver.effects[Warn] = lambda effect: self.warnings[peer.name].append(effect.text)
        for other in self.peers.values():
            identity = other.me.model_copy(update={"instance": "", "endpoints": []})
            self.call(peer.name, partial(peer.core.add_known_host, identity, [other.endpoint]))

    def become_guests(self) -> None:
        """Let the machines know each other only from gossip, so that they close the links they don't need."""
        for peer in self.peers.values():
            for contact in peer.core.peers.contacts.values():
                contact.persistent = False
                contact.seeds.clear()

    def call(self, name: str, method: Callable[[float], list]) -> None:
        """Call a method of a machine's core with the current time, and execute the returned effects."""
        peer = self.peers[name]
        peer.run_action(lambda: peer.driver.execute(method(peer.now)))

    def _on_message(self, peer: SimPeer, effect: SendToProcess) -> None:
        process = self.processes.get(effect.conn)
        if process is None:
            return
        process.messages.append(effect.message)
        # Like a real launcher, exit soon after another participant fails.
        if isinstance(effect.message, ParticipantGone) and not effect.message.clean:
            self.world.after(self.rng.uniform(0.1, 4), partial(self.end, [process], clean=False))

    # ------------------------------------------------------------------------ processes
    def launch(self, job: str, names: Iterable[str], size: int = 0, **options: object) -> list[Process]:
        """Start a job on the named machines one after another, as a shell loop over ssh would."""
        names = list(names)
        started = []
        size = size or len(names)
        fields = {"num_ranks": 1, "node_rank": -1, "min_size": size, "max_size": size}
        fields |= {"last_call_s": 0.0, "timeout_s": 600.0}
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

    def run_job(self, job: str, names: Iterable[str], limit_s: float = FORM_TIMEOUT_S) -> None:
        """Run a short job, and assert that it forms within ``limit_s``."""
        processes = self.launch(job, names)
        deadline = self.world.now + limit_s
        while not formed(processes) and self.world.now < deadline:
            self.world.advance(0.05)
        assert formed(processes), [process.notes()[-1:] for process in processes]
        self.end(processes)

    def heartbeats(self, members: list[Process]) -> dict[str, set[str]]:
        """Send a heartbeat from each member. Return, for each machine, the senders that it received."""
        self._serial += 1
        for member in members:
            member.messages = [
                message for message in member.messages if not isinstance(message, HeartbeatReceived)
            ]
        for member in members:
            heartbeat = Heartbeat(id=f"{member.conn:016x}", pid=member.conn, envelope=Envelope(self._serial))
            member.peer.event(JobRequestReceived(member.conn, member.conn, SendHeartbeat(beat=heartbeat)))
        self.world.advance(0.5)
        return {
            member.peer.name: {
                received.who.name
                for received in member.received(HeartbeatReceived)
                if received.beat.envelope.serial == self._serial
            }
            for member in members
        }

    # --------------------------------------------------------------------------- faults
    def crash(self, name: str, *, power_cut: bool = False) -> None:
        """Kill a machine's peer and processes. After a power cut, their connections are not closed."""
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
        """Close the connections between two machines at both ends."""
        self.peers[one].close_connections(self.peers[other].endpoint, "connection lost")
        self.peers[other].close_connections(self.peers[one].endpoint, "connection lost")

    def table_sizes(self, name: str) -> dict[str, int]:
        """Return the size of each non-empty container in a peer's job state, except fixed-size ones."""
        core = self.peers[name].core
        fixed = ("events", "messages", "_requests", "_handlers")
        sizes = {"held links": len(core.membership.job_peers)}
        for part in (core.jobs, core.jobs.commit, core.jobs.directory, core.jobs.teams, core.jobs.stops):
            for attribute, value in vars(part).items():
                if isinstance(value, (dict, list, set, deque)) and attribute not in fixed:
                    sizes[f"{type(part).__name__}.{attribute}"] = len(value)
        return {table: size for table, size in sizes.items() if size}


def formed(processes: list[Process]) -> bool:
    """Return whether exactly these processes have formed one round."""
    rounds = [process.received(JobFormed) for process in processes]
    return all(rounds) and {(found[0].round, len(found[0].participants)) for found in rounds} == {
        (rounds[0][0].round, len(processes))
    }


class ClusterLife:
    """One seeded simulation. ``stats`` counts its events, so tests can check that enough of them occurred."""

    def __init__(self, count: int, seed: str) -> None:
        delay_s = 0.02 if int(seed) % 3 == 0 else 0.001
        self.cluster = PairedCluster(count, seed, LinkModel(delay_s=delay_s))
        self.world = self.cluster.world
        self.rng = self.cluster.rng
        self.peers = self.cluster.peers
        self.stats: Counter[str] = Counter()
        self.slowest_s = 0.0  # The longest time to form a job whose machines had no recent fault.
        self._side = dict.fromkeys(self.peers, 0)  # Each machine's side of the current partition.
        self._disturbed_at: dict[str, float] = {}  # Time of the last fault, by machine name and by job name.
        self._recoveries: dict[str, Callable[[], None]] = {}  # Keyed by machine name or "network".
        self._team: dict[str, Process] = {}

    def run(self, days: int, jobs_per_day: int, *, nights: str = "off") -> None:
        """Run the simulation. Machines are stopped or suspended overnight unless ``nights`` is "on"."""
        for day in range(1, days + 1):
            for _ in range(jobs_per_day):
                if self.rng.random() < 0.2:
                    self.world.after(self.rng.uniform(0, 4), self._inject_random_fault)
                self._run_random_job()
                self._idle_gap()
                if self.rng.random() < 0.2:
                    self._check_team()
            self._end_day()
            if day < days:
                self._pass_night(max(0.0, day * DAY_S - self.world.now), nights)

    # ----------------------------------------------------------------------------- jobs
    def _connected(self, names: Iterable[str]) -> bool:
        peers = [self.peers[name] for name in names]
        running = all(peer.alive and not peer.paused for peer in peers)
        return running and len({self._side[peer.name] for peer in peers}) == 1

    def _random_connected_machines(self) -> list[str]:
        first = self.rng.choice(list(self.peers))
        return [name for name in self.peers if self._connected([first, name])]

    def _recovered_at(self, subjects: Iterable[str]) -> float:
        return max(self._disturbed_at.get(subject, -math.inf) for subject in subjects) + RECOVERY_TIMEOUT_S

    def _run_random_job(self) -> None:
        while not (available := self._random_connected_machines()):
            self.world.advance(1)
        names = self.rng.sample(available, self.rng.randint(min(2, len(available)), len(available)))
        in_use = {process.job for process in self.cluster.processes.values()}
        free = [name for name in REUSED_NAMES if name not in in_use]
        job = self.rng.choice(free) if free and self.rng.random() < 0.6 else f"lr-{self.stats['jobs']}"
        self.stats["jobs"] += 1
        started_at = self.world.now
        processes = self.cluster.launch(job, names)
        launched_at = self.world.now
        while not formed(processes):
            # A fault hit this job.
            if max(self._disturbed_at.get(name, 0.0) for name in names) >= started_at:
                self.cluster.end(processes, clean=False)
                self._disturbed_at[job] = self.world.now
                return
            deadline = max(launched_at + FORM_TIMEOUT_S, self._recovered_at([job, *names]))
            assert self.world.now < deadline, (
                f"at {self.world.now:.0f} s, job {job!r} has not formed on {names}: "
                f"{[process.notes()[-1:] for process in processes]}"
            )
            self.world.advance(0.05)
        self.stats["formed"] += 1
        if self._recovered_at([job, *names]) < started_at:
            self.stats["undisturbed"] += 1
            self.slowest_s = max(self.slowest_s, self.world.now - launched_at)
        duration_s = self.rng.uniform(30, 200) if self.rng.random() < 0.04 else self.rng.uniform(0.2, 3)
        for process in processes:
            self.world.after(duration_s + self.rng.uniform(0, 0.3), partial(self.cluster.end, [process]))

    def _idle_gap(self) -> None:
        longest_s = self.rng.choices((2, 10, 130, 500), (60, 32, 7, 1))[0]
        gap_s = self.rng.uniform(longest_s / 2, longest_s)
        self.stats["long gaps"] += gap_s > 60
        self.world.advance(gap_s)

    def _check_team(self) -> None:
        """Check the heartbeats of an all-day team on up to three machines, restarting crashed members."""
        self._team = {name: one for name, one in self._team.items() if one.conn in self.cluster.processes}
        for name in list(self.peers)[-3:]:
            if name not in self._team and self._connected([name]):
                (self._team[name],) = self.cluster.launch("team", [name], member=True)
        self.world.advance(2)
        senders = self.cluster.heartbeats(list(self._team.values()))
        for pair in combinations(self._team, 2):
            if self._connected(pair) and self._recovered_at(pair) < self.world.now - 3:
                self.stats["team checks"] += 1
                one, other = pair
                assert one in senders[other], f"at {self.world.now:.0f} s, the team is split: {senders}"
                assert other in senders[one], f"at {self.world.now:.0f} s, the team is split: {senders}"

    # --------------------------------------------------------------------------- faults
    def _mark_disturbed(self, names: Iterable[str]) -> None:
        names = set(names)
        jobs = {process.job for process in self.cluster.processes.values() if process.peer.name in names}
        # Other peers may still hold outdated records from these machines, so those jobs are affected too.
        recent = {job for name in names for job, owner in self._records(name) if owner == self.peers[name].id}
        self._disturbed_at |= dict.fromkeys(names | jobs | recent, self.world.now)

    def _records(self, name: str) -> list:
        return list(self.peers[name].core.jobs.directory.records)

    def _inject_random_fault(self) -> None:
        kind = self.rng.choice(["crash", "power cut", "clock change", "pause", "suspend", "partition"])
        name = "network" if kind == "partition" else self.rng.choice(list(self.peers))
        if name in self._recoveries or len(self._recoveries) >= 2:
            return
        self.stats[kind] += 1
        longest_s = self.rng.choice((3, 20, 100, 100, 450))
        recover = self._recoveries[name] = (
            self._partition() if kind == "partition" else self._inject(name, kind)
        )
        self.world.after(self.rng.uniform(longest_s / 2, longest_s), partial(self._recover, name, recover))

    def _recover(self, name: str, recover: Callable[[], None]) -> None:
        if self._recoveries.get(name) is recover:
            del self._recoveries[name]
            self._mark_disturbed(self.peers if name == "network" else [name])
            recover()

    def _inject(self, name: str, kind: str) -> Callable[[], None]:
        peer = self.peers[name]
        self._mark_disturbed([name])
        if kind == "pause":
            peer.pause()
            return partial(peer.resume)
        if kind == "suspend":
            peer.pause()
            return partial(self._wake, name)
        if kind == "clock change":  # A peer reads the wall clock only at startup, so restart it.
            peer.wall_clock_error_s = self.rng.choice((-1, -1, 1)) * self.rng.uniform(60, 30 * DAY_S)
        self.cluster.crash(name, power_cut=kind == "power cut")
        return partial(self.cluster.boot, name)

    def _wake(self, name: str) -> None:
        for other in [other for other in self.peers if other != name]:
            self.cluster.disconnect(name, other)
        self.peers[name].resume(clock_stopped=True)

    def _partition(self) -> Callable[[], None]:
        self._mark_disturbed(self.peers)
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
            self.cluster.disconnect(*pair)  # A connection that has lost data cannot continue.

    # --------------------------------------------------------------- evenings and nights
    def _end_day(self) -> None:
        """Recover from all faults, end all jobs, and assert that every peer returns to its idle state."""
        self.world.advance(5)  # Let any scheduled fault begin.
        for name, recover in list(self._recoveries.items()):
            self._recover(name, recover)
            self.world.advance(self.rng.uniform(0, 5))
        self.cluster.end(list(self.cluster.processes.values()))
        self.world.advance(SETTLE_S)
        for name, peer in self.peers.items():
            sizes = self.cluster.table_sizes(name)
            assert not sizes, f"at {self.world.now:.0f} s, {name} is idle but still has entries in {sizes}"
            assert peer.core.membership.members.live_count == len(self.peers), f"{name} has lost members"
            assert len(peer.core.membership.members.records) == len(self.peers)
            assert len(peer.core.membership.swim.runtime._timers) < 100
            assert len(peer.core.peers._timers) < 100
            peer.core.membership.swim.check()
            check_table(peer.core.peers)

    def _pass_night(self, duration_s: float, nights: str) -> None:
        if nights == "on":
            self.world.advance(duration_s)
            return
        recoveries = []
        for name in self.rng.sample(list(self.peers), len(self.peers)):
            recoveries.append((name, self._inject(name, self.rng.choice(("pause", "suspend", "crash")))))
            self.world.advance(self.rng.uniform(0, 20))
        self.world.advance(duration_s)
        for name, recover in self.rng.sample(recoveries, len(recoveries)):
            self._mark_disturbed([name])
            recover()
            self.world.advance(self.rng.uniform(0, 20))
