"""A common interface to the simulated and the real fabric, so that one conformance suite runs on both.

``SimFabric`` runs the core on a virtual clock. ``ZmqFabric`` uses real peers and real rank connections,
without torch and with one thread per rank.
"""

from __future__ import annotations

import os
import secrets
import threading
from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np
from support.peers.processes import PeerProcess
from support.simulation.cluster import Cluster

from frogzmq.base.types import Descriptor, Mode, Order
from frogzmq.errors import FrogError
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

WAIT_S = 30.0
Result = bytes | None | FrogError
"""A rank's outcome: the result bytes, None if the operation has no result for that rank, or an error."""


class Fabric(Protocol):
    """One process group whose ranks are placed on several machines."""

    placement: list[int]

    def run(self, calls: Sequence[tuple[Descriptor, bytes] | None]) -> list[Result]:
        """Run one call per rank, skipping ranks whose entry is None, and return each rank's outcome."""
        ...

    def leave(self, rank: int, reason: str) -> None:
        """Make a rank fail and report ``reason``."""
        ...

    def die(self, rank: int) -> None:
        """Make a rank disappear without notifying its peer."""
        ...

    def close(self) -> None:
        """Release all resources."""
        ...


class SimFabric:
    """The fabric in the simulator."""

    def __init__(self, placement: list[int], mode: Mode, order: Order) -> None:
        self.placement = placement
        hosts = [placement.count(h) for h in range(max(placement) + 1)]
        self.cluster = Cluster(hosts, mode=mode, order=order, placement=placement, seed="contract")
        self.cluster.join()
        self.gone: set[int] = set()

    def run(self, calls: Sequence[tuple[Descriptor, bytes] | None]) -> list[Result]:
        cluster = self.cluster
        wait_for = []
        for rank, call in enumerate(calls):
            if call is not None:
                cluster.post(rank, *call)
                wait_for.append(rank)

        def done() -> bool:
            return all(r in cluster.errors or cluster.seq[r] in cluster.results[r] for r in wait_for)

        cluster.world.run(done, WAIT_S)
        cluster.world.advance(0.5)
        return [
            cluster.errors.get(rank, cluster.results[rank].get(cluster.seq[rank]))
            if cluster.seq[rank] not in cluster.results[rank]
            else cluster.results[rank][cluster.seq[rank]]
            for rank in range(len(calls))
        ]

    def leave(self, rank: int, reason: str) -> None:
        self.cluster.leave(rank, clean=False, reason=reason)
        self.cluster.world.advance(0.5)

    def die(self, rank: int) -> None:
        self.leave(rank, "exited without leaving the group")

    def close(self) -> None:
        pass


class ZmqFabric:
    """The real fabric. ``machines`` are running peers, and each rank is a client connection with a thread."""

    def __init__(
        self, placement: list[int], mode: Mode, order: Order, machines: Sequence[PeerProcess]
    ) -> None:
        self.placement = placement
        self.machines = machines
        self.clients: list[Client] = []
        try:
            self._start(mode, order)
        except BaseException:
            self.close()
            raise

    def _start(self, mode: Mode, order: Order) -> None:
        for host in self.placement:
            self.clients.append(Client(runtime_dir=self.machines[host].runtime_dir))
        members = [
            Member(rank=rank, pid=os.getpid(), host="test", who=client.welcome.who)
            for rank, client in enumerate(self.clients)
        ]
        gid = secrets.token_hex(16)
        joins = [
            JoinGroup(
                gid=gid,
                job="test",
                name="default",
                rank=rank,
                size=len(members),
                timeout_s=WAIT_S,
                options=GroupOptions(mode=mode, order=order),
                members=members,
            )
            for rank in range(len(members))
        ]
        self.groups = self._run_in_threads(
            [lambda c=c, j=j: c.join(j) for c, j in zip(self.clients, joins, strict=True)]
        )
        failed = [group for group in self.groups if isinstance(group, FrogError)]
        assert not failed, f"{failed}\n{self._logs()}"

    def _logs(self) -> str:
        return "\n".join(f"--- {machine.log.name}\n{machine.text()}" for machine in self.machines)

    def _run_in_threads(self, actions: Sequence[Callable[[], object] | None]) -> list:
        results: list = [None] * len(actions)

        def work(index: int, action: Callable[[], object]) -> None:
            try:
                results[index] = action()
            except FrogError as error:
                results[index] = error

        threads = [
            threading.Thread(target=work, args=(index, action), daemon=True)
            for index, action in enumerate(actions)
            if action is not None
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(WAIT_S + 10)
            assert not thread.is_alive(), f"A rank did not finish in time.\n{self._logs()}"
        return results

    def _call(self, rank: int, descriptor: Descriptor, data: bytes) -> Result:
        world_size = len(self.placement)
        input_bytes = descriptor.input_bytes(rank, world_size)
        output_bytes = descriptor.output_bytes(rank, world_size)
        output = np.zeros(max(output_bytes, 0), np.uint8)
        src = np.frombuffer(data, np.uint8) if input_bytes else None
        op = self.groups[rank].post(descriptor, src, [output] if output_bytes >= 0 else [])
        op.wait(WAIT_S)
        return output.tobytes() if output_bytes >= 0 else None

    def run(self, calls: Sequence[tuple[Descriptor, bytes] | None]) -> list[Result]:
        return self._run_in_threads(
            [
                None if call is None else (lambda r=rank, c=call: self._call(r, *c))
                for rank, call in enumerate(calls)
            ]
        )

    def leave(self, rank: int, reason: str) -> None:
        self.clients[rank].close(clean=False, reason=reason)

    def die(self, rank: int) -> None:
        self.clients[rank].abandon()

    def close(self) -> None:
        for client in self.clients:
            client.close()
