"""Invariants of all plans: each byte is covered once, reduced from all inputs and delivered where needed."""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate, pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.ranks.plans import itemsize, plans

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, PeerId, ReduceOp
from frogzmq.errors import Mismatch
from frogzmq.fabric.core.plan.build import make_plan, resolve_mode
from frogzmq.fabric.core.plan.model import Machine, make_hosts
from frogzmq.fabric.core.plan.spans import ALIGN, split_spans

DTYPES = ("uint8", "float16", "float32", "float64", "complex128")


def peer(number: int) -> PeerId:
    return PeerId(f"{number:016x}")


def hosts_of(*sizes: int) -> tuple[Machine, ...]:
    """Return machines with the given numbers of ranks, which are numbered consecutively."""
    owner = [machine for machine, size in enumerate(sizes) for _ in range(size)]
    return make_hosts({rank: peer(machine) for rank, machine in enumerate(owner)})


def plan_of(kind=OpKind.ALL_REDUCE, *, sizes=(1, 1, 1), numel=6144, mode=Mode.SHARD, root=-1, **options):
    reduce = ReduceOp.SUM if kind in (OpKind.ALL_REDUCE, OpKind.REDUCE) else ReduceOp.NONE
    descriptor = Descriptor(kind, reduce, "uint8", (numel,), root)
    options = {"chunk_bytes": 1024, "small_bytes": 0, **options}
    return make_plan(descriptor, hosts_of(*sizes), mode, options.pop("order", Order.MACHINE), **options)


@given(plans(dtypes=DTYPES))
def test_spans_cover_every_part_once(plan):
    assert len(plan.part_spans) == len(plan.parts)
    for spans, nbytes in zip(plan.part_spans, plan.part_nbytes, strict=True):
        assert [span.index for span in spans] == list(range(len(spans)))
        assert (spans[0].start, spans[-1].stop) == (0, nbytes)
        assert all(a.stop == b.start for a, b in pairwise(spans))
        assert all(0 <= span.owner < len(plan.hosts) for span in spans)
        empty = sum(span.start == span.stop for span in spans)
        assert empty == (nbytes == 0) or (plan.layout is not None and empty < len(plan.hosts) + 1)


@given(plans(dtypes=DTYPES))
def test_spans_hold_whole_elements_and_begin_at_cache_lines(plan):
    for spans in plan.part_spans:
        for span in spans:
            assert span.start % (ALIGN if plan.layout is None else itemsize(plan)) == 0
            assert (span.stop - span.start) % itemsize(plan) == 0


@given(plans())
def test_pieces_cover_what_each_rank_reads_once(plan):
    for rank in range(plan.size):
        interval = plan.interval(rank)
        size = plan.descriptor.output_bytes(rank, plan.size)
        assert (interval is None) == (size < 0)
        if interval is None:
            continue
        ranges = [plan.bounds(piece) for piece in range(interval.first_piece, interval.stop_piece)]
        assert interval.stop - interval.start == size
        assert [interval.start, *(stop for _, stop in ranges)] == [
            *(start for start, _ in ranges),
            interval.stop,
        ]


@pytest.mark.integration
@given(plans())
def test_result_buffer_holds_only_the_results_of_local_ranks(plan):
    for index, host in enumerate(plan.hosts):
        intervals = {i for rank in host.ranks if (i := plan.interval(rank)) is not None}
        buffer_bytes = plan.result_nbytes(index)
        assert all(i.stop <= buffer_bytes for i in intervals)
        if plan.layout is None or (plan.descriptor.kind == OpKind.SCATTER and index == plan.root_host):
            continue  # On a scatter's root machine, the result buffer is the root's own contribution.
        assert buffer_bytes == sum(i.stop - i.start for i in intervals)


@pytest.mark.integration
@given(plans((OpKind.SCATTER, OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL)))
def test_scattered_spans_stay_within_one_block_and_go_only_to_its_reader(plan):
    for part in plan.parts:
        ends = list(accumulate(plan.descriptor.block_sizes(part.ranks[0], plan.size)))
        for span in plan.part_spans[part.index]:
            if span.start < span.stop:
                reader = bisect_right(ends, span.start)
                assert span.stop <= ends[reader]
                assert reader in plan.hosts[span.owner].ranks
            assert plan.reducers(plan.piece_of(part.index, span.index)) == (span.owner,)


@pytest.mark.integration
@given(plans())
def test_every_machine_receives_a_chunk_of_every_part_that_could_hold_data_for_it(plan):
    if plan.layout is None or plan.descriptor.kind == OpKind.GATHER:
        return
    for part, spans in enumerate(plan.part_spans):
        recipients = {h for span in spans for h in plan.reducers(plan.piece_of(part, span.index))}
        assert recipients == set(range(len(plan.hosts)))


@given(plans())
def test_every_part_chunk_goes_into_exactly_one_piece(plan):
    used = [source for piece in range(plan.num_pieces) for source in plan.sources(piece)]
    assert sorted(used) == [
        (part.index, span.index) for part in plan.parts for span in plan.part_spans[part.index]
    ]
    for piece in range(plan.num_pieces):
        assert all(plan.piece_of(part, span) == piece for part, span in plan.sources(piece))


@given(plans())
def test_every_piece_reaches_every_machine_that_needs_it(plan):
    for piece in range(plan.num_pieces):
        reducers = plan.reducers(piece)
        receivers = plan.receivers(piece)
        assert reducers
        assert len({*reducers, *receivers}) == len(reducers) + len(receivers), "no machine may get it twice"
        need_result = {h for h in range(len(plan.hosts)) if plan.needs_result(h)}
        assert need_result <= {*reducers, *receivers} or plan.layout is not None
        assert all(plan.needs_result(host) for host in receivers)
        assert not receivers or plan.sender(piece) in reducers


@given(plans())
def test_parts_are_sent_only_to_their_reducers(plan):
    for piece in range(plan.num_pieces):
        for part, span in plan.sources(piece):
            origin = plan.parts[part].host
            targets = plan.part_targets(part, span)
            assert origin not in targets
            assert len(set(targets)) == len(targets)
            assert {*targets, origin} == {*plan.reducers(piece), origin}


@given(plans())
def test_each_contributing_rank_is_in_one_part_on_its_own_machine(plan):
    ranks = [rank for part in plan.parts for rank in part.ranks]
    assert [part.index for part in plan.parts] == list(range(len(plan.parts)))
    if plan.descriptor.kind in (OpKind.BROADCAST, OpKind.SCATTER):
        assert ranks == [plan.descriptor.root]
    else:
        assert sorted(ranks) == list(range(plan.size))
    for part in plan.parts:
        assert set(part.ranks) <= set(plan.hosts[part.host].ranks)
    if plan.order == Order.RANK or plan.fan_in == 1 or len(plan.hosts) == 1:
        assert ranks == sorted(ranks)


@given(st.dictionaries(st.integers(0, 30), st.integers(0, 5).map(peer), min_size=1))
def test_hosts_do_not_depend_on_the_order_of_the_members(peer_of_rank):
    hosts = make_hosts(peer_of_rank)
    assert hosts == make_hosts(dict(reversed(peer_of_rank.items())))
    assert [host.ranks[0] for host in hosts] == sorted(min(host.ranks) for host in hosts)
    assert {rank: host.peer for host in hosts for rank in host.ranks} == peer_of_rank


@pytest.mark.integration
@settings(max_examples=200)
@given(
    st.integers(0, 20_000),
    st.lists(st.just(0.0) | st.floats(0, 1e6), min_size=1, max_size=6),
    st.integers(1, 5000),
)
def test_split_spans_respects_the_shares_and_the_chunk_size(nbytes, shares, chunk):
    spans = split_spans(nbytes, range(len(shares)), shares, chunk)
    weights = shares if any(shares) else [1.0] * len(shares)
    for owner, weight in enumerate(weights):
        owned = sum(span.stop - span.start for span in spans if span.owner == owner)
        assert abs(owned - nbytes * weight / sum(weights)) <= (len(weights) + 1) * ALIGN
        assert weight > 0 or owned == 0, "a machine without a share must own no bytes"
    assert all(span.stop - span.start <= max(chunk, ALIGN) for span in spans)
    assert [span.start for span in spans] == [0, *(span.stop for span in spans[:-1])]
    assert spans[-1].stop == nbytes


@given(st.integers(1, 1 << 26), st.lists(st.floats(0.01, 100), min_size=2, max_size=8))
def test_owners_take_turns_along_a_tensor(nbytes, shares):
    spans = split_spans(nbytes, range(len(shares)), shares, 256 << 10, 64 << 10)
    turns = nbytes // ((64 << 10) * len(shares))
    turn_bytes = nbytes / max(turns, 1)  # The bytes in which every owner has one turn.
    for owner, weight in enumerate(shares):
        fraction = weight / sum(shares)
        stops = [0, *(span.stop for span in spans if span.owner == owner), nbytes]
        # An owner with a very small share skips turns until it has accumulated enough for a span.
        gap = max(b - a for a, b in pairwise(stops))
        assert gap <= turn_bytes * (2 + 1 / (2 * fraction * len(shares))) + (len(shares) + 1) * ALIGN
    bound = 2 * max(nbytes / (256 << 10) * max(shares) / sum(shares), turns + 1) * len(shares)
    assert len(spans) <= 2 * bound + len(shares)


def test_chunks_have_full_size_unless_short_turns_are_needed():
    assert [span.stop - span.start for span in split_spans(4 << 20, [0, 1], [1, 1], 1 << 20)] == [1 << 20] * 4
    assert [span.stop - span.start for span in split_spans(3 << 20, [7], [1], 1 << 20, 1)] == [1 << 20] * 3
    assert len(split_spans(4 << 20, [0, 1], [1, 1], 1 << 20, 1 << 18)) == 16


def test_empty_tensor_has_one_empty_span():
    assert [(span.start, span.stop) for span in split_spans(0, [0, 1], [1, 1], 100)] == [(0, 0)]


@pytest.mark.parametrize(
    ("kind", "hosts", "nbytes", "expected"),
    [
        (OpKind.ALL_REDUCE, 1, 1 << 20, Mode.FAITHFUL),
        (OpKind.ALL_REDUCE, 2, 1 << 20, Mode.FAITHFUL),
        (OpKind.ALL_REDUCE, 2, 64 << 20, Mode.SHARD),
        (OpKind.BROADCAST, 2, 64 << 20, Mode.FAITHFUL),
        (OpKind.ALL_REDUCE, 3, 1000, Mode.FAITHFUL),
        (OpKind.ALL_REDUCE, 3, 1001, Mode.SHARD),
        (OpKind.BROADCAST, 3, 1001, Mode.SHARD),
        (OpKind.ALL_GATHER, 9, 1 << 20, Mode.FAITHFUL),
        (OpKind.ALL_TO_ALL, 9, 1 << 20, Mode.FAITHFUL),
    ],
)
def test_auto_mode_depends_on_tensor_size_and_machine_count(kind, hosts, nbytes, expected):
    descriptor = Descriptor(kind, ReduceOp.NONE, "uint8", (nbytes,), 0)
    assert resolve_mode(descriptor, hosts, Mode.AUTO, 1000) == expected
    assert resolve_mode(descriptor, hosts, Mode.SHARD, 1000) == Mode.SHARD
    assert resolve_mode(descriptor, hosts, Mode.FAITHFUL, 1000) == Mode.FAITHFUL


def test_machine_order_has_one_part_per_machine():
    plan = plan_of(sizes=(2, 3))
    assert [part.ranks for part in plan.parts] == [(0, 1), (2, 3, 4)]
    assert [part.ranks for part in plan_of(sizes=(2, 3), order=Order.RANK).parts] == [
        (0,),
        (1,),
        (2,),
        (3,),
        (4,),
    ]
    assert len(plan_of(sizes=(4,)).parts) == 4, "a single machine reduces its ranks in one level"


def test_only_the_root_machine_gets_a_reduced_result():
    plan = plan_of(OpKind.REDUCE, sizes=(1, 2, 1), root=2)
    assert plan.root_host == 1
    assert [plan.needs_result(host) for host in range(3)] == [False, True, False]
    assert {plan.receivers(piece) for piece in range(plan.num_pieces)} == {(), (1,)}
    faithful = plan_of(OpKind.REDUCE, sizes=(1, 2, 1), root=2, mode=Mode.FAITHFUL)
    assert {faithful.reducers(piece) for piece in range(faithful.num_pieces)} == {(1,)}


@pytest.mark.parametrize("root", [0, 1, 2])
def test_broadcast_source_owns_no_shard(root):
    plan = plan_of(OpKind.BROADCAST, root=root, numel=6145)
    assert root not in {span.owner for span in plan.spans}


@pytest.mark.parametrize("kind", [OpKind.BROADCAST, OpKind.REDUCE])
def test_root_outside_the_group_is_reported(kind):
    with pytest.raises(Mismatch, match=r"root 7: The root is not one of this group's ranks \[0, 1, 2\]"):
        plan_of(kind, root=7)


def test_all_gather_is_not_split_by_owner():
    plan = plan_of(OpKind.ALL_GATHER, numel=1000)
    assert len(plan.spans) == 1
    assert plan.result_nbytes(0) == 3000


@pytest.mark.parametrize("kind", [OpKind.ALL_REDUCE, OpKind.BROADCAST])
@pytest.mark.parametrize("mode", [Mode.SHARD, Mode.FAITHFUL])
def test_tensors_larger_than_four_gib_are_split_without_gaps(kind, mode):
    numel = (9 << 30) + 1
    root = 1 if kind == OpKind.BROADCAST else -1
    plan = plan_of(kind, numel=numel, mode=mode, root=root, chunk_bytes=1 << 20)
    assert plan.descriptor.nbytes == numel
    assert set(plan.part_nbytes) == {numel}
    spans = plan.part_spans[0]
    assert spans[0].start == 0
    assert spans[-1].stop == numel
    assert all(a.stop == b.start for a, b in pairwise(spans))
