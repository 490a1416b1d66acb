"""A seeded sweep with broken workers, reboots, pauses, partitions, stops and the loss of one worker.

The checks use only the messages, the fake processes, the workers' files, and what the launchers list.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial

from support.storage.faulty_disk import FaultyDisk
from support.workers.sweep_world import SweepWorld, gpus

from frogzmq.errors import WireError
from frogzmq.fabric.wire import launch
from frogzmq.fleet.remote.sealing import open_instruction
from frogzmq.fleet.remote.worker import health
from frogzmq.fleet.remote.worker.queue import roster

SECRET = "s3cret-value"
ENOUGH_RETRIES = 12
LAST_FAULT_S = 70.0
DEADLINE_S = 1500.0
# The order of the timeouts is the real one. `test_retries.py` and `test_health.py` use their real values.
TIMEOUTS = [
    (roster, "PRESENCE_S", 18.0),
    (roster, "TAKEOVER_S", 20.0),
    (roster, "LOSS_S", 30.0),
    (roster, "ELSEWHERE_WAIT_S", 180.0),
    (health, "FIRST_INTERVAL_S", 30.0),
    (health, "REPORT_LIFETIME_S", 180.0),
]


class SweepSimulation(SweepWorld):
    def __init__(self, directory, seed):
        super().__init__(directory, workers=(3, 4)[seed % 2], seed=seed)
        self.specs = {}
        self.trace = []
        self._owners = {}
        self._assignments = defaultdict(dict)  # the workers, by job and attempt
        self._stopped = set()
        self._known_stops = set()  # pairs of worker and job
        self._lost = [*self.workers, None][seed // 2 % (len(self.workers) + 1)]
        self._is_lost = False
        for machine in self.workers:
            machine.devices = gpus(24, 24)
            machine.clock_error_s = self.random.choice([0, 20, -1e5])

    def replacements(self):
        return [*super().replacements(), *TIMEOUTS]

    def note(self, text):
        self.trace.append(f"{self.clock.now:7.2f} {text}")

    def run(self):
        with self:
            try:
                self._evening()
                self.run_until(LAST_FAULT_S + 60)
                self.loss = 0.0
                self._morning()
            except BaseException:
                print(*self.trace, sep="\n")
                raise

    # ------------------------------------------------------------------------------------ the evening
    def _evening(self):
        choice = self.random.choice
        self.broken.update(
            choice([[], [choice(self.workers)], [choice(self.workers)], [(self.workers[2], 0)]])
        )
        healthy = [
            each for each in self.workers if not {each, (each, 0)} & self.broken and each is not self._lost
        ]
        self._queue(self.laptop, self.workers, 6, retries=ENOUGH_RETRIES, gpus=choice([0, 0, 1]))
        self._queue(self.colleague, choice([self.workers, self.workers[::-1]]), 2, gpus=choice([0, 1]))
        if len(healthy) >= 2 and choice([True, False]):
            self._queue(
                choice([self.laptop, self.colleague]), self.workers[::-1], 1, retries=ENOUGH_RETRIES, nodes=2
            )
        if choice([True, False, False]):
            self.buggy.add(self._queue(self.laptop, self.workers, 1, retries=1)[0].id)
        self.wait(1.0)  # `frogzmq run` waits until the keepers have the files
        self.loss = choice([0.0, 0.0, 0.02, 0.05])
        self.every(5.0, self._restart_crashed_workers)
        faults = [self._reboot, self._reboot, self._partition, self._partition, self._disconnect, self._pause]
        for fault in self.random.choices([*faults, self._stop, self._fetch], k=self.random.randint(2, 6)):
            self.later(self.random.uniform(0, LAST_FAULT_S), partial(self._inject, fault))
        if self._lost is not None:
            self.later(self.random.uniform(0, LAST_FAULT_S), self._lose)

    def _queue(self, owner, workers, lines, **fields):
        fields |= {"seconds": self.random.randint(3, 20), "elastic": self.random.random() < 0.4}
        specs = self.sweep(lines, owner=owner, on=workers, env={"TOKEN": SECRET}, timeout_s=20.0, **fields)
        self.note(f"{workers[0].name} keeps {[spec.full_name for spec in specs]}: {fields}")
        self.specs |= {spec.id: spec for spec in specs}
        self._owners |= {spec.id: owner for spec in specs}
        return specs

    # ------------------------------------------------------------------------------------- the faults
    def _inject(self, fault):
        machine, duration_s = self.random.choice(self.workers), self.random.uniform(2, 58)
        self.note(f"{fault.__name__} {machine.name} for {duration_s:.0f} s")
        self.seen[fault.__name__.strip("_")] += 1
        if repair := fault(machine):
            self.later(duration_s, repair)

    def _lose(self):
        self.note(f"{self._lost.name} is lost")
        self.seen[f"loss of {self._lost.name}"] += 1
        self._is_lost = True
        self.switch_off(self._lost)

    def _reconnect(self, machine):
        if not (self._is_lost and machine is self._lost):
            self.offline.discard(machine)

    def _restart_crashed_workers(self):
        for machine in self.workers:
            if machine.worker is None and machine not in self.offline:
                self.note(f"{machine.name} starts")
                machine.start()

    def _reboot(self, machine):
        self.switch_off(machine)
        return partial(self._reconnect, machine)

    def _disconnect(self, machine):
        self.offline.add(machine)
        return partial(self._reconnect, machine)

    def _partition(self, machine):
        side = {machine, self.random.choice(self.workers)}
        pairs = [(first, second) for first in self.workers for second in self.workers]
        cuts = {pair for pair in pairs if len(side & {*pair}) == 1 and self.random.random() < 0.8}
        self.cuts |= cuts
        return partial(self.cuts.difference_update, cuts)

    def _pause(self, machine):
        def set_paused(paused):
            with FaultyDisk().active():
                machine.set_paused(paused)

        set_paused(True)
        return partial(set_paused, False)

    def _stop(self, machine):
        spec = self.random.choice(list(self.specs.values()))
        self.note(f"{spec.full_name} is stopped")
        self._stopped.add(spec.id)
        self._owners[spec.id].stop([spec])

    def _fetch(self, machine):
        self.laptop.fetch()

    # ------------------------------------------------------------------------------------- the checks
    def on_handled(self, machine, request, reply):
        if isinstance(reply, launch.Done | launch.PollReply):
            for sealed in getattr(request, "stops", ()):
                self._learn_of_stop(machine, sealed)
                self.seen["forwarded stop"] += isinstance(request, launch.PollRequest)

    def on_reply(self, machine, reply):
        for row in reply.assignments:
            if row.stop is not None:
                self._learn_of_stop(machine, row.stop)

    def _learn_of_stop(self, machine, sealed):
        try:
            self._known_stops.add(
                (machine, open_instruction(machine.keys, sealed, launch.StopInstruction).id)
            )
        except WireError:
            self.seen["stop that its worker cannot read"] += 1

    def on_poll(self, keeper, requester, request, reply):
        for row in reply.assignments:
            spec = self.specs[row.attempt.job if row.attempt else row.id]
            assignments = self._assignments[spec.id]
            if row.id not in assignments:
                names = [self.by_id[peer].name for peer in row.workers]
                self.note(f"{keeper.name} assigns {spec.full_name} to {names} as {row.id[:10]}")
                self.seen["assignment by a backup"] += keeper.id == spec.backup
                self.seen["resumed attempt"] += bool(row.attempt and row.attempt.resumes)
            is_same = assignments.setdefault(row.id, row.workers) == row.workers
            assert is_same, f"{spec.full_name} was assigned twice."
            assert len(assignments) <= len(spec.keepers) * (spec.retries + 1), "It was assigned too often."
            self.seen["canceled attempt"] += bool(row.cancel)
        self.seen["offer for lost results"] += any(offer.has_lost_results for offer in reply.offers)
        self.seen["worker set aside"] += request.capacity.is_set_aside

    def _on_start(self, machine, spec):
        self.note(f"{spec.id[:10]} starts on {machine.name}")
        assert (machine, spec.job_id) not in self._known_stops, f"{spec.full_name} started after its stop."
        assert machine.id in self._assignments[spec.job_id][spec.id]
        assert spec.env == {"TOKEN": SECRET}
        super()._on_start(machine, spec)

    def _morning(self):
        survivors = [machine for machine in self.workers if machine is not self._lost]
        # The laptop stays closed until the workers have a result for each line by themselves.
        self._wait_until(lambda: self._lacking_results(survivors), "have no result")
        for spec in self.specs.values():
            is_stranded = self._lost and (
                spec.keeper == self._lost.id or self._was_assigned(spec, self._lost)
            )
            if spec.retries < ENOUGH_RETRIES and is_stranded:
                self._stopped.add(spec.id)
                self._owners[spec.id].stop([spec])
        self._wait_until(self._unended, "have not ended")
        self._wait_until(lambda: self._leftovers(survivors), "are left on the workers")
        for job in (*self.laptop.fetch(), *self.colleague.fetch()):
            self._check_outcome(job)

    def _was_assigned(self, spec, machine):
        return any(machine.id in workers for workers in self._assignments[spec.id].values())

    def _wait_until(self, find_problems, text):
        while problems := find_problems():
            assert self.clock.now < DEADLINE_S, f"These {text}: {problems}"
            self.wait(10.0)

    def _must_finish(self, spec):
        return spec.retries == ENOUGH_RETRIES and spec.id not in self._stopped

    def _lacking_results(self, survivors):
        done = set(self.laptop.fetched)
        for machine in survivors:
            jobs = machine.worker.storage.jobs.values() if machine.worker else []
            done |= {job.record.spec.job_id for job in jobs if job.lifecycle.state == "finished"}
        return [
            spec.full_name for spec in self.specs.values() if self._must_finish(spec) and spec.id not in done
        ]

    def _unended(self):
        """Return the jobs that have not ended, except those whose last attempt was on the lost worker."""
        jobs = [job for job in (*self.laptop.fetch(), *self.colleague.fetch()) if not job.has_ended]
        return [
            (job.full_name, job.label, job.reason)
            for job in jobs
            if job.info.retries == ENOUGH_RETRIES or not (self._lost and self._lost.id in job.workers)
        ]

    def _leftovers(self, survivors):
        self.laptop.fetch(), self.colleague.fetch()
        found = [run_id for machine in survivors for run_id in machine.live]
        for machine in survivors:
            found += [path for path in machine.directory.rglob("*.json") if SECRET in path.read_text()]
        return found

    def _check_outcome(self, job):
        spec, fetched = self.specs[job.job_id], self._owners[job.job_id].fetched[job.job_id]
        assert len(fetched) <= 1, f"{spec.full_name} has two results."
        assert fetched <= self.completed
        if self._must_finish(spec):
            assert (job.label, fetched) == ("finished", {job.id}), f"{spec.full_name} has no result."
        if spec.id in self.buggy and spec.id not in self._stopped and job.has_ended:
            assert job.label == "failed"
        self.seen[f"{job.label} {'with' if spec.retries else 'without'} retries"] += 1
        self.seen["two attempts finished"] += len(self.completed & self._assignments[spec.id].keys()) > 1
