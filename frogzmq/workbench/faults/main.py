"""The fault-injection tests of ``frogzmq lab team``.

Each test trains a ``Team`` in a *lab*, an emulated network whose machines and links are described by a
*layout*, and prints its measurements. A test fails if an averaged gradient is wrong, if a sample is skipped
or repeated, or if the members' parameters differ.
"""

from __future__ import annotations

import os
import random
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Annotated, Any, Literal

import psutil
import typer

from frogzmq.base.platform import signals
from frogzmq.errors import ConfigError
from frogzmq.workbench.campaign.systems import WorkloadName
from frogzmq.workbench.faults.harness import MemberEvent, TeamHarness
from frogzmq.workbench.faults.records import StepRecord, TrainingConfig, history, verify
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import Layout, load_layout
from frogzmq.workbench.lab.main import LayoutArgument
from frogzmq.workbench.processes import interrupt_on_signals

FAULTS = ("kill", "peer", "cut", "sleep")
Drill = Literal["kill", "peer", "cut", "sleep", "split", "join", "speeds", "power", "churn", "diloco"]
# The minimum duration of a DiLoCo inner step, by workload. Steps are padded with sleep to this length, so
# that four emulated machines together use less than two CPU cores.
INNER_STEP_S = {"text": 0.3, "digits": 0.05}
PHASE_STEPS = 60  # Inner steps per machine in each phase of the DiLoCo test.
OUTAGE_S = 30.0  # How long a machine stays partitioned or suspended.
# The sleep per sample that emulates computation, unless a test sets its own speeds.
SLEEP_PER_SAMPLE_S = 0.002
COMPUTE_FACTOR = 16  # In the speeds test, computation takes this many times as long as the rest of a step.


def team(
    drill: Annotated[Drill, typer.Argument(metavar="DRILL", help="The fault-injection test to run.")],
    layout: LayoutArgument = "gigabit",
    training: Annotated[WorkloadName, typer.Option(help="The workload.")] = "text",
    times: Annotated[
        int, typer.Option(min=1, help="Number of faults to inject in the kill, peer, cut and sleep tests.")
    ] = 20,
    minutes: Annotated[float, typer.Option(min=0.5, help="Duration of the churn test in minutes.")] = 60.0,
    every: Annotated[
        tuple[float, float],
        typer.Option(metavar="MIN MAX", help="Range of seconds between two events in the churn test."),
    ] = (10.0, 20.0),
    verbose: Annotated[
        bool, typer.Option("--verbose", help="Print every step and log message of the members.")
    ] = False,
) -> None:
    """Run a fault-injection test: train a Team while machines fail, join or differ in speed.

    Four tests interrupt a backward pass. 'kill' kills a machine, 'peer' kills only its peer, 'cut'
    disconnects it for 30 s, and 'sleep' suspends it for 30 s.

    'split' partitions the network, 'join' adds a machine that has no state, and 'speeds' trains at unequal
    speeds. 'power' kills all machines and resumes from a checkpoint, 'churn' kills and starts machines at
    random, and 'diloco' slows down, kills and restarts a machine during DiLoCo training.

    Example: frogzmq lab team kill
    """
    tests = FaultTests(load_layout(layout), training, verbose)
    if len(tests.layout.hosts) < 3:
        raise ConfigError(
            f"Fault-injection tests need at least three machines, but {layout} has {len(tests.layout.hosts)}."
        )
    interrupt_on_signals()
    if drill in FAULTS:
        tests.faults(drill, times)
    elif drill == "churn":
        tests.churn(60 * minutes, every)
    else:
        getattr(tests, drill)()


def _step_times(records: Sequence[StepRecord]) -> list[float]:
    """Return the seconds between consecutive steps."""
    return [later.finished_at - record.finished_at for record, later in pairwise(records)]


def _report_inner_steps(harness: TeamHarness, phase: str) -> None:
    """Wait for one phase of inner steps, and print the throughput of all machines except the last."""
    first_event = len(harness.events)

    def steps() -> list[list[MemberEvent]]:
        inner = [event for event in harness.events[first_event:] if event.kind == "inner"]
        return [[event for event in inner if event.host == host] for host in harness.hosts[:-1]]

    harness.wait_until("inner steps", lambda: min(map(len, steps())) > PHASE_STEPS)
    gaps = [later.at - event.at for host_steps in steps() for event, later in pairwise(host_steps)]
    waited_s = max(host_steps[-1].value.waited_s - host_steps[0].value.waited_s for host_steps in steps())
    print(
        f"{phase}: The other machines run {len(gaps) / sum(gaps):.2f} steps/s each. Their longest step takes "
        f"{max(gaps):.2f} s, and they wait up to {waited_s:.2f} s in total."
    )


@dataclass(frozen=True)
class FaultTests:
    """The fault-injection tests.

    ``faults`` runs the tests listed in ``FAULTS``. Every other public method runs the test of the same name,
    and must keep that name because the command looks it up with ``getattr``.
    """

    layout: Layout
    workload: WorkloadName
    verbose: bool

    @contextmanager
    def _harness(self, **config: Any) -> Iterator[TeamHarness]:
        """Provide a team in a new lab. On exit, verify its step records unless it used DiLoCo."""
        training = TrainingConfig(self.workload, **config)
        with (
            tempfile.TemporaryDirectory(prefix="frogzmq-") as directory,
            Lab(self.layout, f"team-{os.getpid()}") as lab,
            closing(TeamHarness(lab, Path(directory), training, verbose=self.verbose)) as harness,
        ):
            for controls in harness.controls:
                controls.sample_s = SLEEP_PER_SAMPLE_S
            yield harness
            if not harness.config.inner_steps:
                print(verify(harness.step_records))

    def faults(self, fault: str, times: int) -> None:
        """Inject a fault into each machine in turn during a backward pass, and let the machine rejoin."""
        normal_times = list[float]()
        interrupted_times = list[float]()
        # An isolated machine must wait. If it trained alone, it could get ahead and make the others roll
        # back.
        with self._harness(alone="wait", least=2) as harness:
            harness.start(*harness.hosts)
            for index in range(times):
                victim = index % len(harness.hosts)
                normal_times += _step_times(harness.wait_for_steps(2, victim))
                interrupted_times.append(self._inject_fault(harness, fault, victim))
            harness.wait_for_steps(1, 0)
            step_s = median(normal_times)
            print(
                f"Injected {fault!r} {times} times. A normal step takes {step_s:.2f} s. An interrupted step "
                f"takes a median of {median(interrupted_times) - step_s:.2f} s longer, and at most "
                f"{max(interrupted_times) - step_s:.2f} s longer. No survivor restarted or lost a step."
            )

    def _inject_fault(self, harness: TeamHarness, fault: str, victim: int) -> float:
        """Inject one fault, and return the duration of the interrupted step on the slowest survivor."""
        harness.controls[victim].armed = True
        injected_at = harness.wait_for_event(victim, "backward").at
        step = max(record.step for record in harness.steps_of(victim))
        if fault == "kill":
            harness.kill(victim)
        elif fault == "peer":
            signals.send(harness.peer_pid(victim), signals.KILL)
        else:
            if fault == "sleep":  # "cut" only disconnects the machine
                harness.lab.pause(victim)
            harness.isolate(victim)
            harness.pause(injected_at + OUTAGE_S - time.monotonic())
            harness.isolate(None)
            harness.lab.resume(victim)
        harness.wait_until("the interrupted step", lambda: harness.step_records[-1].step > step)
        if fault == "kill":
            harness.start(victim)
        rejoin_step = harness.wait_for_steps(1, victim)[0].step
        harness.wait_until(
            "all members to report a step",
            lambda: all(harness.steps_of(host, rejoin_step) for host in harness.hosts),
        )
        kept_lineages = {record.lineage for record in history(harness.step_records)}
        durations = []
        for host in set(harness.hosts) - {victim}:
            records = harness.steps_of(host, step)
            if any(
                record.step != n or record.lineage not in kept_lineages
                for n, record in enumerate(records, step)
            ):
                raise LabError(f"{harness.names[host]} lost a step after step {step}.")
            durations.append(_step_times(records)[0])
        return max(durations)

    def split(self) -> None:
        """Partition the first machine from the others until both sides have taken steps, then reconnect."""
        with self._harness() as harness:
            harness.start(*harness.hosts)
            harness.wait_for_steps(2, 0)
            first_event = len(harness.events)
            harness.isolate(0)
            harness.wait_for_steps(3, 0, members=1)
            harness.wait_for_steps(3, 1, members=len(harness.hosts) - 1)
            harness.isolate(None)
            harness.wait_for_steps(20, 0)
            for event in harness.events[first_event:]:
                if event.kind == "said" and "diverged" in event.value:
                    print(f"{harness.names[event.host]} | {event.value}")

    def join(self) -> None:
        """Add the first machine as a member without any state, twice.

        The first time, the other members are stalled in one long step. The second time, they keep training.
        """
        with self._harness(least=len(self.layout.hosts) - 1) as harness:
            harness.start(*harness.hosts[1:])
            for controls in harness.controls[1:]:
                controls.busy = 4
            normal_step_s = median(_step_times(harness.wait_for_steps(4, 1)))
            harness.pause(normal_step_s / 4)  # Let the other members finish that step too.
            harness.start(0)
            started_at = harness.wait_for_event(0, "begins").at
            state_received = harness.wait_for_event(0, "said", "has the state")
            print(
                f"Joining while the others compute step 5. After {state_received.at - started_at:.1f} s, "
                f"the joining member logged: {state_received.value}"
            )
            harness.pause(1.0)
            for controls in harness.controls:
                controls.busy = 0
            joint_steps = harness.wait_for_steps(4, 0)
            print(f"The joining member first takes part in step {joint_steps[0].step}.")
            print(
                f"A step takes {normal_step_s:.1f} s without it "
                f"and {median(_step_times(joint_steps)):.1f} s with it."
            )
            harness.kill(0)
            last_step_before = harness.wait_for_steps(1, 1)[0]
            harness.start(0)
            harness.wait_for_steps(1, 1)
            gaps = _step_times(harness.steps_of(1, last_step_before.step))
            print(
                "Step times while it rejoins in the background, up to its first step: "
                f"{', '.join(f'{s:.1f}' for s in gaps)} s."
            )

    def speeds(self) -> None:
        """Train at equal speeds, then again at speed ratios of 4:2:1:1, which are reversed after 8 steps."""
        num_hosts = len(self.layout.hosts)
        batch = 96
        with self._harness(least=num_hosts, batch=batch, samples=15 * batch, epochs=1) as harness:
            harness.start(*harness.hosts)
            base_step_s = median(_step_times(harness.wait_for_steps(6, 0)))
            print(
                f"At equal speeds, a step takes {base_step_s:.2f} s. "
                f"The held-out loss is {harness.finish():.6f}."
            )
        with self._harness(least=num_hosts, batch=batch, samples=15 * batch, epochs=1) as harness:
            ratios = [4, 2, *[1] * (num_hosts - 2)]
            ideal_step_s = COMPUTE_FACTOR * base_step_s
            print(
                f"Slowing the machines so that a perfectly balanced step takes {ideal_step_s:.1f} s. "
                f"Equal batch sizes would reach {num_hosts / sum(ratios):.0%} of that throughput."
            )
            harness.start(*harness.hosts)
            for order, count in ((ratios, 8), (ratios[::-1], 7)):
                for controls, ratio in zip(harness.controls, order, strict=True):
                    controls.sample_s = ideal_step_s * sum(ratios) / ratio / batch
                records = harness.wait_for_steps(count, 0)
                print(
                    f"At speeds {' : '.join(map(str, order))}, the first machine takes "
                    f"{', '.join(str(record.local_batch_size) for record in records)} of {batch} samples. "
                    f"The last three steps reach {ideal_step_s / median(_step_times(records)[-3:]):.0%} "
                    "of the combined throughput."
                )
            print(f"The held-out loss is {harness.finish():.6f}.")

    def power(self) -> None:
        """Compare a run without faults to one in which all machines are killed and restarted one by one."""
        with self._harness(epochs=2) as harness:
            harness.start(*harness.hosts)
            print(f"Without faults, the held-out loss is {harness.finish():.6f}.")
        with self._harness(epochs=2, checkpoint=5) as harness:
            harness.start(*harness.hosts)
            harness.wait_until(
                "step 13", lambda: harness.step_records and harness.step_records[-1].step >= 13
            )
            harness.kill(*harness.hosts)
            harness.pause(0.5)
            num_before_kill = len(harness.step_records)
            order = random.sample(harness.hosts, len(harness.hosts))
            for host in order:
                harness.start(host)
                harness.pause(1.5)
            loss = harness.finish()
            print(
                f"Killed all machines after step {harness.step_records[num_before_kill - 1].step}, "
                "with a checkpoint every 5 steps, and restarted them in the order "
                f"{', '.join(harness.names[host] for host in order)}. "
                f"Training resumed after step {harness.step_records[num_before_kill].step - 1}. "
                f"The held-out loss is {loss:.6f}."
            )

    def diloco(self) -> None:
        """Train with DiLoCo while the last machine is slowed tenfold, killed, and restarted without state."""
        total = 5 * PHASE_STEPS * len(self.layout.hosts)
        with self._harness(batch=16, inner_steps=total) as harness:
            last = harness.hosts[-1]
            for controls in harness.controls:
                controls.sample_s = INNER_STEP_S[self.workload] / 16
            harness.start(*harness.hosts)
            _report_inner_steps(harness, "No faults")
            harness.controls[last].sample_s *= 10
            _report_inner_steps(harness, "One machine is ten times slower")
            harness.kill(last)
            _report_inner_steps(harness, "That machine is killed")
            harness.controls[last].sample_s /= 10
            harness.start(last)
            _report_inner_steps(harness, "That machine rejoins")
            loss = harness.finish()
            trained = [event.value.batch for event in harness.events if event.kind == "inner"]
            hashes = {event.value for event in harness.events if event.kind == "parameters"}
            if len(hashes) != 1 or len(set(trained)) != total:
                raise LabError(
                    f"Expected {total} trained batches and identical parameters, but got "
                    f"{len(set(trained))} batches and the parameter hashes {hashes}."
                )
            print(
                f"All {total} batches were trained, {len(trained) - total} of them twice. All "
                f"{len(harness.running)} machines have identical parameters. The held-out loss is {loss:.4f}."
            )

    def churn(self, seconds: float, interval_range_s: tuple[float, float]) -> None:
        """Kill and start machines at random. The first machine keeps running, to reveal any memory leak."""
        rng = random.Random(1)
        events = 0
        memory = list[list[int]]()  # of the member and its peer, after each event
        with self._harness() as harness:
            harness.start(0)
            harness.wait_for_steps(1, 0)
            harness.start(*harness.hosts[1:])
            deadline = time.monotonic() + seconds
            while time.monotonic() < deadline:
                harness.pause(rng.uniform(*interval_range_s))
                host = rng.choice(harness.hosts[1:])
                if host in harness.running:
                    harness.kill(host)
                else:
                    harness.start(host)
                events += 1
                pids = harness.running[0].pid, harness.peer_pid(0)
                memory.append([psutil.Process(pid).memory_info().rss for pid in pids])
            harness.start(*(set(harness.hosts) - harness.running.keys()))
            harness.wait_for_steps(2, 0)
            print(
                f"There were {events} kills and joins. "
                f"The longest step took {max(_step_times(history(harness.step_records))):.1f} s."
            )
            for name, sizes in zip(("member", "peer"), zip(*memory, strict=True), strict=True):
                quarters = [sizes[len(sizes) * n // 4 :][: len(sizes) // 4 + 1] for n in range(4)]
                listed = ", ".join(f"{median(quarter) / 1e6:.0f}" for quarter in quarters)
                print(
                    f"Median memory of the first machine's {name} in each quarter of the test: {listed} MB."
                )
            for host in harness.hosts:
                harness.running.pop(host).terminate()
            harness.wait_until(
                "the peers to exit",
                lambda: not harness.arenas() and not any(map(harness.lab.pids, harness.hosts)),
            )
            print("No processes or shared memory were left behind.")
