"""Runs the training program on emulated machines, and makes one of them fail."""

import json
import os
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import mean
from subprocess import TimeoutExpired

from comparison_records import STEP_PREFIX, Plan, Run, Step

from frogzmq.fabric.memory.arena import arena_directories, remove_stale_arena
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import Layout, load_layout
from frogzmq.workbench.lab.pairing import pair_machines
from frogzmq.workbench.lab.run import common_environment, run
from frogzmq.workbench.processes import Processes

WARM_UP_STEPS = 4  # TCP, the peers and a team measure their speeds, and DDP rebuilds its buckets.
FAULT_AFTER_STEP = 12  # two steps after a checkpoint, which is the average
TIMEOUT_S = 600
# By default, torchrun waits 15 s for a missing agent's heartbeat, and then 30 s for further agents.
RENDEZVOUS = "keep_alive_interval=1,keep_alive_max_attempt=3,last_call_timeout=2"


class Output:
    """Collects the machines' output."""

    def __init__(self) -> None:
        self.steps: list[Step] = []
        self.fault_is_due = threading.Event()
        self._other_lines: list[str] = []

    def add(self, line: str) -> None:
        if not line.startswith(STEP_PREFIX):
            self._other_lines.append(line)
            return
        step = Step(*json.loads(line.removeprefix(STEP_PREFIX)))
        self.steps.append(step)
        if sum(other.number == FAULT_AFTER_STEP for other in self.steps) == step.machines:
            self.fault_is_due.set()

    def error(self, problem: str) -> LabError:
        return LabError("\n".join([f"{problem} The machines' last output:", *self._other_lines[-60:]]))

    def timed_steps(self, system: str, machines: int) -> tuple[list[float], float | None]:
        """Return the first machine's step times after the warm-up, and the loss, on which all must agree."""
        last_steps = {step.machine: step for step in self.steps if step.system == system}
        losses = {step.loss for step in last_steps.values()} - {None}
        if len(losses) != 1:
            raise self.error(f"The machines of {system} ended with the losses {losses}.")
        steps = [step for step in self.steps if (step.system, step.machine) == (system, 0)]
        steps = [step for step in steps if step.number >= WARM_UP_STEPS]
        if steps[0].machines != machines:
            raise self.error(f"{system} had only {steps[0].machines} machines after its warm-up.")
        return [round(b.ended_at - a.ended_at, 4) for a, b in pairwise(steps)], losses.pop()


def first_machines(layout_name: str, count: int) -> Layout:
    layout = load_layout(layout_name)
    return layout.model_copy(update={"hosts": layout.hosts[:count]})


@contextmanager
def paired_lab(layout: Layout, plan: Plan) -> Iterator[tuple[Lab, list[str]]]:
    """Provide a new lab, and the training program with its arguments."""
    script = Path(__file__).with_name("comparison_training.py")
    with tempfile.TemporaryDirectory() as directory:
        runtime_dirs = [Path(directory, host.name) for host in layout.hosts]
        with Lab(layout, f"comparison-{os.getpid()}", congestion="bbr") as lab:
            pair_machines(runtime_dirs, [lab.address(index) for index in range(len(layout.hosts))])
            yield lab, [os.fspath(script), directory, plan.model_dump_json()]
        for runtime_dir in runtime_dirs:  # A killed peer leaves its shared memory behind.
            if (arena := arena_directories(runtime_dir)[0]).exists():
                remove_stale_arena(arena, 1.0)


def measure_steps(case: str, layout: Layout, plan: Plan) -> Iterator[Run]:
    """Measure the mean step time of each system in the plan."""
    output = Output()
    with paired_lab(layout, plan) as (lab, program):
        if run(
            lab, [sys.executable, *program], timeout_s=TIMEOUT_S, on_line=lambda _, line: output.add(line)
        ):
            raise output.error(f"The case '{case}' failed.")
    for system in plan.systems:
        times, loss = output.timed_steps(system, len(layout.hosts))
        yield Run(case=case, system=system, seconds=mean(times), step_times_s=times, loss=loss)


def torchrun_arguments(lab: Lab, machine: int) -> list[str]:
    machines = len(lab.layout.hosts)
    return [
        "-m",
        "torch.distributed.run",
        f"--nnodes={machines - 1}:{machines}",
        "--max-restarts=3",
        "--rdzv-backend=c10d",
        "--rdzv-id=comparison",
        f"--rdzv-endpoint={lab.address(0)}:29400",
        f"--rdzv-conf={RENDEZVOUS},is_host={machine == 0}",
        f"--local-addr={lab.address(machine)}",
    ]


def inject(fault: str, lab: Lab) -> None:
    """Kill the last machine. If it goes ``silent``, the others do not see its connections close."""
    *others, victim = lab.layout.hosts
    if fault == "silent":
        layout = lab.layout
        for other in others:
            layout = layout.with_changes(f"{victim.name}:{other.name}", {"loss": "100%"})
        lab.manifest.apply_layout(layout)
    lab.pause(len(others))  # so that none of its processes reacts to the exit of another
    lab.kill(len(others))


def measure_recovery(fault: str, layout: Layout, plan: Plan) -> Run:
    """Measure how long the plan's only system takes to finish training if the last machine fails."""
    (system,) = plan.systems
    machines = len(layout.hosts)
    output = Output()
    # The lab closes first, and ends the processes.
    with Processes(TIMEOUT_S) as processes, paired_lab(layout, plan) as (lab, program):
        for machine in range(machines):
            env = common_environment(lab) | {
                "MACHINE": str(machine),
                "RANK": str(machine),
                "WORLD_SIZE": str(machines),
                # In the agents' store, restarted ranks could read the addresses of their predecessors.
                "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
            }
            launcher = torchrun_arguments(lab, machine) if system == "torchrun" else []
            processes.start(lab.command(machine, [sys.executable, *launcher, *program]), env, output.add)
        if not output.fault_is_due.wait(TIMEOUT_S):
            raise output.error(f"{system} did not reach step {FAULT_AFTER_STEP}.")
        inject(fault, lab)
        try:
            exit_codes = [process.wait(TIMEOUT_S) for process in processes.all]
        except TimeoutExpired:
            raise output.error(f"{system} did not finish after the fault.") from None
    if any(exit_codes[:-1]):
        raise output.error(f"A surviving machine of {system} failed.")
    times, loss = output.timed_steps(system, machines)
    return Run(case=fault, system=system, seconds=sum(times), step_times_s=times, loss=loss)
