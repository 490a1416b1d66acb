"""Measure failure recovery in torchft and hivemind, as `frogzmq lab team kill` does for frogzmq.

Run it as root, in a separate virtual environment:

    pip install . torchft==0.2.0 hivemind==1.1.12 opentelemetry-exporter-otlp-proto-http==1.39.0  # 1.46 fails
    python tools/benchmarks/rivals.py torchft|hivemind

Four machines in the `gigabit` lab layout train with Adam and a local batch size of 32. One is killed during a
backward pass, and is restarted when the others have finished a step. The first machine runs the lighthouse or
the first DHT node, and is never killed. The settings of the two libraries are in `torchft_steps` and
`hivemind_steps`. All other settings have their default values.
"""

from __future__ import annotations

import argparse
import ctypes
import importlib
import logging
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from itertools import pairwise
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

from frogzmq.workbench.campaign.systems import WorkloadName
from frogzmq.workbench.faults.main import SLEEP_PER_SAMPLE_S
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import INTERFACE_NAME, Lab
from frogzmq.workbench.lab.layout import load_layout
from frogzmq.workbench.processes import interrupt_on_signals

if TYPE_CHECKING:
    from torch.nn import Module
    from torch.optim import Optimizer

NUM_MACHINES = 4
LOCAL_BATCH_SIZE = 32
STORE_PORT = 29500
LIGHTHOUSE_PORT = 29510
# torchft: its default heartbeat timeout. hivemind: the shortest matchmaking time that its guide recommends.
DEFAULT_TIMEOUT_S = {"torchft": 5.0, "hivemind": 3.0}
Backward = Callable[["Module"], None]
# Yields (step number, number of machines averaged). The count is 0 if this machine's samples were not used.
Steps = Iterator[tuple[int, int]]


@dataclass(frozen=True)
class RunConfig:
    """The settings shared by all workers. They signal each other through files in ``directory``."""

    rival: str
    training: WorkloadName
    timeout_s: float
    addresses: list[str]
    directory: Path


class WorkerEvent(NamedTuple):
    """An event that a worker reports to the main process. The fields after ``kind`` are set for steps."""

    host: int
    at: float
    kind: str  # "begins", "backward" or "step"
    step: int = 0
    members: int = 0  # machines averaged; 0 if this machine's samples were not used
    samples: int = 0  # processed since the previous step event
    parameters: str = ""  # hash of the model's parameters


def torchft_steps(plan: RunConfig, host: int, model: Module, adam: Optimizer, backward: Backward) -> Steps:
    """Train with torchft over Gloo, using the lighthouse timing from its README.

    With three machines, a step has 96 samples. torchft's DistributedDataParallel is not used, because in
    0.2.0 the kill crashes the survivors there, at ``assert fut._fut``.
    """
    import torchft
    from torch.distributed import TCPStore
    from torchft.coordination import LighthouseServer

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        adam.load_state_dict(state["adam"])

    if host == 0:
        _lighthouse = LighthouseServer(
            f"{plan.addresses[0]}:{LIGHTHOUSE_PORT}",
            min_replicas=2,
            join_timeout_ms=10_000,
            quorum_tick_ms=100,
            heartbeat_timeout_ms=round(1000 * plan.timeout_s),
        )
        (plan.directory / "first").touch()
    _store = TCPStore(plan.addresses[host], STORE_PORT, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timeout=timedelta(seconds=plan.timeout_s)),
        load,
        lambda: {"model": model.state_dict(), "adam": adam.state_dict()},
        min_replica_size=2,
        rank=0,
        world_size=1,
        store_addr=plan.addresses[host],
        store_port=STORE_PORT,
        replica_id=f"host{host}",
        hostname=plan.addresses[host],
        lighthouse_addr=f"http://{plan.addresses[0]}:{LIGHTHOUSE_PORT}",
        init_sync=False,  # all workers use the same seed
    )
    optimizer = torchft.Optimizer(manager, adam)
    while True:
        before = manager.current_step()
        optimizer.zero_grad()
        backward(model)
        for work in [manager.allreduce(parameter.grad) for parameter in model.parameters()]:
            work.wait()
        optimizer.step()
        counted = manager.current_step() > before and manager.is_participating()
        yield manager.current_step(), manager.num_participants() * counted


def hivemind_steps(plan: RunConfig, host: int, model: Module, adam: Optimizer, backward: Backward) -> Steps:
    """Train with hivemind's synchronous Optimizer, tuned for short steps.

    A group of four starts averaging without waiting for more peers, progress is polled often, and parameters
    are rarely averaged. A step accumulates at least 128 samples.
    """
    from hivemind.dht import DHT
    from hivemind.optim import Optimizer as HivemindOptimizer
    from hivemind.optim.grad_averager import GradientAverager
    from hivemind.p2p import P2P

    def note_group(record: logging.LogRecord) -> bool:
        nonlocal members
        if found := re.match(r"Averaged gradients with (\d+)|Proceeding with local", record.getMessage()):
            members = int(found[1] or 1)
        return True

    logging.getLogger("hivemind.optim.optimizer").addFilter(note_group)
    P2P._UNIX_SOCKET_PREFIX = f"/unix{plan.directory}/"  # killed workers leave their sockets behind
    first = plan.directory / "first"
    dht = DHT(
        [first.read_text()] if host else None,
        host_maddrs=[f"/ip4/{plan.addresses[host]}/tcp/0"],
        auto_nat=False,
        nat_port_map=False,
        use_relay=False,
        start=True,
    )
    if host == 0:
        first.write_text(str(dht.get_visible_maddrs()[0]))
    group = {"target_group_size": NUM_MACHINES, "request_timeout": plan.timeout_s / 2}
    optimizer = HivemindOptimizer(
        dht=dht,
        run_id="rivals",
        optimizer=adam,
        target_batch_size=NUM_MACHINES * LOCAL_BATCH_SIZE,
        batch_size_per_step=LOCAL_BATCH_SIZE,
        matchmaking_time=plan.timeout_s,
        averaging_timeout=10.0,
        load_state_timeout=30.0,
        verbose=True,
        average_state_every=100,
        averager_opts=group,
        grad_averager_factory=partial(GradientAverager, **group),
        tracker_opts={"min_refresh_period": 0.1, "default_refresh_period": 0.2, "max_refresh_period": 0.5},
    )
    (plan.directory / f"ready-{host}").touch()
    while len(list(plan.directory.glob("ready-*"))) < NUM_MACHINES:  # barrier, so that no worker starts ahead
        time.sleep(0.02)
    while True:
        before = optimizer.local_epoch
        members = 0
        optimizer.zero_grad()
        backward(model)
        optimizer.step()
        if optimizer.local_epoch != before:
            yield optimizer.local_epoch, members


def run_worker(plan: RunConfig, host: int, namespace_pid: int, pipe: Connection, armed: Any) -> None:
    """Run one worker in the namespaces of the process ``namespace_pid``, reporting events through ``pipe``.

    ``armed`` is a shared integer: the host that must pause in its next backward pass to be killed, or -1.
    """
    import torch

    from frogzmq.workbench.campaign import workloads

    os.setsid()
    for kind in ("net", "uts", "mnt"):
        with open(f"/proc/{namespace_pid}/ns/{kind}") as namespace:
            if ctypes.CDLL(None).setns(namespace.fileno(), 0):
                raise LabError(f"Cannot enter the {kind} namespace of machine {host + 1}.")
    multiprocessing.set_start_method("fork", force=True)  # as in a plain script; hivemind needs it
    importlib.import_module(plan.rival)
    workload = workloads.make_workload(plan.training, seed=0)
    samples = 0
    adam = torch.optim.Adam(workload.model.parameters(), lr=1e-4)
    torch.manual_seed(host)

    def in_backward(_: torch.Tensor) -> None:
        if armed.value == host:
            armed.value = -1
            pipe.send(WorkerEvent(host, time.monotonic(), "backward"))
            signal.pause()

    def backward(model: Module) -> None:
        nonlocal samples
        samples += LOCAL_BATCH_SIZE
        rows = torch.randint(len(workload.train_y), (LOCAL_BATCH_SIZE,))
        time.sleep(LOCAL_BATCH_SIZE * SLEEP_PER_SAMPLE_S)
        loss: Any = torch.nn.functional.cross_entropy(model(workload.train_x[rows]), workload.train_y[rows])
        loss.backward()

    next(workload.model.parameters()).register_hook(in_backward)  # type: ignore[no-untyped-call]
    while host and not (plan.directory / "first").exists():
        time.sleep(0.05)
    pipe.send(WorkerEvent(host, time.monotonic(), "begins"))
    steps = torchft_steps if plan.rival == "torchft" else hivemind_steps
    for step, members in steps(plan, host, workload.model, adam, backward):
        at = time.monotonic()
        parameters = workloads.example_module().parameter_hash(workload.model)
        pipe.send(WorkerEvent(host, at, "step", step, members, samples, parameters[:16]))
        samples = 0


class KillTest:
    """Starts, kills and observes the workers.

    Workers are forked from a process that has already imported torch, as in frogzmq's own fault-injection
    tests.
    """

    def __init__(self, lab: Lab, plan: RunConfig, seconds: float) -> None:
        self.lab = lab
        self.plan = plan
        self.deadline = time.monotonic() + seconds
        self.context = multiprocessing.get_context("forkserver")
        self.context.set_forkserver_preload(
            ["torch._dynamo", "scipy.optimize", "sklearn.datasets", "frogzmq.workbench.faults.main"]
        )
        self.armed = self.context.RawValue("i", -1)
        self.running: dict[int, tuple[BaseProcess, Connection]] = {}
        self.events: list[WorkerEvent] = []

    def start(self, host: int) -> None:
        placeholder = subprocess.Popen(self.lab.command(host, ["sleep", "600"]))
        self.wait_until("a machine", lambda: Path(f"/proc/{placeholder.pid}/comm").read_text() == "sleep\n")
        receiver, sender = self.context.Pipe(duplex=False)
        process = self.context.Process(
            target=run_worker, args=(self.plan, host, placeholder.pid, sender, self.armed)
        )
        process.start()
        sender.close()
        self.running[host] = process, receiver

    def kill(self, host: int) -> None:
        process, pipe = self.running.pop(host)
        pids = self.lab.pids(host)
        self.lab.kill(host)
        process.kill()
        pipe.close()
        for pid in pids:
            for shared in Path("/dev/shm").glob(f"torch_{pid}_*"):
                shared.unlink(missing_ok=True)

    def close(self) -> None:
        for host in sorted(self.running, reverse=True):
            self.kill(host)

    def wait_until(self, description: str, condition: Callable[[], object]) -> None:
        """Collect the workers' events until ``condition`` holds. Raises if a worker exits or time runs
        out."""
        while not condition():
            if time.monotonic() > self.deadline:
                raise LabError(f"Timed out waiting for {description}. Use --deadline to allow more time.")
            ready = wait([pipe for _, pipe in self.running.values()], 0.05)
            for host, (process, pipe) in self.running.items():
                if process.exitcode is not None:
                    raise LabError(f"Machine {host + 1} exited with code {process.exitcode}.")
                if pipe in ready:
                    with suppress(EOFError):
                        self.events.append(pipe.recv())
                        print(self.events[-1], file=sys.stderr)

    def wait_for_event(self, host: int, kind: str, after: float = 0.0, members: int = 0) -> WorkerEvent:
        """Wait for a machine's first ``kind`` event after the time ``after`` with at least ``members``."""

        def matching() -> list[WorkerEvent]:
            candidates = [
                event
                for event in self.events
                if (event.host, event.kind) == (host, kind) and event.at > after
            ]
            return [event for event in candidates if event.members >= members]

        self.wait_until(f"the '{kind}' event of machine {host + 1}", matching)
        return matching()[0]

    def matching_steps(self, step: WorkerEvent) -> list[WorkerEvent]:
        """Return each running machine's event for the same step.

        Steps are matched by time, because hivemind's machines may number them differently.
        """
        for host in self.running:
            self.wait_for_event(host, "step", step.at, members=1)
        nearest = sorted(
            (event for event in self.events if event.members), key=lambda event: abs(event.at - step.at)
        )
        return [next(event for event in nearest if event.host == host) for host in self.running]

    def kill_and_restart(self, victim: int) -> None:
        """Kill ``victim`` during a backward pass, restart it, and print how long both recoveries took."""
        full_steps = [self.wait_for_event(victim, "step", time.monotonic(), members=NUM_MACHINES)]
        for _ in range(3):
            full_steps.append(self.wait_for_event(victim, "step", full_steps[-1].at, members=NUM_MACHINES))
        normal_step_s = median((b.at - a.at) / (b.step - a.step) for a, b in pairwise(full_steps))
        self.armed.value = victim
        killed_at = self.wait_for_event(victim, "backward", full_steps[-1].at).at
        self.kill(victim)
        before = self.matching_steps(
            [event for event in self.events if event.host == victim and event.members][-1]
        )
        after = [self.wait_for_event(event.host, "step", event.at, members=1) for event in before]
        recovery_step_s = max(b.at - a.at for a, b in zip(before, after, strict=True))
        discarded = max(
            sum(
                event.host == a.host and killed_at < event.at < a.at and not event.members
                for event in self.events
            )
            for a in after
        )
        samples = median(
            sum(event.samples for event in self.events if event.step == full_step.step and event.members)
            for full_step in full_steps
        )
        print(
            f"Killed machine {victim + 1}. A step takes {normal_step_s:.2f} s ({samples:.0f} samples). "
            f"The next step was delayed by {recovery_step_s - normal_step_s:.2f} s and averaged over "
            f"{[event.members for event in after]} machines, after {discarded} discarded step(s). "
            f"The survivors' parameters were {_compare_parameters(before)} before and "
            f"{_compare_parameters(after)} after.",
            flush=True,
        )
        self.start(victim)
        restarted_at = self.wait_for_event(victim, "begins", killed_at).at
        rejoined = self.wait_for_event(victim, "step", restarted_at, members=2)
        everyone = self.matching_steps(rejoined)
        print(
            f"  It contributed again {rejoined.at - restarted_at:.2f} s after it started, as one of "
            f"{rejoined.members} machines. The parameters were {_compare_parameters(everyone)}. "
            f"Load average: {os.getloadavg()[0]:.1f}.",
            flush=True,
        )


def _compare_parameters(steps: list[WorkerEvent]) -> str:
    return "equal" if len({event.parameters for event in steps}) == 1 else "not bitwise equal"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rival", choices=list(DEFAULT_TIMEOUT_S), help="The library to measure.")
    parser.add_argument(
        "--training", choices=["text", "digits"], default="text", help="The workload (default: text)."
    )
    parser.add_argument("--times", type=int, default=2, help="Number of kills (default: 2).")
    parser.add_argument(
        "--patience",
        type=float,
        help="Seconds: torchft's heartbeat and Gloo timeout (default: 5),\n"
        "or hivemind's matchmaking time (default: 3).",
    )
    parser.add_argument(
        "--deadline",
        type=float,
        default=600.0,
        help="Time limit for the whole run in seconds (default: 600).",
    )
    args = parser.parse_args()
    if find_spec(args.rival) is None:
        parser.error(f"{args.rival} is not installed. See --help for the install command.")
    timeout_s = args.patience or DEFAULT_TIMEOUT_S[args.rival]
    print(f"{args.rival} {version(args.rival)}, torch {version('torch')}, timeout {timeout_s:g} s")
    os.environ.update(OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME=INTERFACE_NAME, no_proxy="*")
    interrupt_on_signals()
    with (
        tempfile.TemporaryDirectory(prefix="rivals-") as directory,
        Lab(load_layout("gigabit"), f"rivals-{os.getpid()}") as lab,
    ):
        plan = RunConfig(
            args.rival, args.training, timeout_s, [*map(lab.address, range(NUM_MACHINES))], Path(directory)
        )
        with closing(KillTest(lab, plan, args.deadline)) as test:
            for host in range(NUM_MACHINES):
                test.start(host)
            for number in range(args.times):
                test.kill_and_restart(1 + number % (NUM_MACHINES - 1))


if __name__ == "__main__":
    try:
        main()
    except LabError as error:
        sys.exit(f"rivals: {error}")
