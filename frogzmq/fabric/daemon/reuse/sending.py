"""Decides which blocks of an outgoing chunk are replaced with references. Performs no I/O."""

from __future__ import annotations

import threading
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial

from frogzmq.base.types import Descriptor, Digest, GroupId, OpKind, PeerId
from frogzmq.fabric.core.collectives.op import ChunkKey
from frogzmq.fabric.core.effects import SendChunk
from frogzmq.fabric.daemon.reuse.guesses import BroadcastBackoff, GatherHistory
from frogzmq.fabric.wire.blocks import (
    BLOCK_BYTES,
    SparseChunk,
    Sparsifier,
    digest_block,
    split_blocks,
    split_digests,
)

MAX_RECENT_CHUNKS = 4096  # per group, which takes up to 5 MiB
MIN_OMITTED_BYTES = 4 << 10  # More than the references of the largest chunk take.


class _BlockHasher:
    """Hashes the blocks of chunks, unless it has recently seen the same chunk. It is thread-safe."""

    def __init__(self) -> None:
        self._recent: OrderedDict[Digest, bytes] = OrderedDict()
        self._lock = threading.Lock()

    def digests(self, chunk_digest: Digest, blocks: list[memoryview]) -> list[bytes]:
        if (known := self._recent.get(chunk_digest)) is not None:
            return split_digests(known)
        digests = [digest_block(block) for block in blocks]
        with self._lock:
            self._recent[chunk_digest] = b"".join(digests)
            if len(self._recent) > MAX_RECENT_CHUNKS:
                self._recent.popitem(last=False)
        return digests


class _OutgoingChunk:
    """The blocks of one chunk. They are hashed once, however many receivers and threads need them.

    ``select`` is given their digests, and returns the indices of the blocks to include at first.
    """

    def __init__(
        self, digest: Digest, hasher: _BlockHasher, select: Callable[[list[bytes]], Sequence[int]]
    ) -> None:
        self.receivers: set[PeerId] = set()
        self._hash = partial(hasher.digests, digest)
        self._select = select
        self._digests: list[bytes] = []
        self._selected: Sequence[int] = ()
        self._lock = threading.Lock()

    def sparsify(self, requested: Sequence[int] | None, payload: memoryview) -> SparseChunk | None:
        blocks = split_blocks(payload)
        with self._lock:
            if not self._digests:
                self._digests = self._hash(blocks)
                self._selected = self._select(self._digests)
        indices = self._selected if requested is None else requested
        chunk = SparseChunk(self._digests, {index: blocks[index] for index in indices if index < len(blocks)})
        return chunk if len(payload) - chunk.included_bytes >= MIN_OMITTED_BYTES else None


@dataclass
class _OutgoingOp:
    descriptor: Descriptor
    select: Callable[[list[bytes]], Sequence[int]]
    chunks: dict[ChunkKey, _OutgoingChunk] = field(default_factory=dict)
    sent_bytes: int = 0  # including the omitted blocks
    requested_bytes: int = 0


class _OutgoingGroup:
    def __init__(self) -> None:
        self.ops: dict[int, _OutgoingOp | None] = {}  # None for a broadcast that is sent whole.
        self.hasher = _BlockHasher()
        self.backoff = BroadcastBackoff()
        self.peers_without_cache: set[PeerId] = set()

    @cached_property
    def history(self) -> GatherHistory:
        return GatherHistory()


class ReferenceSender:
    """The sending side of all groups.

    A broadcast omits every block at first. An all-gather omits those that this machine has sent before.
    """

    def __init__(self) -> None:
        self._groups: defaultdict[GroupId, _OutgoingGroup] = defaultdict(_OutgoingGroup)

    def add_op(self, gid: GroupId, seq: int, descriptor: Descriptor) -> None:
        """Use references for an operation's chunks. Further calls for that operation have no effect."""
        group = self._groups[gid]
        if seq in group.ops:
            return
        if descriptor.kind == OpKind.ALL_GATHER:
            group.ops[seq] = _OutgoingOp(descriptor, group.history.add)
        elif group.backoff.should_try(descriptor):
            group.ops[seq] = _OutgoingOp(descriptor, lambda digests: ())
        else:
            group.ops[seq] = None

    def prepare(self, effect: SendChunk) -> Sparsifier | None:
        """Return the function that omits a chunk's blocks, or None if the chunk is to be sent whole."""
        peer, header, request = effect.peer, effect.header, effect.request
        group = self._groups[header.gid]
        op = group.ops.get(header.seq)
        if op is None or header.size < MIN_OMITTED_BYTES:
            return None
        chunk = op.chunks.setdefault(header[2:5], _OutgoingChunk(header.digest, group.hasher, op.select))
        if request is not None:
            op.requested_bytes += min(len(request.blocks) * BLOCK_BYTES, header.size)
            if not request.has_cache:
                group.peers_without_cache.add(peer)
            return partial(chunk.sparsify, request.blocks)
        if peer in chunk.receivers:
            return None  # This is a repair, which must not depend on whatever went wrong.
        if op.descriptor.kind == OpKind.ALL_GATHER and peer in group.peers_without_cache:
            return None
        chunk.receivers.add(peer)
        op.sent_bytes += header.size
        return partial(chunk.sparsify, None)

    def close_op(self, gid: GroupId, seq: int) -> None:
        group = self._groups.get(gid)
        if group is None:
            return
        op = group.ops.pop(seq, None)
        if op is not None and op.sent_bytes and op.descriptor.kind == OpKind.BROADCAST:
            group.backoff.record(op.descriptor, 1 - op.requested_bytes / op.sent_bytes)

    def close_group(self, gid: GroupId) -> None:
        self._groups.pop(gid, None)
