"""Takes a sparse chunk to its buffer: waits for a source of blocks, rebuilds it, and reports the result."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from frogzmq.base.types import GroupId, OpKind, PeerId, Role
from frogzmq.fabric.core import events
from frogzmq.fabric.core.collectives.op import ChunkKey
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.daemon.reuse.sources import BlockSource, CachedBlocks, OldOutput, Rebuilt, rebuild
from frogzmq.fabric.daemon.workers import ChunkTasks, Workers
from frogzmq.fabric.memory.block_cache import BlockCache
from frogzmq.fabric.memory.op_buffers import MAX_EARLY_BYTES, MAX_EARLY_CHUNKS, DataPlane
from frogzmq.fabric.wire.blocks import SparseChunk, digest_block, split_blocks
from frogzmq.fabric.wire.frames import ChunkHeader

MIN_WAITING_COST = MAX_EARLY_BYTES // MAX_EARLY_CHUNKS  # So that the byte limit also limits their number.


class _Arrival(NamedTuple):
    peer: PeerId
    header: ChunkHeader
    chunk: SparseChunk

    @property
    def cost(self) -> int:
        return max(self.chunk.included_bytes, MIN_WAITING_COST)


@dataclass(slots=True)
class _IncomingOp:
    local_plan: LocalPlan | None = None
    source: BlockSource | None = None
    waiting: list[_Arrival] = field(default_factory=list)  # for the plan and the source
    received: dict[ChunkKey, dict[int, memoryview]] = field(default_factory=dict)
    """The blocks that have arrived for each chunk whose other blocks were requested."""
    digests: dict[ChunkKey, list[bytes]] = field(default_factory=dict)
    included: dict[ChunkKey, list[int]] = field(default_factory=dict)  # The other blocks were found here.
    missed: set[bytes] = field(default_factory=set)


class ReferenceReceiver:
    """The receiving side of all groups. It reports to the core through ``feed``.

    A sparse chunk returns its credit on arrival, because it may have to wait for a local rank.
    """

    def __init__(
        self,
        core: PeerCore,
        feed: Callable[[events.Event], None],
        workers: Workers,
        plane: DataPlane,
        cache: BlockCache,
    ) -> None:
        self._core = core
        self._feed = feed
        self._workers = workers
        self._tasks = ChunkTasks(workers)
        self._plane = plane
        self.cache = cache
        self._ops: dict[tuple[GroupId, int], _IncomingOp] = {}
        self._waiting_cost = 0

    def open_op(self, gid: GroupId, seq: int, local_plan: LocalPlan) -> None:
        op = self._ops.setdefault((gid, seq), _IncomingOp())
        op.local_plan = local_plan
        if local_plan.plan.descriptor.kind == OpKind.ALL_GATHER:
            self.cache.open_group(gid)
            op.source = CachedBlocks(self.cache, gid)
        self._resume(op)

    def put_old_output(self, gid: GroupId, seq: int, data: memoryview) -> None:
        """Look for a broadcast's blocks in ``data``. This may be called before or after ``open_op``."""
        op = self._ops.setdefault((gid, seq), _IncomingOp())
        op.source = OldOutput(data)
        self._resume(op)

    def close_op(self, gid: GroupId, seq: int) -> None:
        op = self._ops.pop((gid, seq), None)
        if op is not None:
            self._take_waiting(op)

    def close_group(self, gid: GroupId) -> None:
        for key in [key for key in self._ops if key[0] == gid]:
            self.close_op(*key)
        self.cache.close_group(gid)

    def on_chunk(self, peer: PeerId, header: ChunkHeader, chunk: SparseChunk) -> None:
        """Handle a decoded sparse chunk, of which nothing has been verified yet."""
        self._feed(events.ReferencesReceived(peer, header, chunk.included_bytes))
        self._start(_Arrival(peer, header, chunk))

    def _take_waiting(self, op: _IncomingOp) -> list[_Arrival]:
        waiting, op.waiting = op.waiting, []
        self._waiting_cost -= sum(arrival.cost for arrival in waiting)
        return waiting

    def _resume(self, op: _IncomingOp) -> None:
        for arrival in self._take_waiting(op):
            self._workers.defer((self._start, arrival))

    def _start(self, arrival: _Arrival, _: None = None) -> None:
        header = arrival.header
        if not self._core.needs_chunk(header):
            return
        op = self._ops.setdefault(header[:2], _IncomingOp())
        if op.local_plan is None or op.source is None:
            self._wait(op, arrival)
            return
        arrival.chunk.blocks.update(op.received.pop(header[2:5], {}))
        offset, _stop = op.local_plan.plan.chunk_bounds(*header[2:5])
        task = partial(rebuild, header, arrival.chunk, op.source, offset)
        self._tasks.run(header, task, partial(self._finish, op, arrival))

    def _wait(self, op: _IncomingOp, arrival: _Arrival) -> None:
        if self._waiting_cost + arrival.cost > MAX_EARLY_BYTES:
            self._core.stats.drops += 1  # It will be requested like a lost chunk.
            return
        op.waiting.append(arrival)
        self._waiting_cost += arrival.cost

    def _finish(self, op: _IncomingOp, arrival: _Arrival, rebuilt: Rebuilt) -> None:
        peer, header, chunk = arrival
        key = header[2:5]
        if not self._core.needs_chunk(header):  # Another copy has overtaken it, or the operation has failed.
            return
        op.digests[key] = chunk.digests
        if rebuilt.payload is not None:
            self._plane.put_chunk(header.gid, header.seq, *key, rebuilt.payload)
            op.included[key] = list(chunk.blocks)
            self._core.stats.bytes_reused += header.size - chunk.included_bytes
            self._feed(events.ChunkRebuilt(peer, header, is_intact=True))
        elif rebuilt.missing:
            op.received[key] = chunk.blocks
            op.missed.update(chunk.digests[index] for index in rebuilt.missing)
            self._feed(events.BlocksMissing(peer, header, rebuilt.missing, self.cache.max_slots > 0))
        else:
            self._feed(events.ChunkRebuilt(peer, header, is_intact=False))

    def remember(self, gid: GroupId, seq: int, piece: int) -> None:
        """Offer the cache a finished piece of an all-gather. May be called from any thread."""
        op = self._ops.get((gid, seq))
        if op is None or op.local_plan is None or not (op.missed or self.cache.has_slots(gid)):
            return
        plan = op.local_plan.plan
        ((part, span),) = plan.sources(piece)
        key = (Role.PART, part, span)
        data = self._plane.chunk(gid, seq, *key)
        if data is None or plan.parts[part].host == op.local_plan.my_host:
            return
        blocks = split_blocks(data.data)
        digests = op.digests.get(key) or [digest_block(block) for block in blocks]
        for index in op.included.get(key, range(len(blocks))):
            self.cache.write(gid, digests[index], blocks[index], was_missed=digests[index] in op.missed)
