"""Real workers that run by themselves in virtual time, on a network that can fail.

The workers' requests, polls, queues, jobs and records are real. Their processes, workspaces and downloads
are fake, and nothing is flushed to the disk.
"""

from __future__ import annotations

import hashlib
import heapq
import itertools
import math
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import zmq
from support.storage.faulty_disk import TOTAL_BYTES, FaultyDisk
from support.workers import virtual_workers
from support.workers.virtual_workers import Launcher, Task, VirtualWorker, World
from zmq.utils import z85

from frogzmq.base import stored
from frogzmq.base.files import Disk, write_atomic
from frogzmq.errors import ConfigError, FrogError, PeerUnreachable, ServiceUnavailable
from frogzmq.fabric.keys.keys import KeyPair
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.launch import JobSpec, PollReply
from frogzmq.fleet.remote import sealing
from frogzmq.fleet.remote.snapshots import Snapshot
from frogzmq.fleet.remote.worker import discovery, job, service, storage
from frogzmq.fleet.remote.worker.poll_thread import REQUEST_TIMEOUT_S
from frogzmq.fleet.remote.worker.queue import queued_files

LATENCY_S = 0.02
THREAD_S = 0.6  # the longest that a download or a preparation takes


@cache
def _keys_of(name: str) -> KeyPair:
    """Peer ids break ties, so a seed determines a run only if they are always the same."""
    secret = z85.encode(hashlib.sha256(name.encode()).digest())
    return KeyPair(public=zmq.curve_public(secret).decode(), secret=secret.decode())


class FakeWorkspace:
    """Stands in for ``Workspace``. A job has no files."""

    def __init__(self, world: QueueWorld, directory: Path, spec: JobSpec, *_: object) -> None:
        self.cancel = threading.Event()
        self.has_files = False
        self.outputs = SimpleNamespace(has_results=False)
        self._inputs = ExitStack()
        self._world = world
        self._spec = spec

    def prepare(self, record: Any) -> SimpleNamespace:
        if not self.cancel.is_set():
            self._world.on_prepare(self._world.current, self._spec, record.devices)
            self.has_files = True
        return SimpleNamespace(python="python")

    def explain_failure(self):
        pass

    def collect(self, *, has_run: bool) -> tuple[str, int]:
        return "", 0

    def delete_files(self, **_: bool) -> None:
        pass

    trim = delete_files


class Machine(VirtualWorker):
    """A worker whose threads are events. Its polls follow ``PollThread``, which needs real threads."""

    world: QueueWorld

    def __init__(self, world: QueueWorld, directory: Path) -> None:
        super().__init__(world, directory)
        self.poll_times: list[float] = []
        self._life = 0  # changes when the process ends, which cancels its events
        self._timer = 0  # changes when a poll begins, which cancels the wait for it
        self._is_polling = self._is_woken = False
        self._schedule = discovery.PollSchedule()

    def start(self) -> None:
        self.world.current = self
        self._is_polling = False
        self._schedule = discovery.PollSchedule()
        super().start()
        self.worker.answer_poll = partial(self._answer_poll, self.worker.answer_poll)
        self.ask_workers()

    def kill(self) -> None:
        if self.worker is not None:
            self.world.on_kill(self)
        self._life += 1
        super().kill()

    def _answer_poll(self, real: Callable, peer: str, request: launch.PollRequest) -> PollReply:
        reply = real(peer, request)
        self.world.on_poll(self, self.world.by_id[peer], request, reply)
        return reply

    def later(self, delay_s: float, task: Task) -> None:
        """Run a task in the worker's process, unless that ends first."""
        self.world.later(delay_s, partial(self._run, self._life, task))

    def _run(self, life: int, task: Task) -> None:
        if life == self._life:
            self.world.current = self
            with suppress(PeerUnreachable), self.running():
                task()

    def call_soon(self, task: Task) -> None:
        def step() -> None:
            with self.lock:
                self.worker.tick()
                task()

        self.later(0, step)

    def spawn(self, task: Task) -> None:
        self.later(self.world.random.uniform(0, THREAD_S), task)

    def ask_workers(self) -> None:
        self._is_woken = True
        if not self._is_polling:
            self.later(0, partial(self._begin_poll, self._timer))

    def _begin_poll(self, timer: int) -> None:
        if timer != self._timer:
            return
        self._timer += 1
        self._is_polling, self._is_woken = True, False
        world, asked_at = self.world, self.world.clock.now
        self.poll_times.append(asked_at)
        others = {each.id: each.name for each in world.workers if each is not self}
        connected = [peer for peer in others if world.is_connected(self, world.by_id[peer])]
        needed = self.poller.begin(others)
        while self.worker.new_pollers:
            self._schedule.on_request(self.worker.new_pollers.pop())
        peers = sorted(needed.intersection(connected).union(self._schedule.due(connected, asked_at)))
        results: dict[str, Any] = {}
        end = partial(self._run, self._life, partial(self._end_poll, results, asked_at))

        def on_result(peer: str, result: Any) -> None:
            results[peer] = result
            if len(results) == len(peers):
                end()

        for peer in peers:
            world.send(self, world.by_id[peer], self.poller.request(peer), partial(on_result, peer))
        if not peers:
            world.later(LATENCY_S, end)

    def _end_poll(self, results: dict[str, Any], asked_at: float) -> None:
        replies = {}
        for peer, result in results.items():
            self._schedule.record(peer, asked_at, has_worker=isinstance(result, PollReply))
            if isinstance(result, PollReply | ServiceUnavailable):
                replies[peer] = result if isinstance(result, PollReply) else PollReply(jobs=[])
        self.poller.end(replies, asked_at, slow=results.keys() - replies.keys())
        for reply in replies.values():
            self.world.on_reply(self, reply)
        self._is_polling = False
        self.later(0 if self._is_woken else discovery.POLL_INTERVAL_S, partial(self._begin_poll, self._timer))


class QueueWorld(World):
    """Up to five workers, two launchers and their network. A subclass observes them with the ``on_`` methods.

    Attributes:
        current: The machine whose code is running.
        loss: The probability that a message is lost, and also that it is late.
        cuts: The pairs of sender and receiver between which nothing arrives, although they seem connected.
        offline: The machines that are known to be disconnected.
        seen: How often each notable situation was reached.
    """

    def __init__(self, directory: Path, *, workers: int, seed: int) -> None:
        keys = patch.object(virtual_workers, "load_or_create", lambda path: _keys_of(path.name))
        with keys, FaultyDisk().active():
            super().__init__(directory, workers=0, seed=seed)
            self.workers: list[Machine] = [Machine(self, directory / name) for name in "abcde"[:workers]]
        self.by_id = {machine.id: machine for machine in self.workers}
        self.current = self.workers[0]
        self.loss = 0.0
        self.cuts: set[tuple[Launcher, Launcher]] = set()
        self.offline: set[Launcher] = set()
        self.seen: Counter[str] = Counter()
        self._events: list[tuple[float, int, Task]] = []
        self._numbers = itertools.count()
        self._opened: dict[tuple[str, bytes], Any] = {}

    def replacements(self) -> list[tuple[object, str, object]]:
        return [
            *super().replacements(),
            (job, "Workspace", partial(FakeWorkspace, self)),
            (job, "is_in_team", lambda *_: True),
            (job, "disk_of", self._measure_disk),
            (storage, "space", SimpleNamespace(measure=self._measure_disk)),
            (storage, "Usage", SimpleNamespace(measure=lambda *_: "")),
            (storage, "KEPT_JOBS", 1),
            (storage.Storage, "cached_bytes", lambda _: 0),
            (storage.Storage, "stored_bytes", lambda _: 0),
            (
                queued_files.QueuedFiles,
                "_fetch",
                lambda _, needs, digest, item: self.on_download(self.current, [digest]),
            ),
            (stored, "write_atomic", self._write_stored),
            (discovery, "open_instruction", self._open_instruction),
            (service, "PREVIOUS_JOB_WAIT_S", 0.0),  # waiting would stop all machines
            (service, "total_memory", lambda: 1 << 30),
        ]

    def add(self, name: str, files: object) -> Snapshot:
        return Snapshot(self.random.randbytes(32).hex(), "")

    def _measure_disk(self, path: Path) -> Disk:
        return Disk(path, 0 if self.current.disk.is_full else TOTAL_BYTES, TOTAL_BYTES, True)

    def _write_stored(self, path: Path, *arguments: Any, **options: Any) -> None:
        if path.parent.name == "queue":
            self.seen["failed write of the queue"] += self.current.disk.is_full
        write_atomic(path, *arguments, **options)

    def _open_instruction(self, keys: KeyPair, sealed: launch.SealedInstruction, kind: type) -> Any:
        if (key := (keys.public, sealed.ciphertext)) not in self._opened:
            self._opened[key] = sealing.open_instruction(keys, sealed, kind)
        return self._opened[key]

    # ---------------------------------------------------------------------------------------- the time
    def later(self, delay_s: float, task: Task) -> None:
        heapq.heappush(self._events, (self.clock.now + delay_s, next(self._numbers), task))

    def every(self, interval_s: float, task: Task) -> None:
        def repeat() -> None:
            self.later(interval_s, repeat)
            task()

        self.later(interval_s, repeat)

    def run_until(self, end: float) -> None:
        while self._events and self._events[0][0] <= end:
            at, _, task = heapq.heappop(self._events)
            self.clock.now = max(self.clock.now, at)
            task()
        self.clock.now = max(self.clock.now, end)

    # ------------------------------------------------------------------------------------- the network
    def is_connected(self, first: Launcher, second: Launcher) -> bool:
        return first not in self.offline and second not in self.offline

    def send(
        self, sender: Launcher, machine: Machine, request: Any, on_result: Callable[[Any], None]
    ) -> None:
        """Call ``on_result`` once, with the reply or the error, or with None after the timeout."""
        deadline = self.clock.now + REQUEST_TIMEOUT_S

        def finish(delay_s: float, result: Any) -> None:
            remaining_s = deadline - self.clock.now
            self.later(
                min(delay_s, remaining_s), partial(on_result, result if delay_s < remaining_s else None)
            )

        def deliver(*, is_awaited: bool) -> None:
            result = self._handle(sender, machine, request)
            if is_awaited:
                finish(self._travel_s(machine, sender, "reply"), result)

        travel_s = self._travel_s(sender, machine, "request")
        if travel_s < math.inf:
            self.later(travel_s, partial(deliver, is_awaited=travel_s < REQUEST_TIMEOUT_S))
        if travel_s >= REQUEST_TIMEOUT_S:
            finish(math.inf, None)

    def _travel_s(self, sender: Launcher, receiver: Launcher, kind: str) -> float:
        if (sender, receiver) in self.cuts or not self.is_connected(sender, receiver):
            self.seen["one-way partition"] += kind == "reply" and (receiver, sender) not in self.cuts
            return math.inf
        luck = self.random.random()
        if luck >= 2 * self.loss:
            return self.random.uniform(0.001, LATENCY_S)
        self.seen[f"{'lost' if luck < self.loss else 'late'} {kind}"] += 1
        return math.inf if luck < self.loss else self.random.uniform(0, self.random.choice([3, 3, 30]))

    def _handle(self, sender: Launcher, machine: Machine, request: Any) -> Any:
        if machine.worker is None:
            return ServiceUnavailable("It runs no worker.")
        self.current, changes = machine, machine.disk.changes
        try:
            with machine.running():
                reply = machine.worker.handle(sender.keys.public, request)
        except (ConfigError, PeerUnreachable) as error:
            reply = error
        self.on_handled(machine, request, reply)
        has_written = machine.disk.changes != changes and not isinstance(reply, FrogError)
        if has_written and self.random.random() < self.loss:
            self.seen[f"crash between the write and the {request.type} reply"] += 1
            machine.kill()
            return None
        return reply

    # ----------------------------------------------------------------------------------- the observers
    def on_poll(self, keeper: Machine, requester: Machine, request: Any, reply: PollReply) -> None:
        """Called with every reply to a worker, even one that is lost or that it sends to itself."""

    def on_reply(self, machine: Machine, reply: PollReply) -> None:
        """Called with every reply from another worker on which a worker has acted."""

    def on_handled(self, machine: Machine, request: Any, reply: Any) -> None:
        """Called with every request that arrives, and its reply or error."""

    def on_download(self, keeper: Machine, content: Sequence[str]) -> None:
        """Called when a keeper downloads the files of queued jobs."""

    def on_prepare(self, machine: Machine, spec: JobSpec, devices: Sequence[int]) -> None:
        """Called when a worker downloads a job's files."""

    def on_kill(self, machine: Machine) -> None:
        """Called before a worker's process ends."""
