"""The part of a benchmark rank that depends on where the ranks run: its connections and its counters."""

from __future__ import annotations

import gc
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import asdict
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from frogzmq.base.platform.probes import cpu_seconds, tcp_sockets
from frogzmq.fabric.config import runtime_dir
from frogzmq.workbench.bench import probes
from frogzmq.workbench.bench.collectives import Case, CollectiveCase, DdpCase
from frogzmq.workbench.bench.measure import SampleBlock, emit, merge_ranks
from frogzmq.workbench.bench.spec import DDP, RankLayout, Spec, labels_of

TIMEOUT = timedelta(seconds=120)


def _from_all_ranks(value: Any) -> list[Any]:
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


class Placement(ABC):
    """Connects a rank to the others, and counts the resources that it uses."""

    untimed_iterations = 1  # at the start of each block, to synchronize the ranks

    def __init__(self, spec: Spec) -> None:
        self.spec = spec
        self.groups: dict[str, Any] = {}  # the argument of ``Case.run``, by the backend's label

    @abstractmethod
    def connect(self) -> AbstractContextManager[None]:
        """Create ``groups``, and shut them down afterward."""

    @abstractmethod
    def make_case(self, collective: str, nbytes: int) -> Case:
        """Create this rank's tensors for a cell."""

    @abstractmethod
    def count_block(self, block: SampleBlock) -> AbstractContextManager[None]:
        """Record in ``block`` what the enclosed iterations use."""

    def count_iteration(self) -> AbstractContextManager[None]:
        """Count what one iteration uses without its preparation, if the difference matters."""
        return nullcontext()

    def times(self, spans: list[tuple[float, float]], nbytes: int) -> list[float]:
        """Return the times to report for a block, given the start and end of each iteration."""
        return [end - start for start, end in spans[self.untimed_iterations :]]

    def report(self, block: SampleBlock) -> None:
        """Send a block to the launcher, merged with those of the other ranks."""
        merged = merge_ranks(_from_all_ranks(block))
        if dist.get_rank() == 0:
            emit("block", **asdict(merged))


class LocalPlacement(Placement):
    """Ranks on this machine. Each backend has a process group, and the default one is for control traffic."""

    @contextmanager
    def connect(self) -> Iterator[None]:
        dist.init_process_group("gloo", timeout=TIMEOUT)
        self._backends = dict(zip(labels_of(self.spec.backends), self.spec.backends, strict=True))
        for label, backend in self._backends.items():
            self.groups[label] = dist.new_group(backend=backend, timeout=TIMEOUT)
            dist.all_reduce(torch.ones(1), group=self.groups[label])
        layout = RankLayout(dist.get_world_size(), self.spec.peers)
        self._host = layout.host_of(dist.get_rank())
        self._host_of_port: dict[int, int] = {}
        for ports in _from_all_ranks({port: self._host for port, _, _ in tcp_sockets()}):
            self._host_of_port.update(ports)
        # Each machine's first rank accounts for the peer.
        peer = probes.query_peer(runtime_dir()) if layout.ranks_of(self._host)[0] == dist.get_rank() else None
        self._peer_pid = peer.pid if peer else 0
        emit("ready", pid=os.getpid(), peer=self._peer_pid, arena=peer.arena if peer else [])
        dist.barrier()
        yield
        dist.barrier()
        # If DDP outlived a Gloo group, it would join Gloo's threads with the GIL held, which can deadlock.
        self.groups.clear()
        gc.collect()
        dist.destroy_process_group()

    def make_case(self, collective: str, nbytes: int) -> Case:
        if collective == DDP:
            return DdpCase(nbytes, dist.get_rank(), dist.get_world_size())
        return CollectiveCase(collective, nbytes, dist.get_rank(), dist.get_world_size())

    @contextmanager
    def count_block(self, block: SampleBlock) -> Iterator[None]:
        # A peer's counter is read between barriers, because a rank that only sends returns before its data
        # has left, and a rank that starts early could send too soon. A rank's counter excludes the barriers.
        backend = self._backends[block.label]
        dist.barrier()
        sent_before = self._sent_by_peer(backend)
        dist.barrier()
        sent_before += self._sent_by_rank(backend)
        cpu_before = self._cpu_seconds(backend)
        block.began = time.monotonic()
        yield
        block.ended = time.monotonic()
        block.cpu_s = self._cpu_seconds(backend) - cpu_before
        sent = self._sent_by_rank(backend)
        dist.barrier()
        block.sent = [0] * self.spec.peers
        block.sent[self._host] = sent + self._sent_by_peer(backend) - sent_before

    def _cpu_seconds(self, backend: str) -> float:
        if backend == "frogzmq" and self._peer_pid:
            return time.process_time() + cpu_seconds(self._peer_pid)
        return time.process_time()

    def _sent_by_rank(self, backend: str) -> int:
        if self.spec.peers == 1 or backend == "frogzmq":
            return 0
        return probes.bytes_sent_to_other_hosts(self._host_of_port, self._host)

    def _sent_by_peer(self, backend: str) -> int:
        if self.spec.peers == 1 or backend != "frogzmq" or not self._peer_pid:
            return 0
        peer = probes.query_peer(runtime_dir())
        return sum(link["bytes_sent"] for link in peer.snapshot["fabric"]["links"]) if peer else 0
