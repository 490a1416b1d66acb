"""Runs ``Team`` members as processes on one machine, and provides a single-process reference for them."""

from __future__ import annotations

import atexit
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

import torch
from support.fleet import ROOT
from torch import nn
from torch.utils.checkpoint import checkpoint

import frogzmq
from frogzmq.diloco import DiLoCo
from frogzmq.hooks import QuantizedState
from frogzmq.team.gradients import exchange, replica
from frogzmq.team.protocol import agreement

MEMBER = "import torch, support.teams; support.teams.main()"
SAMPLES = 101
BATCH = 16
_rng = torch.Generator().manual_seed(0)
X = torch.randn(SAMPLES, 6, dtype=torch.float64, generator=_rng)
ROWS = [(x, x.sum().sin()) for x in X]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self) -> Iterator[Any]:
        return iter(ROWS)


class Net(nn.Module):
    """A model with an unused layer, a parameter that is unfrozen later, and a layer that is used twice."""

    def __init__(self, norm: bool, reentrant: bool) -> None:
        super().__init__()
        self.unused = nn.Linear(2, 2)
        self.first = nn.Linear(6, 8)
        self.twice = nn.Linear(8, 8)
        self.norm = nn.BatchNorm1d(8) if norm else nn.Identity()
        self.last = nn.Linear(8, 1)
        self.first.bias.requires_grad_(False)
        self.reentrant = reentrant

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.norm(self.first(x))
        for layer in (self.twice, self.twice, self.last):
            x = checkpoint(layer, x.tanh(), use_reentrant=True) if self.reentrant else layer(x.tanh())
        return x.squeeze(1)


@dataclass
class Script:
    """The behavior of one member. The ``*_at`` fields are step numbers; -1 means never."""

    epochs: int = 4
    seed: int = 0
    norm: bool = False
    reentrant: bool = False
    stream: bool = False
    micro_batches: bool = False
    diloco: dict[str, Any] = field(default_factory=dict)
    bits: int = 0
    sample_s: float = 0.0
    kill_at: int = -1  # The process is killed during backward().
    diverge_at: int = -1  # The member changes a parameter behind the team's back.
    leave_at: int = -1  # The member exits its training loop.
    miss_result_at: int = -1  # Its gradient exchange fails just after the others' has completed.
    # (step, size): from this step on, the member runs slowly until the team has this many members.
    throttle: tuple[int, int] = (0, 0)
    team: dict[str, Any] = field(default_factory=dict)
    loader: dict[str, Any] = field(default_factory=dict)


class Learner:
    """A training loop with gradient clipping, a scheduler and a scaler, written without regard to a team."""

    def __init__(self, script: Script) -> None:
        torch.manual_seed(script.seed)
        self.model = Net(script.norm, script.reentrant).double()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01, eps=1e-3)
        self.schedule = torch.optim.lr_scheduler.MultiStepLR(self.optimizer, [3, 9, 20], 0.7)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=2.0, growth_interval=9)

    def backward(self, step: int, x: torch.Tensor, y: torch.Tensor, weight: float = 1.0) -> None:
        if step == 5:
            self.model.first.bias.requires_grad_()
        self.scaler.scale(nn.functional.mse_loss(self.model(x), y) * weight).backward()

    def update(self) -> None:
        self.scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.schedule.step()
        self.optimizer.zero_grad()

    def flat_state(self) -> list[float]:
        return [x for each in self.model.state_dict().values() for x in each.reshape(-1).tolist()]


def single_process_result(steps: list[list[int]]) -> list[float]:
    """Train in one process on these batches of indices, and return the final state."""
    learner = Learner(Script())
    for step, indices in enumerate(steps):
        learner.backward(step, *torch.utils.data.default_collate([ROWS[index] for index in indices]))
        learner.update()
    return learner.flat_state()


def _train(script: Script, pipe: Connection) -> None:
    learner = Learner(script)
    finish = exchange.GradientExchange.finish
    team = frogzmq.Team(
        learner.model,
        learner.optimizer,
        learner.schedule,
        scaler=learner.scaler,
        job="test",
        exchange=QuantizedState(bits=script.bits) if script.bits else None,
        **script.team,
    )

    def finish_or_miss_result(*args: Any) -> Any:
        outcome = finish(*args)
        if team.step == script.miss_result_at:
            script.miss_result_at = -1
            time.sleep(0.3)
            raise frogzmq.RankLost("the last chunk did not arrive")
        return outcome

    exchange.GradientExchange.finish = finish_or_miss_result
    learner.model.first.weight.register_hook(
        lambda _: os.kill(os.getpid(), signal.SIGKILL) if team.step == script.kill_at else None
    )
    for x, y in team.batches(Stream() if script.stream else ROWS, BATCH, script.epochs, **script.loader):
        assert torch.equal(x, X[team.indices])
        if team.step == script.leave_at:
            break
        throttled = team.step >= script.throttle[0] and 0 < len(team.local_batch_sizes) < script.throttle[1]
        time.sleep(len(x) * script.sample_s + 0.25 * throttled)
        parts = torch.arange(len(x)).split(3 if script.micro_batches else BATCH)
        for part in parts:
            with nullcontext() if part is parts[-1] else team.no_sync():
                learner.backward(team.step, x[part], y[part], len(part) / len(x))
        learner.update()
        if team.step == script.diverge_at:
            learner.model.last.bias.data += 1
        if team.global_indices:
            row = {"epoch": team.epoch, "indices": team.global_indices, "state": learner.flat_state()}
            pipe.send((team.step, row | {"members": len(team.local_batch_sizes), "batch_size": len(x)}))
    pipe.send(("end", learner.flat_state()))


def _train_diloco(script: Script, pipe: Connection) -> None:
    """Train with DiLoCo. The step numbers in ``script`` count this member's own inner steps."""
    learner = Learner(script)
    outer = DiLoCo(learner.model, **script.diloco)
    team = frogzmq.Team(learner.model, learner.optimizer, job="test", exchange=outer, **script.team)
    for inner_step, (x, y) in enumerate(team.batches(ROWS, BATCH, script.epochs, **script.loader)):
        assert torch.equal(x, X[team.indices])
        if inner_step == script.kill_at:
            os.kill(os.getpid(), signal.SIGKILL)
        if inner_step == script.leave_at:
            break
        throttled = inner_step >= script.throttle[0] and len(team.local_batch_sizes) < script.throttle[1]
        time.sleep(len(x) * script.sample_s + 0.25 * throttled)
        learner.backward(0, x, y)
        learner.update()
        row = {"epoch": team.epoch, "indices": team.global_indices, "batch_sizes": team.local_batch_sizes}
        pipe.send(
            (team._loop.number, row | {"step": team.step, "waited_s": frogzmq.stats()["frogzmq/waited_s"]})
        )
    pipe.send(("end", learner.flat_state()))


def main() -> None:
    """Run one member. ``sys.argv[1]`` is the file descriptor of its connection to the test."""
    atexit.register(os._exit, 0)  # Runs after frogzmq's own handler and skips 0.6 s of unloading torch.
    pipe = Connection(int(sys.argv[1]))
    script, runtime, num_others = pipe.recv()
    multiprocessing.set_start_method("fork", force=True)  # for DataLoader workers, as in a normal script
    logging.getLogger("frogzmq").addHandler(logging.FileHandler(runtime / f"{os.getpid()}.member.log"))
    torch.set_num_threads(1)
    replica.BUCKET_BYTES = 64
    decide = agreement.Agreement.decide

    def decide_once_all_are_present(self: Any, now: float, **options: Any) -> Any:
        """Make members that were started together form one team, however busy this machine is."""
        if len(self._roster.others) < num_others:
            return agreement.KeepWaiting("Waiting for the test's other members.")
        return decide(self, now, **options)

    agreement.Agreement.decide = decide_once_all_are_present
    agreement.DISCOVERY_S = 0.1
    try:
        (_train_diloco if script.diloco else _train)(script, pipe)
    except frogzmq.FrogError as error:
        pipe.send(("end", f"{type(error).__name__}: {error}"))


@dataclass
class MemberProcess:
    """A started member, and what it has reported to the test."""

    process: subprocess.Popen[bytes]
    pipe: Connection
    log_path: Path
    steps: dict[int, dict[str, Any]] = field(default_factory=dict)
    result: Any = None  # The final state, or the text of the error that ended the training.

    @property
    def log(self) -> str:
        return self.log_path.read_text() if self.log_path.exists() else ""


class Members:
    """Starts members that share one peer, and collects their reports."""

    def __init__(self, runtime: Path) -> None:
        self.runtime = runtime
        self.all = list[MemberProcess]()

    def start(self, *scripts: Script) -> list[MemberProcess]:
        num_others = sum(each.process.poll() is None for each in self.all) + len(scripts) - 1
        env = os.environ | {
            "FROGZMQ_RUNTIME_DIR": os.fspath(self.runtime),
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}",
        }
        for script in scripts:
            test_end, member_end = multiprocessing.Pipe()
            with member_end:
                command = [sys.executable, "-c", MEMBER, str(member_end.fileno())]
                process = subprocess.Popen(command, pass_fds=[member_end.fileno()], env=env)
            test_end.send((script, self.runtime, num_others))
            self.all.append(MemberProcess(process, test_end, self.runtime / f"{process.pid}.member.log"))
        return self.all[-len(scripts) :]

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 90
        while not condition():
            assert time.monotonic() < deadline, "\n".join(each.log for each in self.all)
            ready = wait([each.pipe for each in self.all if not each.pipe.closed], 0.05)
            for each in [each for each in self.all if each.pipe in ready]:
                try:
                    step, value = each.pipe.recv()
                except (EOFError, ConnectionResetError):
                    each.pipe.close()
                    each.process.wait(60)
                    continue
                if step == "end":
                    each.result = value
                else:
                    each.steps[step] = value

    def finish(self) -> None:
        self.wait_until(lambda: all(each.pipe.closed for each in self.all))

    def close(self) -> None:
        for each in self.all:
            each.process.kill()
            each.process.wait(60)
            each.pipe.close()
            print(f"--- {each.process.pid}\n{each.log}")
