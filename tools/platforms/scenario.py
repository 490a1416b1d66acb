"""The checks that two different machines must pass together. This runs inside the sandbox."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from environments import Environment
from machine import Command, Machine, Record, wait_until
from processes import EXIT_STOPPED, JobError
from remote_project import RemoteProject

FIRST_PORT = 29701
TEAM_STEPS = 10  # between two events


def differences(first: dict[str, str], second: dict[str, str]) -> list[str]:
    """Return the names of the results that differ, or that only one machine has."""
    return [name for name in first | second if first.get(name) != second.get(name)]


def describe_platform(environment: Environment, record: Record) -> str:
    """Describe what a rank reported about itself. Raises ``JobError`` if it is not the intended platform."""
    for key, prefix in environment.expected.items():
        if not record[key].startswith(prefix):
            raise JobError(f"The {key} of {environment.name} is {record[key]}, but it should be {prefix}*.")
    return "{system} {architecture}, Python {python}, torch {torch}".format_map(record)


class Scenario:
    """Pairs two machines, and runs collectives, DDP, a Team and jobs. ``findings`` lists what passed."""

    def __init__(self, environments: Sequence[Environment], logs: Path) -> None:
        self._changed = threading.Condition()
        self._started_at = time.monotonic()
        self.machines = [
            Machine(environment, port, logs, self._changed)
            for port, environment in enumerate(environments, FIRST_PORT)
        ]
        self.findings: list[str] = []

    def run(self) -> None:
        try:
            self._pair()
            self._collectives_and_ddp()
            self._team()
            if self.machines[1].environment.tests_remote_launch:
                self._restart_a_worker(*self.machines)
                self._launch_twice(*reversed(self.machines))
        finally:
            for machine in self.machines:
                machine.save_peer_logs()

    def _progress(self, text: str) -> None:
        print(f"  {time.monotonic() - self._started_at:4.0f} s  {text}", flush=True)

    def _found(self, text: str) -> None:
        self._progress(text)
        self.findings.append(text)

    def _wait(self, event: str, condition: Callable[[], Any]) -> Any:
        return wait_until(event, condition, self.machines, self._changed)

    def _finish(self, *commands: Command) -> None:
        for command in commands:
            self._wait(
                f"{command.name} to finish",
                lambda command=command: command.exit_code == command.expected_code,
            )

    def _record(self, command: Command, kind: str, **values: object) -> Record:
        """Wait for a command's first record of this kind that has these values."""
        wanted = {"kind": kind, **values}.items()
        return self._wait(
            f"the record {dict(wanted)} of {command.name}",
            lambda: next((record for record in command.records if wanted <= record.items()), None),
        )

    def _compare(self, commands: Sequence[Command], kind: str) -> int:
        """Check that both machines got the same bytes, and return the number of results."""
        first, second = (self._record(command, kind)["digests"] for command in commands)
        if names := differences(first, second):
            raise JobError(f"{len(names)} of {len(first)} results differ: {', '.join(names)}.")
        return len(first)

    def _pair(self) -> None:
        first, second = self.machines
        invite = first.start("invite")
        self._finish(invite)
        self._finish(second.start("join", invite.lines[-1]))
        self._progress("The machines are paired.")

    def _collectives_and_ddp(self) -> None:
        ranks = [
            machine.start("run", "--nnodes", "2", "--job", "ddp", "workload.py", "ddp")
            for machine in self.machines
        ]
        for machine, rank in zip(self.machines, ranks, strict=True):
            platform = describe_platform(machine.environment, self._record(rank, "platform"))
            self._found(f"{machine.name}: {platform}")
        self._found(f"Collectives: {self._compare(ranks, 'collectives')} results are bitwise identical.")
        steps = self._compare(ranks, "ddp") // 2
        self._found(f"DDP: gradients and parameters are bitwise identical in all {steps} steps.")
        self._finish(*ranks)

    def _train(self, member: Command, members: int, since: int) -> Record:
        """Wait for some steps with this many members after step ``since``, and return the last one."""

        def last_step() -> Record | None:
            steps = [row for row in member.records if row.get("members") == members and row["step"] > since]
            return steps[-1] if len(steps) >= TEAM_STEPS else None

        return self._wait(f"{TEAM_STEPS} steps with {members} members from {member.name}", last_step)

    def _team(self) -> None:
        """Kill and restart each machine in turn, so that each survives once and fetches the state once."""
        command = ["run", "--nnodes", "1:2", "--job", "team", "workload.py", "team"]
        members = [machine.start(*command) for machine in self.machines]
        first = last = self._train(members[0], members=2, since=-1)
        for index, machine in enumerate(self.machines):
            self._progress(f"Step {last['step']}: killed the {machine.kill()} processes of {machine.name}.")
            last = self._train(members[1 - index], members=1, since=last["step"])
            self._progress(f"Step {last['step']}: the other member continues. Restarting {machine.name}.")
            members[index] = machine.start(*command)
            last = self._train(members[index], members=2, since=last["step"])
            if last["run"] != first["run"]:
                raise JobError(f"After the restart of {machine.name}, the Team began a new training run.")
        for member in members:
            member.expected_code = EXIT_STOPPED
        self._finish(self.machines[1].start("stop", "team"), *members)
        self._compare(members, "team")
        self._found("Team: each machine was killed and rejoined. The final parameters are bitwise identical.")

    def _start_worker(self, machine: Machine, launcher: Machine) -> None:
        worker = machine.start("worker", "--allow", launcher.name)
        self._wait(f"{worker.name} to start", lambda: any("runs jobs from" in line for line in worker.lines))

    def _restart_a_worker(self, launcher: Machine, machine: Machine) -> None:
        """Run a job with a shared model and data, kill its worker in the middle of it, and run another."""
        project = RemoteProject(launcher.directory)
        self._start_worker(machine, launcher)
        launch = launcher.start(*project.command(machine.name, "--await-restart"), cwd=project.root)
        self._record(launch, "waiting")
        self._progress(f"The job is running. Killed the {machine.kill()} processes of {machine.name}.")
        self._start_worker(machine, launcher)
        self._finish(launch)
        project.check_results(runs=2)
        self._finish(launcher.start(*project.command(machine.name), cwd=project.root))  # from the caches
        project.check_results(runs=3)
        self._finish(machine.start("worker", "clean"))
        if left := [path for path in machine.directory.glob("runtime/worker/*/*") if path.is_dir()]:
            raise JobError(f"`frogzmq worker clean` has left {', '.join(map(str, left))}.")
        self._found(f"Worker on {machine.name}: a job with a shared model finished after a restart.")

    def _launch_twice(self, launcher: Machine, machine: Machine) -> None:
        """Launch two jobs. The results of the second replace read-only ones."""
        project = RemoteProject(launcher.directory)
        self._start_worker(machine, launcher)
        for runs in (1, 2):
            self._finish(launcher.start(*project.command(machine.name), cwd=project.root))
            project.check_results(runs)
        self._found(f"Launcher on {launcher.name}: the results of two jobs with a shared model arrived.")
