"""A process that has many groups, or makes and leaves many: what each costs is bounded."""

from __future__ import annotations

import gc
import os
import threading

import numpy as np
from support.fleet import Fleet

from frogzmq.client import Client, GroupHandle
from frogzmq.types import Descriptor, OpKind, ReduceOp
from frogzmq.wire.messages import GroupOptions, JoinGroup, Member

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4,))
GROUPS = 150
SLACK = 8
"""Descriptors that may come and go whatever the number of groups."""


def descriptors(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def shared_buffers() -> int:
    """Boards that this process has mapped."""
    with open("/proc/self/maps") as maps:
        return sum("group-" in line for line in maps)


def join_both(clients: list[Client], number: int) -> list[GroupHandle]:
    """Two ranks in this process."""
    members = [Member(rank=r, pid=os.getpid(), host="test", who=c.welcome.who) for r, c in enumerate(clients)]
    groups: dict[int, GroupHandle] = {}

    def join(rank: int) -> None:
        groups[rank] = clients[rank].join(
            JoinGroup(
                gid=f"{number:032x}",
                job="",
                name=f"g{number}",
                rank=rank,
                size=2,
                timeout_s=30.0,
                options=GroupOptions(),
                members=members,
            )
        )

    other = threading.Thread(target=join, args=(1,))
    other.start()
    join(0)
    other.join(30.0)
    return [groups[0], groups[1]]


def add_up(groups: list[GroupHandle]) -> None:
    """One operation without the peer."""
    results = [np.zeros(16, np.uint8) for _ in groups]

    def call(rank: int) -> None:
        given = np.full(4, rank + 1, np.float32).view(np.uint8)
        groups[rank].post(SUM, given, [results[rank]], waits=True).wait()

    other = threading.Thread(target=call, args=(1,))
    other.start()
    call(0)
    other.join(30.0)
    assert all(result.view(np.float32).tolist() == [3.0] * 4 for result in results)


def test_groups_take_no_descriptors(fleet: Fleet) -> None:
    peer = fleet.start()
    clients = [Client(peer.runtime_dir) for _ in range(2)]
    try:
        kept = [join_both(clients, 1)]
        assert kept[0][0].intranode is not None
        add_up(kept[0])
        before = descriptors(os.getpid()), descriptors(peer.pid)
        kept += [join_both(clients, number) for number in range(2, GROUPS)]
        after = descriptors(os.getpid()), descriptors(peer.pid)
        assert after[0] <= before[0] + SLACK
        assert after[1] <= before[1] + SLACK
        add_up(kept[-1])
    finally:
        for client in clients:
            client.close()


def test_groups_that_were_left_leave_no_memory_behind(fleet: Fleet) -> None:
    peer = fleet.start()
    clients = [Client(peer.runtime_dir) for _ in range(2)]
    gc.collect()  # groups of other tests
    before = shared_buffers()
    try:
        for number in range(1, 30):
            groups = join_both(clients, number)
            add_up(groups)
            for group in groups:
                group.close()
        peer.wait_for(lambda now: not now["groups"])
        assert shared_buffers() <= before
    finally:
        for client in clients:
            client.close()
