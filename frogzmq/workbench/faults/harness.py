"""Runs a team's members in a lab (an emulated network), injects faults, and collects the members' events."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple

from frogzmq.fabric.config import set_for_children
from frogzmq.fabric.memory.arena import arena_directories, remove_stale_arena
from frogzmq.workbench.faults.records import StepRecord, TrainingConfig
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import Lab, enter_machine
from frogzmq.workbench.lab.pairing import pair_machines

# The team is considered hung after this long without a step. This is also the default timeout for waiting.
STALL_TIMEOUT_S = 240.0


class MemberControls(ctypes.Structure):
    """Values in shared memory through which a test controls a running member.

    Attributes:
        sample_s: The seconds to sleep per sample, which emulates computation.
        busy: A step count, or 0 to disable. After completing this many steps, the member stalls in its next
            step, as in a long computation, until the value is reset to 0.
        armed: If true, the member sends a ``"backward"`` event from inside its next backward pass, and pauses
            there briefly so that the test can inject a fault.
    """

    _fields_ = (("sample_s", ctypes.c_double), ("busy", ctypes.c_long), ("armed", ctypes.c_bool))


class MemberEvent(NamedTuple):
    """An event that a member sent to the harness at the monotonic time ``at``.

    ``kind`` determines ``value``:

    - ``"begins"``: None. The member has created its ``Team``.
    - ``"backward"``: None. The member is inside a backward pass.
    - ``"turn"``: the ``StepRecord`` of a completed step.
    - ``"inner"``: the ``InnerStep`` of a completed DiLoCo inner step.
    - ``"said"``: the text of a message logged by frogzmq.
    - ``"parameters"``: the hash of the final parameters.
    - ``"loss"``: the final held-out loss.
    """

    host: int
    at: float
    kind: str
    value: Any


def _run_member(
    netns_name: str,
    config: TrainingConfig,
    host: int,
    runtime_dir: Path,
    pipe: Connection,
    controls: MemberControls,
) -> None:
    """Enter the machine's network namespace and train. This is the entry point of a member process."""
    from frogzmq.workbench.faults.worker import train, train_diloco

    enter_machine(netns_name)
    set_for_children("FROGZMQ_RUNTIME_DIR", os.fspath(runtime_dir))
    set_for_children("FROGZMQ_CONFIG", os.fspath(runtime_dir / "peer.toml"))
    lock = threading.Lock()

    def report(kind: str, value: Any) -> None:
        with lock:
            pipe.send(MemberEvent(host, time.monotonic(), kind, value))

    if config.inner_steps:
        train_diloco(config, report, controls)
    else:
        train(config, host, runtime_dir, report, controls)


class TeamHarness:
    """Starts, controls and observes one team member on each machine of a lab.

    Members are forked from a server process that has already imported torch. Importing it in each new member
    would take CPU time from the members that are training.
    """

    def __init__(self, lab: Lab, directory: Path, config: TrainingConfig, *, verbose: bool) -> None:
        self.lab = lab
        self.config = config
        self._verbose = verbose
        self.names = [host.name for host in lab.layout.hosts]
        self.hosts = range(len(self.names))
        self.step_records: list[StepRecord] = []
        self.events: list[MemberEvent] = []
        self.running: dict[int, BaseProcess] = {}
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([f"{__package__}.worker", "torch._dynamo", "sklearn.datasets"])
        self.controls: list[Any] = [self._context.RawValue(MemberControls) for _ in self.hosts]
        self._pipes: list[Connection] = []
        self._runtime_dirs = [directory / name for name in self.names]
        self._started_at = self._last_step_at = time.monotonic()
        pair_machines(self._runtime_dirs, [self.lab.address(host) for host in self.hosts])

    def start(self, *hosts: int) -> None:
        for host in hosts:
            receiver, sender = self._context.Pipe(duplex=False)
            namespace = self.lab.manifest.namespaces[host]
            arguments = namespace, self.config, host, self._runtime_dirs[host], sender, self.controls[host]
            self.running[host] = self._context.Process(target=_run_member, args=arguments)
            self.running[host].start()
            sender.close()
            self._pipes.append(receiver)

    # --------------------------------------------------------------------------------- faults
    def kill(self, *hosts: int) -> None:
        """Kill all processes on the given machines."""
        # Stop all processes first, so that no member starts a new peer in the meantime.
        for action in (self.lab.pause, self.lab.kill):
            for host in hosts:
                action(host)
        for host in set(hosts) & self.running.keys():
            process = self.running.pop(host)
            process.kill()
            process.join(STALL_TIMEOUT_S)

    def peer_pid(self, host: int) -> int:
        """Return the pid of a machine's peer."""
        return int((self._runtime_dirs[host] / "peer.lock").read_text())

    def isolate(self, host: int | None) -> None:
        """Disconnect one machine from all others, or restore all links if ``host`` is None."""
        layout = self.lab.layout
        if host is not None:
            for other in set(self.hosts) - {host}:
                layout = layout.with_changes(f"{self.names[host]}:{self.names[other]}", {"loss": "100%"})
        self.lab.manifest.apply_layout(layout)

    def arenas(self) -> list[Path]:
        return [
            path for runtime_dir in self._runtime_dirs if (path := arena_directories(runtime_dir)[0]).exists()
        ]

    def close(self) -> None:
        self.kill(*self.hosts)
        for arena in self.arenas():
            remove_stale_arena(arena, 1.0)

    # -------------------------------------------------------------------------------- waiting
    def wait_until(
        self, description: str, condition: Callable[[], object], timeout_s: float = STALL_TIMEOUT_S
    ) -> None:
        """Process the members' events until ``condition`` holds. ``description`` names it in error messages.

        Raises:
            LabError: If a member fails, the team stops taking steps, or the timeout expires.
        """
        deadline = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() > min(deadline, self._last_step_at + STALL_TIMEOUT_S):
                log_lines = [
                    f"{self.names[event.host]}: {event.value}"
                    for event in self.events
                    if event.kind == "said"
                ]
                heading = f"Timed out waiting for {description}. The members' last log messages:"
                raise LabError("\n".join([heading, *log_lines[-12:]]))
            ready = wait(self._pipes, 0.05)
            for pipe in [pipe for pipe in self._pipes if pipe in ready]:
                self._read_event(pipe)
            for host, process in self.running.items():
                if process.exitcode:
                    raise LabError(f"The member on {self.names[host]} exited with code {process.exitcode}.")

    def _read_event(self, pipe: Connection) -> None:
        try:
            event = pipe.recv()
        except (EOFError, OSError):
            self._pipes.remove(pipe)
            pipe.close()
            return
        if event.kind == "turn":
            self.step_records.append(event.value)
            text = f"step {event.value.step}, {event.value.members} members"
        else:
            self.events.append(event)
            text = event.value or event.kind
        if event.kind in ("turn", "inner"):
            self._last_step_at = event.at
        if self._verbose:
            print(f"{event.at - self._started_at:7.2f} {self.names[event.host]} | {text}", flush=True)

    def pause(self, seconds: float) -> None:
        """Wait for ``seconds`` while continuing to process events."""
        deadline = time.monotonic() + seconds
        self.wait_until("steps", lambda: time.monotonic() >= deadline, seconds + STALL_TIMEOUT_S)

    def wait_for_event(self, host: int, kind: str, substring: str = "") -> MemberEvent:
        """Wait for and return a member's next event of the given kind whose value contains ``substring``."""
        first_event = len(self.events)

        def matches() -> list[MemberEvent]:
            return [
                event
                for event in self.events[first_event:]
                if (event.host, event.kind) == (host, kind) and substring in str(event.value)
            ]

        self.wait_until(f"{self.names[host]} to report {substring or kind!r}", matches)
        return matches()[0]

    def steps_of(self, host: int, first_step: int = 0) -> list[StepRecord]:
        return [record for record in self.step_records if record.host == host and record.step >= first_step]

    def wait_for_steps(self, count: int, host: int, members: int = 0) -> list[StepRecord]:
        """Wait until ``host`` has taken ``count`` more steps with ``members`` participants, and return them.

        The result can have more than ``count`` steps. If ``members`` is 0, all running members must take
        part.
        """
        first_record = len(self.step_records)
        wanted = (host, members or len(self.running))

        def matches() -> list[StepRecord]:
            return [
                record
                for record in self.step_records[first_record:]
                if (record.host, record.members) == wanted
            ]

        self.wait_until(
            f"steps with {wanted[1]} members", lambda: len(matches()) >= count, STALL_TIMEOUT_S * (1 + count)
        )
        return matches()

    def finish(self) -> float:
        """Wait for training to finish and return the held-out loss, on which all members must agree."""
        self.wait_until("training to finish", lambda: not self._pipes, float("inf"))
        losses = [event.value for event in self.events if event.kind == "loss"]
        if len(losses) != len(self.running) or len(set(losses)) != 1:
            raise LabError(
                f"Expected the same final loss from {len(self.running)} members, but got {losses}."
            )
        return float(losses[0])
