"""Runs each case's programs with a deadline and their own peer, and ends all that they start."""

import os
import re
import subprocess
import sysconfig
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import psutil
from gpu_machine import Machine
from gpu_report import Outcome, Report, Status

from frogzmq.base.platform import children
from frogzmq.base.platform.processes import terminate
from frogzmq.base.types import Closable
from frogzmq.errors import FrogError

PART_LIMIT_S = 450.0  # With the start and the cleanup, a part ends within eight minutes.
FULL_SPEED_CORES = 8  # A machine with fewer cores gets more time.
POLL_INTERVAL_S = 0.05
GRACE_S = 3.0
MARKER = "GPU_CHECK_DIRECTORY"  # This variable identifies a case's processes, even those that detach.


class Failed(FrogError):
    """A case has failed."""


class Skipped(FrogError):
    """This machine lacks something that a case needs."""


def require(*modules: str) -> None:
    if missing := [module for module in modules if not find_spec(module)]:
        raise Skipped(f"It needs {', '.join(missing)}. Run `pip install '.[finetune,dev]'`.")


class Program:
    """A running command, whose output goes to the file ``log``."""

    def __init__(self, command: Sequence[str], log: Path, env: Mapping[str, str], cwd: Path) -> None:
        self.log = log
        with log.open("wb") as file:
            self.process = children.start_detached(
                command, env=env, cwd=cwd, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.STDOUT
            )

    @property
    def output(self) -> str:
        return self.log.read_text("utf-8", "replace")

    @property
    def has_exited(self) -> bool:
        return self.process.poll() is not None


class Part(Closable):
    """One part of the checks, whose cases share a deadline."""

    def __init__(self, name: str, machine: Machine, report: Report) -> None:
        print(f"\nStarting the part '{name}'.", flush=True)
        self.name = name
        self.machine = machine
        self.report = report
        self.slowness = max(1.0, FULL_SPEED_CORES / machine.cores)
        self._started_at = time.monotonic()
        self.deadline = self._started_at + PART_LIMIT_S * self.slowness

    @contextmanager
    def workspace(self, name: str) -> Iterator["Workspace"]:
        with tempfile.TemporaryDirectory(prefix="frogzmq-gpu-", ignore_cleanup_errors=True) as directory:
            workspace = Workspace(self, name, Path(directory))
            try:
                yield workspace
            finally:
                workspace.end_processes()

    def run_together(self, cases: Mapping[str, Callable[["Workspace"], str]]) -> None:
        """Run cases at the same time, so that none waits for one that hangs. Each returns its summary."""
        with ThreadPoolExecutor(len(cases)) as pool:
            try:
                list(pool.map(self._run_case, cases, cases.values()))
            finally:
                self.deadline = 0  # After Ctrl-C, this ends the cases.

    def _run_case(self, name: str, function: Callable[["Workspace"], str]) -> None:
        with self.workspace(name) as workspace:
            try:
                outcome = Outcome(Status.PASSED, function(workspace), workspace.details)
            except Skipped as error:
                outcome = Outcome(Status.SKIPPED, str(error))
            except Failed as error:
                outcome = Outcome(Status.FAILED, str(error), workspace.last_output())
            except Exception as error:
                outcome = Outcome(Status.FAILED, f"The check raised {error!r}.", traceback.format_exc())
            if self.deadline:
                self.report.add(name, outcome)

    def close(self) -> None:
        self.report.add_duration(self.name, time.monotonic() - self._started_at)


class Workspace:
    """A temporary directory, and the programs that run in it. ``details`` is text for the report."""

    def __init__(self, part: Part, name: str, directory: Path) -> None:
        self.part = part
        self.directory = directory
        self.details = ""
        self._name = name
        self._programs: list[Program] = []

    def start(self, *command: str | Path, cwd: Path | None = None, **variables: str) -> Program:
        """Start a program. Those with the same working directory share a peer."""
        cwd = cwd or self.directory
        # The user's settings could lead to their own peer, and to the machines that are paired with it.
        env = {name: text for name, text in os.environ.items() if not name.startswith("FROGZMQ_")}
        env |= {
            MARKER: str(self.directory),
            "FROGZMQ_RUNTIME_DIR": str(self.directory / f".peer-{cwd.name}"),
            "HF_DATASETS_CACHE": str(self.directory / ".datasets"),
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "OMP_NUM_THREADS": "1",
            "PATH": os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()]),
            "PYTHONUNBUFFERED": "1",
        }
        log = self.part.report.new_log(re.sub(r"\W+", "-", self._name))
        self._programs.append(Program(list(map(str, command)), log, env | variables, cwd))
        return self._programs[-1]

    def wait_until(self, condition: Callable[[], object], event: str) -> None:
        while not condition():
            if time.monotonic() > self.part.deadline:
                raise Failed(f"The part's time ran out before {event}.")
            time.sleep(POLL_INTERVAL_S)

    def finish(self, program: Program) -> str:
        """Wait for a program, and return its output. Raises ``Failed`` unless it succeeds."""
        self.wait_until(lambda: program.has_exited, "the program ended")
        if program.process.returncode:
            raise Failed(f"The program exited with code {program.process.returncode}.")
        return program.output

    def last_output(self, lines: int = 60) -> str:
        ends = [
            [f"--- {program.log.name}", *program.output.splitlines()[-lines:]] for program in self._programs
        ]
        return "\n".join(line[:400] for end in ends for line in end)

    def end_processes(self) -> None:
        processes = psutil.process_iter(["environ"], ad_value={})
        marked = [p.pid for p in processes if (p.info["environ"] or {}).get(MARKER) == str(self.directory)]
        terminate([*(program.process for program in self._programs), *marked], GRACE_S)
