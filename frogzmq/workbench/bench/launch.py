"""Launches the ranks of a benchmark on this machine, collects their output, and cleans up.

Each runtime directory represents one machine, so ranks that share a directory share a peer. A peer is started
by its ranks and normally exits with them. After every run, even a failed one, any remaining peer is sent
SIGTERM, and then SIGKILL if it keeps running.
"""

from __future__ import annotations

import tempfile
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from frogzmq.base.platform import signals, terminal
from frogzmq.base.platform.files import remove_tree
from frogzmq.base.platform.network import free_port
from frogzmq.base.platform.probes import GLOO_ON_LOOPBACK, private_bytes
from frogzmq.base.platform.processes import terminate, with_variable
from frogzmq.base.types import Closable
from frogzmq.errors import FrogError
from frogzmq.fabric.config import RUNTIME_DIR_VARIABLE, environment
from frogzmq.workbench.bench import measure, probes
from frogzmq.workbench.bench.measure import BackendStats, MemorySample, SampleBlock
from frogzmq.workbench.bench.spec import DDP, RankLayout, Spec, tensor_bytes
from frogzmq.workbench.processes import Processes

_GRACE_S = 3.0
"""How long a process has to exit after a signal."""
_TAIL_LINES = 40
"""How many of each rank's last output lines are kept for error messages."""


class RankFailed(FrogError):
    """A rank failed or timed out. The message includes the last lines that the ranks printed."""


class Ranks(Closable):
    """A context manager that starts the rank processes of one run and cleans up after them.

    Args:
        layout: The number of ranks and peers.
        command: The command that each rank runs.
        on_line: Called from a reader thread with the rank and each line of its stdout or stderr.
    """

    def __init__(
        self, layout: RankLayout, command: Sequence[str], *, on_line: Callable[[int, str], None] | None = None
    ) -> None:
        self.layout = layout
        self.command = list(command)
        # Keep the path short, because a Unix socket path is limited to 107 bytes.
        self.directory = Path(tempfile.mkdtemp(prefix="frogzmq-"))
        self.runtime_dirs = [self.directory / f"machine-{host}" for host in range(layout.peers)]
        self.processes = Processes(_GRACE_S)
        self._on_line = on_line
        self._tails: list[deque[str]] = [deque(maxlen=_TAIL_LINES) for _ in range(layout.ranks)]

    def __enter__(self) -> Ranks:
        port = str(free_port())
        for path in self.runtime_dirs:
            path.mkdir(mode=0o700, exist_ok=True)
        try:
            for rank in range(self.layout.ranks):
                command, env = self.command_and_environment(rank, port)
                self.processes.start(command, env, partial(self._handle_line, rank))
        except BaseException:
            self.close()
            raise
        return self

    def command_and_environment(self, rank: int, port: str) -> tuple[list[str], dict[str, str]]:
        host = self.layout.host_of(rank)
        local_ranks = self.layout.ranks_of(host)
        launcher_prefixes = ("TORCHELASTIC_", "PMI_")
        env = {name: value for name, value in environment().items() if not name.startswith(launcher_prefixes)}
        return self.command, env | {
            "RANK": str(rank),
            "WORLD_SIZE": str(self.layout.ranks),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": port,
            "LOCAL_RANK": str(local_ranks.index(rank)),
            "LOCAL_WORLD_SIZE": str(len(local_ranks)),
            RUNTIME_DIR_VARIABLE: str(self.runtime_dirs[host]),
            "OMP_NUM_THREADS": "1",
            "PYTHONUNBUFFERED": "1",
            **GLOO_ON_LOOPBACK,
            **terminal.UTF8_ENVIRONMENT,
        }

    def _handle_line(self, rank: int, line: str) -> None:
        if not line.startswith(measure.MESSAGE_PREFIX):
            self._tails[rank].append(line)
        if self._on_line is not None:
            self._on_line(rank, line)

    def wait(
        self, timeout_s: float, poll: Callable[[], None] | None = None, poll_interval_s: float = 0.1
    ) -> None:
        """Wait for all ranks to exit successfully, calling ``poll`` periodically.

        Raises:
            RankFailed: If a rank fails or the timeout expires.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            codes = [process.poll() for process in self.processes.all]
            for rank, code in enumerate(codes):
                if code:
                    outcome = signals.describe_exit(code)
                    raise RankFailed(self._failure_message(rank, outcome if code > 0 else f"was {outcome}"))
            if all(code == 0 for code in codes):
                self.processes.close()  # waits for their last output
                return
            if time.monotonic() > deadline:
                rank = codes.index(None)
                raise RankFailed(self._failure_message(rank, f"did not exit within {timeout_s:.0f} s"))
            if poll is not None:
                poll()
            time.sleep(poll_interval_s)

    def _failure_message(self, rank: int, problem: str) -> str:
        time.sleep(0.3)  # Give the other ranks time to print their errors.
        lines = [f"Rank {rank} ({self.layout.describe()}) {problem}."]
        for index, tail in enumerate(self._tails):
            if tail:
                lines += [f"--- Last output of rank {index}:", *tail]
        return "\n".join(lines)

    def close(self) -> None:
        """Terminate all processes of the run and remove its files."""
        self.processes.close()
        for path in self.runtime_dirs:  # This also finds a peer that is still starting.
            terminate(with_variable(RUNTIME_DIR_VARIABLE, str(path)), _GRACE_S)
        remove_tree(self.directory)


# ----------------------------------------------------------------------------------------------------
# Running the benchmark for one layout: collecting the ranks' results and sampling memory.

MEMORY_SAMPLE_INTERVAL_S = 0.05


@dataclass
class LayoutResult:
    """The benchmark results for one layout."""

    layout: RankLayout
    cells: dict[tuple[str, int], list[BackendStats]] = field(default_factory=dict)
    """The statistics of each backend, in the order requested, keyed by (collective, size in bytes)."""
    peer_idle_bytes: int = 0
    """The mean private memory per peer before any tensor was allocated."""


class Collector:
    """Collects the ranks' results (on the reader threads) and memory samples (on the waiting thread)."""

    def __init__(self, layout: RankLayout, on_progress: Callable[..., None] | None = None) -> None:
        self.layout = layout
        self.blocks: list[list[SampleBlock]] = [[] for _ in range(layout.ranks)]  # by the reporting rank
        self.ready: list[dict[str, Any]] = []
        self.samples: list[MemorySample] = []
        self.baseline: MemorySample | None = None
        self._on_progress = on_progress

    def on_line(self, rank: int, line: str) -> None:
        kind, values = measure.parse_message(line)
        if kind == "block":
            self.blocks[rank].append(SampleBlock(**values))
        elif kind == "ready":
            self.ready.append(values)
        elif kind == "progress" and self._on_progress is not None:
            self._on_progress(**values)

    def sample(self) -> None:
        """Sample the memory of all processes. The first sample after all ranks are ready is the baseline."""
        if len(self.ready) < self.layout.ranks:
            return
        now = time.monotonic()
        rank_bytes = sum(private_bytes(row["pid"]) for row in self.ready)
        peer_bytes = sum(private_bytes(row["peer"]) for row in self.ready if row["peer"])
        arena_bytes = sum(probes.arena_bytes(row["arena"]) for row in self.ready)
        if self.baseline is None:
            self.baseline = MemorySample(now, rank_bytes, peer_bytes, 0)
        rank_bytes -= self.baseline.rank_bytes
        peer_bytes -= self.baseline.peer_bytes
        self.samples.append(MemorySample(now, rank_bytes, peer_bytes, arena_bytes))


def run_layout(
    layout: RankLayout, spec: Spec, timeout_s: float, on_progress: Callable[..., None]
) -> LayoutResult:
    """Benchmark one layout and clean up. Raises ``RankFailed`` if a rank fails or the timeout expires."""
    collector = Collector(layout, on_progress)
    command = spec.model_copy(update={"peers": layout.peers}).worker_command()
    with Ranks(layout, command, on_line=collector.on_line) as ranks:
        ranks.wait(timeout_s, poll=collector.sample, poll_interval_s=MEMORY_SAMPLE_INTERVAL_S)
    result = LayoutResult(layout)
    if collector.baseline is not None:
        result.peer_idle_bytes = collector.baseline.peer_bytes // layout.peers
    for (collective, nbytes), cell in measure.by_cell(collector.blocks[0]).items():
        for backend, blocks in zip(spec.backends, cell.values(), strict=True):
            memory = None
            if collective != DDP:  # With DDP, the gradients and buckets of all backends stay allocated.
                tensors = tensor_bytes(collective, nbytes, layout.ranks)
                memory = measure.peak_memory(blocks, collector.samples, tensors, backend == "frogzmq")
            result.cells.setdefault((collective, nbytes), []).append(measure.summarize(blocks, memory))
    return result
