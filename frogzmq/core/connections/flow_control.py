"""Flow control of chunks: how much may be under way to each peer.

A sender keeps at most ``window`` units of chunks on the link to one peer that the peer has not yet taken
off it; the rest waits here, earlier ops first. The receiver says how much it has taken *in all*
(``Credit``), so a lost credit is healed by the next one. Without this, chunks would pile up in ZeroMQ's
queues, where control messages would wait behind them and memory would have no bound. Credits are given
when a chunk is verified, not when it is used: what an op needs later never blocks what it needs now.

A link that stands loses nothing, however thin it is. So a chunk that is under way is not sent again when
it is asked for: on a thin line it may take seconds, and a second copy would take the room of the first.
Who asks says first what it has taken, so that nothing is thought to be under way that is not; and where
that has not grown for ``STUCK_S``, and the driver saw no bytes leave for that peer meanwhile either, the link
did lose what was on it. (Ten connections that share a thin line may take minutes for a chunk each.)
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from typing import TypeAlias

from frogzmq.core.effects import Effect, Send, SendChunk
from frogzmq.types import PeerId
from frogzmq.wire.messages import ChunkHeader, Credit

MIN_COST = 4096  # even an empty chunk costs this much, so that the window bounds messages as well as bytes
STUCK_S = 3.0  # a link that brought nothing for so long, says who waits there, lost what was under way


def cost_of(header: ChunkHeader) -> int:
    """Units that a chunk takes of the window: its bytes, at least ``MIN_COST``."""
    return max(header.size, MIN_COST)


Name: TypeAlias = tuple[bytes, int, int, int, int]  # a chunk: group, op, role, part, index


def _name(header: ChunkHeader) -> Name:
    return header[:5]


@dataclass(slots=True)
class _Flow:
    """Chunks to and from one peer, in units of ``cost_of``."""

    queue: list[tuple[int, int, SendChunk]] = field(default_factory=list)  # by op number, then as they came
    flying: dict[Name, int] = field(default_factory=dict)  # maybe under way, in order -> ``sent`` with them
    instance: str = ""
    sent: int = 0
    forgiven: int = 0  # under way when a link broke: arrived or lost, nobody can tell
    taken_there: int = 0
    moved_to: int = -1  # ``taken_there`` when somebody asked for what is under way, and when that changed
    moved_at: float = 0.0
    taken_here: int = 0
    said: int = 0  # of ``taken_here``

    @property
    def under_way(self) -> int:
        return self.sent - self.forgiven - self.taken_there

    def leaves(self, header: ChunkHeader) -> None:
        if self.sent - self.forgiven <= self.taken_there:
            self.moved_to = -1  # the link had nothing to bring until now
        self.sent += cost_of(header)
        name = header[:5]
        self.flying.pop(name, None)  # a second copy is under way for longer than the first
        self.flying[name] = self.sent

    def forgive(self) -> None:
        self.forgiven += max(self.under_way, 0)
        self.flying.clear()
        self.moved_to = -1

    def is_stuck(self, now: float) -> bool:
        """Whether nothing was taken off the link since somebody asked ``STUCK_S`` ago."""
        if self.taken_there != self.moved_to:
            self.moved_to = self.taken_there
            self.moved_at = now
        return now - self.moved_at >= STUCK_S


class FlowControl:
    """Windows and queues towards all peers. ``leaves`` is given each chunk that leaves, to complete it."""

    def __init__(self, window: int, leaves: Callable[[SendChunk], SendChunk] = lambda effect: effect) -> None:
        self.window = window
        self._leaves = leaves
        self._flows: defaultdict[PeerId, _Flow] = defaultdict(_Flow)
        self._count = 0

    def send(self, effect: SendChunk, out: list[Effect]) -> None:
        """Now if the window allows, else queue it (by op number)."""
        flow = self._flows[effect.peer]
        if not flow.queue and flow.under_way < self.window:
            flow.leaves(effect.header)
            out.append(self._leaves(effect))
            return
        self._count += 1
        heappush(flow.queue, (effect.header.seq, self._count, effect))
        self._drain(flow, out)  # the window may have opened since, where what was under way is given up

    def _drain(self, flow: _Flow, out: list[Effect]) -> None:
        while flow.queue and flow.under_way < self.window:
            effect = heappop(flow.queue)[2]
            flow.leaves(effect.header)
            out.append(self._leaves(effect))

    def credited(self, peer: PeerId, taken: int, out: list[Effect]) -> None:
        """``peer`` has taken ``taken`` units off our link to it in all."""
        flow = self._flows[peer]
        flow.taken_there = min(max(flow.taken_there, taken), flow.sent)
        if flow.under_way <= 0:
            flow.flying.clear()
        else:
            # A link has several connections: what was sent later on one may be taken before.
            arrived = flow.forgiven + flow.taken_there - self.window // 4
            while flow.flying and next(iter(flow.flying.values())) <= arrived:
                del flow.flying[next(iter(flow.flying))]
        self._drain(flow, out)

    def took(self, peer: PeerId, header: ChunkHeader, out: list[Effect]) -> None:
        """A chunk from ``peer`` was taken off its link: owe it credit, and say so now and then."""
        flow = self._flows[peer]
        flow.taken_here += cost_of(header)
        if flow.taken_here - flow.said >= self.window // 8:
            self.tell(peer, out)

    def tell(self, peer: PeerId, out: list[Effect], *, again: bool = False) -> None:
        """Say now what has been taken off the link from ``peer``; before asking for what did not come."""
        flow = self._flows[peer]
        if flow.taken_here > (0 if again else flow.said):
            flow.said = flow.taken_here
            out.append(Send(peer, Credit(cost=flow.taken_here)))

    def reconnected(self, peer: PeerId, out: list[Effect]) -> None:
        """The link is new: what was under way has arrived or is lost."""
        self._flows[peer].forgive()
        self.tell(peer, out, again=True)
        self._drain(self._flows[peer], out)

    def unsent(self, peer: PeerId, cost: int, out: list[Effect]) -> None:
        """Chunks of this ``cost_of`` were let go and never left: the window is open to others again."""
        flow = self._flows[peer]
        flow.forgiven += min(cost, max(flow.under_way, 0))
        self._drain(flow, out)

    def forget(self, peer: PeerId) -> None:
        """``peer`` is taken for dead. Its counts stay: one that only slept goes on with its own."""
        flow = self._flows.get(peer)
        if flow is not None:
            flow.queue.clear()
            flow.forgive()

    def met(self, peer: PeerId, instance: str) -> None:
        """``peer`` is up; a new instance of it counts from nothing."""
        if self._flows[peer].instance not in ("", instance):
            del self._flows[peer]
        self._flows[peer].instance = instance

    def drop_op(self, gid: bytes, seq: int, part: int | None = None) -> None:
        """Forget queued chunks (of one part) of an op that failed or closed."""

        def stays(header: ChunkHeader) -> bool:
            return header.seq != seq or header.gid != gid or part not in (None, header.part)

        for flow in self._flows.values():
            if flow.queue:
                flow.queue = [row for row in flow.queue if stays(row[2].header)]
                heapify(flow.queue)

    def wanted(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """``peer`` asks for chunks: if its link brought nothing for long, what is queued goes without credit.

        Else a queue behind lost chunks that nobody asks for any more would wait for ever.
        """
        flow = self._flows[peer]
        if flow.under_way > 0 and flow.is_stuck(now):
            flow.forgive()
            self._drain(flow, out)

    def moving(self, peer: PeerId, now: float) -> None:
        """The driver sees bytes of chunks arrive at ``peer``, though perhaps no whole one yet."""
        flow = self._flows.get(peer)
        if flow is not None:
            flow.moved_to = flow.taken_there
            flow.moved_at = now

    def coming(
        self, peer: PeerId, gid: bytes, seq: int, key: tuple[int, int, int], now: float, *, arrived: bool
    ) -> bool:
        """Whether that chunk is under way to ``peer`` or waits here for credit: a repair would be a copy.

        ``arrived``: the peer has had it, and could not use it; then only a queued one counts.
        """
        flow = self._flows.get(peer)
        if flow is None:
            return False
        name = (gid, seq, *key)
        if not arrived and name in flow.flying:
            if not flow.is_stuck(now):
                return True
            flow.forgive()
        return any(row[0] == seq and _name(row[2].header) == name for row in flow.queue)

    def owed(self) -> dict[PeerId, int]:
        """Units that each peer was to get and is not known to have taken; none where nothing is owed."""
        return {
            peer: max(flow.under_way, 0) + sum(cost_of(row[2].header) for row in flow.queue)
            for peer, flow in self._flows.items()
            if flow.queue or flow.under_way >= self.window // 8  # less may have been taken and not said yet
        }

    def snapshot(self) -> dict[str, dict[str, int]]:
        return {
            str(peer): {"under_way": max(flow.under_way, 0), "queued": len(flow.queue)}
            for peer, flow in self._flows.items()
        }
