"""A seeded simulation of the job queue, which checks that no job is assigned twice, lost or stuck.

Two launchers queue jobs for a minute while faults happen. Then the faults end, and all jobs must end too. The
checks use only the messages, the fake processes and the states that the workers report.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from support.storage.faulty_disk import FaultyDisk
from support.workers.queue_world import Machine, QueueWorld
from support.workers.virtual_workers import Launcher

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.launch import JobSpec, JobState, JobStatus
from frogzmq.fleet.remote.worker.settings import SettingsFile

FIRST_JOB_S, LAST_JOB_S, LAST_FAULT_S, DEADLINE_S = 3.0, 50.0, 80.0, 1000.0
RENDEZVOUS_S = 60.0
START_S = 10.0  # from the moment at which a job's workers are free
NOTICE_S = 6.0  # for all workers to discover a new job or machine
MAX_POLLS = 40  # of one worker in 10 s


@dataclass(eq=False)
class Job:
    """What is known about a job from the outside."""

    spec: JobSpec
    launcher: Launcher
    remaining_s: int  # of training
    able: list[Machine]  # addressed, with enough devices and with the permission
    queued_at: float = math.inf
    number: int = 0  # in the order of arrival
    assigned: list[str] | None = None
    devices: dict[Machine, Sequence[int]] = field(default_factory=dict)
    started_at: dict[Machine, float] = field(default_factory=dict)
    ended: dict[Machine, JobStatus] = field(default_factory=dict)
    is_over_on: set[Machine] = field(default_factory=set)
    has_formed: bool = False  # whether enough machines have run it at once
    completions: int = 0
    could_start_at: float = math.inf
    is_stopped: bool = False
    is_withdrawn: bool = False  # its keeper has confirmed a stop before it was assigned
    is_damaged: bool = False  # by a fault that may end it
    was_interrupted: bool = False  # by a fault, which may have lost its exit code
    has_timed_out: bool = False
    is_recorded: bool = False

    @property
    def is_range(self) -> bool:
        return self.spec.max_nodes > self.spec.min_nodes

    @property
    def is_waiting(self) -> bool:
        return self.queued_at < math.inf and self.assigned is None and not self.is_stopped

    @property
    def kind(self) -> str:
        spec = self.spec
        if spec.max_nodes == 1:
            return f"job with {spec.gpus} GPUs" if spec.gpus else "whole-machine job"
        return "MIN:MAX job" if self.is_range else "N:N job" if spec.elastic else "fixed job"


class Observer(QueueWorld):
    """Plays the jobs' processes, and checks the invariants. Order and speed are checked if ``is_calm``."""

    def __init__(self, directory: Path, seed: int, *, is_calm: bool) -> None:
        super().__init__(directory, workers=(2, 3, 3, 4)[seed % 4], seed=seed)
        self.is_calm = is_calm
        self.jobs: dict[str, Job] = {}
        self.trace: list[str] = []
        self.on_start = self._on_start
        self.online_at = 0.0  # when the last machine came online
        self.slowest_start_s = 0.0

    def note(self, text: str) -> None:
        self.trace.append(f"{self.clock.now:7.2f} {text}")

    def on_poll(self, keeper: Machine, requester: Machine, request: Any, reply: launch.PollReply) -> None:
        if request.claim:
            assert requester in self.jobs[request.claim].able, (
                f"{requester.name} claims a job that it cannot run."
            )
        for row in reply.assignments:
            job = self.jobs[row.id]
            if job.assigned is None:
                self._on_assigned(job, keeper, row.workers)
            assert job.assigned == row.workers, f"Job {job.spec.name} was assigned twice."

    def _on_assigned(self, job: Job, keeper: Machine, workers: list[str]) -> None:
        spec, machines = job.spec, [self.by_id[peer] for peer in workers]
        self.note(f"{keeper.name} assigns {spec.name} to {[each.name for each in machines]}")
        assert keeper.id == spec.keeper
        assert {*machines} <= {*job.able}
        assert spec.min_nodes <= len({*workers}) <= spec.max_nodes
        job.assigned = workers
        for other in self.jobs.values() if self.is_calm else ():
            is_older = other.launcher is job.launcher and other.number < job.number
            if other.is_waiting and is_older and {*other.able} & {*machines}:
                self.seen["job passes one that needs an offline machine"] += not self._is_possible(other)
                is_known = other.spec.keeper == spec.keeper or other.queued_at < job.queued_at - 0.01
                is_known &= self.clock.now > max(other.queued_at, self.online_at) + NOTICE_S
                assert not is_known or not self._is_possible(other), (
                    f"{spec.name} overtook {other.spec.name}."
                )

    def _is_possible(self, job: Job) -> bool:
        return len({*job.able} - self.offline) >= job.spec.min_nodes

    def on_download(self, keeper: Machine, content: Sequence[str]) -> None:
        if keeper.disk.is_full:
            for job in self.jobs.values():
                job.is_damaged |= job.spec.project in content and job.assigned is None
            raise ConfigError("The disk is full.")

    def on_prepare(self, machine: Machine, spec: JobSpec, devices: Sequence[int]) -> None:
        job = self.jobs[spec.id]
        keeper = self.by_id.get(spec.keeper)
        if keeper and machine not in job.devices and machine.id in (job.assigned or ()) and keeper.worker:
            assert spec.project in keeper.worker.storage.queue.digests, f"The files of {spec.name} are lost."
        job.devices[machine] = devices

    def on_kill(self, machine: Machine) -> None:
        self.note(f"{machine.name} is killed")
        self.damage(machine)
        entries = machine.worker.storage.queue.entries.values()
        self.seen["restart of a keeper"] += any(not entry.is_settled for entry in entries)
        self.seen["restart of a busy worker"] += bool(machine.live)

    def damage(self, machine: Machine) -> None:
        """Note a fault that elastic jobs survive, unless the disk is full."""
        for each in machine.worker.active if machine.worker else ():
            spec = each.record.spec
            self.jobs[spec.id].was_interrupted = True
            self.jobs[spec.id].is_damaged |= machine.disk.is_full or not spec.elastic

    def _on_start(self, machine: Machine, spec: JobSpec) -> None:
        job, now = self.jobs[spec.id], self.clock.now
        self.note(f"{spec.name} starts on {machine.name}")
        assert not job.is_withdrawn, f"Job {spec.name} has started after it was stopped."
        assert machine not in job.is_over_on, f"Job {spec.name} has started again after it ended."
        assert spec.elastic or machine not in job.started_at, f"The fixed job {spec.name} was started again."
        assert machine in job.able
        if spec.keeper and machine.id not in (job.assigned or ()):
            assert job.assigned, f"Job {spec.name} has started without an assignment."
            assert job.is_range, f"Job {spec.name} has started on another worker."
            members = [each for each in self._members(job) if job.started_at[each] < now - NOTICE_S]
            assert len(members) < spec.max_nodes or not self.is_calm, f"Job {spec.name} was full."
            self.seen["join"] += 1
        devices = job.devices[machine]
        assert len({*devices}) == spec.gpus
        assert {*devices} <= {*range(len(machine.devices))}
        for other in machine.live:
            assert not {*devices} & {*self.jobs[other].devices[machine]}, "Two jobs have the same device."
        self.seen["jobs side by side"] += bool(machine.live)
        self.seen["start after a pause or crash"] += machine in job.started_at
        job.started_at[machine] = now

    def _members(self, job: Job) -> list[Machine]:
        return [machine for machine in self.workers if job.spec.id in machine.live]

    def pass_second(self) -> None:
        for machine in self.workers:
            for processes in [each for each in machine.live.values() if each.is_terminated]:
                processes.exit(143)
            if machine.worker is not None:
                machine.later(0, machine.worker.tick)
                for job_id, each in machine.worker.storage.jobs.items():
                    if each.has_ended:
                        self.jobs[job_id].is_over_on.add(machine)
                if machine.disk.is_full:
                    self.damage(machine)
            times = machine.poll_times
            assert len(times) < MAX_POLLS or times[-1] - times[-MAX_POLLS] > 10, "The polls spin."
        for job_id in dict.fromkeys(job_id for machine in self.workers for job_id in machine.live):
            self._train(self.jobs[job_id])
        if self.is_calm:
            self._check_speed()

    def _train(self, job: Job) -> None:
        """As in reality, a fixed job's rendezvous times out, and a team waits for its members forever."""
        spec, members = job.spec, self._members(job)
        code = None
        if len(members) >= spec.min_nodes:
            job.has_formed = True
            job.remaining_s -= 1
            if job.remaining_s <= 0:
                code = 0
                job.completions += 1
        elif not spec.elastic:
            is_late = self.clock.now > min(job.started_at[each] for each in members) + spec.timeout_s
            job.has_timed_out |= is_late
            code = 1 if is_late or job.has_formed else None
        for machine in members if code is not None else ():
            self.note(f"{spec.name} exits with {code} on {machine.name}")
            machine.live[spec.id].exit(code)

    def _check_speed(self) -> None:
        """A job must start once enough workers are free that have no earlier job to wait for."""
        now, taken = self.clock.now, set(self.offline)
        turns = self.workers[-1].worker.storage.queue.fair_share.times

        def rank(job: Job) -> tuple[bool, int, int]:
            return job.assigned is None, turns.get(job.launcher.id, 0), job.number

        for job in sorted(self.jobs.values(), key=rank):
            if not job.number or job.is_stopped or job.has_formed or not self._is_possible(job):
                continue
            free = [each for each in job.able if each not in taken and _has_capacity(each, job.spec.gpus)]
            can_start = job.assigned is not None or len(free) >= job.spec.min_nodes
            job.could_start_at = min(job.could_start_at, now) if can_start else math.inf
            self.slowest_start_s = max(self.slowest_start_s, now - job.could_start_at + 1)
            assert self.slowest_start_s <= START_S, f"Job {job.spec.name} does not start on free workers."
            taken.update(job.able)

    def check_outcome(self, job: Job) -> None:
        spec, name = job.spec, job.spec.name
        states = {status.state for status in job.ended.values()}
        job.has_timed_out |= any("has waited" in status.detail for status in job.ended.values())
        may_time_out = job.is_stopped or not self.is_calm  # a stop can keep its other workers from starting
        assert not job.has_timed_out or may_time_out, f"The rendezvous of {name} has timed out."
        if job.completions > 1:  # as for any elastic job, a machine may start without knowing of the end
            assert job.is_range or (spec.elastic and job.was_interrupted), f"Job {name} ran twice."
            cause = "a machine joined too late" if job.is_range else "a crash or pause hid its exit"
            self.seen[f"finished again because {cause}{', without faults' * self.is_calm}"] += 1
        if JobState.FINISHED in states:
            assert job.completions
            outcome = "finished"
        elif job.is_stopped:
            outcome = "stopped"
        elif job.has_timed_out:
            outcome = "timed out"
        else:
            assert job.is_damaged, f"Job {name} has ended without a cause: {[*job.ended.values()]}"
            outcome = "failed after a fault"
        self.seen.update(["queued", outcome, f"{job.kind} {outcome}"])
        self.seen["queued for several machines"] += spec.min_nodes > 1
        self.seen["queued for several machines, with faults"] += spec.min_nodes > 1 and not self.is_calm


def _has_capacity(machine: Machine, gpus: int) -> bool:
    used = [each.record.spec.gpus for each in machine.worker.active]
    return not used or (all([gpus, *used]) and sum(used) + gpus <= len(machine.devices))


class Simulation(Observer):
    """One run. It plays the launchers, and injects the faults unless it ``is_calm``."""

    def __init__(self, directory: Path, seed: int, *, is_calm: bool) -> None:
        super().__init__(directory, seed, is_calm=is_calm)
        self._batches: dict[int, tuple[launch.QueueRequest, list[Job]]] = {}  # by the request's ``id``
        for machine in self.workers:
            machine.devices = [launch.Device(name="GPU")] * self.random.choice([0, 2, 2, 4])
        self._refuser = self.random.choice([None, self.workers[-1]])  # does not allow the second launcher
        if self._refuser is not None:
            with FaultyDisk().active(), SettingsFile(self._refuser.state).edit() as settings:
                del settings.allowed[self.launchers[1].keys.public]

    def run(self) -> None:
        with self:
            self._plan()
            try:
                self._run_to_the_end()
            except BaseException:
                print(*self.trace, sep="\n")
                raise
            self.on_kill = lambda machine: None

    def _plan(self) -> None:
        self.every(1.0, self.pass_second)
        self.every(3.0, self._maintain)
        self.every(17.0, self._record)
        for _ in range(self.random.randint(4, 7)):
            self.later(self.random.uniform(FIRST_JOB_S, LAST_JOB_S), self._queue)
        for _ in range(self.random.randint(0, 2)):
            self.later(self.random.uniform(FIRST_JOB_S, LAST_FAULT_S), self._stop)
        if self.is_calm:
            if self.random.random() < 0.4:
                self.offline.add(self.workers[0])
                self.later(LAST_FAULT_S, self._end_faults)
            return
        self.loss = self.random.choice([0.0, 0.03, 0.1, 0.2])
        faults = [self._cut, self._cut, self._disconnect, self._crash, self._pause, self._fill_disk]
        faults += [self._set_clock, self._launch_directly]
        for machine in self.workers:
            self._set_clock(machine)
        for fault in self.random.choices(faults, k=self.random.randint(3, 10)):
            machine = self.random.choice(self.workers)
            self.later(
                self.random.uniform(FIRST_JOB_S, LAST_FAULT_S - 1), partial(self._inject, fault, machine)
            )
        self.later(LAST_FAULT_S, self._end_faults)

    def _run_to_the_end(self) -> None:
        self.run_until(LAST_JOB_S if self.is_calm else LAST_FAULT_S)
        while stuck := self._unfinished():
            assert self.clock.now < DEADLINE_S, f"These jobs are stuck or lost: {stuck}"
            self.run_until(self.clock.now + 4)
        for job in self.jobs.values():
            if job.spec.keeper:
                self.check_outcome(job)

    def _unfinished(self) -> list[str]:
        """In the end, the launchers know every outcome, and the workers keep nothing for them."""
        names = [job.spec.name for job in self.jobs.values() if job.spec.keeper and not job.is_recorded]
        for machine in self.workers:
            if machine.worker is None:
                return [machine.name]
            storage = machine.worker.storage
            names += [entry.spec.name for entry in storage.queue.entries.values()]
            names += [
                job.name for job in storage.jobs.values() if job.record.awaits_record or not job.has_ended
            ]
        return names

    def _maintain(self) -> None:
        for machine in self.workers:
            if machine.worker is not None:
                machine.later(0, machine.worker.storage.maintain)
            elif self.random.random() < 0.5:
                self.note(f"{machine.name} starts")
                machine.start()
                for job in machine.worker.active:  # also one that it accepted as it crashed
                    self.jobs[job.record.spec.id].is_damaged |= not job.record.spec.elastic

    # ----------------------------------------------------------------------------------- the launchers
    def _new_job(self, launcher: Launcher, addressed: list[Machine], **fields: Any) -> Job:
        allowing = self._allowing(launcher, addressed)
        gpus = self.random.choice([0, 0, 1, 1, 2, 3])
        able = [each for each in allowing if len(each.devices) >= gpus]
        gpus, able = (gpus, able) if able else (0, allowing)
        least = min(self.random.choice([1, 1, 1, 2, 2, 3]), len(able))
        most = self.random.choice([least, least, len(able)])
        sizes = {"min_nodes": least, "max_nodes": most, "elastic": most > least or self.random.random() < 0.5}
        name = f"job{len(self.jobs)}"
        spec = self.spec(addressed, name=name, gpus=gpus, output="", timeout_s=RENDEZVOUS_S, **sizes | fields)
        job = self.jobs[spec.id] = Job(spec, launcher, self.random.randint(1, 12), able)
        self.note(
            f"{name} is a {job.kind} for {spec.min_nodes} of {[each.name for each in able]}, {gpus} GPUs"
        )
        return job

    def _allowing(self, launcher: Launcher, machines: list[Machine]) -> list[Machine]:
        return [each for each in machines if each is not self._refuser or launcher is self.launchers[0]]

    def _queue(self) -> None:
        launcher = self.random.choice(self.launchers)
        allowing = self._allowing(launcher, self.workers)
        keeper = self.random.choice([each for each in allowing if each not in self.offline] or allowing)
        addressed = [each for each in self.workers if each is keeper or self.random.random() < 0.85]
        fields = {"keeper": keeper.id, "project": self.add("project", {}).content}
        jobs = [self._new_job(launcher, addressed, **fields) for _ in range(self.random.choice([1, 1, 2, 3]))]
        request = launch.QueueRequest(launches=[self.seal(job.spec, launcher) for job in jobs])
        self._batches[id(request)] = request, jobs
        self._send_until(launcher, keeper, request, lambda: any(job.ended for job in jobs))
        if self.loss:  # a copy that is very late
            self.later(self.random.uniform(0, 60), partial(self.send, launcher, keeper, request, _ignore))

    def _send_until(
        self, sender: Launcher, machine: Machine, request: Any, is_moot: Callable[[], bool]
    ) -> None:
        def on_result(result: Any) -> None:
            if not isinstance(result, launch.Done) and not is_moot():
                self.later(1.0, partial(self._send_until, sender, machine, request, is_moot))

        self.send(sender, machine, request, on_result)

    def _stop(self) -> None:
        jobs = [job for job in self.jobs.values() if job.number and not job.ended and not job.is_stopped]
        if not jobs:
            return
        job = self.random.choice(jobs)
        job.is_stopped = True
        self.note(f"{job.spec.name} is stopped")
        self.seen[f"stop of {'an assigned' if job.assigned else 'a waiting'} job"] += 1
        stop = launch.StopInstruction(id=job.spec.id, force=self.random.random() < 0.3)
        request = launch.QueueRequest(stops=[self.seal(stop, job.launcher)])
        self._batches[id(request)] = request, [job]
        self._send_until(job.launcher, self.by_id[job.spec.keeper], request, lambda: False)

    def on_handled(self, machine: Machine, request: Any, reply: Any) -> None:
        if isinstance(request, launch.PollRequest):
            is_racing = request.claim and not self.is_calm and self.clock.now < LAST_FAULT_S
            if is_racing and self.random.random() < 0.02:
                self.seen["direct launch during a claim"] += 1
                self._launch_directly(self.random.choice(self.jobs[request.claim].able))
        elif isinstance(request, launch.QueueRequest):
            self.seen["instruction for a job that was pruned"] += "has already ended" in str(reply)
            for job in self._batches[id(request)][1] if isinstance(reply, launch.Done) else ():
                if request.stops:
                    job.is_withdrawn |= job.assigned is None
                elif job.number:
                    self.seen["repeated instruction"] += 1
                else:
                    job.queued_at = self.clock.now
                    job.number = 1 + max(each.number for each in self.jobs.values())

    def _record(self) -> None:
        for machine in self.workers:
            launcher = self.launchers[0]  # all workers allow it
            self.send(launcher, machine, launch.StatusRequest(), partial(self._on_status, machine))

    def _on_status(self, machine: Machine, status: Any) -> None:
        if not isinstance(status, launch.WorkerStatus):
            return
        for row in status.jobs:
            if row.state.is_final:
                self.jobs[row.id].ended[machine] = row
        ended = [row for row in status.jobs if row.state.is_final and row.awaits_record]
        ended += [row for row in status.queue if row.state.is_final or self.jobs[row.id].ended]
        ended += [row for row in status.jobs if row.state.is_final and row.keeper == machine.id]
        for launcher in self.launchers:
            if ids := [row.id for row in ended if row.launcher == launcher.id]:
                self.send(launcher, machine, launch.RecordedRequest(ids=ids), _ignore)
        for row in ended:
            self.jobs[row.id].is_recorded = True

    def _launch_directly(self, machine: Machine) -> None:
        launcher = self.launchers[0]
        addressed = self.random.choice([[machine], self.workers])
        sizes = {"min_nodes": 1, "max_nodes": len(addressed), "elastic": len(addressed) > 1}
        spec = self._new_job(launcher, addressed, **sizes).spec

        def on_reserved(result: Any) -> None:
            if isinstance(result, launch.Done):
                self.send(launcher, machine, launch.LaunchRequest(order=self.seal(spec)), _ignore)

        self.send(launcher, machine, launch.ReserveRequest(id=spec.id, gpus=spec.gpus), on_reserved)

    # -------------------------------------------------------------------------------------- the faults
    def _inject(self, fault: Callable[[Machine], Callable[[], None] | None], machine: Machine) -> None:
        """A fault returns the function that repairs it, if any."""
        self.note(f"{fault.__name__} {machine.name}")
        if repair := fault(machine):
            self.later(min(self.random.uniform(2, 50), LAST_FAULT_S - self.clock.now), repair)

    def _cut(self, machine: Machine) -> Callable[[], None]:
        others = [each for each in (*self.workers, *self.launchers) if self.random.random() < 0.7]
        outward, inward = {(machine, each) for each in others}, {(each, machine) for each in others}
        cuts = self.random.choice([outward, inward, outward | inward])
        self.cuts |= cuts
        return partial(self.cuts.difference_update, cuts)

    def _disconnect(self, machine: Machine) -> Callable[[], None]:
        self.offline.add(machine)
        return partial(self.offline.discard, machine)

    def _crash(self, machine: Machine) -> None:
        if self.random.random() < 0.5:
            machine.kill()
        elif machine.worker is not None:
            machine.disk.crash_after = self.random.randrange(6)

    def _pause(self, machine: Machine) -> Callable[[], None]:
        def set_paused(paused: bool) -> None:
            with FaultyDisk().active():
                machine.set_paused(paused)

        self.seen["pause of a running job"] += bool(machine.live)
        self.damage(machine)
        set_paused(True)
        return partial(set_paused, False)

    def _fill_disk(self, machine: Machine) -> Callable[[], None]:
        machine.disk.free_bytes = 0
        self.damage(machine)
        return partial(setattr, machine.disk, "free_bytes", None)

    def _set_clock(self, machine: Machine) -> None:
        self.seen["clock jump"] += self.clock.now > FIRST_JOB_S
        machine.clock_error_s = self.random.uniform(-1, 1) * self.random.choice([0, 20, 1e5])

    def _end_faults(self) -> None:
        self.note("the faults end")
        self.loss = 0.0
        self.offline.clear()
        self.online_at = self.clock.now
        for machine in self.workers:
            machine.disk.crash_after = None


def _ignore(result: object) -> None:
    pass
