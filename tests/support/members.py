"""Runs module-level functions of a test file as the members of a ``Team``, each in a process of its own.

::

    def train(lr):
        ...
        for batch in team.batches(...):
            note(team.step)
        return result

    def test_something(members):
        a, b = members.start(partial(train, 0.1), partial(train, 0.1))
        members.wait_until(lambda: a.notes)
        members.finish()
        assert a.value == b.value
"""

from __future__ import annotations

import atexit
import importlib.util
import inspect
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

import torch
from support.fleet import ROOT

from frogzmq.team.protocol import agreement

DEADLINE_S = 90.0
_COMMAND = "import torch, support.members; support.members.main()"
_pipe: Connection | None = None


def note(value: Any) -> None:
    """In a member: append ``value`` to its ``notes`` in the test. It arrives even if the member then dies."""
    _pipe.send_bytes(pickle.dumps(("note", value)))


def _wait_for_others(count: int) -> None:
    """Make members that were started together form one team, however busy this machine is."""
    decide = agreement.Agreement.decide
    seen = set()

    def decide_once_all_are_present(self: Any, now: float, **options: Any) -> Any:
        seen.update(self._roster.others)
        if len(seen) < count:
            return agreement.KeepWaiting("Waiting for the test's other members.")
        return decide(self, now, **options)

    agreement.Agreement.decide = decide_once_all_are_present
    agreement.DISCOVERY_S = 0.1


def main() -> None:
    """Run one member. ``sys.argv[1]`` is the file descriptor of its connection to the test."""
    global _pipe
    exit_code = [0]
    atexit.register(lambda: os._exit(*exit_code))  # Runs last, and skips 0.6 s of unloading torch.
    _pipe = Connection(int(sys.argv[1]))
    module_name, path, num_others = _pipe.recv()
    spec = importlib.util.spec_from_file_location(module_name, path)
    sys.modules[module_name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[module_name])
    name, args, keywords = _pipe.recv()
    sys.argv = ["train.py"]  # the default name of the job
    signal.signal(signal.SIGINT, signal.default_int_handler)
    multiprocessing.set_start_method("fork", force=True)  # for DataLoader workers, as in a normal script
    torch.set_num_threads(1)
    _wait_for_others(num_others)
    try:
        end = "value", getattr(sys.modules[module_name], name)(*args, **keywords)
    except (Exception, KeyboardInterrupt) as error:
        traceback.print_exc()
        end = "error", f"{type(error).__name__}: {error}"
        exit_code[0] = 1
    _pipe.send_bytes(pickle.dumps(end))


@dataclass
class Member:
    """A started member, and what it has reported to the test."""

    process: subprocess.Popen[bytes]
    pipe: Connection
    log_path: Path
    notes: list[Any] = field(default_factory=list)
    value: Any = None  # What the function returned.
    error: str | None = None  # The type and text of what it raised.

    @property
    def log(self) -> str:
        """Its standard output and error."""
        return self.log_path.read_text()

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def has_exited(self) -> bool:
        return self.pipe.closed


class Members:
    """Starts members that share the peer in ``runtime``, and collects their reports.

    With ``frameworks``, they are forked from a server that has imported Transformers and Lightning.
    """

    def __init__(self, runtime: Path, logs: Path, frameworks: bool = False) -> None:
        self._command = f"import transformers; {_COMMAND}" if frameworks else _COMMAND
        self.runtime = runtime
        self._logs = logs
        self.all = list[Member]()

    def start(
        self, *functions: Callable[[], Any], others: int | None = None, prefix: Sequence[str] = ()
    ) -> list[Member]:
        """Start one member for each function or ``partial`` of a function.

        Each waits until it has seen ``others`` processes in its job. The default is all running ones.
        ``prefix`` wraps the command, for example in ``ip netns exec``.
        """
        if others is None:
            others = sum(each.process.poll() is None for each in self.all) + len(functions) - 1
        env = os.environ | {
            "FROGZMQ_RUNTIME_DIR": os.fspath(self.runtime),
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}",
            "PYTHONUNBUFFERED": "1",
        }
        for call in map(partial, functions):
            test_end, member_end = multiprocessing.Pipe()
            log_path = self._logs / f"member{len(self.all)}.log"
            with member_end, log_path.open("wb") as log:
                command = [*prefix, sys.executable, "-c", self._command, str(member_end.fileno())]
                process = subprocess.Popen(
                    command, pass_fds=[member_end.fileno()], env=env, stdout=log, stderr=log
                )
            test_end.send((call.func.__module__, inspect.getfile(call.func), others))
            test_end.send((call.func.__name__, call.args, call.keywords))
            self.all.append(Member(process, test_end, log_path))
        return self.all[-len(functions) :]

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Collect the members' reports until ``condition`` holds."""
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            assert time.monotonic() < deadline, "The members did not reach the expected state."
            running = [each for each in self.all if not each.has_exited]
            # A DataLoader worker can keep the pipe of a dead member open.
            dead = [each for each in running if each.process.poll() is not None]
            ready = wait([each.pipe for each in running], 0.05)
            for each in running:
                if each.pipe in ready:
                    self._receive(each)
                elif each in dead:
                    each.pipe.close()

    def _receive(self, member: Member) -> None:
        try:
            kind, value = pickle.loads(member.pipe.recv_bytes())
        except (EOFError, ConnectionResetError):
            member.pipe.close()
            member.process.wait(DEADLINE_S)
            return
        if kind == "note":
            member.notes.append(value)
        else:
            setattr(member, kind, value)

    def finish(self, *members: Member) -> None:
        """Wait until these members, or all of them, have exited."""
        self.wait_until(lambda: all(each.has_exited for each in members or self.all))

    def close(self) -> None:
        for each in self.all:
            each.process.kill()
            each.process.wait(DEADLINE_S)
            each.pipe.close()
            print(f"--- {each.pid}\n{each.log}")
