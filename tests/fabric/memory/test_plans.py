"""Complete plans executed in memory, with one data plane per machine and chunks passed directly."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from support.ranks.reference import from_values, reference, results

from frogzmq.base.digests import digest_chunk
from frogzmq.base.types import (
    REDUCING,
    ROOTED,
    SPLIT,
    Descriptor,
    Digest,
    GroupId,
    Mode,
    OpKind,
    Order,
    PeerId,
    ReduceOp,
    Role,
    dtype_of,
)
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.core.plan.model import Plan, make_hosts
from frogzmq.fabric.memory.arena import Arena
from frogzmq.fabric.memory.client import ArenaMap
from frogzmq.fabric.memory.op_buffers import DataPlane
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.limits import INLINE_BYTES

GID = GroupId(b"g" * 16)
CHUNK = 4096
PLACEMENTS = {
    "one host": "aaa",
    "one rank": "a",
    "two hosts": "aabb",
    "two hosts, ranks mixed": "abab",
    "three hosts": "abca",
    "three lone ranks": "abc",
}
OPS = [
    (OpKind.ALL_REDUCE, ReduceOp.SUM),
    (OpKind.ALL_REDUCE, ReduceOp.AVG),
    (OpKind.ALL_REDUCE, ReduceOp.MAX),
    (OpKind.REDUCE, ReduceOp.SUM),
    (OpKind.BROADCAST, ReduceOp.NONE),
    (OpKind.ALL_GATHER, ReduceOp.NONE),
    (OpKind.BARRIER, ReduceOp.NONE),
    (OpKind.GATHER, ReduceOp.NONE),
    (OpKind.SCATTER, ReduceOp.NONE),
    (OpKind.REDUCE_SCATTER, ReduceOp.AVG),
    (OpKind.ALL_TO_ALL, ReduceOp.NONE),
]


def make_inputs(descriptor: Descriptor, size: int, seed: int) -> list[np.ndarray]:
    """Return one uint8 array per rank, with values whose sum depends on the order of addition."""
    rng = np.random.default_rng(seed)
    dtype = dtype_of(descriptor.dtype)
    counts = [descriptor.input_bytes(rank, size) // dtype.itemsize for rank in range(size)]
    if dtype.kind == "int":
        values = [rng.integers(-(1 << 40), 1 << 40, count) for count in counts]
        return [v.astype(dtype.numpy).view(np.uint8) for v in values]
    values = [rng.normal(0, 1, count) * 10.0 ** rng.integers(-3, 4, count) for count in counts]
    return [from_values(v.astype(np.float32), dtype).copy() for v in values]


class Machines:
    """Executes one operation on all machines, standing in for the core, the network and the ranks."""

    def __init__(self, plan: Plan, arenas: list[Arena | None], seq: int = 1, seed: int = 0) -> None:
        self.plan = plan
        self.arenas = arenas
        self.seq = seq
        self.planes = [DataPlane(arena) for arena in arenas]
        self.random = random.Random(f"order {seed}")
        self.leases: dict[int, object] = {}

    def contribute(self, host: int, rank: int, data: np.ndarray) -> None:
        arena = self.arenas[host]
        plane = self.planes[host]
        buf = data.copy()
        if arena is not None and len(data) > INLINE_BYTES:
            extent = arena.lease(f"rank{rank}", len(data))
            self.leases[rank] = extent
            buf = arena.view(extent.seg, extent.off, len(data))
            buf[:] = data
        elif arena is not None:
            buf = data.tobytes()  # type: ignore[assignment]
        plane.put_input(GID, self.seq, rank, buf)

    def header(self, role: Role, part: int, index: int, size: int, digest: Digest) -> ChunkHeader:
        return ChunkHeader(GID, self.seq, role, part, index, size, digest, b"", 0)

    def send(self, source: int, destination: int, role: Role, part: int, index: int, digest: Digest) -> None:
        """Transfer one chunk, and verify its digest as a receiver would."""
        assert self.planes[source].chunk(GID, self.seq, role, part, index) is not None
        payload = self.planes[source].payload(self.header(role, part, index, 0, digest))
        assert digest_chunk(payload) == digest
        received = memoryview(bytes(payload))
        for _ in range(2):  # A duplicate must have no effect.
            assert self.planes[destination].put_chunk(GID, self.seq, role, part, index, received)
        assert self.planes[destination].chunk(GID, self.seq, role, part, index) is not None

    def run(self, inputs: list[np.ndarray], late_host: int) -> None:
        """Execute the operation. ``late_host`` opens it only after the others have sent their parts."""
        plan = self.plan
        hosts = range(len(self.plan.hosts))
        late = {late_host} if len(hosts) > 1 else set()
        for host in hosts:
            self.contribute_all(host, inputs, opens=host not in late)
        parts = [(part, span.index) for part in plan.parts for span in plan.part_spans[part.index]]
        self.random.shuffle(parts)
        # The machine that opens late reduces and sends its parts after all other parts have arrived.
        parts.sort(key=lambda item: item[0].host in late)
        missing_sources = {piece: set(plan.sources(piece)) for piece in range(plan.num_pieces)}
        for part, span in parts:
            if part.host in late:
                for host in late:
                    self.planes[host].open(GID, self.seq, LocalPlan(plan, host))
                late = set()
            self.reduce_and_send_part(part.index, span)
            for sources in missing_sources.values():
                sources.discard((part.index, span))
            if not late and self.random.random() < 0.5:  # Results may arrive before all parts are sent.
                self.reduce_pieces([piece for piece, sources in missing_sources.items() if not sources])
                missing_sources = {piece: sources for piece, sources in missing_sources.items() if sources}
        for host in late:
            self.planes[host].open(GID, self.seq, LocalPlan(plan, host))
        self.reduce_pieces(list(missing_sources))

    def reduce_pieces(self, pieces: list[int]) -> None:
        """Reduce the pieces on their reducer machines, and send the results to their receivers."""
        plan = self.plan
        reductions = [(host, piece) for piece in pieces for host in plan.reducers(piece)]
        self.random.shuffle(reductions)
        for host, piece in reductions:
            is_sent = bool(plan.receivers(piece)) and plan.sender(piece) == host
            digest = self.planes[host].reduce(GID, self.seq, piece, is_sent)
            assert (digest is not None) == is_sent
            if digest is not None:
                for receiver in plan.receivers(piece):
                    self.send(host, receiver, Role.RESULT, 0, piece, digest)

    def contribute_all(self, host: int, inputs: list[np.ndarray], opens: bool) -> None:
        plan = self.plan
        ranks = list(self.plan.hosts[host].ranks)
        self.random.shuffle(ranks)
        for index, rank in enumerate(ranks):
            rooted = plan.descriptor.kind in (OpKind.BROADCAST, OpKind.SCATTER)
            if not rooted or rank == plan.descriptor.root:
                self.contribute(host, rank, inputs[rank])
            if index == 0 and opens:  # As in the core, the first rank to call the operation opens it.
                self.planes[host].open(GID, self.seq, LocalPlan(plan, host))

    def reduce_and_send_part(self, part: int, span: int) -> None:
        plan = self.plan
        host = plan.parts[part].host
        targets = plan.part_targets(part, span)
        if targets:
            digest = self.planes[host].reduce_part(GID, self.seq, part, span)
            assert digest is not None
            for target in targets:
                self.send(host, target, Role.PART, part, span, digest)

    def check(self, expected: list[bytes | None]) -> None:
        """Check each rank's result, and that machines that need no result have none."""
        for host, (plane, arena) in enumerate(zip(self.planes, self.arenas, strict=True)):
            for rank in self.plan.hosts[host].ranks:
                if not self.plan.needs_result(host):
                    with pytest.raises(LookupError):
                        plane.result(GID, self.seq, rank)
                elif self.plan.interval(rank) is not None:
                    self.check_rank(plane, arena, rank, expected[rank])

    def check_rank(self, plane: DataPlane, arena: Arena | None, rank: int, expected: bytes | None) -> None:
        assert expected is not None
        result = plane.result(GID, self.seq, rank)
        assert result.total == len(expected)
        if result.total <= INLINE_BYTES:
            assert result.inline == expected
        elif arena is None:
            assert (result.inline, result.seg) == (None, -1)
            assert bytes(plane.result_bytes(GID, self.seq)[result.off :][: result.total]) == expected
        else:
            assert result.inline is None
            mapped = ArenaMap(arena.paths)
            runs = result.runs or [(result.seg, result.off, result.total)]
            assert b"".join(bytes(mapped.view(*run)) for run in runs) == expected
            assert bool(result.runs) <= plane.is_zero_copy(GID, self.seq)

    def close(self) -> None:
        """Close the operation. Check that it reports the ranks that hold leases, and frees all memory."""
        for plane, arena, host in zip(self.planes, self.arenas, self.plan.hosts, strict=True):
            freed = plane.close(GID, self.seq)
            assert sorted(freed) == [rank for rank in host.ranks if rank in self.leases]
            for rank in freed:
                assert arena is not None
                arena.release(self.leases[rank])  # type: ignore[arg-type]
            usage = plane.usage()
            assert {k: v for k, v in usage.items() if k != "max_bytes"} == dict.fromkeys(
                ("ops", "heap_bytes", "reserved_bytes", "early_bytes"), 0
            )
            if arena is not None:
                assert arena.usage()["leased_bytes"] == 0


def make_descriptor(
    kind: OpKind, reduce: ReduceOp, dtype: str, nbytes: int, root: int, world: int, uneven: bool
) -> Descriptor:
    count = 0 if kind == OpKind.BARRIER else nbytes // dtype_of(dtype).itemsize
    if kind in SPLIT and uneven:
        blocks = world * world if kind == OpKind.ALL_TO_ALL else world
        rng = random.Random(nbytes)
        splits = tuple(rng.choice([0, count // 2, count]) for _ in range(blocks))
        return Descriptor(kind, reduce, dtype, (sum(splits),), root, splits)
    if kind in (OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL):
        count *= world
    return Descriptor(kind, reduce, dtype, (count,), root)


@pytest.mark.integration
@pytest.mark.parametrize("mode", [Mode.FAITHFUL, Mode.SHARD])
@pytest.mark.parametrize("placement", PLACEMENTS.values(), ids=PLACEMENTS)
@pytest.mark.parametrize(("kind", "reduce"), OPS, ids=lambda value: value.name.lower())
def test_every_kind_matches_the_reference(
    kind: OpKind, reduce: ReduceOp, placement: str, mode: Mode, tmp_path: Path
) -> None:
    hosts = make_hosts({rank: PeerId(machine) for rank, machine in enumerate(placement)})
    arenas = [
        Arena(tmp_path / f"shm{i}", max_bytes=64 << 20, fallback=tmp_path / f"disk{i}", warn=print)
        for i in range(len(hosts))
    ]
    for dtype in ("float32", "int64", "bfloat16"):
        for case, nbytes in enumerate((0, 8, 3 * CHUNK + 1000, INLINE_BYTES + 3 * CHUNK + 200)):
            root = case % len(placement) if kind in ROOTED else -1
            order = Order.RANK if case == 2 else Order.MACHINE
            uneven = dtype != "float32"
            descriptor = make_descriptor(kind, reduce, dtype, nbytes, root, len(placement), uneven)
            plan = make_plan(descriptor, hosts, mode, order, chunk_bytes=CHUNK, small_bytes=0)
            inputs = make_inputs(descriptor, len(placement), case)
            expected = results(descriptor, inputs, [host.ranks for host in hosts], order)
            for backing in (arenas, [None] * len(hosts)):
                machines = Machines(plan, list(backing), seed=case)
                machines.run(inputs, late_host=case % len(hosts))
                machines.check(expected)
                machines.close()
    for arena in arenas:
        arena.close()


def check_against_reference(descriptor: Descriptor, placement: str, mode: Mode, arenas: list) -> None:
    hosts = make_hosts(dict(enumerate(map(PeerId, placement))))
    plan = make_plan(descriptor, hosts, mode, Order.MACHINE, chunk_bytes=CHUNK, small_bytes=0)
    inputs = make_inputs(descriptor, len(placement), seed=0)
    machines = Machines(plan, arenas)
    machines.run(inputs, late_host=0)
    machines.check(results(descriptor, inputs, [host.ranks for host in hosts], Order.MACHINE))
    machines.close()


@pytest.mark.parametrize("nbytes", [8, 3 * CHUNK + 1000])
@pytest.mark.parametrize("mode", [Mode.FAITHFUL, Mode.SHARD])
@pytest.mark.parametrize(("kind", "reduce"), OPS, ids=lambda value: value.name.lower())
def test_every_kind_matches_the_reference_on_three_machines(
    kind: OpKind, reduce: ReduceOp, mode: Mode, nbytes: int
) -> None:
    root = 1 if kind in ROOTED else -1
    descriptor = make_descriptor(kind, reduce, "float32", nbytes, root, world=4, uneven=False)
    check_against_reference(descriptor, "abca", mode, [None] * 3)


@pytest.mark.parametrize("empty_rank", range(3))
def test_all_gather_in_shared_memory_allows_a_rank_to_contribute_nothing(
    empty_rank: int, tmp_path: Path
) -> None:
    splits = tuple(0 if rank == empty_rank else INLINE_BYTES for rank in range(3))
    descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "float32", (sum(splits),), splits=splits)
    with closing(
        Arena(tmp_path / "shm", max_bytes=64 << 20, fallback=tmp_path / "disk", warn=print)
    ) as arena:
        check_against_reference(descriptor, "aaa", Mode.AUTO, [arena])


def test_parts_of_other_machines_stay_intact_until_close() -> None:
    """A third machine may request any part long after it was reduced."""
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (3000,))
    hosts = make_hosts(dict(enumerate(map(PeerId, "aabbc"))))
    plan = make_plan(descriptor, hosts, Mode.FAITHFUL, Order.MACHINE, chunk_bytes=CHUNK, small_bytes=0)
    inputs = make_inputs(descriptor, 5, 1)
    machines = Machines(plan, [None] * 3)
    machines.run(inputs, late_host=1)
    sums = [
        reference(descriptor, [inputs[rank] for rank in host.ranks], [range(len(host.ranks))])
        for host in hosts
    ]
    for plane in machines.planes:
        for part in plan.parts:
            for span in plan.spans:
                header = machines.header(Role.PART, part.index, span.index, 0, Digest(b""))
                assert bytes(plane.payload(header)) == sums[part.index][span.start : span.stop]
    assert machines.planes[2].usage()["heap_bytes"] == 2 * descriptor.nbytes
    machines.close()


@pytest.mark.parametrize("kind", [OpKind.ALL_GATHER, OpKind.BROADCAST])
def test_received_chunks_that_are_copied_to_the_result_are_not_stored_twice(kind: OpKind) -> None:
    assert kind not in REDUCING
    root = 0 if kind == OpKind.BROADCAST else -1
    descriptor = Descriptor(kind, ReduceOp.NONE, "uint8", (5 * CHUNK,), root)
    hosts = make_hosts(dict(enumerate(map(PeerId, "abc"))))
    plan = make_plan(descriptor, hosts, Mode.FAITHFUL, Order.MACHINE, chunk_bytes=CHUNK, small_bytes=0)
    inputs = [np.full(5 * CHUNK, rank, np.uint8) for rank in range(3)]
    machines = Machines(plan, [None] * 3)
    machines.run(inputs, late_host=2)
    for plane in machines.planes:
        assert plane.usage()["heap_bytes"] == 0
        header = machines.header(Role.PART, 0, 2, 0, Digest(b""))
        assert bytes(plane.payload(header)) == bytes(CHUNK)
    machines.close()
