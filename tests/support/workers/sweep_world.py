"""Sweeps on real workers in virtual time, as the real launcher lists, stops and records them.

::

    with SweepWorld(tmp_path, workers=3) as world:
        world.broken.add(world.workers[1])
        world.sweep(10, retries=2)
        world.wait(120)
        assert world.states() == {"finished": 10}
"""

from __future__ import annotations

from collections import Counter, defaultdict
from concurrent.futures import Future
from dataclasses import dataclass
from types import SimpleNamespace

from support.storage.faulty_disk import FaultyDisk
from support.workers.queue_world import FakeWorkspace, Machine, QueueWorld

from frogzmq.errors import FrogError, PeerUnreachable
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.launch import JobSpec, JobState, Results
from frogzmq.fleet.remote.channel import read_status
from frogzmq.fleet.remote.launcher import machines, recording, stopping
from frogzmq.fleet.remote.launcher.history import RunRecord
from frogzmq.fleet.remote.launcher.listing import list_jobs
from frogzmq.fleet.remote.launcher.stopping import Stopper, needs_stop
from frogzmq.fleet.remote.worker import job as worker_job

GIB = 1 << 30


def gpus(*free_gib):
    return [launch.Device(name="GPU", memory_bytes=24 * GIB, free_bytes=free * GIB) for free in free_gib]


@dataclass
class Start:
    spec: JobSpec
    machine: Machine
    devices: list[int]
    at: float


class Laptop:
    """A launcher with a history. It stands in for its ``Cluster``, and its requests take no time."""

    def __init__(self, world, launcher):
        self.keys = launcher.keys
        self.launcher = launcher
        directory = world.directory / launcher.name
        self.calls = SimpleNamespace(directory=directory, me=SimpleNamespace(peer=launcher.id))
        self.machines = [machines.Machine(worker.keys.public, worker.name) for worker in world.workers]
        self.recorder = recording.Recorder(self, _fail)
        self.fetched = defaultdict(set)  # the ids of each job's finished attempts whose results were stored
        self._world = world

    def request(self, machine, request, reply_type=None, timeout_s=None):
        worker = self._world.current = self._world.by_id[machine.peer]
        if worker in self._world.offline:
            raise PeerUnreachable("It is offline.")
        reply = worker.handle(self.launcher, request)
        self._world.on_handled(worker, request, reply)
        return reply

    def answers(self):
        answers = {}
        for machine in self.machines:
            try:
                answers[machine] = read_status(self, machine, 0)
            except FrogError as error:
                answers[machine] = machines.Absence.of(error)
        return answers

    def jobs(self):
        """List its jobs, like ``frogzmq jobs``."""
        jobs = list_jobs(self.answers(), self.recorder.history.runs())
        self._record(jobs)
        return [job for job in jobs if job.info.launcher == self.launcher.id]

    def fetch(self):
        """Store the results of the jobs that have ended, like one poll of ``frogzmq logs -f``."""
        jobs = self.jobs()
        for job in jobs:
            for machine, status in job.statuses.items():
                if job.has_ended and status.results is Results.UNFETCHED:
                    self.request(machine, launch.FetchedRequest(id=job.id, is_complete=True))
                    job.statuses[machine] = status.model_copy(update={"results": Results.FETCHED})
                    if job.state is JobState.FINISHED:
                        self.fetched[job.job_id].add(job.id)
        self._record(jobs)
        return jobs

    def stop(self, specs):
        listed = list_jobs(self.answers(), self.recorder.history.runs())
        jobs = [job for job in listed if job.job_id in {spec.id for spec in specs} and needs_stop(job)]
        Stopper(self).send(jobs)
        with FaultyDisk().active():
            self.recorder.history.withdraw(jobs)

    def _record(self, jobs):
        with FaultyDisk().active():
            self.recorder.record_all(jobs)


def _at_once(work):
    future = Future()
    future.set_result(work())
    return future


def _fail(text):
    raise AssertionError(text)


class SweepWorld(QueueWorld):
    """Plays the jobs' processes. The first worker is the keeper, and the second is the backup.

    Attributes:
        broken: The workers, and the pairs of worker and GPU, on which every job fails within a second.
        buggy: The ids of the jobs that fail like that everywhere.
    """

    def __init__(self, directory, *, workers, seed=0):
        super().__init__(directory, workers=workers, seed=seed)
        self.broken = set()
        self.buggy = set()
        self.starts: list[Start] = []
        self.completed = set()  # the ids of the attempts whose scripts have reached their end
        self.on_start = self._on_start
        self._durations = {}
        self._trained_s = Counter()
        self._latest_starts = {}

    def replacements(self):
        return [
            *super().replacements(),
            (worker_job, "Workspace", self._workspace),
            (worker_job, "stop_team", lambda *_: False),
            (recording, "state_dir", lambda directory: directory),
            (stopping, "in_background", _at_once),
            (recording, "time", self.clock),
        ]

    def _workspace(self, *arguments):
        workspace = FakeWorkspace(self, *arguments)
        workspace.outputs.has_results = True
        return workspace

    def __enter__(self):
        super().__enter__()
        self.laptop, self.colleague = (Laptop(self, launcher) for launcher in self.launchers)
        self.every(1.0, self._pass_second)
        self.every(20.0, self._maintain)
        return self

    def wait(self, seconds):
        self.run_until(self.clock.now + seconds)

    def wait_for(self, condition, limit_s=60.0):
        deadline = self.clock.now + limit_s
        while not condition():
            assert self.clock.now < deadline, [(job.label, job.reason) for job in self.laptop.jobs()]
            self.wait(1.0)

    def sweep(self, lines, *, seconds=5, owner=None, on=None, nodes=1, **fields):
        """Queue jobs that train for so many ``seconds``, on the first two of the workers ``on``."""
        owner, on = owner or self.laptop, on or self.workers
        keepers = on[:2] if fields.get("retries") else on[:1]
        common = {"elastic": False, "min_nodes": nodes, "max_nodes": nodes, "created_at": self.clock.time()}
        common |= {"project": self.add("project", {}).content, "keeper": keepers[0].id}
        if len(keepers) > 1:
            common["backup"] = keepers[1].id
        sweep_id = self.random.randbytes(16).hex()
        places = [launch.SweepLine(id=sweep_id, name="s", line=line + 1) for line in range(lines)]
        specs = [self.spec(on, name=f"s:{place.line}", sweep=place, **common | fields) for place in places]
        with FaultyDisk().active(), owner.recorder.history.edit(sweep_id) as stored:
            for spec in specs:
                self._durations[spec.id] = seconds
                info = spec.status(owner.launcher.id, owner.launcher.name, JobState.QUEUED, workers=[])
                stored.runs[spec.id] = RunRecord(info=info)
        request = launch.QueueRequest(launches=[self.seal(spec, owner.launcher) for spec in specs])
        for keeper in keepers:
            self.current = keeper
            keeper.handle(owner.launcher, request)
        return specs

    def states(self):
        return Counter(job.label for job in self.laptop.jobs())

    def status_of(self, machine):
        return self.laptop.answers()[self.laptop.machines[self.workers.index(machine)]]

    def starts_on(self, machine):
        return [start for start in self.starts if start.machine is machine]

    def machines_of(self, spec):
        """Return the names of the workers that have started a job, in order, as in ``"ab"``."""
        return "".join(start.machine.name for start in self.starts if start.spec.job_id == spec.id)

    def switch_off(self, machine):
        self.offline.add(machine)
        machine.kill()

    def switch_on(self, machine):
        self.offline.discard(machine)
        machine.start()

    def _on_start(self, machine, spec):
        devices = machine.worker.storage.jobs[spec.id].record.devices
        self.starts.append(Start(spec, machine, devices, self.clock.now))
        self._latest_starts[spec.id, machine] = self.starts[-1]

    def _maintain(self):
        for machine in self.workers:
            if machine.worker is not None:
                machine.later(0, machine.worker.storage.maintain)

    def _pass_second(self):
        members = defaultdict(list)
        for machine in self.workers:
            for run_id, processes in list(machine.live.items()):
                start = self._latest_starts[run_id, machine]
                hardware = {machine, *((machine, device) for device in start.devices)}
                if processes.is_terminated:
                    processes.exit(143)
                elif hardware & self.broken or start.spec.job_id in self.buggy:
                    processes.exit(1)
                else:
                    members[run_id].append(start)
        for starts in members.values():
            self._train(starts)

    def _train(self, starts):
        """Advance one attempt. A fixed job fails without all its machines, and a team waits for them."""
        spec, code = starts[0].spec, None
        if len(starts) >= spec.min_nodes:
            self._trained_s[spec.id] += 1
            if self._trained_s[spec.id] >= self._durations[spec.job_id]:
                self.completed.add(spec.id)
                code = 0
        elif not spec.elastic and (
            self._trained_s[spec.id] or self.clock.now > starts[0].at + spec.timeout_s
        ):
            code = 1
        if code is not None:
            for start in starts:
                start.machine.live[spec.id].exit(code)
