"""Runs torch's ``DistributedTest`` on rank processes that are reused between tests. See ``worker``."""

from __future__ import annotations

import json
import os
import select
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]
WORKER = Path(__file__).with_name("worker.py")
START_TIMEOUT_S = 120
TEST_TIMEOUT_S = 90
FAILURE_GRACE_S = 20
"""How long the other ranks may keep running after one rank has failed."""


class Outcome(NamedTuple):
    """``fail`` if any rank failed, otherwise ``skip`` if any rank skipped, otherwise ``pass``."""

    outcome: str
    text: str


class Suite:
    """``ranks`` processes that run tests with the backend name ``backend`` ("frogzmq" or "gloo").

    If ``use_frogzmq`` is true, frogzmq is loaded, and it replaces Gloo if the name is "gloo".
    """

    def __init__(self, ranks: int, backend: str, use_frogzmq: bool) -> None:
        self.ranks = ranks
        self.backend = backend
        self.use_frogzmq = use_frogzmq
        self.processes: list[subprocess.Popen[bytes]] = []
        self.tests: list[str] = []
        self._buffers: list[bytes] = []

    def run(self, tests: Iterable[str] | None = None) -> dict[str, Outcome]:
        """Run the named tests, or all tests."""
        self._start()
        try:
            return {name: self._run(name) for name in (self.tests if tests is None else tests)}
        finally:
            self._stop()

    # ------------------------------------------------------------------- processes
    def _start(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="frs-"))
        for name in ("barrier", "test_dir", "init_dir", "peer"):
            (self.directory / name).mkdir(mode=0o700)
        env = {key: value for key, value in os.environ.items() if not key.startswith(("FROGZMQ_", "TORCH"))}
        env |= {
            "BACKEND": self.backend,
            "WORLD_SIZE": str(self.ranks),
            "TEMP_DIR": os.fspath(self.directory),
            "MASTER_ADDR": "127.0.0.1",
            "OMP_NUM_THREADS": "1",
            "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",
            "FROGZMQ_RUNTIME_DIR": os.fspath(self.directory / "peer"),
            "PYTHONPATH": os.fspath(ROOT),
        }
        argv = [sys.executable, os.fspath(WORKER)]
        self.processes = []
        with (self.directory / "log").open("wb") as log:
            for rank in range(self.ranks):
                command = [*argv, str(rank), os.fspath(self.directory), "frogzmq" if self.use_frogzmq else ""]
                self.processes.append(
                    subprocess.Popen(
                        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=env
                    )
                )
        self._buffers = [b""] * self.ranks
        replies = self._read_replies(START_TIMEOUT_S)
        assert len(replies) == self.ranks, (self.directory / "log").read_text()[-4000:]
        self.tests = replies[0]["tests"]

    def _stop(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
            for stream in (process.stdin, process.stdout):
                if stream is not None:
                    stream.close()
        self.processes = []
        shutil.rmtree(self.directory, ignore_errors=True)

    # ----------------------------------------------------------------------- tests
    def _run(self, name: str) -> Outcome:
        for process in self.processes:
            assert process.stdin is not None
            process.stdin.write(f"{name}\n".encode())
            process.stdin.flush()
        replies = self._read_replies(TEST_TIMEOUT_S)
        outcomes = [reply["outcome"] for reply in replies.values()]
        texts = [f"rank {rank}: {reply['text']}" for rank, reply in replies.items() if reply["text"]]
        if len(replies) < self.ranks:
            unfinished = [rank for rank in range(self.ranks) if rank not in replies]
            texts.append(
                f"ranks {unfinished} did not finish\n" + (self.directory / "log").read_text()[-3000:]
            )
            self._stop()
            self._start()
            return Outcome("fail", "\n".join(texts))
        outcome = "fail" if "fail" in outcomes else "skip" if "skip" in outcomes else "pass"
        return Outcome(outcome, "\n".join(texts))

    def _read_replies(self, seconds: float) -> dict[int, dict]:
        """Read one reply from each rank, omitting ranks that time out. A failure shortens the timeout."""
        replies: dict[int, dict] = {}
        deadline = time.monotonic() + seconds
        waiting = {process.stdout: rank for rank, process in enumerate(self.processes)}
        while waiting:
            readable, _, _ = select.select(list(waiting), [], [], max(0.0, deadline - time.monotonic()))
            if not readable:
                break
            for stream in readable:
                assert stream is not None
                rank = waiting[stream]
                data = os.read(stream.fileno(), 1 << 16)
                if not data:
                    del waiting[stream]  # The rank has exited.
                    deadline = min(deadline, time.monotonic() + FAILURE_GRACE_S)
                    continue
                self._buffers[rank] += data
                line, newline, rest = self._buffers[rank].partition(b"\n")
                if newline:
                    self._buffers[rank] = rest
                    replies[rank] = json.loads(line)
                    del waiting[stream]
                    if replies[rank].get("outcome") == "fail":
                        deadline = min(deadline, time.monotonic() + FAILURE_GRACE_S)
        return replies
