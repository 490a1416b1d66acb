"""Real workers on a real directory, with fake processes, threads, clock and network.

::

    with World(tmp_path, workers=1) as world:
        [a] = world.workers
        spec = world.run_job(a, {"out/model": b"weights"})
        assert world.fetch(a, spec) == {"model": b"weights"}

Nothing happens by itself: a thread's function runs when the test calls ``step`` or ``settle``, or while a
request waits.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from support.storage.faulty_disk import Crash, FaultyDisk
from support.storage.stores import read_tree, transfer, write_tree

from frogzmq.base.platform.files import remove_tree
from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.keys.keys import load_or_create, peer_id_of
from frogzmq.fabric.store import checkout, importing
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.scanning import Scope, scan
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.frames import parse_json
from frogzmq.fabric.wire.launch import JobSpec, JobStatus
from frogzmq.fleet.remote import environments
from frogzmq.fleet.remote.sealing import seal_instruction
from frogzmq.fleet.remote.snapshots import Snapshot, Tree, add_snapshot
from frogzmq.fleet.remote.worker import (
    admission,
    downloads,
    exports,
    job,
    log,
    occupancy,
    polling,
    service,
    storage,
)
from frogzmq.fleet.remote.worker.queue import driver
from frogzmq.fleet.remote.worker.records import NAME_CHARS
from frogzmq.fleet.remote.worker.settings import Policy, SettingsFile, worker_dir
from frogzmq.fleet.remote.worker.workspace import Resources

Task = Callable[[], None]


class Clock:
    """Stands in for the module ``time``. ``error_s`` is that of the running machine's wall clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.error_s = 0.0

    def monotonic(self) -> float:
        return self.now

    def time(self) -> float:
        self.now += 1e-3  # so that events have an order
        return 1e9 + self.now + self.error_s


class Lock:
    """Stands in for a worker's ``threading.Condition``. The worker's other threads run while one waits."""

    def __init__(self, machine: VirtualWorker) -> None:
        self.depth = 0
        self.runs_others = True
        self._machine = machine

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *_: object) -> None:
        self.depth -= 1

    def notify_all(self) -> None:
        assert self.depth

    def wait_for(self, predicate: Callable[[], bool], timeout_s: float) -> bool:
        assert self.depth
        depth, self.depth = self.depth, 0
        try:
            while not predicate() and timeout_s and self.runs_others and self._machine.run_next():
                pass
        finally:
            self.depth = depth
        if not predicate():
            self._machine.world.clock.now += timeout_s
        return predicate()


class FakeProcesses:
    """Stands in for ``JobProcesses``. They exit when the test says so, or when they are killed."""

    def __init__(self, machine: VirtualWorker, spec: JobSpec, on_output: Callable, on_exit: Callable) -> None:
        self.spec = spec
        self.root = job_files_dir(machine.job_dir(spec))
        self.print = on_output
        self.is_terminated = False
        self._machine = machine
        self._on_exit = on_exit

    def terminate(self) -> None:
        self.is_terminated = True

    def kill(self) -> None:
        self.exit(137)

    def exit(self, code: int) -> None:
        if self._machine.live.get(self.spec.id) is self:
            del self._machine.live[self.spec.id]
            self._on_exit(code)


class Launcher:
    def __init__(self, directory: Path) -> None:
        directory.mkdir(mode=0o700)
        self.name = directory.name
        self.keys = load_or_create(directory)
        self.id = peer_id_of(self.keys.public)


class VirtualWorker(Launcher):
    """A machine with a worker, which is None while its process is not running."""

    def __init__(self, world: World, directory: Path) -> None:
        super().__init__(directory)
        self.world = world
        self.state = directory
        self.directory = worker_dir(directory)
        self.env = {"HOME": str(directory), "FROGZMQ_RUNTIME_DIR": str(directory)}
        self.store = Store.of_peer(directory, self.env)
        self.disk = FaultyDisk(self.store.directory)
        self.worker: service.Worker | None = None
        self.devices: list[launch.Device] = []
        self.live: dict[str, FakeProcesses] = {}  # by job id
        self.clock_error_s = 0.0
        self.lock = Lock(self)
        self.events: list[tuple[str, str]] = []
        self._main: list[Task] = []
        self._threads: list[Task] = []
        with SettingsFile(directory).edit() as settings:
            for launcher in world.launchers:
                settings.allow(launcher.keys.public, launcher.name, None)

    @property
    def processes(self) -> FakeProcesses | None:
        """Those of the only job that is running."""
        assert len(self.live) <= 1
        return next(iter(self.live.values()), None)

    def job_dir(self, spec: JobSpec) -> Path:
        return self.directory / "jobs" / spec.id[:NAME_CHARS]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run code in the worker's process. Raises ``PeerUnreachable`` if that crashes."""
        self.world.clock.error_s = self.clock_error_s
        try:
            with self.disk.active():
                yield
        except Crash:
            self.kill()
            raise PeerUnreachable(f"{self.name} has crashed.") from None
        finally:
            self.world.clock.error_s = 0.0

    def call_soon(self, task: Task) -> None:
        self._main.append(task)

    def spawn(self, task: Task) -> None:
        self._threads.append(task)

    def ask_workers(self) -> None:
        """Do nothing, because the test starts the polls."""

    def start(self) -> None:
        self.lock = Lock(self)
        resources = Resources(self.directory, self.state, self.env)
        resources.store = resources.checkouts._store = resources.homes._store = self.store  # it opens slowly
        resources.devices = lambda: self.devices
        context = job.JobContext(
            resources,
            self.lock,
            call_soon=self.call_soon,
            announce=lambda kind, text: self.events.append((kind, text)),
            ask_workers=self.ask_workers,
            spawn=self.spawn,
        )
        with self.running():
            policy = Policy(self.state, self.keys.public)
            self.worker = service.Worker(self.directory, self.keys, policy, context)
            self.worker.name = self.name
            self.poller = polling.Poller(self.worker)

    def kill(self) -> None:
        """End the worker's process at once, and with it the job's."""
        for each in self.worker.storage.jobs.values() if self.worker else ():
            each.workspace._inputs.close()  # as the system releases its locks
        if self.worker is not None:
            self.worker.storage.queue._files.keep({}, self.id)
        self.worker = self.disk.crash_after = None
        self.live.clear()
        self._main.clear()
        self._threads.clear()

    def restart(self) -> None:
        self.kill()
        self.start()

    def set_paused(self, paused: bool) -> None:
        with SettingsFile(self.state).edit() as settings:
            settings.paused = paused

    def run_next(self) -> bool:
        """Run a waiting thread or the main thread's next task. Return whether there was any."""
        count = len(self._threads) + bool(self._main)
        if not count:
            return False
        if (choice := self.world.random.randrange(count)) < len(self._threads):
            self._threads.pop(choice)()
            return True
        with self.lock:
            self.worker.tick()
            self._main.pop(0)()
        return True

    def step(self) -> bool:
        with self.running():
            self.worker.tick()
            return self.run_next()

    def settle(self) -> None:
        while self.step():
            pass

    def maintain(self) -> None:
        with self.running():
            self.worker.storage.maintain()

    def clean(self, discard: Sequence[str] = ()) -> None:
        if self.worker is not None:
            self.handle(self, launch.CleanRequest(discard=list(discard)))
            return
        with self.running():
            storage.clean_while_stopped(self.directory, self.state, self.env, discard)

    def handle(self, sender: Launcher, request: launch.WorkerRequest) -> Any:
        if self.worker is None:
            raise PeerUnreachable(f"{self.name} runs no worker.")
        with self.running():
            reply = self.worker.handle(sender.keys.public, _sent(request))
        return _sent(reply)

    def status(self, spec: JobSpec) -> JobStatus | None:
        with self.lock:
            found = self.worker.storage.jobs.get(spec.id)
            return found and found.status()


def _sent(message: Any) -> Any:
    return parse_json(type(message), message.model_dump_json().encode())


class World(ExitStack):
    """Workers that allow two launchers. ``on_start`` is called whenever a job's processes start."""

    def __init__(self, directory: Path, *, workers: int, seed: int = 0) -> None:
        super().__init__()
        self.directory = directory
        self.random = random.Random(seed)
        self.clock = Clock()
        self.store = Store(directory / "store")  # the launchers share it
        self.launchers = [Launcher(directory / name) for name in ("laptop", "desktop")]
        self.workers = [VirtualWorker(self, directory / name) for name in "abc"[:workers]]
        self.on_start: Callable[[VirtualWorker, JobSpec], None] = lambda machine, spec: None

    def replacements(self) -> list[tuple[object, str, object]]:
        """Return the attributes that are patched, with their new values."""
        never_sleeps = SimpleNamespace(time_ns=time.time_ns, sleep=lambda seconds: None)
        return [
            *(
                (module, "time", self.clock)
                for module in (admission, driver, exports, job, occupancy, polling, service, storage)
            ),
            *((module, "time", never_sleeps) for module in (checkout, importing)),
            (log, "time", SimpleNamespace(time=lambda: 1e9 + self.clock.now + self.clock.error_s)),
            (job, "JobProcesses", self._start_processes),
            (job, "kill_job_processes", lambda directory: None),
            (job, "is_in_team", lambda *_: self.random.random() < 0.5),
            (job, "stop_team", lambda *_: self.random.random() < 0.5),
            (job, "logger", SimpleNamespace(exception=_raise_again)),
            (environments, "prepare", lambda *_, **__: self.directory / "environment/bin/python"),
            (downloads.Downloader, "_fetch", lambda each, digests, *_: self._download(each.store, digests)),
        ]

    def __enter__(self) -> World:
        for target, name, value in self.replacements():
            self.enter_context(patch.object(target, name, value))
        self.enter_context(self.store)
        self.project = self.add("project", {"train.py": b"pass"})
        for machine in self.workers:
            self.enter_context(machine.store)
            self.callback(machine.kill)
            machine.start()
        return self

    def _start_processes(self, directory: Path, spec: JobSpec, *_: object, **options: Any) -> FakeProcesses:
        machine = next(each for each in self.workers if each.job_dir(spec) == directory)
        is_shared = all(each.spec.gpus and spec.gpus for each in machine.live.values())
        assert is_shared, "A job that has the whole machine runs alone."
        self.on_start(machine, spec)
        machine.live[spec.id] = FakeProcesses(machine, spec, options["on_output"], options["on_exit"])
        machine.live[spec.id].is_restart = options["is_restart"]
        return machine.live[spec.id]

    def _download(self, store: Store, digests: Sequence[str]) -> None:
        for digest in digests:
            transfer(self.store, store, self.store.require_manifest(digest))

    def add(self, name: str, files: Mapping[str, bytes]) -> Snapshot:
        """Add a directory to the launchers' store."""
        root = write_tree(self.directory / name, files).resolve()
        return add_snapshot(self.store, scan(Scope(str(root)), (), print), name)

    def spec(self, workers: Sequence[VirtualWorker], **fields: Any) -> JobSpec:
        defaults = {
            "id": f"{self.random.getrandbits(128):032x}",
            "name": "train.py",
            "created_at": self.clock.time(),
            "project": self.project.content,
            "project_attributes": self.project.attributes,
            "script": "train.py",
            "output": "out",
            "elastic": True,
            "min_nodes": 1,
            "max_nodes": len(workers),
            "nproc": 1,
            "timeout_s": 60.0,
            "workers": [machine.id for machine in workers],
        }
        return JobSpec(**(defaults | fields))

    def seal(
        self, instruction: JobSpec | launch.StopInstruction, sender: Launcher | None = None
    ) -> launch.SealedInstruction:
        recipients = [machine.keys.public for machine in self.workers]
        return seal_instruction((sender or self.launchers[0]).keys, recipients, instruction)

    def launch(self, machine: VirtualWorker, spec: JobSpec) -> JobSpec:
        machine.handle(self.launchers[0], launch.LaunchRequest(order=self.seal(spec)))
        return spec

    def run_job(self, machine: VirtualWorker, written: Mapping[str, bytes], **fields: Any) -> JobSpec:
        """Run a job that writes these files and finishes."""
        spec = self.launch(machine, self.spec([machine], **fields))
        machine.settle()
        write_tree(machine.processes.root, written)
        machine.processes.exit(0)
        machine.settle()
        return spec

    def fetch(self, machine: VirtualWorker, spec: JobSpec, *, other_files: bool = False) -> dict[str, bytes]:
        """Return a job's files, without confirming that."""
        request = launch.FilesRequest(id=spec.id, other_files=other_files, wait_s=1.0)
        return self.read(machine, machine.handle(self.launchers[0], request))

    def read(self, machine: VirtualWorker, reply: launch.FilesReply) -> dict[str, bytes]:
        """Read exported files from a worker's store. Raises ``MissingChunks``."""
        destination = self.directory / "fetched"
        remove_tree(destination)
        with FaultyDisk().active():
            checkout.checkout(machine.store, reply.content, destination, keep_chunks=True)
        Tree.read(machine.store, Snapshot(reply.content, reply.attributes)).apply(destination)
        return read_tree(destination)

    def confirm(self, machine: VirtualWorker, spec: JobSpec, *, is_complete: bool = True) -> None:
        machine.handle(self.launchers[0], launch.FetchedRequest(id=spec.id, is_complete=is_complete))


def _raise_again(*_: object) -> None:
    """Let an internal error of the worker fail the test."""
    raise  # noqa: PLE0704  it is called in a handler
