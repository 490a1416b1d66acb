"""Members of a team as processes of one machine, and the one process that they must be equal to."""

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
from frogzmq.team import gradients, membership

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
    """With a layer that nobody uses, one that is thawed later, and one that is used twice."""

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
    """What a member does. By step: ``die`` in backward, ``stray`` from the others, ``leave`` the loop."""

    epochs: int = 4
    seed: int = 0
    norm: bool = False
    reentrant: bool = False
    stream: bool = False
    cut_up: bool = False
    diloco: dict[str, Any] = field(default_factory=dict)
    bits: int = 0
    sample_s: float = 0.0
    die: int = -1
    stray: int = -1
    leave: int = -1
    miss: int = -1  # its exchange breaks just when the others' has ended
    crawl: tuple[int, int] = (0, 0)  # from this step on it is slow until the team has so many members
    team: dict[str, Any] = field(default_factory=dict)
    loader: dict[str, Any] = field(default_factory=dict)


class Learner:
    """A loop with clipping, a schedule and a scaler, none of which a team knows."""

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

    def numbers(self) -> list[float]:
        return [x for each in self.model.state_dict().values() for x in each.reshape(-1).tolist()]


def alone(steps: list[list[int]]) -> list[float]:
    """What one process gets of these batches."""
    learner = Learner(Script())
    for step, indices in enumerate(steps):
        learner.backward(step, *torch.utils.data.default_collate([ROWS[index] for index in indices]))
        learner.update()
    return learner.numbers()


def _train(script: Script, pipe: Connection) -> None:
    learner = Learner(script)
    finish = gradients.StepExchange.finish
    team = frogzmq.Team(
        learner.model,
        learner.optimizer,
        learner.schedule,
        scaler=learner.scaler,
        job="test",
        exchange=QuantizedState(bits=script.bits) if script.bits else None,
        **script.team,
    )

    def finish_in_vain(exchange: Any, report: Any) -> Any:
        outcome = finish(exchange, report)
        if team.step == script.miss:
            script.miss = -1
            time.sleep(0.3)
            raise frogzmq.RankLost("the last chunk did not come")
        return outcome

    gradients.StepExchange.finish = finish_in_vain
    learner.model.first.weight.register_hook(
        lambda _: os.kill(os.getpid(), signal.SIGKILL) if team.step == script.die else None
    )
    for x, y in team.batches(Stream() if script.stream else ROWS, BATCH, script.epochs, **script.loader):
        assert torch.equal(x, X[team.indices])
        if team.step == script.leave:
            break
        crawls = team.step >= script.crawl[0] and 0 < len(team.shares) < script.crawl[1]
        time.sleep(len(x) * script.sample_s + 0.25 * crawls)
        parts = torch.arange(len(x)).split(3 if script.cut_up else BATCH)
        for part in parts:
            with nullcontext() if part is parts[-1] else team.no_sync():
                learner.backward(team.step, x[part], y[part], len(part) / len(x))
        learner.update()
        if team.step == script.stray:
            learner.model.last.bias.data += 1
        if team.counted:
            row = {"epoch": team.epoch, "counted": team.counted, "numbers": learner.numbers()}
            pipe.send((team.step, row | {"members": len(team.shares), "share": len(x)}))
    pipe.send(("end", learner.numbers()))


def _train_apart(script: Script, pipe: Connection) -> None:
    """``die`` and ``leave`` count this member's own steps."""
    learner = Learner(script)
    outer = DiLoCo(learner.model, **script.diloco)
    team = frogzmq.Team(learner.model, learner.optimizer, job="test", exchange=outer, **script.team)
    for own, (x, y) in enumerate(team.batches(ROWS, BATCH, script.epochs, **script.loader)):
        assert torch.equal(x, X[team.indices])
        if own == script.die:
            os.kill(os.getpid(), signal.SIGKILL)
        if own == script.leave:
            break
        crawls = own >= script.crawl[0] and len(team.shares) < script.crawl[1]
        time.sleep(len(x) * script.sample_s + 0.25 * crawls)
        learner.backward(0, x, y)
        learner.update()
        row = {"epoch": team.epoch, "counted": team.counted, "shares": team.shares}
        pipe.send(
            (team._member.number, row | {"step": team.step, "waited_s": frogzmq.stats()["frogzmq/waited_s"]})
        )
    pipe.send(("end", learner.numbers()))


def main() -> None:
    """A member's process. Its argument is the descriptor of its connection to the test."""
    atexit.register(os._exit, 0)  # runs after frogzmq's own handler, and skips 0.6 s of unloading torch
    pipe = Connection(int(sys.argv[1]))
    script, runtime, start = pipe.recv()
    multiprocessing.set_start_method("fork", force=True)  # for loaders, as in a script
    logging.getLogger("frogzmq").addHandler(logging.FileHandler(runtime / f"{os.getpid()}.said"))
    torch.set_num_threads(1)
    gradients.BUCKET_BYTES = 64
    decide = membership.TeamMembership.decide

    def decide_together(self: Any, now: float) -> Any:  # however busy this machine is
        return (
            decide(self, now) if len(self.others) >= start else membership.KeepWaiting("waits for the test")
        )

    membership.TeamMembership.decide = decide_together
    membership.LISTEN_S = 0.1
    try:
        (_train_apart if script.diloco else _train)(script, pipe)
    except frogzmq.FrogError as error:
        pipe.send(("end", f"{type(error).__name__}: {error}"))


@dataclass
class Started:
    process: subprocess.Popen[bytes]
    pipe: Connection
    log: Path
    steps: dict[int, dict[str, Any]] = field(default_factory=dict)
    end: Any = None

    @property
    def said(self) -> str:
        return self.log.read_text() if self.log.exists() else ""


class Members:
    def __init__(self, runtime: Path) -> None:
        self.runtime = runtime
        self.all = list[Started]()

    def start(self, *scripts: Script) -> list[Started]:
        others = sum(each.process.poll() is None for each in self.all) + len(scripts) - 1
        env = os.environ | {
            "FROGZMQ_RUNTIME_DIR": os.fspath(self.runtime),
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}",
        }
        for script in scripts:
            ours, theirs = multiprocessing.Pipe()
            with theirs:
                command = [sys.executable, "-c", MEMBER, str(theirs.fileno())]
                process = subprocess.Popen(command, pass_fds=[theirs.fileno()], env=env)
            ours.send((script, self.runtime, others))
            self.all.append(Started(process, ours, self.runtime / f"{process.pid}.said"))
        return self.all[-len(scripts) :]

    def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 90
        while not condition():
            assert time.monotonic() < deadline, "\n".join(each.said for each in self.all)
            ready = wait([each.pipe for each in self.all if not each.pipe.closed], 0.05)
            for each in [each for each in self.all if each.pipe in ready]:
                try:
                    step, value = each.pipe.recv()
                except (EOFError, ConnectionResetError):
                    each.pipe.close()
                    each.process.wait(60)
                    continue
                if step == "end":
                    each.end = value
                else:
                    each.steps[step] = value

    def finish(self) -> None:
        self.until(lambda: all(each.pipe.closed for each in self.all))

    def close(self) -> None:
        for each in self.all:
            each.process.kill()
            each.process.wait(60)
            each.pipe.close()
            print(f"--- {each.process.pid}\n{each.said}")
