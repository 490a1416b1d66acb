"""A ``SweepWorld`` whose jobs have real files, and whose laptop runs the real commands in virtual time.

::

    with CommandWorld(tmp_path, workers=2) as world:
        result = world.run(CommandLine("train.py", output="out"), LaunchOptions("all"))
        assert result.exit_code == 0

Only the network, the threads and the output of the jobs are replaced. A subclass plays the processes.
"""

from __future__ import annotations

import math
import os
from contextlib import contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import MagicMock

from support.storage.faulty_disk import FaultyDisk
from support.storage.stores import transfer
from support.workers.queue_world import LATENCY_S
from support.workers.sweep_world import SweepWorld, _at_once
from support.workers.virtual_workers import World

from frogzmq.errors import ConfigError, PeerUnreachable, ServiceUnavailable
from frogzmq.fleet.commands import EXIT_ERROR
from frogzmq.fleet.remote.launcher import cluster, fetching, machines
from frogzmq.fleet.remote.launcher.session import attach, session, stop, watch
from frogzmq.fleet.remote.launcher.session.conclusion import Destinations
from frogzmq.fleet.remote.launcher.start import direct, preparation
from frogzmq.fleet.remote.worker import job as worker_job
from frogzmq.fleet.remote.worker import spare_space

POLL_S = 1.0
COMMAND_DEADLINE_S = 3000.0


class Result(NamedTuple):
    exit_code: int
    lines: list[str]  # the command's own messages


class Screen:
    """A ``Display`` that keeps the messages."""

    def __init__(self):
        self.lines = []

    def say(self, *lines):
        self.lines += lines

    line = result = say

    def __getattr__(self, name):
        return lambda *_: None


class Keyboard:
    """Stands in for ``Interrupts``. Ctrl-C is pressed once, at the world's ``interrupt_at``."""

    def __init__(self, world, *_):
        self._world = world

    def take(self):
        if self._world.clock.now >= self._world.interrupt_at:
            self._world.interrupt_at = math.inf
            yield False

    catching = released = nullcontext


class NoLogs:
    """Stands in for ``LogReader``, whose requests would block."""

    pending = ()

    def __init__(self, *_, **__):
        pass

    def source(self, job, machine):
        return machine.name

    def show_all(self, job):
        return True

    def receive(self, *_):
        return False

    follow = receive


class CommandWorld(SweepWorld):
    """The working directory is ``root``.

    Attributes:
        interrupt_at: When the user presses Ctrl-C, if a command is attached then.
    """

    add = World.add

    def __init__(self, directory, *, workers, seed=0):
        super().__init__(directory, workers=workers, seed=seed)
        self.root = (directory / "lab").resolve()
        self.interrupt_at = math.inf
        self._deadline = math.inf

    def replacements(self):
        clock = SimpleNamespace(monotonic=self.clock.monotonic, time=self.clock.time, sleep=self._sleep)
        store = SimpleNamespace(of_peer=lambda *_: nullcontext(self.store))
        real_files = [row for row in super().replacements() if row[:2] != (worker_job, "Workspace")]
        return [
            *real_files,
            *((module, "time", clock) for module in (cluster, direct, fetching, preparation, session, watch)),
            *((module, "in_background", _at_once) for module in (cluster, watch)),
            *((module, "Store", store) for module in (fetching, preparation, session)),
            *((module, "StoreClient", MagicMock()) for module in (fetching, preparation)),
            *(
                (module, "state_dir", lambda _: self.directory / "laptop")
                for module in (cluster, preparation)
            ),
            (preparation, "secrets", SimpleNamespace(token_hex=lambda n: self.random.randbytes(n).hex())),
            (preparation, "open_cluster", lambda *_, **__: nullcontext(self._connect())),
            (cluster, "WorkerChannel", lambda *_: SimpleNamespace(request=self._request)),
            (fetching.Fetch, "_fetch", staticmethod(self._download_results)),
            (session, "Interrupts", partial(Keyboard, self)),
            (session, "LogReader", NoLogs),
            (session, "TICK_S", POLL_S),
            (spare_space, "allocate", lambda _: None),
        ]

    def __enter__(self):
        super().__enter__()
        self.root.mkdir()
        self.callback(os.chdir, os.getcwd())
        os.chdir(self.root)
        return self

    # ----------------------------------------------------------------------------------- the commands
    def run(self, command, options):
        return self._command(lambda screen: preparation.launch_jobs(command, options, screen))

    def follow(self, name):
        """Run ``frogzmq logs -f``."""

        def follow(screen):
            connection = self._connect()
            job, answers = attach.look_up(connection, name)
            return attach.attach(connection, job, answers, Destinations(), screen, until_end=True)

        return self._command(follow)

    def stop(self, name):
        def stop_job(screen):
            connection = self._connect()
            job, answers = attach.look_up(connection, name)
            stopping = session.Session(watch.Watch(connection, job.info, answers), screen)
            return stop.stop_and_wait(stopping, force=False, timeout_s=600.0)

        return self._command(stop_job)

    def _command(self, function):
        screen = Screen()
        self._deadline = self.clock.now + COMMAND_DEADLINE_S
        try:
            with FaultyDisk().active():
                return Result(function(screen), screen.lines)
        except ConfigError as error:
            return Result(EXIT_ERROR, [*screen.lines, str(error)])
        finally:
            self.interrupt_at = math.inf

    def _sleep(self, seconds):
        assert self.clock.now < self._deadline, "The command does not end."
        self.wait(seconds)

    # ------------------------------------------------------------------------------------ the network
    def _connect(self):
        laptop = self.launchers[0]

        def list_machines():
            known = [machines.Machine(laptop.keys.public, laptop.name, is_local=True, is_connected=True)]
            for worker in self.workers:
                is_connected = worker not in self.offline
                known.append(machines.Machine(worker.keys.public, worker.name, is_connected=is_connected))
            return known, math.inf

        me = SimpleNamespace(peer=laptop.id, name=laptop.name)
        calls = SimpleNamespace(directory=self.directory / "laptop", me=me, lost=None)
        return cluster.Cluster(calls, laptop.keys, list_machines)

    def _request(self, key, request, reply_type, timeout_s):
        self._sleep(LATENCY_S)
        worker = next((worker for worker in self.workers if worker.keys.public == key), None)
        if worker is None:
            raise ServiceUnavailable("It runs no worker.")
        if worker in self.offline:
            raise PeerUnreachable("It is offline.")
        self.current = worker
        return worker.handle(self.launchers[0], request)

    def _download_results(self, client, store, digest, sources, use, max_bytes):
        if store.entry(digest) is None:
            reachable = [self.by_id[source.peer] for source in sources]
            reachable = [worker for worker in reachable if worker not in self.offline]
            if not reachable:
                raise PeerUnreachable("It is offline.")
            transfer(reachable[0].store, store, reachable[0].store.require_manifest(digest))
        use()


@contextmanager
def working_in(directory):
    previous = os.getcwd()
    os.chdir(directory)
    try:
        yield
    finally:
        os.chdir(previous)
