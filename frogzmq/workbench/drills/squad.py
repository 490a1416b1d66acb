"""A team's processes on the machines of a lab, and the faults that can strike them."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple

from frogzmq.addresses import DEFAULT_PORT, tcp_endpoint
from frogzmq.config import set_for_children
from frogzmq.keys import keys
from frogzmq.keys.known_hosts import KnownHosts
from frogzmq.memory.arena import arena_directory, clear
from frogzmq.workbench.drills.log import Exercise, StepRecord
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import Lab

CLONE_NEWNET = 0x40000000
PATIENCE_S = 240.0  # without a step for so long, the team hangs


class Knobs(ctypes.Structure):
    """Shared with a member: seconds that it sleeps for each sample; after which step it goes on computing
    (0: none); whether it is to say when it is in the middle of the next backward pass."""

    _fields_ = (("sample_s", ctypes.c_double), ("busy", ctypes.c_long), ("armed", ctypes.c_bool))


class Told(NamedTuple):
    host: int
    at: float
    kind: str
    value: Any


def _member(space: str, exercise: Exercise, host: int, folder: Path, pipe: Connection, knobs: Knobs) -> None:
    from frogzmq.workbench.drills.worker import train, train_apart

    os.setsid()  # Ctrl-C is for the drill
    with open(f"/run/netns/{space}") as namespace:
        if ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET):
            raise LabError(f"cannot enter the network namespace {space}")
    set_for_children("FROGZMQ_RUNTIME_DIR", os.fspath(folder))
    set_for_children("FROGZMQ_CONFIG", os.fspath(folder / "peer.toml"))
    lock = threading.Lock()

    def tell(kind: str, value: Any) -> None:
        with lock:
            pipe.send(Told(host, time.monotonic(), kind, value))

    if exercise.inner_steps:
        train_apart(exercise, tell, knobs)
    else:
        train(exercise, host, folder, tell, knobs)


class Squad:
    """Members are forked from a process that has torch loaded: imports would take the others' cores."""

    def __init__(self, lab: Lab, folder: Path, exercise: Exercise, *, verbose: bool) -> None:
        self.lab = lab
        self.exercise = exercise
        self._verbose = verbose
        self.names = [host.name for host in lab.layout.hosts]
        self.hosts = range(len(self.names))
        self.turns: list[StepRecord] = []
        self.told: list[Told] = []
        self.running: dict[int, BaseProcess] = {}
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([f"{__package__}.worker", "torch._dynamo", "sklearn.datasets"])
        self.knobs: list[Any] = [self._context.RawValue(Knobs) for _ in self.hosts]
        self._pipes: list[Connection] = []
        self._folders = [folder / name for name in self.names]
        self._began = self._stepped_at = time.monotonic()
        self._introduce()

    def _introduce(self) -> None:
        for name, folder in zip(self.names, self._folders, strict=True):
            folder.mkdir(mode=0o700)
            (folder / "peer.toml").write_text(f'name = "{name}"\n')
        public = [keys.load_or_create(folder).public for folder in self._folders]
        for host, folder in enumerate(self._folders):
            with KnownHosts(folder).edit() as known:
                for other in set(self.hosts) - {host}:
                    address = tcp_endpoint(self.lab.address(other), DEFAULT_PORT)
                    known.allow(public[other], self.names[other], [address], "by hand")

    def start(self, *hosts: int) -> None:
        for host in hosts:
            ours, theirs = self._context.Pipe(duplex=False)
            space = self.lab.note.namespaces[host]
            arguments = space, self.exercise, host, self._folders[host], theirs, self.knobs[host]
            self.running[host] = self._context.Process(target=_member, args=arguments)
            self.running[host].start()
            theirs.close()
            self._pipes.append(ours)

    # --------------------------------------------------------------------------------- faults
    def signal(self, host: int, number: int) -> None:
        """To all processes of a machine."""
        for pid in self.lab.pids(host):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill(self, *hosts: int) -> None:
        for number in (signal.SIGSTOP, signal.SIGKILL):  # no member is to start a new peer meanwhile
            for host in hosts:
                self.signal(host, number)
        for host in set(hosts) & self.running.keys():
            process = self.running.pop(host)
            process.kill()
            process.join(PATIENCE_S)

    def peer(self, host: int) -> int:
        return int((self._folders[host] / "peer.lock").read_text())

    def cut(self, host: int | None) -> None:
        """Take a machine's line away; None: all have theirs."""
        layout = self.lab.layout
        if host is not None:
            for other in set(self.hosts) - {host}:
                layout = layout.changed(f"{self.names[host]}:{self.names[other]}", {"loss": "100%"})
        self.lab.note.become(layout)

    def arenas(self) -> list[Path]:
        return [path for each in self._folders if (path := arena_directory(each, Path("/dev/shm"))).exists()]

    def close(self) -> None:
        self.kill(*self.hosts)
        for arena in self.arenas():
            clear(arena, 1.0)

    # -------------------------------------------------------------------------------- waiting
    def until(self, what: str, condition: Callable[[], object], seconds: float = PATIENCE_S) -> None:
        """Listen to the members. ``LabError`` where one fails, steps stop, or ``what`` takes too long."""
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > min(deadline, self._stepped_at + PATIENCE_S):
                said = [f"{self.names[each.host]}: {each.value}" for each in self.told if each.kind == "said"]
                raise LabError(
                    "\n".join([f"waited in vain for {what}; the members' last words:", *said[-12:]])
                )
            ready = wait(self._pipes, 0.05)
            for pipe in [pipe for pipe in self._pipes if pipe in ready]:
                self._read(pipe)
            for host, process in self.running.items():
                if process.exitcode:
                    raise LabError(f"the member on {self.names[host]} ended with code {process.exitcode}")

    def _read(self, pipe: Connection) -> None:
        try:
            told = pipe.recv()
        except (EOFError, OSError):
            self._pipes.remove(pipe)
            pipe.close()
            return
        if told.kind == "turn":
            self.turns.append(told.value)
        else:
            self.told.append(told)
        if told.kind in ("turn", "inner"):
            self._stepped_at = told.at
        if self._verbose:
            text = f"step {told.value.step} of {told.value.members}" if told.kind == "turn" else told.value
            print(f"{told.at - self._began:7.2f} {self.names[told.host]} | {text or told.kind}", flush=True)

    def pause(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        self.until("steps", lambda: time.monotonic() >= end, seconds + PATIENCE_S)

    def hear(self, host: int, kind: str, words: str = "") -> Told:
        """The next thing of that kind that a member tells."""
        since = len(self.told)

        def found() -> list[Told]:
            return [
                t for t in self.told[since:] if (t.host, t.kind) == (host, kind) and words in str(t.value)
            ]

        self.until(f"{self.names[host]} to tell of {words or kind}", found)
        return found()[0]

    def steps(self, count: int, host: int, members: int = 0) -> list[StepRecord]:
        """The next steps of a machine in which all that run take part, or ``members``."""
        since = len(self.turns)
        wanted = (host, members or len(self.running))

        def found() -> list[StepRecord]:
            return [turn for turn in self.turns[since:] if (turn.host, turn.members) == wanted]

        self.until(f"steps of {wanted[1]} members", lambda: len(found()) >= count, PATIENCE_S * (1 + count))
        return found()

    def finish(self) -> float:
        """Wait for the training's end; the held-out loss."""
        self.until("the end", lambda: not self._pipes, float("inf"))
        losses = [each.value for each in self.told if each.kind == "loss"]
        if len(losses) != len(self.running) or len(set(losses)) != 1:
            raise LabError(f"{len(self.running)} members end with the losses {losses}")
        return float(losses[0])
