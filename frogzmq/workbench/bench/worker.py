"""One benchmark rank. Run it as ``python -m frogzmq.workbench.bench.worker SPEC`` with the env:// variables.

All backends run in the same processes, each in a separate process group. The default Gloo group carries the
benchmark's control traffic. Each rank prints its measurements as JSON lines that start with
``RESULT_PREFIX``, and ``launch.Collector`` merges them.

A *cell* is one collective at one tensor size. Within a cell, the backends take turns, and each turn is a
*block* of consecutive iterations. In a *round*, every backend runs one block.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import time
from dataclasses import dataclass
from datetime import timedelta
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist

import frogzmq
from frogzmq.config import runtime_dir
from frogzmq.platform.probes import cpu_seconds, tcp_sockets
from frogzmq.workbench.bench import probes
from frogzmq.workbench.bench.collectives import CollectiveCase, DdpCase, make_case
from frogzmq.workbench.bench.probes import bytes_sent, query_peer
from frogzmq.workbench.bench.spec import RESULT_PREFIX, RankLayout, Spec, block_length, labels_of

TIMEOUT = timedelta(seconds=120)


@dataclass(frozen=True)
class Contender:
    """A backend under test and its process group. ``label`` is unique even if a backend is listed twice."""

    label: str
    backend: str
    group: Any


def emit(kind: str, **values: object) -> None:
    """Send a message to the launcher through stdout."""
    sys.stdout.write(f"{RESULT_PREFIX}{json.dumps({'kind': kind, **values})}\n")
    sys.stdout.flush()


class BenchRank:
    """Runs the benchmark on one rank."""

    def __init__(self, spec: Spec) -> None:
        self.spec = spec
        self.layout = RankLayout(spec.ranks, spec.peers)
        self.rank = dist.get_rank()
        self.host = self.layout.host_of(self.rank)
        self.is_first_local_rank = self.layout.ranks_of(self.host)[0] == self.rank
        self.runtime_dir = runtime_dir()
        self.contenders = [
            Contender(label, backend, dist.new_group(backend=backend, timeout=TIMEOUT))
            for label, backend in zip(labels_of(spec.backends), spec.backends, strict=True)
        ]
        for contender in self.contenders:
            dist.all_reduce(torch.ones(1), group=contender.group)
        self.ports = self._exchange_ports()
        peer_status = query_peer(self.runtime_dir) if self.is_first_local_rank else None
        self.peer_pid = peer_status.pid if peer_status else 0
        arena = list(peer_status.arena) if peer_status else []
        emit("ready", rank=self.rank, pid=os.getpid(), peer=self.peer_pid, arena=arena)
        dist.barrier()

    def _exchange_ports(self) -> dict[int, int]:
        """Return a map from each local TCP port of each rank to that rank's machine."""
        local_ports = [local_port for local_port, _, _ in tcp_sockets()]
        ports_by_rank: list[Any] = [None] * self.layout.ranks
        dist.all_gather_object(ports_by_rank, local_ports)
        return {port: self.layout.host_of(rank) for rank, ports in enumerate(ports_by_rank) for port in ports}

    def broadcast_value(self, value: float) -> float:
        """Return rank 0's value on every rank. This also acts as a barrier."""
        tensor = torch.tensor([value], dtype=torch.float64)
        dist.broadcast(tensor, 0)
        dist.barrier()
        return float(tensor.item())

    def cpu_seconds(self, contender: Contender) -> float:
        """Return this rank's CPU seconds. For frogzmq, each machine's first rank adds those of the peer."""
        include_peer = contender.backend == "frogzmq" and self.peer_pid
        return time.process_time() + (cpu_seconds(self.peer_pid) if include_peer else 0.0)

    def _sent_by_rank(self, contender: Contender) -> int:
        """Return the bytes that this process has sent to other machines.

        This is 0 for frogzmq, because the peer sends the data.

        Read this before any barrier that follows the operations, because the barrier's traffic would be
        counted too.
        """
        if self.layout.peers == 1 or contender.backend == "frogzmq":
            return 0
        return probes.bytes_sent_to_other_hosts(self.ports, self.host)

    def _sent_by_peer(self, contender: Contender) -> int:
        """Wait for all ranks, then return the bytes sent by this machine's peer, or 0 for other backends.

        The barrier on the control group is needed for two reasons. A rank that only sends, such as the
        source of a broadcast, returns before its data has left. And a rank that starts early could send
        before another rank has read the counter.
        """
        dist.barrier()
        if self.layout.peers == 1 or contender.backend != "frogzmq":
            return 0
        peer_status = query_peer(self.runtime_dir) if self.is_first_local_rank else None
        return bytes_sent(peer_status) if peer_status else 0

    def run_block(self, contender: Contender, case: CollectiveCase | DdpCase, count: int) -> dict[str, Any]:
        """Run one untimed iteration to synchronize the ranks, then ``count`` timed ones back to back."""
        group = contender.group
        clock = time.perf_counter
        case.fill()
        before = self._sent_by_peer(contender)
        dist.barrier()
        sent = self._sent_by_rank(contender)
        cpu = self.cpu_seconds(contender)
        start = time.monotonic()
        case.run(group)
        timestamps = [clock()]
        for _ in range(count):
            case.run(group)
            timestamps.append(clock())
        end = time.monotonic()
        cpu = self.cpu_seconds(contender) - cpu
        sent = self._sent_by_rank(contender) - sent
        sent += self._sent_by_peer(contender) - before
        if case.clobbers_inputs:
            case.fill()
            case.run(group)
        case.check(contender.label, 1 if case.clobbers_inputs else count + 1)
        return {
            "label": contender.label,
            "collective": case.collective,
            "nbytes": case.nbytes,
            "host": self.host,
            "rank": self.rank,
            "began": start,
            "ended": end,
            "cpu_s": cpu,
            "sent": sent,
            "iterations": [after - before for before, after in pairwise(timestamps)],
        }

    def run_cell(self, collective: str, nbytes: int) -> None:
        """Measure one cell: warm up, agree on block lengths, and alternate backends until time runs out."""
        case = make_case(collective, nbytes, self.rank, self.layout.ranks)
        lengths: dict[str, int] = {}
        for contender in self.contenders:
            warmup_times = [min(self.run_block(contender, case, 2)["iterations"]) for _ in range(2)]
            length = block_length(min(warmup_times), self.spec.block_s, self.layout.ranks)
            lengths[contender.label] = int(self.broadcast_value(length))
        start = time.monotonic()
        rounds = 0
        done = False
        while not done:
            # Reverse the order every round, because a block inherits the caches and CPU frequency that the
            # previous block left behind.
            for contender in self.contenders[:: 1 if rounds % 2 == 0 else -1]:
                emit("block", **self.run_block(contender, case, lengths[contender.label]))
            rounds += 1
            elapsed = time.monotonic() - start
            if self.rank == 0:
                fraction = min(1.0, elapsed / self.spec.seconds)
                # The key "share" is the fraction of the cell's time used, and "turns" counts the rounds.
                emit("progress", collective=collective, nbytes=nbytes, share=fraction, turns=rounds)
            done = bool(self.broadcast_value(float(elapsed >= self.spec.seconds and rounds >= 2)))


def run(spec: Spec) -> None:
    """Initialize the process groups, measure every cell, and shut down."""
    torch.set_num_threads(1)
    if "frogzmq" in spec.backends:
        frogzmq._register_backend()
    dist.init_process_group("gloo", timeout=TIMEOUT)
    rank = BenchRank(spec)
    for collective, nbytes in spec.cells():
        rank.run_cell(collective, nbytes)
    dist.barrier()
    # If DDP outlived a Gloo group, it would join Gloo's threads while holding the GIL, which can deadlock.
    del rank
    gc.collect()
    dist.destroy_process_group()


if __name__ == "__main__":
    run(Spec.from_text(sys.argv[1]))
