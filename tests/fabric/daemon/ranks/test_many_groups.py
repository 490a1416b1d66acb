"""Resource usage stays bounded if a process has many groups, or creates and leaves many."""

from __future__ import annotations

import gc
import os
import threading

import numpy as np
import pytest
from support.peers.processes import Fleet

from frogzmq.base.platform import PORTABLE
from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

pytestmark = [pytest.mark.integration, pytest.mark.linux]

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4,))
GROUPS = 150
SLACK = 8
"""Allowed variation in the number of open file descriptors, independent of the number of groups."""


def count_fds(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def count_shared_buffers() -> int:
    """Return the number of groups' shared buffers that this process has mapped."""
    with open("/proc/self/maps") as maps:
        return sum("group-" in line for line in maps)


def join_both(clients: list[Client], number: int) -> list[GroupHandle]:
    """Form a group of two ranks, both in this process."""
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


def check_all_reduce(groups: list[GroupHandle]) -> None:
    """Run one all-reduce on the intranode fast path and check its result."""
    results = [np.zeros(16, np.uint8) for _ in groups]

    def call(rank: int) -> None:
        contribution = np.full(4, rank + 1, np.float32).view(np.uint8)
        groups[rank].post(SUM, contribution, [results[rank]], waits=True).wait()

    other = threading.Thread(target=call, args=(1,))
    other.start()
    call(0)
    other.join(30.0)
    assert all(result.view(np.float32).tolist() == [3.0] * 4 for result in results)


def test_groups_use_no_file_descriptors(fleet: Fleet) -> None:
    peer = fleet.start()
    clients = [Client(peer.runtime_dir) for _ in range(2)]
    try:
        kept = [join_both(clients, 1)]
        assert PORTABLE or kept[0][0].intranode is not None
        check_all_reduce(kept[0])
        before = count_fds(os.getpid()), count_fds(peer.pid)
        kept += [join_both(clients, number) for number in range(2, GROUPS)]
        after = count_fds(os.getpid()), count_fds(peer.pid)
        assert after[0] <= before[0] + SLACK
        assert after[1] <= before[1] + SLACK
        check_all_reduce(kept[-1])
    finally:
        for client in clients:
            client.close()


def test_closed_groups_unmap_their_shared_buffers(fleet: Fleet) -> None:
    peer = fleet.start()
    clients = [Client(peer.runtime_dir) for _ in range(2)]
    gc.collect()  # Free any groups left over from other tests.
    before = count_shared_buffers()
    try:
        for number in range(1, 30):
            groups = join_both(clients, number)
            check_all_reduce(groups)
            for group in groups:
                group.close()
        peer.wait_for(lambda status: not status["groups"])
        assert count_shared_buffers() <= before
    finally:
        for client in clients:
            client.close()
