"""Starts each rank in a new process and collects the return values.

A rank runs one function of the test file, which is sent to it as source code. The function can therefore use
only its arguments, its own imports, and ``dist``, ``torch``, ``np``, ``os``, ``sys``, ``time``, ``frogzmq``
and ``timedelta``. It is called as ``function(rank, size, *args)`` after ``init_process_group``, which is
skipped if ``url`` is "none".
"""

from __future__ import annotations

import inspect
import json
import os
import pickle
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]

DRIVER = """
import json, os, pickle, sys, time
spec = json.loads(sys.argv[1])
import numpy as np
import torch
import torch.distributed as dist
from datetime import timedelta
torch.set_num_threads(1)
import frogzmq
if spec["backend"] == "gloo":
    import torch.distributed.nn  # a later import would keep the group alive, and Gloo may then abort at exit
rank, size = spec["rank"], spec["size"]
if spec["url"]:
    dist.init_process_group(spec["backend"], init_method=spec["url"], rank=rank, world_size=size,
                            timeout=timedelta(seconds=spec["timeout_s"]))
scope = {"np": np, "torch": torch, "dist": dist, "os": os, "sys": sys, "time": time, "frogzmq": frogzmq,
         "timedelta": timedelta}
exec(compile(spec["source"], "<rank>", "exec"), scope)
value = scope[spec["name"]](rank, size, *pickle.loads(bytes.fromhex(spec["args"])))
with open(spec["out"], "wb") as file:
    pickle.dump(value, file)
if spec["destroy"] and dist.is_initialized():
    dist.destroy_process_group()
"""


@dataclass
class Rank:
    """A rank process. ``Ranks.finish`` fills in its exit code, return value and output."""

    process: subprocess.Popen[bytes]
    out: Path
    code: int | None = None
    value: Any = None
    stdout: str = ""
    stderr: str = ""


class Ranks:
    """The ranks of one job. Use it as a context manager, which kills any remaining ranks on exit."""

    def __init__(self, directory: Path) -> None:
        self.directory = Path(tempfile.mkdtemp(dir=directory))
        self.ranks: list[Rank] = []

    def __enter__(self) -> Ranks:
        return self

    def __exit__(self, *_: object) -> None:
        for rank in self.ranks:
            if rank.process.poll() is None:
                rank.process.kill()
                rank.process.wait()

    def start(
        self,
        function: Callable[..., Any],
        size: int,
        machines: Sequence[Path],
        *args: object,
        url: str = "file",
        numbers: Sequence[int] | None = None,
        timeout_s: float = 60.0,
        env: Mapping[str, str] | None = None,
        destroy: bool = True,
        backend: str = "frogzmq",
    ) -> None:
        """Start the ranks listed in ``numbers``, or all ranks by default.

        Rank i uses the runtime directory ``machines[i * len(machines) // size]``.
        """
        if url == "file":
            url = f"file://{self.directory}/store"
        count = len(self.ranks)
        for index, number in enumerate(numbers if numbers is not None else range(size)):
            out = self.directory / f"out{count + index}"
            spec = {
                "rank": number,
                "size": size,
                "url": "" if url == "none" else url,
                "out": str(out),
                "source": textwrap.dedent(inspect.getsource(function)),
                "name": function.__name__,
                "args": pickle.dumps(args).hex(),
                "timeout_s": timeout_s,
                "destroy": destroy,
                "backend": backend,
            }
            machine = machines[number * len(machines) // size]
            child_env = {
                **os.environ,
                "PYTHONPATH": f"{ROOT}",
                "FROGZMQ_RUNTIME_DIR": str(machine),
                "OMP_NUM_THREADS": "1",
                **(env or {}),
            }
            logs = [open(f"{out}.{name}", "wb") for name in ("stdout", "stderr")]  # noqa: SIM115
            process = subprocess.Popen(
                [sys.executable, "-c", DRIVER, json.dumps(spec)],
                stdout=logs[0],
                stderr=logs[1],
                env=child_env,
                cwd=self.directory,
            )
            for log in logs:
                log.close()
            self.ranks.append(Rank(process, out))

    def finish(self, timeout_s: float = 90.0) -> list[Rank]:
        """Wait for all ranks to exit. A rank that exceeds the timeout is killed, and its ``code`` is None."""
        deadline = time.monotonic() + timeout_s
        for rank in self.ranks:
            try:
                rank.code = rank.process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                rank.process.kill()
                rank.process.wait()
            rank.stdout = Path(f"{rank.out}.stdout").read_text(errors="replace")
            rank.stderr = Path(f"{rank.out}.stderr").read_text(errors="replace")
            if rank.out.exists():
                rank.value = pickle.loads(rank.out.read_bytes())
        return self.ranks


def run_ranks(
    directory: Path,
    function: Callable[..., Any],
    size: int,
    machines: Sequence[Path],
    *args: object,
    **options: Any,
) -> list[Any]:
    """Run one job to completion and return each rank's return value. Fails if any rank fails."""
    with Ranks(directory) as ranks:
        finish_timeout_s = options.pop("finish_s", 90.0)
        ranks.start(function, size, machines, *args, **options)
        done = ranks.finish(finish_timeout_s)
    failures = [f"rank {i}: code {r.code}\n{r.stdout}\n{r.stderr}" for i, r in enumerate(done) if r.code != 0]
    assert not failures, "\n".join(failures)
    return [r.value for r in done]


def machine_dirs(count: int) -> list[Path]:
    """Create private runtime directories, which the caller must remove.

    Their paths are short, because the path of a Unix socket is limited to 107 bytes.
    """
    return [Path(tempfile.mkdtemp(prefix="frz-")) for _ in range(count)]
