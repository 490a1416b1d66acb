"""Takes several machines through an upgrade together: check, drain, wait for the jobs, and switch.

No machine switches before all are idle, because a job can depend on machines that do not run it, such as its
keeper or a relay.
"""

from __future__ import annotations

import platform
import signal
import sys
import textwrap
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from frogzmq.base.platform import signals
from frogzmq.base.platform.shell import quote
from frogzmq.base.text import list_some, printable_lines
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.ssh.destination import Destination
from frogzmq.fabric.wire.launch import WorkerStatus
from frogzmq.fleet.commands import EXIT_CHECK_FAILED, print_note
from frogzmq.fleet.install import UPGRADE_TIMEOUT_S, ssh
from frogzmq.fleet.install.agent import Agent, Command
from frogzmq.fleet.install.bundle import Options
from frogzmq.fleet.install.installation import Installation

POLL_INTERVAL_S = 1.0
# How long all drained workers must be idle before they switch.
SETTLE_S = 4.0  # A job that a worker claimed just before its drain starts within this time.


@dataclass
class Participant:
    """A machine in a rollout. After an ``error``, it takes no further steps."""

    name: str
    retry: str  # the command that continues after an error
    report: Callable[[str], None]  # receives lines of progress
    agent: Agent | ssh.Connection | None = None
    key: str = ""
    python: str = ""
    has_worker: bool = False
    must_switch: bool = False
    result: str = "Up to date."
    worker: WorkerStatus | None = None  # only `add` asks for it
    listener: str = ""  # see `Agent.describe_peer`
    test_result: str = ""
    error: FrogError | None = None

    @classmethod
    def local(cls, report: Callable[[str], None]) -> Participant:
        """Check this machine, on which the build is installed already."""
        machine = cls("this machine", "frogzmq upgrade", report)
        machine.agent = Agent(machine.notify)
        for_all([machine], cls.check)
        return machine

    def log_in(self, target: Destination, python: str) -> None:
        """Connect over SSH. Call this for one machine at a time, so that the questions of ssh do not mix."""
        self.notify(f"Connecting with `ssh {target}`." if len(target.arguments) > 1 else "Connecting.")
        connection = self.agent = ssh.Connection(target, python, self.notify)
        for_all([self], lambda _: connection.log_in())

    def start_agent(self, bundle: bytes, options: Options) -> None:
        assert isinstance(self.agent, ssh.Connection)
        self.agent.start_agent(bundle, options)

    def notify(self, text: str) -> None:
        self.report(f"{self.name}: {text}")

    def check(self, command: Command = Command.LOCAL_UPGRADE) -> None:
        found = self.call("check", command=command)
        self.key, self.python = found["key"], found["python"]
        self.has_worker, self.must_switch = found["has_worker"], found["must_switch"]

    def call(self, step: str, **arguments: object) -> Any:
        assert self.agent is not None
        return self.agent.call(step, **arguments)

    def close(self) -> None:
        if self.agent is not None:
            self.agent.close()


def for_all(machines: Iterable[Participant], step: Callable[[Participant], object]) -> None:
    """Run a step on all machines that have no error, in parallel."""

    def attempt(machine: Participant) -> None:
        try:
            step(machine)
        except FrogError as error:
            machine.error = error
            machine.close()

    active = [machine for machine in machines if machine.error is None]
    executor = ThreadPoolExecutor(len(active) + 1, "frogzmq-rollout")
    try:
        list(executor.map(attempt, active))
    finally:
        executor.shutdown(wait=False)  # after Ctrl-C, the steps end when their connections are closed


def roll_out(machines: list[Participant], timeout_s: float, *, now: bool) -> None:
    """Switch the checked machines that need it. With ``now``, their jobs are treated as in a pause."""

    def switch(machine: Participant) -> None:
        machine.notify("Starting the new build.")
        machine.result = machine.call("switch")

    outdated = [machine for machine in machines if machine.must_switch and not machine.error]
    for_all(outdated, lambda machine: machine.call("drain"))
    if not now and (reason := _wait_until_idle(outdated, timeout_s)):
        for machine in outdated:
            machine.error = machine.error or ConfigError(reason)
    for_all(outdated, switch)


def _wait_until_idle(machines: list[Participant], timeout_s: float) -> str:
    """Wait until no machine has a job. Return why the rollout must be canceled, or an empty string."""
    started_at = busy_at = time.monotonic()
    settle_s = SETTLE_S if any(machine.has_worker for machine in machines) else 0.0
    obstacles: dict[str, str] = {}

    def poll(machine: Participant) -> None:
        previous = obstacles.pop(machine.name, "")
        if text := list_some(machine.call("obstacles")):
            obstacles[machine.name] = text
            if text != previous:
                machine.notify(
                    f"Waiting for {text}. Ctrl-C cancels the upgrade, and --now would interrupt jobs."
                )

    while True:
        for_all(machines, poll)
        if lost := [machine.name for machine in machines if machine.error and machine.has_worker]:
            return f"Not changed, because {list_some(lost)} may still be running jobs."
        if obstacles:
            busy_at = time.monotonic()
            if busy_at - started_at >= timeout_s:
                busy = list_some([f"{text} on {name}" for name, text in obstacles.items()])
                return f"Not changed, after waiting {timeout_s:g} s for {busy}. --now interrupts the jobs."
        elif time.monotonic() - busy_at >= settle_s:
            return ""
        time.sleep(POLL_INTERVAL_S)


def summarize(machines: list[Participant]) -> str:
    """Return a table of the machines' results."""
    rows = []
    width = max(len(machine.name) for machine in machines)
    for machine in machines:
        label, text = f"{machine.name:{width}}  ok      ", machine.result
        if machine.error is not None:
            label = f"{machine.name:{width}}  FAILED  "
            text = f"{str(machine.error).strip()}\nTo finish: {machine.retry}"
        rows.append(label + textwrap.indent(text, " " * len(label)).lstrip())
    return printable_lines("\n".join(rows))


def exit_cleanly_on_signals() -> None:
    """Treat a hangup or SIGTERM like Ctrl-C, which lets a switch finish and ends the drain."""
    for signum in (signal.SIGTERM, *signals.HANGUP):
        if signal.getsignal(signum) != signal.SIG_IGN:
            signal.signal(signum, signal.default_int_handler)


def continue_bundle(installation: Installation, options: Options, notify: Callable[[str], None]) -> int:
    """Run the rest of a bundle's program once its build is staged, and return the exit code."""
    exit_cleanly_on_signals()
    with closing(Agent(notify, installation, may_move=options.is_explicit)) as agent:
        if options.is_remote:
            with ThreadPoolExecutor(1) as executor:  # a signal interrupts only the main thread
                ssh.serve(lambda request: executor.submit(agent.call, **request).result())
            return 0
        machine = Participant(platform.node(), f"python3 {quote(sys.argv[0])}", print_note, agent)
        for_all([machine], Participant.check)
        roll_out([machine], UPGRADE_TIMEOUT_S, now=False)
        notify(summarize([machine]))
        return EXIT_CHECK_FAILED if machine.error else 0
