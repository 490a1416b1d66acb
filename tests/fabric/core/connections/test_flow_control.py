"""The send window for one peer: which chunks are queued or in flight, and when they are presumed lost."""

from __future__ import annotations

from random import Random

from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st
from support.simulation.peernet import identity

from frogzmq.base.types import Digest, GroupId, PeerId, Role
from frogzmq.fabric.core.connections.flow_control import MIN_COST, STALL_TIMEOUT_S, FlowControl
from frogzmq.fabric.core.effects import Effect, Send, SendChunk
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages.connections import Credit

BOB = PeerId("b" * 16)
GID = GroupId(bytes(16))
SIZE = 100_000
WINDOW = 2 * SIZE


def chunk(index: int, seq: int = 1, size: int = SIZE) -> SendChunk:
    header = ChunkHeader(
        gid=GID,
        seq=seq,
        role=Role.PART,
        part=0,
        index=index,
        size=size,
        digest=Digest(blake3(b"x").digest()),
        descriptor=bytes(8),
        done=1,
    )
    return SendChunk(BOB, header)


def sent_chunks(out: list[Effect]) -> list[tuple[int, int]]:
    return [(e.header.seq, e.header.index) for e in out if isinstance(e, SendChunk)]


def is_pending(flow: FlowControl, index: int, now: float, arrived: bool = False) -> bool:
    key = (int(Role.PART), 0, index)
    return flow.is_pending(BOB, GID, 1, key, now, arrived=arrived)


def with_chunks(count: int) -> tuple[FlowControl, list[Effect]]:
    """Send ``count`` chunks through a window that holds two, and return the flow control and its effects."""
    flow = FlowControl(WINDOW)
    out = list[Effect]()
    for index in range(count):
        flow.send(chunk(index), out)
    return flow, out


def test_chunks_beyond_the_window_wait_for_credit_and_earlier_ops_go_first() -> None:
    flow, out = with_chunks(3)
    flow.send(chunk(0, seq=9), out)
    flow.send(chunk(3), out)
    assert sent_chunks(out) == [(1, 0), (1, 1)]
    flow.on_credit(BOB, SIZE, out)
    flow.on_credit(BOB, 3 * SIZE, out)
    assert sent_chunks(out)[2:] == [(1, 2), (1, 3), (9, 0)]
    assert flow.snapshot() == {BOB: {"under_way": 2 * SIZE, "queued": 0}}


def test_in_flight_and_queued_chunks_are_pending() -> None:
    flow, _ = with_chunks(3)
    assert [is_pending(flow, index, 0.0) for index in range(4)] == [True, True, True, False]
    assert not flow.is_pending(PeerId("c" * 16), GID, 1, (int(Role.PART), 0, 0), 0.0, arrived=False)
    assert not flow.is_pending(BOB, GID, 2, (int(Role.PART), 0, 0), 0.0, arrived=False)


def test_chunk_that_arrived_unusable_is_pending_only_if_a_copy_is_queued() -> None:
    flow, _ = with_chunks(3)
    assert [is_pending(flow, index, 0.0, arrived=True) for index in range(3)] == [False, False, True]


def test_credited_chunks_are_not_pending() -> None:
    flow, out = with_chunks(2)
    flow.on_credit(BOB, 2 * SIZE, out)
    assert not is_pending(flow, 0, 0.0)
    assert not is_pending(flow, 1, 0.0)


def test_in_flight_chunks_are_presumed_lost_after_the_stall_timeout() -> None:
    flow, out = with_chunks(3)
    assert is_pending(flow, 0, 10.0)
    assert is_pending(flow, 0, 10.0 + 0.9 * STALL_TIMEOUT_S)
    assert sent_chunks(out) == [(1, 0), (1, 1)]
    assert not is_pending(flow, 0, 10.0 + STALL_TIMEOUT_S)
    assert not is_pending(flow, 1, 10.0 + STALL_TIMEOUT_S)
    assert is_pending(flow, 2, 10.0 + STALL_TIMEOUT_S)  # Still queued. It goes out with the next send.
    flow.send(chunk(0), out)
    assert sent_chunks(out)[2:] == [(1, 2), (1, 0)]


def test_idle_time_does_not_count_toward_the_stall_timeout() -> None:
    flow, out = with_chunks(2)
    flow.on_want(BOB, 1.0, out)
    flow.on_credit(BOB, 2 * SIZE, out)
    flow.on_want(BOB, 1.1, out)
    flow.send(chunk(2), out)
    assert is_pending(flow, 2, 100.0)
    assert not is_pending(flow, 2, 100.0 + STALL_TIMEOUT_S)


def test_repair_request_releases_chunks_queued_behind_lost_ones() -> None:
    flow, out = with_chunks(3)  # The first two are lost, and the receiver never requests those two.
    for now in (10.0, 10.0 + 0.9 * STALL_TIMEOUT_S):
        flow.on_want(BOB, now, out)
    assert sent_chunks(out) == [(1, 0), (1, 1)]
    flow.on_want(BOB, 10.0 + STALL_TIMEOUT_S, out)
    assert sent_chunks(out)[2:] == [(1, 2)]


def test_slow_link_that_makes_progress_is_not_stalled() -> None:
    flow, out = with_chunks(8)
    for step in range(1, 6):
        assert is_pending(flow, step + 1, 2.9 * step)
        flow.on_credit(BOB, step * SIZE, out)


def test_nothing_is_in_flight_after_a_reconnect() -> None:
    flow, out = with_chunks(3)
    flow.on_chunk_received(BOB, chunk(0, size=10).header, out)
    out.clear()
    flow.on_reconnected(BOB, out)
    assert Send(BOB, Credit(cost=MIN_COST)) in out
    assert sent_chunks(out) == [(1, 2)]
    assert not is_pending(flow, 0, 0.0)
    assert is_pending(flow, 2, 0.0)


def test_chunks_that_arrive_after_they_were_written_off_do_not_enlarge_the_window() -> None:
    flow, out = with_chunks(2)
    flow.on_reconnected(BOB, out)
    flow.on_credit(BOB, 2 * SIZE, out)
    out.clear()
    for index in range(2, 8):
        flow.send(chunk(index), out)
    assert sent_chunks(out) == [(1, 2), (1, 3)]


@given(st.lists(st.integers(0, 3 * SIZE), max_size=30), st.randoms(use_true_random=False))
def test_every_chunk_is_sent_once_in_order_and_within_the_window(sizes: list[int], random: object) -> None:
    flow = FlowControl(WINDOW)
    out = list[Effect]()
    for index, size in enumerate(sizes):
        flow.send(chunk(index, size=size), out)
    consumed = credited = 0
    order: list[int] = []
    while out:
        effect = out.pop(0)
        assert isinstance(effect, SendChunk)
        order.append(effect.header.index)
        in_flight = flow.snapshot()[BOB]["under_way"]
        assert in_flight < WINDOW + max(3 * SIZE, MIN_COST)
        consumed += max(effect.header.size, MIN_COST)
        if random.random() < 0.5 or not out:  # type: ignore[attr-defined]
            credited = consumed
            flow.on_credit(BOB, credited, out)
    assert order == list(range(len(sizes)))
    assert not sizes or flow.snapshot()[BOB] == {"under_way": 0, "queued": 0}
    assert not any(is_pending(flow, index, 0.0) for index in range(len(sizes)))


def test_slow_chunk_is_not_presumed_lost_while_its_bytes_keep_arriving() -> None:
    flow, _ = with_chunks(2)
    assert is_pending(flow, 0, 10.0)
    for second in range(11, 60):
        flow.on_progress(BOB, float(second))
        assert is_pending(flow, 0, second + 0.9 * STALL_TIMEOUT_S)
    assert not is_pending(flow, 0, 59 + STALL_TIMEOUT_S)


def test_unsent_chunks_free_their_share_of_the_window() -> None:
    flow, out = with_chunks(4)
    assert sent_chunks(out) == [(1, 0), (1, 1)]
    flow.on_unsent(BOB, SIZE, out)
    assert sent_chunks(out) == [(1, 0), (1, 1), (1, 2)]
    flow.on_credit(BOB, 2 * SIZE, out)
    flow.on_unsent(BOB, 99 * SIZE, out)
    assert flow.snapshot() == {BOB: {"under_way": 0, "queued": 0}}, "the count must not become negative"


def test_credit_count_continues_after_a_suspend_and_resets_after_a_restart() -> None:
    for instance, expected in (("first", [Send(BOB, Credit(cost=SIZE))]), ("second", [])):
        flow = FlowControl(WINDOW)
        out = list[Effect]()
        flow.on_peer_up(BOB, "first")
        flow.on_chunk_received(BOB, chunk(0).header, [])
        flow.on_peer_down(BOB)
        flow.on_peer_up(BOB, instance)
        flow.on_reconnected(BOB, out)
        assert out == expected


def test_refund_for_a_dropped_chunk_lets_one_queued_chunk_leave() -> None:
    core = PeerCore(identity(1, "a"), CoreSettings(), Random(1))
    core.flow_control, _ = with_chunks(4)
    assert sent_chunks(core.refund_credit(BOB, SIZE)) == [(1, 2)]


def test_store_counts_a_link_as_sending_until_it_stalls() -> None:
    core = PeerCore(identity(1, "a"), CoreSettings(), Random(1))
    assert not core.store_links.is_sending(BOB, 100.0)
    core.flow_control.on_peer_up(BOB, "1")
    core.flow_control.on_progress(BOB, 100.0)
    assert core.store_links.is_sending(BOB, 100.0 + STALL_TIMEOUT_S / 2)
    assert not core.store_links.is_sending(BOB, 100.0 + STALL_TIMEOUT_S)


def test_store_sees_that_a_link_is_still_connecting() -> None:
    core = PeerCore(identity(1, "a"), CoreSettings(), Random(1))
    other = identity(2, "b")
    assert not core.store_links.is_connecting(other.peer)
    core.peers.connect_for_job(other, 0.0)
    assert core.store_links.is_connecting(other.peer)
    assert not core.store_links.is_up(other.peer)


def test_credit_for_references_does_not_mark_an_overtaken_chunk_as_delivered() -> None:
    flow, out = with_chunks(1)
    for index in range(1, 10):
        flow.send(chunk(index), out)
        flow.on_omitted(BOB, SIZE)
        flow.on_credit(BOB, index * SIZE, out)
    assert is_pending(flow, 0, 0.0)


def test_requested_blocks_overtake_the_queued_chunks_of_their_operation() -> None:
    flow, out = with_chunks(4)
    flow.send(SendChunk(BOB, chunk(0).header, request=object()), out)
    out.clear()
    flow.on_credit(BOB, SIZE, out)
    assert sent_chunks(out) == [(1, 0)]
