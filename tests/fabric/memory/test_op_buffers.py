"""Operation buffers: aliasing, memory limits, early and invalid chunks, and closing during a reduction."""

from __future__ import annotations

import threading
from pathlib import Path

import numpy as np
import pytest

from frogzmq.base.types import Descriptor, Digest, GroupId, Mode, OpKind, Order, PeerId, ReduceOp, Role
from frogzmq.errors import StoreFull, WireError
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.core.plan.model import Plan, make_hosts
from frogzmq.fabric.memory import op_buffers
from frogzmq.fabric.memory.arena import Arena
from frogzmq.fabric.memory.op_buffers import DataPlane
from frogzmq.fabric.wire.frames import ChunkHeader

GID = GroupId(b"g" * 16)
OTHER_GID = GroupId(b"h" * 16)
MIB = 1 << 20


@pytest.fixture
def arena(tmp_path: Path):
    arena = Arena(tmp_path / "shm", max_bytes=16 * MIB, fallback=tmp_path / "disk", warn=print)
    yield arena
    arena.close()


def plan_for(
    placement: str, kind: OpKind, numel: int = MIB // 4, root: int = -1, mode: Mode = Mode.FAITHFUL
) -> Plan:
    reduce = ReduceOp.SUM if kind in (OpKind.ALL_REDUCE, OpKind.REDUCE) else ReduceOp.NONE
    hosts = make_hosts(dict(enumerate(map(PeerId, placement))))
    descriptor = Descriptor(kind, reduce, "float32", (numel,), root)
    return make_plan(descriptor, hosts, mode, Order.MACHINE, chunk_bytes=MIB // 4, small_bytes=0)


def contribute(arena: Arena, plane: DataPlane, seq: int, rank: int, value: float) -> tuple[int, int]:
    extent = arena.lease(f"rank{rank}", MIB)
    region = arena.view(extent.seg, extent.off, MIB)
    region.view(np.float32)[:] = value
    plane.put_input(GID, seq, rank, region)
    return extent.seg, extent.off


def test_single_machine_reduction_needs_no_extra_buffer(arena: Arena) -> None:
    plane = DataPlane(arena)
    plan = plan_for("aaaa", OpKind.ALL_REDUCE)
    locations = {rank: contribute(arena, plane, 1, rank, rank + 1.0) for rank in (2, 0, 3, 1)}
    plane.open(GID, 1, LocalPlan(plan, 0))
    assert arena.usage()["leased_bytes"] == 4 * MIB
    for piece in range(plan.num_pieces):
        assert plane.reduce(GID, 1, piece, False) is None
    result = plane.result(GID, 1, 1)
    assert (result.seg, result.off) == locations[0]
    assert (arena.view(result.seg, result.off, MIB).view(np.float32) == 10.0).all()
    assert plane.close(GID, 1) == [2, 0, 3, 1]


def test_broadcast_is_not_copied_on_the_root_machine(arena: Arena) -> None:
    for placement in ("aaa", "aab"):
        plane = DataPlane(arena)
        plan = plan_for(placement, OpKind.BROADCAST, root=1)
        plane.open(GID, 1, LocalPlan(plan, plan.root_host))
        location = contribute(arena, plane, 1, 1, 7.0)
        before = arena.usage()["leased_bytes"]
        for piece in range(plan.num_pieces):
            plane.reduce(GID, 1, piece, False)
        result = plane.result(GID, 1, 0)
        assert (result.seg, result.off) == location
        assert arena.usage()["leased_bytes"] == before
        assert plane.close(GID, 1) == [1]
        arena.reclaim("rank1")
        assert arena.usage()["leased_bytes"] == before - MIB


def test_multi_rank_part_is_reduced_in_place_and_available_span_by_span(arena: Arena) -> None:
    plane = DataPlane(arena)
    plan = plan_for("aab", OpKind.ALL_REDUCE)
    plane.open(GID, 1, LocalPlan(plan, 0))
    contribute(arena, plane, 1, 1, 2.0)
    seg, off = contribute(arena, plane, 1, 0, 1.0)
    assert plane.chunk(GID, 1, Role.PART, 0, 1) is None
    assert plane.reduce_part(GID, 1, 0, 1) is not None
    assert [plane.chunk(GID, 1, Role.PART, 0, span) is not None for span in range(4)] == [
        False,
        True,
        False,
        False,
    ]
    header = ChunkHeader(GID, 1, Role.PART, 0, 1, MIB // 4, Digest(b""), b"", 0)
    payload = plane.payload(header)
    assert arena.locate(payload) == (seg, off + MIB // 4)
    assert (payload.view(np.float32) == 3.0).all()
    assert (arena.view(seg, off, MIB // 4).view(np.float32) == 1.0).all(), "other spans are untouched"
    with pytest.raises(LookupError, match="Operation 1 has no PART chunk for part 0, index 2"):
        plane.payload(header._replace(index=2))
    with pytest.raises(LookupError):
        plane.payload(header._replace(seq=9))
    plane.close(GID, 1)


def test_result_needs_no_extra_buffer_in_shard_mode(arena: Arena) -> None:
    plane = DataPlane(arena)
    plan = plan_for("aab", OpKind.ALL_REDUCE, mode=Mode.SHARD)
    local_piece, remote_piece = (
        next(i for i, span in enumerate(plan.spans) if span.owner == host) for host in (0, 1)
    )
    plane.open(GID, 1, LocalPlan(plan, 0))
    contribute(arena, plane, 1, 1, 2.0)
    location = contribute(arena, plane, 1, 0, 1.0)
    before = arena.usage()["leased_bytes"]
    size = plan.spans[local_piece].stop - plan.spans[local_piece].start
    plane.put_chunk(GID, 1, Role.PART, 1, local_piece, np.full(size // 4, 4, np.float32).tobytes())
    assert plane.reduce(GID, 1, local_piece, True) is not None, (
        "local inputs are reduced along with remote parts"
    )
    assert plane.usage()["heap_bytes"] == 0, "the received chunk is freed, as no other machine needs it"

    assert plane.reduce_part(GID, 1, 0, remote_piece) is not None
    start, stop = plan.bounds(remote_piece)
    plane.put_chunk(
        GID, 1, Role.RESULT, 0, remote_piece, np.full((stop - start) // 4, 7, np.float32).tobytes()
    )
    result = plane.result(GID, 1, 1)
    assert (result.seg, result.off) == location
    assert arena.usage()["leased_bytes"] == before
    for piece in (local_piece, remote_piece):
        start, stop = plan.bounds(piece)
        assert (plane.result_bytes(GID, 1)[start:stop].view(np.float32) == 7.0).all()
    plane.close(GID, 1)


def test_chunks_that_do_not_match_the_plan_are_rejected(arena: Arena) -> None:
    plane = DataPlane(arena)
    plan = plan_for("ab", OpKind.ALL_REDUCE)
    plane.open(GID, 1, LocalPlan(plan, 0))
    good = bytes(MIB // 4)
    for role, part, index, data in (
        (Role.PART, 1, 4, good),
        (Role.PART, 2, 0, good),
        (Role.PART, 1, -1, good),
        (Role.PART, 1, 0, good[1:]),
        (Role.PART, 1, 0, b""),
        (Role.RESULT, 0, 4, good),
        (Role.RESULT, 0, 0, good + b"x"),
    ):
        with pytest.raises(WireError, match="float32"):
            plane.put_chunk(GID, 1, role, part, index, data)
    assert plane.usage()["heap_bytes"] == 0
    plane.put_chunk(GID, 1, Role.PART, 0, 0, good)  # this machine's own part, sent by another machine
    assert plane.chunk(GID, 1, Role.PART, 0, 0) is None
    plane.close(GID, 1)


def test_early_chunks_are_buffered_up_to_a_limit_until_the_op_opens(arena: Arena) -> None:
    plane = DataPlane(arena, early_bytes=MIB // 2)
    plan = plan_for("ab", OpKind.ALL_REDUCE)
    chunk = bytes(MIB // 4)
    assert plane.put_chunk(GID, 1, Role.PART, 1, 0, chunk)
    assert plane.put_chunk(GID, 1, Role.PART, 1, 1, chunk[:5])  # The wrong size is only detected by open().
    assert not plane.put_chunk(GID, 2, Role.PART, 1, 0, chunk)
    assert plane.put_chunk(GID, 1, Role.PART, 1, 0, chunk), "a duplicate does not count toward the limit"
    assert plane.usage()["early_bytes"] == MIB // 4 + 5
    assert plane.usage()["ops"] == 1
    plane.open(GID, 1, LocalPlan(plan, 0))
    assert plane.usage()["early_bytes"] == 0
    assert plane.chunk(GID, 1, Role.PART, 1, 0) is not None
    assert plane.chunk(GID, 1, Role.PART, 1, 1) is None
    plane.put_input(GID, 1, 0, bytes(MIB))
    with pytest.raises(LookupError, match="Span 1 of part 1 is not available"):
        plane.reduce(GID, 1, 1, False)
    plane.close(GID, 1)
    assert arena.usage()["leased_bytes"] == 0


def test_op_that_exceeds_available_memory_is_rejected_without_leaking(arena: Arena) -> None:
    plan = plan_for("abc", OpKind.ALL_REDUCE)
    plane = DataPlane(arena, max_bytes=3 * MIB)
    plane.open(GID, 1, LocalPlan(plan, 0))
    with pytest.raises(StoreFull, match=rf"{2 * MIB} of {3 * MIB}"):
        plane.open(GID, 2, LocalPlan(plan, 0))
    assert plane.close(GID, 2) == []
    plane.close(GID, 1)
    plane.open(GID, 2, LocalPlan(plan, 0))
    plane.close(GID, 2)
    large = plan_for("ab", OpKind.ALL_REDUCE, numel=5 * MIB)
    plane = DataPlane(arena)
    with pytest.raises(StoreFull, match="no space for a tensor"):
        plane.open(GID, 3, LocalPlan(large, 0))
    plane.close(GID, 3)
    assert arena.usage()["leased_bytes"] == 0
    assert plane.usage()["reserved_bytes"] == 0


def test_close_group_closes_all_ops_of_that_group_only(arena: Arena) -> None:
    plane = DataPlane(arena)
    plan = plan_for("aa", OpKind.ALL_REDUCE)
    for seq in (1, 2):
        contribute(arena, plane, seq, 1, 1.0)
        plane.open(GID, seq, LocalPlan(plan, 0))
    plane.put_input(OTHER_GID, 1, 0, bytes(4))
    assert plane.close_group(GID) == {1: [1], 2: [1]}
    assert plane.usage()["ops"] == 1
    assert plane.reduce(GID, 1, 0, True) is None
    assert plane.reduce_part(GID, 1, 0, 0) is None
    assert plane.close(GID, 1) == []


def test_queued_reduction_ignores_data_that_arrives_after_close(arena: Arena) -> None:
    """A slow rank's input, or a chunk that was in flight, arrives just after the operation was closed."""
    plane = DataPlane(arena)
    plan = plan_for("ab", OpKind.ALL_REDUCE)
    for late in ("input", "chunk"):
        contribute(arena, plane, 1, 0, 1.0)
        plane.open(GID, 1, LocalPlan(plan, 0))
        plane.close(GID, 1)
        if late == "input":
            plane.put_input(GID, 1, 0, bytes(MIB))
        else:
            assert plane.put_chunk(GID, 1, Role.PART, 1, 0, bytes(MIB // 4))
        assert plane.reduce(GID, 1, 0, True) is None
        assert plane.reduce_part(GID, 1, 0, 0) is None
        assert plane.hash_result(GID, 1, [(0, 4)]) is None
        assert plane.close(GID, 1) == []
    assert plane.usage()["ops"] == 0
    assert plane.usage()["early_bytes"] == 0


@pytest.mark.integration
def test_close_waits_for_a_running_reduction(arena: Arena, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the memory could be leased again while a thread is still writing to it."""
    plane = DataPlane(arena)
    plan = plan_for("ab", OpKind.ALL_REDUCE)
    plane.open(GID, 1, LocalPlan(plan, 0))
    contribute(arena, plane, 1, 0, 1.0)
    plane.put_chunk(GID, 1, Role.PART, 1, 0, bytes(MIB // 4))
    started = threading.Event()
    proceed = threading.Event()
    events = []
    real_reduce = op_buffers.reduce_into

    def slow_reduce(*args: object) -> None:
        started.set()
        assert proceed.wait(30)
        real_reduce(*args)  # type: ignore[arg-type]
        events.append("reduced")

    monkeypatch.setattr(op_buffers, "reduce_into", slow_reduce)
    reducer = threading.Thread(target=plane.reduce, args=(GID, 1, 0, False))
    reducer.start()
    assert started.wait(30)

    def close() -> None:
        plane.close(GID, 1)
        events.append("closed")

    closer = threading.Thread(target=close)
    closer.start()
    closer.join(0.1)
    assert events == []
    proceed.set()
    for thread in (reducer, closer):
        thread.join(30)
        assert not thread.is_alive()
    assert events == ["reduced", "closed"]
    assert arena.usage()["owners"] == {"rank0": MIB}
