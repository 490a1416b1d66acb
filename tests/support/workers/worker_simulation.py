"""A seeded simulation of workers and launchers, which checks two invariants after every step.

1. A job's results stay as it wrote them, until a complete fetch is confirmed or the owner discards them.
2. A job that has ended on a worker, or was reported as ended, never starts there again.

The ``Model`` knows only what the fake processes wrote and what was sent to or from the workers.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from support.storage.stores import write_tree
from support.workers.virtual_workers import Launcher, VirtualWorker, World

from frogzmq.errors import ConfigError, FrogError, PeerUnreachable
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.launch import JobSpec, JobState, JobStatus, Share
from frogzmq.fleet.remote.worker import storage
from frogzmq.fleet.remote.worker.records import NAME_CHARS

KEPT_JOBS = 2
CRASH_SITES = ("_remove", "_trim", "save", "copy_linked_files", "leave_home", "_fill_home", "accept")
"""Functions of the worker. A crash can happen anywhere, but those are counted and aimed at."""


@dataclass
class Run:
    """A job on one worker."""

    files: dict[str, bytes] = field(default_factory=dict)  # relative to the output directory
    targets: dict[str, str] = field(default_factory=dict)  # where those are that were written as links
    starts: int = 0
    has_ended: bool = False
    may_be_deleted: bool = False


class Model:
    def __init__(self) -> None:
        self.runs: dict[VirtualWorker, dict[str, Run]] = {}

    def run(self, machine: VirtualWorker, job_id: str) -> Run:
        return self.runs.setdefault(machine, {}).setdefault(job_id, Run())

    def unfetched(self, machine: VirtualWorker) -> dict[str, Run]:
        runs = self.runs.get(machine, {})
        return {job_id: run for job_id, run in runs.items() if run.files and not run.may_be_deleted}

    def on_start(self, machine: VirtualWorker, spec: JobSpec) -> None:
        run = self.run(machine, spec.id)
        assert not run.has_ended, f"Job {spec.id} has ended on {machine.name}, but it was started again."
        assert spec.elastic or not run.starts, f"The fixed job {spec.id} was started again."
        run.starts += 1

    def on_reply(self, machine: VirtualWorker, reply: Any) -> None:
        for row in [reply] if isinstance(reply, JobStatus) else getattr(reply, "jobs", ()):
            self.on_state(machine, row.id, row.state)

    def on_state(self, machine: VirtualWorker, job_id: str, state: JobState) -> None:
        """After a crash, a job that has ended may be stopping again while its files are listed."""
        run = self.run(machine, job_id)
        is_over = state.is_final or state is JobState.STOPPING
        assert is_over or not run.has_ended, (
            f"Job {job_id} has ended on {machine.name}, but is {state} again."
        )
        run.has_ended |= state.is_final

    def check_results(self, machine: VirtualWorker) -> None:
        for job_id, run in self.unfetched(machine).items():
            directory = machine.directory / "jobs" / job_id[:NAME_CHARS]
            root = job_files_dir(directory)
            for name, data in run.files.items():
                found = _read(f"{directory}/work/out/{name}") or _read(f"{root}/out/{name}")
                if found is None and name in run.targets and not _has_ended(machine, job_id):
                    found = _read(f"{root}/{run.targets[name]}")  # the link is being replaced by a copy
                assert found == data, f"The unfetched result {name} of {job_id} on {machine.name} is lost."


def _read(path: str) -> bytes | None:
    with suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:
        return file.read()
    return None


def _has_ended(machine: VirtualWorker, job_id: str) -> bool:
    return machine.worker is not None and getattr(machine.worker.storage.jobs.get(job_id), "has_ended", True)


class Simulation:
    """One run, in which each step is a random action of a random machine.

    Attributes:
        seen: How often each notable situation was reached.
        trace: The steps so far.
    """

    def __init__(self, directory: Path, seed: int) -> None:
        self.world = World(directory, workers=2 + seed % 2, seed=seed)
        self.random = self.world.random
        self.model = Model()
        self.seen: Counter[str] = Counter()
        self.trace: list[str] = []
        self._launches: list[tuple[JobSpec, Launcher, launch.LaunchRequest]] = []
        self._offline: set[VirtualWorker] = set()
        self._delayed: dict[VirtualWorker, list[Callable[[], object]]] = {}
        self._crash_sites: dict[VirtualWorker, str] = {}
        self._shares: list[Share] = []
        weights = {
            self._work: 30,
            self._run_script: 28,
            self._launch: 9,
            self._maintain: 9,
            self._exchange: 8,
            self._pass_time: 5,
            self._replay: 6,
            self._fetch: 7,
            self._list: 3,
            self._stop: 3,
            self._deliver_delayed: 4,
            self._pause: 2,
            self._disconnect: 0.7,
            self._fill_disk: 3,
            self._plan_crash: 4,
            self._restart: 1,
            self._clean: 0.7,
        }
        # Each seed stresses other faults.
        self._weights = {action: weight * self.random.uniform(0.5, 2) for action, weight in weights.items()}

    def run(self, steps: int) -> None:
        with self.world, patch.object(storage, "KEPT_JOBS", KEPT_JOBS):
            data = self.world.add("data", {"samples": b"1 2 3"})
            self._shares = [Share(name="data", digest=data.content, attributes=data.attributes)]
            self.world.on_start = self._on_start
            for machine in self.world.workers:
                machine.disk.before_change = partial(self._before_change, machine)
                self._delayed[machine] = []
            try:
                for _ in range(steps):
                    self._step()
                for machine in self.world.workers:
                    self._recover(machine)
                    self._check_end(machine)
            except BaseException:
                print(*self.trace[-60:], sep="\n")
                raise

    def _step(self) -> None:
        machine = self.random.choice(self.world.workers)
        [action] = self.random.choices(list(self._weights), list(self._weights.values()))
        if machine.worker is None:
            action = self._clean if self.random.random() < 0.1 else self._restart
        elif self.random.random() < 0.06:
            action = self._repair
        elif machine.disk.is_full and self.random.random() < 0.1:  # this is where the worker is most at risk
            action = self.random.choice([self._restart, self._run_script, self._stop, self._list])
        self.trace.append(f"{machine.name} {action.__name__} (full disk: {machine.disk.is_full})")
        changes = [each.disk.changes for each in self.world.workers]
        with suppress(PeerUnreachable):
            action(machine)
        for each, count in zip(self.world.workers, changes, strict=True):
            for job_id, job in each.worker.storage.jobs.items() if each.worker else ():
                run = self.model.run(each, job_id)
                self.seen["end on a full disk"] += job.has_ended and not run.has_ended and each.disk.is_full
                self.model.on_state(each, job_id, job.lifecycle.state)
            if each.disk.changes != count:  # otherwise no file has changed
                self.model.check_results(each)

    def _on_start(self, machine: VirtualWorker, spec: JobSpec) -> None:
        self.model.on_start(machine, spec)
        self.trace.append(f"  {spec.id} starts")
        self.seen["elastic start" if spec.elastic else "fixed start"] += 1
        self.seen["start after a pause or crash"] += self.model.run(machine, spec.id).starts > 1

    def _before_change(self, machine: VirtualWorker, kind: str, path: str) -> None:
        """Let another thread answer a request while the lock is free, and crash where that was planned."""
        disk, lock = machine.disk, machine.lock
        if disk.crash_after == 0:
            return
        is_free = machine.worker and lock.runs_others and not lock.depth
        if is_free and self.random.random() < 0.05 and "flush" not in _callers():  # that has the log's lock
            lock.runs_others = False
            self.seen["request amid file operations"] += bool(self._delayed[machine])
            self._deliver_delayed(machine, inside=True)
            lock.runs_others = True
        site = self._crash_sites.get(machine)
        if site is not None and (not site or site in _callers()) and self.random.random() < 0.25:
            del self._crash_sites[machine]
            disk.crash_after = 0
            self.trace.append(f"  crash before {kind}")
            self.seen.update(f"crash in {name}" for name in CRASH_SITES if name in _callers())

    # ------------------------------------------------------------------------------------- the network
    def _deliver(
        self, machine: VirtualWorker, sender: Launcher, request: Any, *, inside: bool = False
    ) -> Any:
        if machine.worker is None:
            raise PeerUnreachable("The worker is not running.")
        if isinstance(request, launch.FetchedRequest) and request.is_complete and not request.other_files:
            self.model.run(machine, request.id).may_be_deleted = True
        try:
            if inside:  # a crash must also end the thread that was interrupted
                reply = machine.worker.handle(sender.keys.public, request)
            else:
                reply = machine.handle(sender, request)
        except ConfigError as error:
            self.trace.append(f"  {request.type} refused")
            self.seen["replay of a deleted job"] += "has already ended" in str(error)
            self.seen["refusal for lack of space"] += "To free space" in str(error)
            return None
        self.model.on_reply(machine, reply)
        return reply

    def _send(self, machine: VirtualWorker, sender: Launcher, request: Any) -> Any:
        """Return the reply, or None if the request is refused, lost or delayed, or the reply is lost."""
        luck = self.random.random()
        if self._offline & {machine, sender} or luck < 0.08:
            self.seen[f"lost {request.type} request"] += 1
            return None
        if luck < 0.2 and not isinstance(request, launch.FilesRequest):
            self._delayed[machine].append(partial(self._deliver, machine, sender, request))
            return None
        with suppress(PeerUnreachable):
            reply = self._deliver(machine, sender, request)
            self.seen["lost reply"] += luck > 0.9
            return None if luck > 0.9 else reply
        return None

    def _deliver_delayed(self, machine: VirtualWorker, *, inside: bool = False) -> None:
        if delayed := self._delayed[machine]:
            delayed.pop(self.random.randrange(len(delayed)))(inside=inside)

    def _disconnect(self, machine: VirtualWorker) -> None:
        self._offline.add(machine)

    def _exchange(self, machine: VirtualWorker) -> None:
        others = [each for each in self.world.workers if each is not machine]
        asked_at, worker, poller = self.world.clock.now, machine.worker, machine.poller
        poller.begin({each.id: each.name for each in others})
        answers = {each.id: self._send(each, machine, poller.request(each.id)) for each in others}
        replies = {peer: reply for peer, reply in answers.items() if reply}
        count = len(worker.storage.jobs)
        with machine.running():
            poller.end(replies, asked_at)
        self.seen["instruction passed on"] += len(worker.storage.jobs) > count

    # ----------------------------------------------------------------------------------- the launchers
    def _launch(self, machine: VirtualWorker) -> None:
        if machine.worker.active and self.random.random() < 0.8:
            return
        workers = [each for each in self.world.workers if each is machine or self.random.random() < 0.7]
        is_elastic = self.random.random() < 0.7
        spec = self.world.spec(
            workers,
            elastic=is_elastic,
            min_nodes=self.random.randint(1, len(workers)) if is_elastic else len(workers),
            output=self.random.choice(["out", "out", "out", ""]),
            shares=self._shares * (self.random.random() < 0.3),
        )
        sender = self.random.choice(self.world.launchers)
        request = launch.LaunchRequest(order=self.world.seal(spec, sender))
        self._launches.append((spec, sender, request))
        for each in workers:
            if each is machine or not is_elastic or self.random.random() < 0.5:
                if self.random.random() < 0.3:
                    self._send(each, sender, launch.ReserveRequest(id=spec.id))
                self._send(each, sender, request)

    def _replay(self, machine: VirtualWorker) -> None:
        if self._launches:
            _, sender, request = self.random.choice(self._launches[-self.random.choice([2, 8, 100]) :])
            self._send(machine, sender, request)

    def _stop(self, machine: VirtualWorker) -> None:
        if self._launches:
            spec, sender, _ = self.random.choice(self._launches[-3:])
            sealed = self.world.seal(
                launch.StopInstruction(id=spec.id, force=self.random.random() < 0.3), sender
            )
            for each in self.world.workers:
                if each is machine or self.random.random() < 0.5:
                    self.seen["stop"] += bool(self._send(each, sender, launch.JobStopRequest(order=sealed)))

    def _list(self, machine: VirtualWorker) -> None:
        known = [spec.id for spec, _, _ in self._launches[-4:]]
        other = self.random.choice([each for each in self.world.workers if each is not machine])
        self._send(machine, other, launch.PollRequest(known=known))

    def _fetch(self, machine: VirtualWorker) -> None:
        sender = self.random.choice(self.world.launchers)
        status = self._send(machine, sender, launch.StatusRequest())
        jobs = [job for job in (status.jobs if status else ()) if job.results is not launch.Results.NONE]
        if not jobs:
            return
        job = self.random.choice(jobs)
        request = launch.FilesRequest(id=job.id, wait_s=self.random.choice([0.0, 1.0, 1.0, 1.0]))
        reply = self._send(machine, sender, request)
        if reply is None or not reply.content:
            self.seen["failed fetch on a full disk"] += machine.disk.is_full
            return
        try:
            files = self.world.read(machine, reply)
        except FrogError:  # the worker was cleaned since, and the launcher would ask again
            return
        assert files == self.model.run(machine, job.id).files, f"The fetched results of {job.id} differ."
        is_complete = self.random.random() < 0.7
        if self._send(machine, sender, launch.FetchedRequest(id=job.id, is_complete=is_complete)):
            self.seen["complete fetch" if is_complete else "partial fetch"] += 1
        if self.random.random() < 0.7:
            self._send(machine, sender, launch.FetchedRequest(id=job.id, is_complete=True, other_files=True))

    # ------------------------------------------------------------------------------------- the workers
    def _work(self, machine: VirtualWorker) -> None:
        for _ in range(self.random.randint(1, 4)):
            machine.step()

    def _maintain(self, machine: VirtualWorker) -> None:
        jobs, trimmed = machine.worker.storage.jobs, machine.worker.storage._trimmed
        before, trimmed_before = set(jobs), set(trimmed)
        machine.maintain()
        self.seen["deleted job"] += len(before - jobs.keys())
        self.seen["trimmed job"] += len(trimmed.keys() - trimmed_before)

    def _pass_time(self, machine: VirtualWorker) -> None:
        self.world.clock.now += self.random.choice([1, 10, 40, 300])

    def _run_script(self, machine: VirtualWorker) -> None:
        if (processes := machine.processes) is None:
            return
        if not machine.disk.is_full and self.random.random() < 0.8:
            self._write_files(machine)
        with machine.running():
            processes.print(b"step\n")
        if self.random.random() < 0.1:
            self._fill_disk(machine)
        if processes.is_terminated or self.random.random() < 0.5:
            processes.exit(self.random.choice([0, 0, 1]))

    def _write_files(self, machine: VirtualWorker) -> None:
        root, spec = machine.processes.root, machine.processes.spec
        run = self.model.run(machine, spec.id)
        name, data = f"file-{len(run.files)}", self.random.randbytes(8)
        write_tree(root, {"notes.txt": data})
        machine.disk.changes += 1
        if not spec.output:
            return
        (root / "out").mkdir(exist_ok=True)
        kind = self.random.choice(["file", "file", "inner link", "file link", "directory link"])
        if kind == "inner link" and "file-0" in run.files and "file-0" not in run.targets:
            os.symlink("file-0", root / "out" / name)
            data = run.files["file-0"]
        elif kind == "file link":
            write_tree(root, {f"runs/{name}": data})
            os.symlink(f"../runs/{name}", root / "out" / name)
            run.targets[name] = f"runs/{name}"
        elif kind == "directory link":
            write_tree(root, {f"runs/{name}/weights": data})
            os.symlink(f"../runs/{name}", root / "out" / name)
            name += "/weights"
            run.targets[name] = f"runs/{name}"
        else:
            write_tree(root, {f"out/{name}": data})
        run.files[name] = data

    def _repair(self, machine: VirtualWorker) -> None:
        self._offline.discard(machine)
        machine.disk.free_bytes = None
        if machine.worker.unavailable():
            machine.set_paused(False)

    def _pause(self, machine: VirtualWorker) -> None:
        if machine.processes is not None or self.random.random() < 0.1:
            self.seen["pause of a running job"] += machine.processes is not None
            machine.set_paused(True)

    def _fill_disk(self, machine: VirtualWorker) -> None:
        if machine.processes is not None or self.random.random() < 0.2:
            machine.disk.free_bytes = self.random.choice([0, 0, 3, 100])
            if self.random.random() < 0.3:
                self._plan_crash(machine)

    def _plan_crash(self, machine: VirtualWorker) -> None:
        self._crash_sites[machine] = self.random.choice(["", *CRASH_SITES])

    def _restart(self, machine: VirtualWorker) -> None:
        if self.random.random() < 0.5:
            machine.disk.free_bytes = None
        self.seen["restart on a full disk"] += machine.disk.is_full
        machine.restart()
        if self.random.random() < 0.5:
            self._replay(machine)

    def _clean(self, machine: VirtualWorker) -> None:
        ended = sorted(storage.find_ended_jobs(machine.directory, None))
        discard = [job_id for job_id in ended if self.random.random() < 0.2]
        for job_id in discard:
            self.model.run(machine, job_id).may_be_deleted = True
        self.seen[f"clean while {'running' if machine.worker else 'stopped'}"] += 1
        with suppress(FrogError):  # the store cannot be changed on a full disk
            machine.clean(discard)
        if self.random.random() < 0.2:
            machine.kill()

    # ----------------------------------------------------------------------------------------- the end
    def _recover(self, machine: VirtualWorker) -> None:
        """End all faults, and let the last job finish."""
        self.trace.append(f"{machine.name} recovers")
        self._crash_sites.clear()
        self._delayed[machine].clear()
        machine.disk.free_bytes = None
        machine.set_paused(False)
        if machine.worker is None:
            machine.start()
        for _ in range(5):
            self.world.clock.now += 300
            machine.settle()
            if machine.processes is not None:
                machine.processes.exit(0)
        assert not machine.worker.active
        machine.maintain()

    def _check_end(self, machine: VirtualWorker) -> None:
        self.model.check_results(machine)
        sender = self.world.launchers[0]
        specs = {spec.id: spec for spec, _, _ in self._launches}
        listed = {job.id: job for job in self._deliver(machine, sender, launch.StatusRequest()).jobs}
        for job_id, run in self.model.unfetched(machine).items():
            assert listed[job_id].results.must_be_kept
            assert self.world.fetch(machine, specs[job_id]) == run.files
            self.seen["fetch at the end"] += 1
        jobs = machine.worker.storage.jobs.values()
        kept = [job for job in jobs if job.results.must_be_kept or job.record.has_unfetched_other_files]
        assert len(listed) - len(kept) <= KEPT_JOBS
        assert {path.name for path in machine.directory.glob("jobs/*")} == {
            each[:NAME_CHARS] for each in listed
        }
        machine.restart()
        machine.settle()
        for spec, sender, request in self._launches:
            if self.model.run(machine, spec.id).has_ended:
                self._deliver(machine, sender, request)
                assert not machine.worker.active, f"Job {spec.id} has ended, but it was accepted again."


def _callers() -> set[str]:
    frame, names = sys._getframe(), set()
    while frame := frame.f_back:
        names.add(frame.f_code.co_name)
    return names
