"""Runs a layout's ranks on this machine, gathers what they print, and cleans up.

A runtime directory makes a machine: ranks that share one share a peer. Peers are started by the ranks
themselves and end with them; what is still there when a run ends, however it ends, is asked to stop, then
terminated, then killed, by pid.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any

from frogzmq.config import environment
from frogzmq.errors import FrogError
from frogzmq.workbench.bench import probes
from frogzmq.workbench.bench.measure import (
    Figures,
    Sample,
    SampleBlock,
    join_ranks,
    peak_memory,
    select,
    summarise,
)
from frogzmq.workbench.bench.probes import PeerView, ask_peer, children_of
from frogzmq.workbench.bench.spec import DDP, MARK, RankLayout, Spec, labels_of, tensor_bytes

_GRACE_S = 3.0
_TAIL = 40
"""Lines of each rank's output that are kept for an error."""


class RankFailed(FrogError):
    """A rank ended with an error; the text holds the end of what it printed."""


def free_port() -> int:
    """A TCP port on loopback that was free a moment ago."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


class Ranks:
    """The rank processes of one run; a context manager that leaves nothing behind.

    ``command``: what every rank runs. ``on_line(rank, line)`` is called, from a thread, for every line that
    a rank prints to stdout or stderr.
    """

    def __init__(
        self,
        layout: RankLayout,
        command: Sequence[str],
        *,
        on_line: Callable[[int, str], None] | None = None,
        env: Mapping[str, str] | None = None,
    ) -> None:
        self.layout = layout
        self.command = list(command)
        # Short: the path of a unix socket holds 107 bytes.
        self.folder = Path(tempfile.mkdtemp(prefix="frogzmq-"))
        self.runtime_dirs = [self.folder / f"machine-{host}" for host in range(layout.peers)]
        self.processes: list[subprocess.Popen[str]] = []
        self._on_line = on_line
        self._env = dict(env or {})
        self._tails: list[list[str]] = [[] for _ in range(layout.ranks)]
        self._readers: list[threading.Thread] = []
        self._peer_pids: set[int] = set()

    def __enter__(self) -> Ranks:
        port = str(free_port())
        for path in self.runtime_dirs:
            path.mkdir(mode=0o700)
        try:
            for rank in range(self.layout.ranks):
                self._start(rank, port)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _start(self, rank: int, port: str) -> None:
        host = self.layout.host_of(rank)
        local = self.layout.ranks_of(host)
        env = dict(environment())
        for name in [n for n in env if n.startswith(("TORCHELASTIC_", "PMI_"))]:
            del env[name]
        env |= {
            "RANK": str(rank),
            "WORLD_SIZE": str(self.layout.ranks),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": port,
            "LOCAL_RANK": str(local.index(rank)),
            "LOCAL_WORLD_SIZE": str(len(local)),
            "FROGZMQ_RUNTIME_DIR": str(self.runtime_dirs[host]),
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "lo",
            "PYTHONUNBUFFERED": "1",
        } | self._env
        # A session of its own: Ctrl-C reaches this process, which then ends the ranks in order.
        process = subprocess.Popen(
            self.command,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
        )
        self.processes.append(process)
        reader = threading.Thread(target=self._read, args=(rank, process), daemon=True)
        reader.start()
        self._readers.append(reader)

    def _read(self, rank: int, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        tail = self._tails[rank]
        for line in process.stdout:
            tail.append(line.rstrip("\n"))
            del tail[:-_TAIL]
            if self._on_line is not None:
                self._on_line(rank, line.rstrip("\n"))

    def peers(self) -> list[tuple[int, PeerView]]:
        """The peers that answer now, with the machines that they serve."""
        views = [(host, ask_peer(path)) for host, path in enumerate(self.runtime_dirs)]
        found = [(host, view) for host, view in views if view is not None]
        self._peer_pids.update(view.pid for _, view in found)
        return found

    def wait(self, deadline_s: float, poll: Callable[[], None] | None = None, every_s: float = 0.1) -> None:
        """Wait until every rank has ended well, calling ``poll`` meanwhile; ``RankFailed`` otherwise."""
        until = time.monotonic() + deadline_s
        while True:
            codes = [process.poll() for process in self.processes]
            for rank, code in enumerate(codes):
                if code not in (None, 0):
                    raise RankFailed(self._describe(rank, f"ended with {_exit_text(code)}"))
            if all(code == 0 for code in codes):
                self._join_readers()
                return
            if time.monotonic() > until:
                rank = codes.index(None)
                raise RankFailed(self._describe(rank, f"has not ended after {deadline_s:.0f} s"))
            if poll is not None:
                poll()
            time.sleep(every_s)

    def _join_readers(self) -> None:
        for reader in self._readers:
            reader.join(1.0)

    def _describe(self, rank: int, what: str) -> str:
        time.sleep(0.3)  # let the others print why
        lines = [f"rank {rank} of {self.layout.describe()} {what}"]
        for index, tail in enumerate(self._tails):
            if tail:
                lines += [f"--- rank {index} printed last:", *tail]
        return "\n".join(lines)

    def close(self) -> None:
        """End every process of the run and remove its files."""
        with _undisturbed():
            self.peers()
            running = [process.pid for process in self.processes if process.poll() is None]
            # A peer that is still starting answers nobody, but it is somebody's child.
            self._peer_pids.update(child for pid in running for child in children_of(pid))
            _end(running, self.processes)
            self._stop_peers()
            self._join_readers()
            for process in self.processes:
                if process.stdout is not None:
                    process.stdout.close()
            shutil.rmtree(self.folder, ignore_errors=True)

    def _stop_peers(self) -> None:
        for path in self.runtime_dirs:
            ask_peer(path, stop=True)
        until = time.monotonic() + _GRACE_S
        while any(_alive(pid) for pid in self._peer_pids) and time.monotonic() < until:
            time.sleep(0.05)
        _end([pid for pid in self._peer_pids if _alive(pid)], [])


@contextlib.contextmanager
def _undisturbed() -> Iterator[None]:
    """Put off Ctrl-C and SIGTERM: cleaning up takes seconds and must be finished."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _alive(pid: int) -> bool:
    """Whether the process runs (one that has ended and waits for its parent does not)."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except (OSError, IndexError):
        return False


def _end(pids: Sequence[int], owned: Sequence[subprocess.Popen[str]]) -> None:
    """Ask with SIGTERM, insist with SIGKILL after a while."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        for pid in pids:
            if _alive(pid):
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)
        until = time.monotonic() + _GRACE_S
        while any(_alive(pid) for pid in pids) and time.monotonic() < until:
            time.sleep(0.02)
    for process in owned:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(1.0)


def _exit_text(code: int | None) -> str:
    if code is not None and code < 0:
        try:
            return f"signal {signal.Signals(-code).name}"
        except ValueError:
            return f"signal {-code}"
    return f"exit status {code}"


# ----------------------------------------------------------------------------------------------------
# Runs one layout's ranks and gathers what they print, with memory sampled beside.

Progress = Callable[[str, int, float, int], None]
"""Called with the collective, the size, the share of its time that has passed, and the turns taken."""

SAMPLE_S = 0.05
"""Between two looks at memory."""


@dataclass
class LayoutOutcome:
    """What one layout gave."""

    layout: RankLayout
    cells: dict[tuple[str, int], list[Figures]] = field(default_factory=dict)
    """Collective and size in bytes -> figures of every contender, in the order given."""
    blocks: list[SampleBlock] = field(default_factory=list)
    peer_idle_bytes: int = 0
    """Private memory of a peer before any tensor, the largest of the peers."""


class Collector:
    """Takes the ranks' lines (from threads) and samples memory (from the waiting thread)."""

    def __init__(self, layout: RankLayout, on_progress: Progress | None = None) -> None:
        self.layout = layout
        self.rows: dict[int, list[dict[str, Any]]] = defaultdict(list)
        self.ready: dict[int, dict[str, Any]] = {}
        self.samples: list[Sample] = []
        self.base: Sample | None = None
        self._on_progress = on_progress
        self._lock = threading.Lock()

    def line(self, rank: int, line: str) -> None:
        """A rank printed a line; those without the mark are its own affair."""
        if not line.startswith(MARK):
            return
        try:
            told = json.loads(line[len(MARK) :])
        except ValueError:
            return
        kind = told.pop("kind", "")
        with self._lock:
            if kind == "block":
                self.rows[rank].append(told)
            elif kind == "ready":
                self.ready[rank] = told
        if kind == "progress" and self._on_progress is not None:
            self._on_progress(told["collective"], told["nbytes"], told["share"], told["turns"])

    def sample(self) -> None:
        """Look at the memory of all processes; the first look after all are ready is the base."""
        with self._lock:
            if len(self.ready) < self.layout.ranks:
                return
            told = list(self.ready.values())
        when = time.monotonic()
        ranks = sum(probes.private_bytes(row["pid"]) for row in told)
        peers = sum(probes.private_bytes(row["peer"]) for row in told if row["peer"])
        arena = sum(probes.allocated_bytes(probes.arena_files(row["arena"])) for row in told)
        if self.base is None:
            self.base = Sample(when, ranks, peers, 0)
        self.samples.append(Sample(when, ranks - self.base.ranks, peers - self.base.peers, arena))

    def blocks(self) -> list[SampleBlock]:
        """Everything measured so far, rank by rank put together."""
        with self._lock:
            columns = [self.rows[rank] for rank in range(self.layout.ranks)]
        return [join_ranks(rows, self.layout.peers) for rows in zip(*columns, strict=True)]


def run_layout(
    layout: RankLayout,
    spec: Spec,
    deadline_s: float,
    on_progress: Progress | None = None,
) -> LayoutOutcome:
    """Measure one layout. ``RankFailed`` where a rank fails or the deadline passes; leaves nothing behind."""
    collector = Collector(layout, on_progress)
    command = [sys.executable, "-m", "frogzmq.workbench.bench.worker", spec.to_text()]
    with Ranks(layout, command, on_line=collector.line) as ranks:
        ranks.wait(deadline_s, poll=collector.sample, every_s=SAMPLE_S)
    outcome = LayoutOutcome(layout, blocks=collector.blocks())
    if collector.base is not None and collector.base.peers:
        outcome.peer_idle_bytes = collector.base.peers // layout.peers
    for cell in spec.cells():
        outcome.cells[cell] = [
            _figures(label, cell, outcome.blocks, collector.samples, layout, name == "frogzmq")
            for label, name in zip(labels_of(spec.backends), spec.backends, strict=True)
        ]
    return outcome


def _figures(
    label: str,
    cell: tuple[str, int],
    blocks: list[SampleBlock],
    samples: list[Sample],
    layout: RankLayout,
    own_peers: bool,
) -> Figures:
    collective, nbytes = cell
    mine = select(blocks, label, collective, nbytes)
    memory = None
    if collective != DDP:  # which keeps gradients and buckets of all contenders
        memory = peak_memory(mine, samples, tensor_bytes(collective, nbytes, layout.ranks), own_peers)
    return summarise(label, nbytes, mine, memory, collective)
