"""Windows towards one peer: what waits, what is under way, and when that is believed to be lost."""

from __future__ import annotations

from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.core.connections.flow_control import MIN_COST, STALL_TIMEOUT_S, FlowControl
from frogzmq.core.effects import Effect, Send, SendChunk
from frogzmq.types import Digest, GroupId, PeerId, Role
from frogzmq.wire.messages import ChunkHeader, Credit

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


def sent(out: list[Effect]) -> list[tuple[int, int]]:
    return [(e.header.seq, e.header.index) for e in out if isinstance(e, SendChunk)]


def asked(transfer: FlowControl, index: int, now: float, arrived: bool = False) -> bool:
    key = (int(Role.PART), 0, index)
    return transfer.is_pending(BOB, GID, 1, key, now, arrived=arrived)


def filled(count: int) -> tuple[FlowControl, list[Effect]]:
    """A link that was given ``count`` chunks, of which it takes two at a time."""
    transfer = FlowControl(WINDOW)
    out = list[Effect]()
    for index in range(count):
        transfer.send(chunk(index), out)
    return transfer, out


def test_more_than_the_window_waits_for_credit_and_earlier_ops_go_first() -> None:
    transfer, out = filled(3)
    transfer.send(chunk(0, seq=9), out)
    transfer.send(chunk(3), out)
    assert sent(out) == [(1, 0), (1, 1)]
    transfer.on_credit(BOB, SIZE, out)
    transfer.on_credit(BOB, 3 * SIZE, out)
    assert sent(out)[2:] == [(1, 2), (1, 3), (9, 0)]
    assert transfer.snapshot() == {BOB: {"under_way": 2 * SIZE, "queued": 0}}


def test_what_is_under_way_or_waits_for_credit_is_coming() -> None:
    transfer, _ = filled(3)
    assert [asked(transfer, index, 0.0) for index in range(4)] == [True, True, True, False]
    assert not transfer.is_pending(PeerId("c" * 16), GID, 1, (int(Role.PART), 0, 0), 0.0, arrived=False)
    assert not transfer.is_pending(BOB, GID, 2, (int(Role.PART), 0, 0), 0.0, arrived=False)


def test_what_arrived_and_was_of_no_use_is_sent_again_unless_it_waits() -> None:
    transfer, _ = filled(3)
    assert [asked(transfer, index, 0.0, arrived=True) for index in range(3)] == [False, False, True]


def test_what_was_taken_is_not_coming() -> None:
    transfer, out = filled(2)
    transfer.on_credit(BOB, 2 * SIZE, out)
    assert not asked(transfer, 0, 0.0)
    assert not asked(transfer, 1, 0.0)


def test_a_link_that_brings_nothing_has_lost_what_was_on_it() -> None:
    transfer, out = filled(3)
    assert asked(transfer, 0, 10.0)
    assert asked(transfer, 0, 10.0 + 0.9 * STALL_TIMEOUT_S)
    assert sent(out) == [(1, 0), (1, 1)]
    assert not asked(transfer, 0, 10.0 + STALL_TIMEOUT_S)
    assert not asked(transfer, 1, 10.0 + STALL_TIMEOUT_S)
    assert asked(transfer, 2, 10.0 + STALL_TIMEOUT_S)  # it waits still, and goes with the next chance
    transfer.send(chunk(0), out)
    assert sent(out)[2:] == [(1, 2), (1, 0)]


def test_a_link_that_had_nothing_to_bring_is_given_its_time() -> None:
    transfer, out = filled(2)
    transfer.on_want(BOB, 1.0, out)
    transfer.on_credit(BOB, 2 * SIZE, out)
    transfer.on_want(BOB, 1.1, out)
    transfer.send(chunk(2), out)
    assert asked(transfer, 2, 100.0)
    assert not asked(transfer, 2, 100.0 + STALL_TIMEOUT_S)


def test_what_waits_behind_lost_chunks_goes_when_the_other_side_asks() -> None:
    transfer, out = filled(3)  # two are lost, and nobody asks for these two
    for now in (10.0, 10.0 + 0.9 * STALL_TIMEOUT_S):
        transfer.on_want(BOB, now, out)
    assert sent(out) == [(1, 0), (1, 1)]
    transfer.on_want(BOB, 10.0 + STALL_TIMEOUT_S, out)
    assert sent(out)[2:] == [(1, 2)]


def test_a_slow_link_that_moves_is_believed() -> None:
    transfer, out = filled(8)
    for step in range(1, 6):
        assert asked(transfer, step + 1, 2.9 * step)
        transfer.on_credit(BOB, step * SIZE, out)


def test_a_new_link_has_nothing_under_way() -> None:
    transfer, out = filled(3)
    transfer.on_chunk_received(BOB, chunk(0, size=10).header, out)
    out.clear()
    transfer.on_reconnected(BOB, out)
    assert Send(BOB, Credit(cost=MIN_COST)) in out
    assert sent(out) == [(1, 2)]
    assert not asked(transfer, 0, 0.0)
    assert asked(transfer, 2, 0.0)


@given(st.lists(st.integers(0, 3 * SIZE), max_size=30), st.randoms(use_true_random=False))
def test_all_goes_once_in_order_and_never_beyond_the_window(sizes: list[int], random: object) -> None:
    transfer = FlowControl(WINDOW)
    out = list[Effect]()
    for index, size in enumerate(sizes):
        transfer.send(chunk(index, size=size), out)
    taken = known = 0
    order: list[int] = []
    while out:
        effect = out.pop(0)
        assert isinstance(effect, SendChunk)
        order.append(effect.header.index)
        under_way = transfer.snapshot()[BOB]["under_way"]
        assert under_way < WINDOW + max(3 * SIZE, MIN_COST)
        taken += max(effect.header.size, MIN_COST)
        if random.random() < 0.5 or not out:  # type: ignore[attr-defined]
            known = taken
            transfer.on_credit(BOB, known, out)
    assert order == list(range(len(sizes)))
    assert not sizes or transfer.snapshot()[BOB] == {"under_way": 0, "queued": 0}
    assert not any(asked(transfer, index, 0.0) for index in range(len(sizes)))


def test_a_chunk_that_takes_long_is_not_lost_while_its_bytes_arrive() -> None:
    transfer, _ = filled(2)
    assert asked(transfer, 0, 10.0)
    for second in range(11, 60):
        transfer.on_progress(BOB, float(second))
        assert asked(transfer, 0, second + 0.9 * STALL_TIMEOUT_S)
    assert not asked(transfer, 0, 59 + STALL_TIMEOUT_S)


def test_chunks_that_never_left_open_the_window_to_others() -> None:
    transfer, out = filled(4)
    assert sent(out) == [(1, 0), (1, 1)]
    transfer.on_unsent(BOB, SIZE, out)
    assert sent(out) == [(1, 0), (1, 1), (1, 2)]
    transfer.on_credit(BOB, 2 * SIZE, out)
    transfer.on_unsent(BOB, 99 * SIZE, out)
    assert transfer.snapshot() == {BOB: {"under_way": 0, "queued": 0}}, "no more than was under way"


def test_counts_go_on_with_a_machine_that_slept_and_begin_anew_with_one_that_restarted() -> None:
    for instance, told in (("first", [Send(BOB, Credit(cost=SIZE))]), ("second", [])):
        transfer = FlowControl(WINDOW)
        out = list[Effect]()
        transfer.on_peer_up(BOB, "first")
        transfer.on_chunk_received(BOB, chunk(0).header, [])
        transfer.on_peer_down(BOB)
        transfer.on_peer_up(BOB, instance)
        transfer.on_reconnected(BOB, out)
        assert out == told
