"""Groups that contradict themselves, ranks that come and go, machines that die: nobody else notices.

A bug of the core's own is an error here (``workbench.simulator.cluster`` raises it), though a real peer
outlives it.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from support.crowd import LARGE, Crowd, Seat

from frogzmq.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.wire.messages import GroupOptions

MACHINES = "ABC"
KINDS = (OpKind.ALL_REDUCE, OpKind.BROADCAST, OpKind.ALL_GATHER, OpKind.BARRIER, OpKind.REDUCE, OpKind.GATHER)
places = st.text(MACHINES, min_size=1, max_size=5)
pick = st.integers(0, 1 << 16)
counts = st.sampled_from([0, 1, 3, LARGE // 4])
modes = st.sampled_from([Mode.AUTO, Mode.FAITHFUL, Mode.SHARD])


def op(kind: OpKind, count: int, root: int = 0) -> Descriptor:
    if kind == OpKind.BARRIER:
        return Descriptor(kind, ReduceOp.NONE, "uint8", (0,))
    reduces = kind in (OpKind.ALL_REDUCE, OpKind.REDUCE)
    rooted = kind in (OpKind.BROADCAST, OpKind.REDUCE, OpKind.GATHER)
    return Descriptor(
        kind, ReduceOp.SUM if reduces else ReduceOp.NONE, "int32", (count,), root if rooted else -1
    )


class Machines(RuleBasedStateMachine):
    """Three machines, and whoever starts something on them."""

    def __init__(self) -> None:
        super().__init__()
        self.crowd = Crowd(MACHINES, "1")
        self.odd: list[list[Seat]] = []
        self.well: list[list[Seat]] = []
        """Groups that do everything right. Those on a machine that dies or is cut off are let off."""

    # ------------------------------------------------------------------ who is well
    @rule(where=places, mode=modes)
    def begin_well(self, where: str, mode: Mode) -> None:
        apart = any(self.crowd.network.is_partitioned(a, b) for a in where for b in where)
        if len(self.well) < 4 and not apart and all(self.crowd.peers[name].alive for name in where):
            self.well.append(self.crowd.party(where, GroupOptions(mode=mode)))
            for seat in self.well[-1]:
                self.crowd.enter(seat)

    @precondition(lambda self: self.well)
    @rule(which=pick, large=st.booleans())
    def work_well(self, which: int, large: bool) -> None:
        seats = self.well[which % len(self.well)]
        if all(seat.joined for seat in seats):
            count = LARGE // 4 if large else 2
            for seat in seats:
                data = (seat.join.rank + 1).to_bytes(4, "little") * count
                self.crowd.call(seat, op(OpKind.ALL_REDUCE, count), data)

    # ---------------------------------------------------------------- who is not
    @rule(where=places, data=st.data())
    def begin_oddly(self, where: str, data: st.DataObject) -> None:
        if len(self.odd) >= 6 or not all(self.crowd.peers[name].alive for name in where):
            return
        seats = self.crowd.party(where)
        for seat in seats:
            self._contradict(seat, data)
        self.odd.append(seats)

    def _contradict(self, seat: Seat, data: st.DataObject) -> None:
        join = seat.join
        members = list(seat.join.members)
        what = data.draw(st.sampled_from(["no", "no", "less", "more", "options", "pid", "moved", "order"]))
        if what == "less" and join.rank < join.size - 1:
            members.pop()
        elif what == "more":
            members.append(self.crowd.member(join.size, data.draw(st.sampled_from(MACHINES))))
        elif what == "options":
            options = GroupOptions(mode=data.draw(modes), order=Order.RANK)
            seat.join = join.model_copy(update={"options": options})
            return
        elif what == "pid":
            members[0] = members[0].model_copy(update={"pid": 7})
        elif what == "moved":
            rank = data.draw(st.integers(0, join.size - 1))
            if rank != join.rank:
                members[rank] = self.crowd.member(rank, data.draw(st.sampled_from(MACHINES)))
        elif what == "order":
            members.reverse()
        seat.join = join.model_copy(update={"members": members, "size": len(members)})

    def _coming(self) -> list[Seat]:
        seats = [seat for party in self.odd for seat in party]
        return [seat for seat in seats if not seat.asked and not seat.left and seat.peer.alive]

    def _running(self) -> list[Seat]:
        return [seat for party in self.odd for seat in party if seat.runs and seat.seq < 20]

    @precondition(_coming)
    @rule(which=pick, many=st.integers(1, 5))
    def enter(self, which: int, many: int) -> None:
        for _ in range(many):
            coming = self._coming()
            if coming:
                self.crowd.enter(coming[which % len(coming)])

    @precondition(lambda self: self.odd)
    @rule(which=pick, clean=st.booleans())
    def leave(self, which: int, clean: bool) -> None:
        seats = [seat for party in self.odd for seat in party if seat.here] or self._coming()
        if seats:
            self.crowd.leave(seats[which % len(seats)], clean=clean)

    @precondition(_coming)
    @rule(which=pick)
    def never_come(self, which: int) -> None:
        seats = self._coming()
        self.crowd.leave(seats[which % len(seats)], clean=False)

    @precondition(_running)
    @rule(which=pick, kind=st.sampled_from(KINDS), count=counts, root=st.integers(0, 5), alike=st.booleans())
    def work(self, which: int, kind: OpKind, count: int, root: int, alike: bool) -> None:
        """A rank calls something, or all of its group do (which may have come to different numbers)."""
        seats = self._running()
        seat = seats[which % len(seats)]
        for other in [one for one in seats if one.join.gid == seat.join.gid] if alike else [seat]:
            if other.runs:
                self.crowd.call(other, op(kind, count, root), bytes(4 * count))

    @precondition(_running)
    @rule(which=pick, other=pick, size=st.sampled_from([0, 5, LARGE]), withhold=st.booleans())
    def send(self, which: int, other: int, size: int, withhold: bool) -> None:
        seats = self._running()
        seat = seats[which % len(seats)]
        if seat.join.size > 1:
            dst = (seat.join.rank + 1 + other % (seat.join.size - 1)) % seat.join.size
            self.crowd.messages.send(seat, dst, size, withhold)

    @precondition(_running)
    @rule(which=pick, other=pick, size=st.sampled_from([0, 5, LARGE]))
    def receive(self, which: int, other: int, size: int) -> None:
        seats = self._running()
        seat = seats[which % len(seats)]
        if seat.join.size > 1:
            self.crowd.messages.receive(seat, other % (seat.join.size + 1) - 1, size)

    # ------------------------------------------------------------- what goes wrong
    @precondition(lambda self: self.crowd.said)
    @rule(which=pick)
    def say_again(self, which: int) -> None:
        """A machine repeats something, however old."""
        self.crowd.said[which % len(self.crowd.said)]()

    def _let_off(self, name: str) -> None:
        self.well = [party for party in self.well if all(seat.peer.name != name for seat in party)]

    @rule(name=st.sampled_from(MACHINES))
    def die(self, name: str) -> None:
        peer = self.crowd.peers[name]
        if peer.alive:
            self._let_off(name)
            peer.kill()

    @precondition(lambda self: not all(peer.alive for peer in self.crowd.peers.values()))
    @rule()
    def come_back(self) -> None:
        next(peer for peer in self.crowd.peers.values() if not peer.alive).start()

    @rule(pair=st.sampled_from(["AB", "BC", "AC"]), cut=st.booleans())
    def cut(self, pair: str, cut: bool) -> None:
        a, b = pair
        if cut:
            self.well = [party for party in self.well if not {a, b} <= {seat.peer.name for seat in party}]
            self.crowd.network.partition(a, b)
            for one, other in ((a, b), (b, a)):
                self.crowd.peers[one].close_connections(f"tcp://{other}:1", "connection lost")
        else:
            self.crowd.network.heal(a, b)

    @rule(seconds=st.sampled_from([0.001, 0.01, 0.1, 1.0, 4.0, 15.0]))
    def wait(self, seconds: float) -> None:
        self.crowd.world.advance(seconds)

    # ----------------------------------------------------------------------- always
    @invariant()
    def nobody_is_hurt(self) -> None:
        for seat in [seat for party in self.well for seat in party]:
            assert not seat.errors, seat.errors[0].text

    def teardown(self) -> None:
        """Those who do everything right get all their results; everybody else gets an answer."""
        well = [seat for party in self.well for seat in party]
        self.crowd.run(well, lambda seat: seat.joined)
        self.crowd.run(well, lambda seat: len(seat.results) == seat.seq)
        for party in self.well:
            total = sum(range(1, len(party) + 1)).to_bytes(4, "little")
            for seat in party:
                assert all(data == total * (len(data or b"") // 4) for data in seat.results.values())
        odd = [seat for party in self.odd for seat in party]
        self.crowd.run(odd, lambda seat: not seat.here or seat.joined or bool(seat.errors))
        for seat in self.crowd.seats.values():
            if seat.here:
                self.crowd.leave(seat, clean=False)
        alive = [peer for peer in self.crowd.peers.values() if peer.alive]
        self.crowd.world.run(lambda: not any(peer.core.groups for peer in alive), 400)
        assert all(peer.plane.usage()["ops"] == 0 for peer in alive)


Machines.TestCase.settings = settings(
    max_examples=120, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
)
test_whatever_others_do_wrong = Machines.TestCase


# ------------------------------------------------------------------- what ranks are told
def smaller(seat: Seat, size: int) -> None:
    """The rank was started with a smaller WORLD_SIZE."""
    seat.join = seat.join.model_copy(update={"size": size, "members": seat.join.members[:size]})


def errors(seats: list[Seat]) -> list[str]:
    return [f"{seat.errors[0].code}: {seat.errors[0].text}" if seat.errors else "" for seat in seats]


@pytest.mark.parametrize("first", [0, 1, 3])
def test_a_rank_with_another_world_size_is_named_to_all_and_so_are_both_sizes(first: int) -> None:
    crowd = Crowd("A", "1")
    well = crowd.party("AA")
    seats = crowd.party("AAAA")
    smaller(seats[1], 2)
    for seat in [seats[first], *(seat for seat in seats if seat is not seats[first]), *well]:
        crowd.enter(seat)
    for text in errors(seats):
        assert text.startswith("Mismatch: ")
        assert "2 for rank 1 (process 1001 on A)" in text
        assert " 4 for rank " in text
        assert "WORLD_SIZE" in text
    assert errors(well) == ["", ""]
    for seat in seats:
        crowd.leave(seat, clean=False)
    assert all(seat.joined for seat in well)
    assert len(crowd.peers["A"].core.groups) == 1


@pytest.mark.parametrize("places", ["AB", "BA", "ABA", "ABC"])
def test_world_sizes_that_differ_between_machines_are_named_on_both(places: str) -> None:
    crowd = Crowd("ABC", "1")
    seats = crowd.party(places + places[0])
    smaller(seats[1], 2)
    for seat in seats:
        crowd.enter(seat)
    crowd.run(seats, lambda seat: bool(seat.errors), 5)
    for text in errors(seats):
        assert "2 for rank 1 (process 1001 on" in text
        assert f" {len(seats)} for rank " in text


@pytest.mark.parametrize("places", ["AA", "AB"])
def test_options_that_differ_are_named_with_who_has_them(places: str) -> None:
    crowd = Crowd("AB", "1")
    seats = crowd.party(places)
    options = GroupOptions(mode=Mode.SHARD)
    seats[1].join = seats[1].join.model_copy(update={"options": options})
    for seat in seats:
        crowd.enter(seat)
    crowd.run(seats, lambda seat: bool(seat.errors), 5)
    for text in errors(seats):
        assert "mode = 'auto' for rank 0 (process 1000 on A)" in text
        assert f"mode = 'shard' for rank 1 (process 1001 on {places[1]})" in text
        assert "order" not in text


def test_a_rank_that_comes_after_its_group_has_failed_hears_why_at_once() -> None:
    crowd = Crowd("A", "1")
    seats = crowd.party("AAA")
    crowd.enter(seats[0])
    crowd.leave(seats[1], clean=False)
    crowd.leave(seats[0], clean=True)
    crowd.enter(seats[2])
    assert "RankLost: rank 1 (process 1001 on A) left while" in errors(seats)[2]
