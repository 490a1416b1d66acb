"""What `frogzmq lab team kill` measures, for torchft and hivemind. As root, in an environment of its own:

    pip install . torchft==0.2.0 hivemind==1.1.12 opentelemetry-exporter-otlp-proto-http==1.39.0  # 1.46 fails
    python tools/rivals.py torchft|hivemind

Four machines on `gigabit` train with Adam, 32 samples at a time each. One is killed in a backward pass, and
started again when the others have finished a step. The first has the lighthouse or the first DHT node, and is
never killed. The rivals' settings are in `torchft_steps` and `hivemind_steps`; all others are their defaults.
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

from frogzmq.workbench.campaign.systems import TrainingName
from frogzmq.workbench.drills.main import SAMPLE_S
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import DEVICE, Lab, end_on_signals
from frogzmq.workbench.lab.layout import load_layout

if TYPE_CHECKING:
    from torch.nn import Module
    from torch.optim import Optimizer

SIZE = 4
SHARE = 32
STORE_PORT = 29500
LIGHTHOUSE_PORT = 29510
PATIENCE_S = {"torchft": 5.0, "hivemind": 3.0}  # its default for heartbeats; the least that its guide advises
Backward = Callable[["Module"], None]
Steps = Iterator[tuple[int, int]]  # the step's number; machines in its mean, 0: own samples did not count


@dataclass(frozen=True)
class Plan:
    rival: str
    training: TrainingName
    patience: float
    addresses: list[str]
    folder: Path


class Told(NamedTuple):
    host: int
    at: float
    kind: str  # begins, backward or step
    step: int = 0
    members: int = 0
    samples: int = 0
    parameters: str = ""


def torchft_steps(plan: Plan, host: int, model: Module, adam: Optimizer, backward: Backward) -> Steps:
    """Over Gloo, with the lighthouse's timing as in its README. Three machines do 96 samples.

    Not by its DistributedDataParallel: in 0.2.0 the kill ends the survivors there, at ``assert fut._fut``.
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
            heartbeat_timeout_ms=round(1000 * plan.patience),
        )
        (plan.folder / "first").touch()
    _store = TCPStore(plan.addresses[host], STORE_PORT, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timeout=timedelta(seconds=plan.patience)),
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
        init_sync=False,  # all have the same seed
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


def hivemind_steps(plan: Plan, host: int, model: Module, adam: Optimizer, backward: Backward) -> Steps:
    """Its synchronous Optimizer, set for short steps: a group of four waits for nobody else, progress is
    asked for often, and parameters are seldom averaged. It gathers 128 samples or more."""
    from hivemind.dht import DHT
    from hivemind.optim import Optimizer as Together
    from hivemind.optim.grad_averager import GradientAverager
    from hivemind.p2p import P2P

    def note_group(record: logging.LogRecord) -> bool:
        nonlocal members
        if found := re.match(r"Averaged gradients with (\d+)|Proceeding with local", record.getMessage()):
            members = int(found[1] or 1)
        return True

    logging.getLogger("hivemind.optim.optimizer").addFilter(note_group)
    P2P._UNIX_SOCKET_PREFIX = f"/unix{plan.folder}/"  # the killed leave their sockets behind
    first = plan.folder / "first"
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
    group = {"target_group_size": SIZE, "request_timeout": plan.patience / 2}
    optimizer = Together(
        dht=dht,
        run_id="rivals",
        optimizer=adam,
        target_batch_size=SIZE * SHARE,
        batch_size_per_step=SHARE,
        matchmaking_time=plan.patience,
        averaging_timeout=10.0,
        load_state_timeout=30.0,
        verbose=True,
        average_state_every=100,
        averager_opts=group,
        grad_averager_factory=partial(GradientAverager, **group),
        tracker_opts={"min_refresh_period": 0.1, "default_refresh_period": 0.2, "max_refresh_period": 0.5},
    )
    (plan.folder / f"ready-{host}").touch()
    while len(list(plan.folder.glob("ready-*"))) < SIZE:  # at the first start, nobody is to run ahead
        time.sleep(0.02)
    while True:
        before = optimizer.local_epoch
        members = 0
        optimizer.zero_grad()
        backward(model)
        optimizer.step()
        if optimizer.local_epoch != before:
            yield optimizer.local_epoch, members


def member(plan: Plan, host: int, beside: int, pipe: Connection, armed: Any) -> None:
    """Train on the machine where the process ``beside`` is."""
    import torch

    from frogzmq.workbench.campaign import trainings

    os.setsid()
    for kind in ("net", "uts", "mnt"):
        with open(f"/proc/{beside}/ns/{kind}") as namespace:
            if ctypes.CDLL(None).setns(namespace.fileno(), 0):
                raise LabError(f"cannot enter the {kind} namespace of machine {host + 1}")
    multiprocessing.set_start_method("fork", force=True)  # as in a plain script; hivemind needs it
    importlib.import_module(plan.rival)
    made = trainings.make(plan.training, seed=0)
    samples = 0
    adam = torch.optim.Adam(made.model.parameters(), lr=1e-4)
    torch.manual_seed(host)

    def in_backward(_: torch.Tensor) -> None:
        if armed.value == host:
            armed.value = -1
            pipe.send(Told(host, time.monotonic(), "backward"))
            signal.pause()

    def backward(model: Module) -> None:
        nonlocal samples
        samples += SHARE
        rows = torch.randint(len(made.train_y), (SHARE,))
        time.sleep(SHARE * SAMPLE_S)
        loss: Any = torch.nn.functional.cross_entropy(model(made.train_x[rows]), made.train_y[rows])
        loss.backward()

    next(made.model.parameters()).register_hook(in_backward)  # type: ignore[no-untyped-call]
    while host and not (plan.folder / "first").exists():
        time.sleep(0.05)
    pipe.send(Told(host, time.monotonic(), "begins"))
    steps = torchft_steps if plan.rival == "torchft" else hivemind_steps
    for step, members in steps(plan, host, made.model, adam, backward):
        at = time.monotonic()
        parameters = trainings.example().parameter_hash(made.model)
        pipe.send(Told(host, at, "step", step, members, samples, parameters[:16]))
        samples = 0


class Drill:
    """Members are forked from a process that has torch loaded, as in frogzmq's own drills."""

    def __init__(self, lab: Lab, plan: Plan, seconds: float) -> None:
        self.lab = lab
        self.plan = plan
        self.deadline = time.monotonic() + seconds
        self.context = multiprocessing.get_context("forkserver")
        self.context.set_forkserver_preload(
            ["torch._dynamo", "scipy.optimize", "sklearn.datasets", "frogzmq.workbench.drills.main"]
        )
        self.armed = self.context.RawValue("i", -1)
        self.running: dict[int, tuple[BaseProcess, Connection]] = {}
        self.told: list[Told] = []

    def start(self, host: int) -> None:
        door = subprocess.Popen(self.lab.command(host, ["sleep", "600"]))
        self.until("a machine", lambda: Path(f"/proc/{door.pid}/comm").read_text() == "sleep\n")
        ours, theirs = self.context.Pipe(duplex=False)
        process = self.context.Process(target=member, args=(self.plan, host, door.pid, theirs, self.armed))
        process.start()
        theirs.close()
        self.running[host] = process, ours

    def kill(self, host: int) -> None:
        process, pipe = self.running.pop(host)
        pids = self.lab.pids(host)
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.kill()
        pipe.close()
        for pid in pids:
            for shared in Path("/dev/shm").glob(f"torch_{pid}_*"):
                shared.unlink(missing_ok=True)

    def close(self) -> None:
        for host in sorted(self.running, reverse=True):
            self.kill(host)

    def until(self, what: str, condition: Callable[[], object]) -> None:
        while not condition():
            if time.monotonic() > self.deadline:
                raise LabError(f"the deadline passed while waiting for {what}")
            ready = wait([pipe for _, pipe in self.running.values()], 0.05)
            for host, (process, pipe) in self.running.items():
                if process.exitcode is not None:
                    raise LabError(f"machine {host + 1} ended with code {process.exitcode}")
                if pipe in ready:
                    with suppress(EOFError):
                        self.told.append(pipe.recv())
                        print(self.told[-1], file=sys.stderr)

    def hear(self, host: int, kind: str, after: float = 0.0, members: int = 0) -> Told:
        """The first that a machine tells ``after`` a time, with at least so many members."""

        def found() -> list[Told]:
            own = [t for t in self.told if (t.host, t.kind) == (host, kind) and t.at > after]
            return [t for t in own if t.members >= members]

        self.until(f"'{kind}' of machine {host + 1}", found)
        return found()[0]

    def beside(self, step: Told) -> list[Told]:
        """That step on all that run, found by its time: hivemind's machines may number it differently."""
        for host in self.running:
            self.hear(host, "step", step.at, members=1)
        nearest = sorted((t for t in self.told if t.members), key=lambda t: abs(t.at - step.at))
        return [next(t for t in nearest if t.host == host) for host in self.running]

    def strike(self, victim: int) -> None:
        whole = [self.hear(victim, "step", time.monotonic(), members=SIZE)]
        for _ in range(3):
            whole.append(self.hear(victim, "step", whole[-1].at, members=SIZE))
        usual = median((b.at - a.at) / (b.step - a.step) for a, b in pairwise(whole))
        self.armed.value = victim
        killed = self.hear(victim, "backward", whole[-1].at).at
        self.kill(victim)
        before = self.beside([t for t in self.told if t.host == victim and t.members][-1])
        after = [self.hear(t.host, "step", t.at, members=1) for t in before]
        took = max(b.at - a.at for a, b in zip(before, after, strict=True))
        lost = max(
            sum(t.host == a.host and killed < t.at < a.at and not t.members for t in self.told) for a in after
        )
        samples = median(sum(t.samples for t in self.told if t.step == w.step and t.members) for w in whole)
        print(
            f"machine {victim + 1} killed: a step takes {usual:.2f} s ({samples:.0f} samples); the next ends "
            f"{took - usual:.2f} s later, as a mean over {[t.members for t in after]} machines, after {lost} "
            f"thrown away; survivors' parameters {_alike(before)} before, {_alike(after)} after",
            flush=True,
        )
        self.start(victim)
        began = self.hear(victim, "begins", killed).at
        back = self.hear(victim, "step", began, members=2)
        everyone = self.beside(back)
        print(
            f"  it counts again {back.at - began:.2f} s after its first word, as one of {back.members}; "
            f"parameters {_alike(everyone)}; load average {os.getloadavg()[0]:.1f}",
            flush=True,
        )


def _alike(steps: list[Told]) -> str:
    return "equal" if len({t.parameters for t in steps}) == 1 else "not equal to the bit"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rival", choices=list(PATIENCE_S))
    parser.add_argument("--training", choices=["text", "digits"], default="text")
    parser.add_argument("--times", type=int, default=2, help="kills")
    parser.add_argument("--patience", type=float, help="seconds: heartbeat and Gloo timeout, or matchmaking")
    parser.add_argument("--deadline", type=float, default=600.0, help="seconds for the whole run")
    asked = parser.parse_args()
    if find_spec(asked.rival) is None:
        parser.error(f"{asked.rival} is not installed; see --help")
    patience = asked.patience or PATIENCE_S[asked.rival]
    print(f"{asked.rival} {version(asked.rival)}, torch {version('torch')}, patience {patience:g} s")
    os.environ.update(OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME=DEVICE, no_proxy="*")
    end_on_signals()
    with (
        tempfile.TemporaryDirectory(prefix="rivals-") as folder,
        Lab(load_layout("gigabit"), f"rivals-{os.getpid()}") as lab,
    ):
        plan = Plan(asked.rival, asked.training, patience, [*map(lab.address, range(SIZE))], Path(folder))
        with closing(Drill(lab, plan, asked.deadline)) as drill:
            for host in range(SIZE):
                drill.start(host)
            for number in range(asked.times):
                drill.strike(1 + number % (SIZE - 1))


if __name__ == "__main__":
    try:
        main()
    except LabError as error:
        sys.exit(f"rivals: {error}")
