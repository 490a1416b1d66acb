"""A pool of rank processes and peers that are reused for the whole test session.

Each rank (``poolrank``) runs jobs one after another. A job calls ``init_process_group`` again and can
place its ranks on up to ``MACHINES`` machines, which are simulated by peers with separate runtime
directories. The ranks of a failed job are replaced.
"""

from __future__ import annotations

import inspect
import itertools
import os
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from support.peers.processes import POOL_THREADS, Fleet
from support.ranks.poolrank import receive, send
from support.running.waiting import DEADLINE_S, wait_until

ROOT = Path(__file__).resolve().parents[3]
# On two cores, the last peer works in its event loop, so that jobs also cover that path.
PEER_THREADS = (POOL_THREADS, POOL_THREADS, 0)
MACHINES = len(PEER_THREADS)
GROUP_TIMEOUT_S = 60.0  # shorter than the deadline, so that a job that hangs names the missing ranks


class Rank:
    """A process that runs jobs."""

    def __init__(self, log: Path) -> None:
        self.log = log
        env = {key: value for key, value in os.environ.items() if not key.startswith("FROGZMQ_")}
        env |= {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}", "OMP_NUM_THREADS": "1"}
        self.sock, child_sock = socket.socketpair()
        with child_sock, open(log, "ab") as out:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "support.ranks.poolrank"],
                stdin=child_sock,
                stdout=out,
                stderr=out,
                env=env,
                cwd=log.parent,
            )

    def kill(self) -> None:
        """Kill the process and wait for it to exit."""
        self.process.kill()
        self.process.wait(DEADLINE_S)
        self.sock.close()


class Pool:
    """Runs jobs on reusable ranks. ``close`` stops every process that the pool started.

    With ``is_paired``, the other machines are paired with machine 0.
    """

    def __init__(self, *, is_paired: bool = False) -> None:
        self._is_paired = is_paired
        self.directory = Path(tempfile.mkdtemp(prefix="frp-"))
        self.fleet = Fleet(self.directory)
        self._ranks: list[Rank] = []
        self._count = itertools.count()

    def machine(self, index: int) -> Path:
        """Return the runtime directory of a machine once its peer is ready. Starts the peers on first use."""
        for threads in PEER_THREADS[len(self.fleet.peers) :]:
            first = self.fleet.peers[0].wait_ready() if self._is_paired and self.fleet.peers else None
            self.fleet.start(ready=False, threads=threads, paired_with=first)
        return self.fleet.peers[index].wait_ready().runtime_dir

    def run(
        self,
        function: Callable[..., Any],
        placement: Sequence[int],
        *args: object,
        options: object = None,
        backend: str = "frogzmq",
        init: bool = True,
        timeout_s: float = GROUP_TIMEOUT_S,
        deadline_s: float = DEADLINE_S,
    ) -> list[Any]:
        """Call ``function(rank, size, *args)`` on every rank and return the results in rank order.

        ``placement[r]`` is the machine of rank r. Ranks look up the function by name in its module.

        Raises:
            AssertionError: If a rank raises, dies or does not finish within ``deadline_s``. The message
                includes all tracebacks.
        """
        size = len(placement)
        job_number = next(self._count)
        while len(self._ranks) < size:
            self._ranks.append(Rank(self.directory / f"rank{next(self._count)}.log"))
        job = {
            "file": inspect.getfile(function),
            "name": function.__name__,
            "args": args,
            "size": size,
            "url": f"file://{self.directory}/store{job_number}" if init else "",
            "backend": backend,
            "options": options,
            "timeout_s": timeout_s,
        }
        ranks = self._ranks[:size]
        for index, rank in enumerate(ranks):
            send(rank.sock, {**job, "rank": index, "machine": os.fspath(self.machine(placement[index]))})
        try:
            values = self._collect(ranks, deadline_s)
        except BaseException:  # For example, pytest's timeout. Late results must not reach the next job.
            self._replace(ranks)
            raise
        failures = {index: value for index, (succeeded, value) in values.items() if not succeeded}
        if failures:
            reports = [
                f"rank {index} of {size}: {text}{_tail(ranks[index].log)}" for index, text in failures.items()
            ]
            self._replace(ranks)
            raise AssertionError("\n".join([*reports, self.fleet.logs()[-4000:]]))
        return [values[index][1] for index in range(size)]

    def _collect(self, ranks: Sequence[Rank], deadline_s: float) -> dict[int, tuple[bool, Any]]:
        values: dict[int, tuple[bool, Any]] = {}
        deadline = time.monotonic() + deadline_s
        waiting = {rank.sock: index for index, rank in enumerate(ranks)}
        while waiting:
            readable, _, _ = select.select(list(waiting), [], [], max(0.0, deadline - time.monotonic()))
            if not readable:
                break
            for sock in readable:
                index = waiting.pop(sock)
                try:
                    values[index] = receive(sock)
                except (EOFError, ConnectionError):
                    values[index] = (False, "the process died")
        for index in waiting.values():
            values[index] = (False, f"did not finish within {deadline_s:g} s")
        return values

    def _replace(self, ranks: Sequence[Rank]) -> None:
        for rank in ranks:
            rank.kill()
            self._ranks.remove(rank)

    def close(self) -> None:
        """Stop all ranks and peers."""
        for rank in self._ranks:
            rank.sock.close()  # An idle rank then exits. Killing it would lose its coverage data.
        for rank in self._ranks:
            with suppress(subprocess.TimeoutExpired):
                rank.process.wait(DEADLINE_S)
        self._replace(list(self._ranks))
        try:
            self.fleet.close()
        finally:
            shutil.rmtree(self.directory, ignore_errors=True)


def set_flag(name: str) -> None:
    """Tell the other ranks of the job that this rank has reached ``name``. Runs in a rank."""
    _job_store().set(f"test flag {name}", "1")


def wait_for_flags(*names: str) -> None:
    """Wait until ranks have set all of these flags. This uses torch's store, not a collective."""
    wait_until(lambda: _job_store().check([f"test flag {name}" for name in names]), f"the flags {names}")


def _job_store() -> Any:
    import torch.distributed as dist

    return dist.distributed_c10d._get_default_store()


def _tail(log: Path) -> str:
    text = log.read_text(errors="replace") if log.exists() else ""
    return f"\n--- output of this rank\n{text[-3000:]}" if text else ""
