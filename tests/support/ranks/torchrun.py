"""Starts jobs under torchrun with one launcher per machine, and finds the ranks that outlive a launcher."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Sequence
from pathlib import Path

from support.running.leftovers import running_pids
from support.running.waiting import DEADLINE_S, wait_until

ROOT = Path(__file__).resolve().parents[3]

SCRIPT = """
import os, sys, time
scenario, out, steps = sys.argv[1], sys.argv[2], int(sys.argv[3])
import torch
import torch.distributed as dist
torch.set_num_threads(1)
rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])

def reached(stage):
    open(f"{out}/{stage}.{rank}", "w").close()

if scenario == "startup":
    reached("started")
    if rank == size - 1:
        time.sleep(600)
dist.init_process_group("frogzmq")
numel = {"large": 16_000_000}.get(scenario, 1000)
t = torch.empty(numel)
for step in range(steps):
    t.fill_(rank + step)
    dist.all_reduce(t)
    expected = sum(range(size)) + size * step
    assert t[0] == t[-1] == expected, (step, t[0], expected)
    if step == (1 if scenario == "large" else 20):
        reached("running")
if scenario == "idle":
    reached("idle")
    time.sleep(600)
reached("done")
dist.destroy_process_group()
"""


class Torchrun:
    """A job with one launcher and ``nproc`` ranks on each of ``machines`` (runtime directories).

    Use it as a context manager. On exit, it kills all launchers and ranks that are still running.
    """

    def __init__(
        self, tmp: Path, machines: Sequence[Path], nproc: int, port: int, scenario: str, steps: int = 1 << 30
    ) -> None:
        self.out = tmp / f"{scenario}{time.monotonic_ns()}"
        self.out.mkdir()
        self.machines = list(machines)
        self.size = nproc * len(machines)
        script = self.out / "train.py"
        script.write_text(textwrap.dedent(SCRIPT))
        self.launchers = []
        for node, runtime_dir in enumerate(machines):
            command = [
                sys.executable,
                "-m",
                "torch.distributed.run",
                "--nnodes",
                str(len(machines)),
                "--node-rank",
                str(node),
                "--nproc-per-node",
                str(nproc),
                "--master-addr",
                "127.0.0.1",
                "--master-port",
                str(port),
                "--max-restarts",
                "0",
                "--monitor-interval",
                "0.1",
                str(script),
                scenario,
                str(self.out),
                str(steps),
            ]
            env = {k: v for k, v in os.environ.items() if not k.startswith(("FROGZMQ_", "TORCHELASTIC_"))}
            env |= {"PYTHONPATH": str(ROOT), "FROGZMQ_RUNTIME_DIR": str(runtime_dir), "OMP_NUM_THREADS": "1"}
            with open(self.out / f"node{node}.log", "wb") as log:
                self.launchers.append(
                    subprocess.Popen(command, stdout=log, stderr=log, env=env, cwd=self.out)
                )

    def wait(self, stage: str) -> None:
        """Wait until all ranks have reached ``stage``."""

        def reached() -> bool:
            assert all(launcher.poll() is None for launcher in self.launchers), self.text()
            return len(list(self.out.glob(f"{stage}.*"))) == self.size

        wait_until(reached, lambda: f"the stage {stage!r}:\n{self.text()}")

    def exit_codes(self) -> list[int]:
        """Wait for the launchers to exit, and return their exit codes."""
        return [launcher.wait(DEADLINE_S) for launcher in self.launchers]

    def signal(self, number: int, nodes: Sequence[int] = (0, 1)) -> None:
        """Send a signal to launchers (not to their ranks)."""
        for node in nodes:
            self.launchers[node].send_signal(number)

    def ranks(self) -> list[int]:
        """Return the PIDs of the ranks that are still running."""
        return [pid for pid in running_pids(self.machines) if _environment(pid).get("RANK") is not None]

    def text(self, node: int | None = None) -> str:
        """Return the output of the launcher and ranks on one machine, or on all machines."""
        nodes = range(len(self.machines)) if node is None else [node]
        return "\n".join((self.out / f"node{n}.log").read_text(errors="replace") for n in nodes)

    def __enter__(self) -> Torchrun:
        return self

    def __exit__(self, *_: object) -> None:
        for launcher in self.launchers:
            if launcher.poll() is None:
                launcher.kill()
            launcher.wait()
        for pid in self.ranks():
            os.kill(pid, signal.SIGKILL)


def _environment(pid: int) -> dict[str, str]:
    try:
        data = Path(f"/proc/{pid}/environ").read_bytes().decode(errors="replace")
    except OSError:
        return {}
    # A peer inherits the environment of the rank that started it, but is not a rank.
    if b"frogzmq.fabric.daemon" in Path(f"/proc/{pid}/cmdline").read_bytes():
        return {}
    return dict(entry.partition("=")[::2] for entry in data.split("\0"))
