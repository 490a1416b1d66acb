"""Tests that inconsistent groups, departing ranks and failed machines do not affect other groups.

The simulator raises any internal error of the core, whereas a real peer would contain it and keep running.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from support.simulation.concurrent_groups import LARGE_BYTES, MultiGroupCluster, SimRank

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.fabric.wire.messages.groups import GroupOptions

pytestmark = pytest.mark.integration

MACHINES = "ABC"
KINDS = (OpKind.ALL_REDUCE, OpKind.BROADCAST, OpKind.ALL_GATHER, OpKind.BARRIER, OpKind.REDUCE, OpKind.GATHER)
placements = st.text(MACHINES, min_size=1, max_size=5)
indices = st.integers(0, 1 << 16)
counts = st.sampled_from([0, 1, 3, LARGE_BYTES // 4])
modes = st.sampled_from([Mode.AUTO, Mode.FAITHFUL, Mode.SHARD])


def make_descriptor(kind: OpKind, count: int, root: int = 0) -> Descriptor:
    if kind == OpKind.BARRIER:
        return Descriptor(kind, ReduceOp.NONE, "uint8", (0,))
    reduces = kind in (OpKind.ALL_REDUCE, OpKind.REDUCE)
    rooted = kind in (OpKind.BROADCAST, OpKind.REDUCE, OpKind.GATHER)
    return Descriptor(
        kind, ReduceOp.SUM if reduces else ReduceOp.NONE, "int32", (count,), root if rooted else -1
    )


class Machines(RuleBasedStateMachine):
    """Three machines that run healthy and faulty groups at the same time."""

    def __init__(self) -> None:
        super().__init__()
        self.cluster = MultiGroupCluster(MACHINES, "1")
        self.faulty: list[list[SimRank]] = []
        self.healthy: list[list[SimRank]] = []
        """Groups that behave correctly. A group is removed if it is affected by a crash or a partition."""

    # ---------------------------------------------------------------- healthy groups
    @rule(placement=placements, mode=modes)
    def start_healthy_group(self, placement: str, mode: Mode) -> None:
        partitioned = any(self.cluster.network.is_partitioned(a, b) for a in placement for b in placement)
        if (
            len(self.healthy) < 4
            and not partitioned
            and all(self.cluster.peers[name].alive for name in placement)
        ):
            self.healthy.append(self.cluster.new_group(placement, GroupOptions(mode=mode)))
            for process in self.healthy[-1]:
                self.cluster.request_join(process)

    @precondition(lambda self: self.healthy)
    @rule(index=indices, large=st.booleans())
    def all_reduce_in_healthy_group(self, index: int, large: bool) -> None:
        processes = self.healthy[index % len(self.healthy)]
        if all(process.joined for process in processes):
            count = LARGE_BYTES // 4 if large else 2
            for process in processes:
                data = (process.join.rank + 1).to_bytes(4, "little") * count
                self.cluster.call(process, make_descriptor(OpKind.ALL_REDUCE, count), data)

    # ----------------------------------------------------------------- faulty groups
    @rule(placement=placements, data=st.data())
    def create_faulty_group(self, placement: str, data: st.DataObject) -> None:
        if len(self.faulty) >= 6 or not all(self.cluster.peers[name].alive for name in placement):
            return
        processes = self.cluster.new_group(placement)
        for process in processes:
            self._alter_join(process, data)
        self.faulty.append(processes)

    def _alter_join(self, process: SimRank, data: st.DataObject) -> None:
        """Randomly alter a rank's join request so that it may disagree with the rest of its group."""
        join = process.join
        members = list(process.join.members)
        change = data.draw(
            st.sampled_from(["none", "none", "fewer", "more", "options", "pid", "moved", "order"])
        )
        if change == "fewer" and join.rank < join.size - 1:
            members.pop()
        elif change == "more":
            members.append(self.cluster.member(join.size, data.draw(st.sampled_from(MACHINES))))
        elif change == "options":
            options = GroupOptions(mode=data.draw(modes), order=Order.RANK)
            process.join = join.model_copy(update={"options": options})
            return
        elif change == "pid":
            members[0] = members[0].model_copy(update={"pid": 7})
        elif change == "moved":
            rank = data.draw(st.integers(0, join.size - 1))
            if rank != join.rank:
                members[rank] = self.cluster.member(rank, data.draw(st.sampled_from(MACHINES)))
        elif change == "order":
            members.reverse()
        process.join = join.model_copy(update={"members": members, "size": len(members)})

    def _not_yet_joined(self) -> list[SimRank]:
        processes = [process for group in self.faulty for process in group]
        return [
            process
            for process in processes
            if not process.join_requested and not process.left and process.peer.alive
        ]

    def _running(self) -> list[SimRank]:
        return [
            process for group in self.faulty for process in group if process.can_call and process.seq < 20
        ]

    @precondition(_not_yet_joined)
    @rule(index=indices, count=st.integers(1, 5))
    def enter(self, index: int, count: int) -> None:
        for _ in range(count):
            pending = self._not_yet_joined()
            if pending:
                self.cluster.request_join(pending[index % len(pending)])

    @precondition(lambda self: self.faulty)
    @rule(index=indices, clean=st.booleans())
    def leave(self, index: int, clean: bool) -> None:
        processes = [
            process for group in self.faulty for process in group if process.is_active
        ] or self._not_yet_joined()
        if processes:
            self.cluster.leave(processes[index % len(processes)], clean=clean)

    @precondition(_not_yet_joined)
    @rule(index=indices)
    def exit_before_joining(self, index: int) -> None:
        processes = self._not_yet_joined()
        self.cluster.leave(processes[index % len(processes)], clean=False)

    @precondition(_running)
    @rule(
        index=indices,
        kind=st.sampled_from(KINDS),
        count=counts,
        root=st.integers(0, 5),
        whole_group=st.booleans(),
    )
    def call_collective(self, index: int, kind: OpKind, count: int, root: int, whole_group: bool) -> None:
        """Call an operation on one rank, or on all ranks of its group, whose sequence numbers may differ."""
        processes = self._running()
        process = processes[index % len(processes)]
        for caller in (
            [one for one in processes if one.join.gid == process.join.gid] if whole_group else [process]
        ):
            if caller.can_call:
                self.cluster.call(caller, make_descriptor(kind, count, root), bytes(4 * count))

    @precondition(_running)
    @rule(index=indices, offset=indices, size=st.sampled_from([0, 5, LARGE_BYTES]), withhold=st.booleans())
    def send(self, index: int, offset: int, size: int, withhold: bool) -> None:
        processes = self._running()
        process = processes[index % len(processes)]
        if process.join.size > 1:
            dst = (process.join.rank + 1 + offset % (process.join.size - 1)) % process.join.size
            self.cluster.messages.send(process, dst, size, withhold)

    @precondition(_running)
    @rule(index=indices, offset=indices, size=st.sampled_from([0, 5, LARGE_BYTES]))
    def receive(self, index: int, offset: int, size: int) -> None:
        processes = self._running()
        process = processes[index % len(processes)]
        if process.join.size > 1:
            self.cluster.messages.receive(process, offset % (process.join.size + 1) - 1, size)

    # ---------------------------------------------------- machine and network faults
    def _has_sent_messages(self) -> bool:
        return bool(self.cluster.replays)

    @precondition(_has_sent_messages)
    @rule(index=indices)
    def replay_message(self, index: int) -> None:
        """Resend any earlier control message, regardless of its age."""
        self.cluster.replays[index % len(self.cluster.replays)]()

    def _exempt_groups_on(self, name: str) -> None:
        self.healthy = [
            group for group in self.healthy if all(process.peer.name != name for process in group)
        ]

    @rule(name=st.sampled_from(MACHINES))
    def kill_machine(self, name: str) -> None:
        peer = self.cluster.peers[name]
        if peer.alive:
            self._exempt_groups_on(name)
            peer.kill()

    @precondition(lambda self: not all(peer.alive for peer in self.cluster.peers.values()))
    @rule()
    def restart_machine(self) -> None:
        next(peer for peer in self.cluster.peers.values() if not peer.alive).start()

    @rule(pair=st.sampled_from(["AB", "BC", "AC"]), partition=st.booleans())
    def partition_or_heal(self, pair: str, partition: bool) -> None:
        a, b = pair
        if partition:
            self.healthy = [
                group for group in self.healthy if not {a, b} <= {process.peer.name for process in group}
            ]
            self.cluster.network.partition(a, b)
            for one, other in ((a, b), (b, a)):
                self.cluster.peers[one].close_connections(f"tcp://{other}:1", "connection lost")
        else:
            self.cluster.network.heal(a, b)

    @rule(seconds=st.sampled_from([0.001, 0.01, 0.1, 1.0, 4.0, 15.0]))
    def wait(self, seconds: float) -> None:
        self.cluster.world.advance(seconds)

    # -------------------------------------------------------------------- invariants
    @invariant()
    def healthy_groups_have_no_errors(self) -> None:
        for process in [process for group in self.healthy for process in group]:
            assert not process.errors, process.errors[0].text

    def teardown(self) -> None:
        """Check that healthy groups get all results, no join hangs, and nothing leaks."""
        healthy = [process for group in self.healthy for process in group]
        self.cluster.run(healthy, lambda process: process.joined)
        self.cluster.run(healthy, lambda process: len(process.results) == process.seq)
        for group in self.healthy:
            total = sum(range(1, len(group) + 1)).to_bytes(4, "little")
            for process in group:
                assert all(data == total * (len(data or b"") // 4) for data in process.results.values())
        faulty = [process for group in self.faulty for process in group]
        self.cluster.run(
            faulty, lambda process: not process.is_active or process.joined or bool(process.errors)
        )
        for process in self.cluster.ranks.values():
            if process.is_active:
                self.cluster.leave(process, clean=False)
        alive = [peer for peer in self.cluster.peers.values() if peer.alive]
        self.cluster.world.run(lambda: not any(peer.core.groups for peer in alive), 400)
        assert all(peer.plane.usage()["ops"] == 0 for peer in alive)


Machines.TestCase.settings = settings(
    max_examples=120, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
)
test_faulty_groups_do_not_affect_healthy_groups = Machines.TestCase


# ------------------------------------------------------------------------ error messages
def shrink_world_size(process: SimRank, size: int) -> None:
    """Simulate a rank that was started with a smaller WORLD_SIZE."""
    process.join = process.join.model_copy(update={"size": size, "members": process.join.members[:size]})


def first_errors(processes: list[SimRank]) -> list[str]:
    return [
        f"{process.errors[0].code}: {process.errors[0].text}" if process.errors else ""
        for process in processes
    ]


@pytest.mark.parametrize("first", [0, 1, 3])
def test_world_size_mismatch_reports_the_rank_and_both_sizes_to_all_ranks(first: int) -> None:
    cluster = MultiGroupCluster("A", "1")
    healthy = cluster.new_group("AA")
    processes = cluster.new_group("AAAA")
    shrink_world_size(processes[1], 2)
    for process in [
        processes[first],
        *(process for process in processes if process is not processes[first]),
        *healthy,
    ]:
        cluster.request_join(process)
    for text in first_errors(processes):
        assert text.startswith("Mismatch: ")
        assert "2 for rank 1 (process 1001 on A)" in text
        assert " 4 for rank " in text
        assert "WORLD_SIZE" in text
    assert first_errors(healthy) == ["", ""]
    for process in processes:
        cluster.leave(process, clean=False)
    assert all(process.joined for process in healthy)
    assert len(cluster.peers["A"].core.groups) == 1


@pytest.mark.parametrize("placement", ["AB", "BA", "ABA", "ABC"])
def test_world_size_mismatch_between_machines_is_reported_on_all_of_them(placement: str) -> None:
    cluster = MultiGroupCluster("ABC", "1")
    processes = cluster.new_group(placement + placement[0])
    shrink_world_size(processes[1], 2)
    for process in processes:
        cluster.request_join(process)
    cluster.run(processes, lambda process: bool(process.errors), 5)
    for text in first_errors(processes):
        assert "2 for rank 1 (process 1001 on" in text
        assert f" {len(processes)} for rank " in text


@pytest.mark.parametrize("placement", ["AA", "AB"])
def test_option_mismatch_reports_each_value_with_its_rank(placement: str) -> None:
    cluster = MultiGroupCluster("AB", "1")
    processes = cluster.new_group(placement)
    options = GroupOptions(mode=Mode.SHARD)
    processes[1].join = processes[1].join.model_copy(update={"options": options})
    for process in processes:
        cluster.request_join(process)
    cluster.run(processes, lambda process: bool(process.errors), 5)
    for text in first_errors(processes):
        assert "mode = 'auto' for rank 0 (process 1000 on A)" in text
        assert f"mode = 'shard' for rank 1 (process 1001 on {placement[1]})" in text
        assert "order" not in text


def test_rank_that_joins_a_failed_group_gets_the_reason_immediately() -> None:
    cluster = MultiGroupCluster("A", "1")
    processes = cluster.new_group("AAA")
    cluster.request_join(processes[0])
    cluster.leave(processes[1], clean=False)
    cluster.leave(processes[0], clean=True)
    cluster.request_join(processes[2])
    group_name = processes[2].join.name
    expected = f"RankLost: Group {group_name!r} did not form because rank 1 (process 1001 on A) left"
    assert expected in first_errors(processes)[2]
