"""Runs module-level functions of a test file as the members of a ``Team``, each in a process of its own.

Most tests of a team need no processes, and use ``support.team.scripted`` instead.

::

    def train(lr):
        ...
        for batch in team.batches(...):
            note(team.step)
        return result

    def test_something(members):
        a, b = members.start(partial(train, 0.1), partial(train, 0.1))
        members.collect_until(lambda: a.notes)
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
import threading
import traceback
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from support.peers.processes import ROOT
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq import Team
from frogzmq.team.context import TeamContext, use_context
from frogzmq.team.launch.process import _finish_at_exit
from frogzmq.team.protocol import agreement
from frogzmq.team.protocol.timeouts import Timeouts

SHORT_DISCOVERY = TeamContext(Timeouts(discovery_s=0.1))
_COMMAND = "import torch, support.team.members; support.team.members.main()"
_pipe: Connection | None = None


def note(value: Any) -> None:
    """In a member: append ``value`` to its ``notes`` in the test. It arrives even if the member then dies."""
    if scripted := getattr(threading.current_thread(), "member", None):
        scripted.notes.append(deepcopy(value))
    else:
        _pipe.send_bytes(pickle.dumps(("note", value)))


def crash() -> None:
    """In a member: die at once, without leaving the team."""
    if scripted := getattr(threading.current_thread(), "member", None):
        scripted.crash()
    os.kill(os.getpid(), signal.SIGKILL)


def wait_for_members(team: Team, size: int) -> None:
    """In a member's process: block until ``size`` members, including this one, have the team's state."""
    wait_until(lambda: len(team._loop.member.active_members()) >= size, f"{size} members")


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


def main() -> None:
    """Run one member. ``sys.argv[1]`` is the file descriptor of its connection to the test."""
    global _pipe
    exit_code = [0]
    atexit.register(lambda: os._exit(*exit_code))  # Runs last, and skips 0.6 s of unloading torch.
    atexit.register(_finish_at_exit)  # it was registered on import, and would be skipped too
    _pipe = Connection(int(sys.argv[1]))
    module_name, path, num_others, script = _pipe.recv()
    spec = importlib.util.spec_from_file_location(module_name, path)
    sys.modules[module_name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[module_name])
    name, args, keywords = _pipe.recv()
    sys.argv = ["train.py"]  # the default name of the job
    sys.modules["__main__"].__file__ = script  # without one, a run resumes only on request
    signal.signal(signal.SIGINT, signal.default_int_handler)
    multiprocessing.set_start_method("fork", force=True)  # for DataLoader workers, as in a normal script
    torch.set_num_threads(1)
    _wait_for_others(num_others)
    try:
        with use_context(SHORT_DISCOVERY):
            end = "value", getattr(sys.modules[module_name], name)(*args, **keywords)
    except (Exception, KeyboardInterrupt) as error:
        traceback.print_exc()
        end = "error", f"{type(error).__name__}: {error}"
        exit_code[0] = 1
        sys.last_value = error  # as for an uncaught exception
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
        script = self._logs / "script" / "train.py"
        if not script.exists():
            script.parent.mkdir()
            script.touch()
        for call in map(partial, functions):
            test_end, member_end = multiprocessing.Pipe()
            log_path = self._logs / f"member{len(self.all)}.log"
            with member_end, log_path.open("wb") as log:
                command = [*prefix, sys.executable, "-c", self._command, str(member_end.fileno())]
                process = subprocess.Popen(
                    command, pass_fds=[member_end.fileno()], env=env, stdout=log, stderr=log
                )
            test_end.send((call.func.__module__, inspect.getfile(call.func), others, os.fspath(script)))
            test_end.send((call.func.__name__, call.args, call.keywords))
            self.all.append(Member(process, test_end, log_path))
        return self.all[-len(functions) :]

    def collect_until(self, condition: Callable[[], object]) -> None:
        """Collect the members' reports until ``condition`` holds."""

        def collect() -> object:
            for each in self.all:
                is_dead = each.process.poll() is not None
                while not each.has_exited and each.pipe.poll():
                    self._receive(each)
                if is_dead:  # a DataLoader worker can keep its pipe open
                    each.pipe.close()
            return condition()

        wait_until(collect, "the members to reach the expected state")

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
        self.collect_until(lambda: all(each.has_exited for each in members or self.all))

    def close(self) -> None:
        for each in self.all:
            each.process.kill()
            each.process.wait(DEADLINE_S)
            each.pipe.close()
            print(f"--- {each.pid}\n{each.log}")
