"""Simulated members on busy machines, for which every heartbeat takes time to process."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from support.team.simulator.member import SimMember, Surroundings
from support.team.simulator.records import Snapshot

from frogzmq.fabric.core.jobs.heartbeats import HeartbeatQueue
from frogzmq.fabric.wire.messages.heartbeats import Heartbeat, HeartbeatReceived
from frogzmq.team.protocol.events import MemberInfo


@dataclass(frozen=True)
class ProcessingCost:
    """How long a member needs to receive a heartbeat, and each setup that is attached to it."""

    heartbeat_s: float
    setup_s: float

    def of(self, beat: Heartbeat) -> float:
        return self.heartbeat_s + self.setup_s * len(beat.envelope.setups)


class BusyMember(SimMember):
    """A member that processes all waiting heartbeats and then ticks, like the thread of a ``MachineDriver``.

    Attributes:
        longest_queue: The most heartbeats that have waited at once.
    """

    def __init__(
        self, team: Surroundings, host: str, number: int, start: Snapshot, cost: ProcessingCost
    ) -> None:
        super().__init__(team, host, number, start)
        self.cost = cost
        self.longest_queue = 0
        self._queue = HeartbeatQueue()

    def receive_heartbeat(self, member: MemberInfo) -> None:
        self._queue.put(HeartbeatReceived(who=member.who, beat=member.beat))

    def _tick(self) -> None:
        batch = list(iter(self._queue.pop, None))
        self.longest_queue = max(self.longest_queue, len(batch))
        busy_s = sum(self.cost.of(message.beat) for message in batch)
        self._world.after(busy_s, lambda: self.run(partial(self._finish_batch, batch)))

    def _finish_batch(self, batch: list[HeartbeatReceived]) -> None:
        for message in batch:
            super().receive_heartbeat(MemberInfo(message.who, message.beat))
        super()._tick()
