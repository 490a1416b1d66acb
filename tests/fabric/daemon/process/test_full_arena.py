"""An operation that does not fit into the arena fails its group with ``StoreFull``, but not the peer."""

from __future__ import annotations

import threading
from pathlib import Path

import numpy as np
import pytest
from blake3 import blake3
from support.peers.processes import Fleet
from support.running.waiting import DEADLINE_S

from frogzmq.base.types import Descriptor, Mode, OpKind, ReduceOp
from frogzmq.errors import FrogError
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire import local as local_wire
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member
from frogzmq.fabric.wire.messages.session import Lease, LeaseReply

pytestmark = pytest.mark.integration

SIZE = 16 << 20
BROADCAST = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", (SIZE,), 0)


def test_group_fails_if_a_partly_received_result_does_not_fit(fleet: Fleet) -> None:
    peers = [fleet.start(), fleet.start(), fleet.start(config='arena_bytes = "2MiB"')]
    clients = [Client(peer.runtime_dir) for peer in peers]
    members = [
        Member(rank=rank, pid=client.welcome.pid, host="h", who=client.welcome.who)
        for rank, client in enumerate(clients)
    ]
    gid = blake3(str(clients[0].welcome.who.instance).encode()).hexdigest()[:32]
    errors: dict[int, FrogError] = {}
    posted = threading.Event()

    def run(rank: int) -> None:
        join = JoinGroup(
            gid=gid,
            job="j",
            name="g",
            rank=rank,
            size=3,
            timeout_s=20.0,
            options=GroupOptions(mode=Mode.SHARD),
            members=members,
        )
        try:
            group = clients[rank].join(join)
            if rank == 2:
                posted.wait(DEADLINE_S)
                peers[2].wait_for(lambda snapshot: snapshot["counters"]["chunks_received"] >= 4)
            src = np.ones(SIZE, np.uint8) if rank == 0 else None
            op = group.post(BROADCAST, src, [] if rank == 0 else [np.zeros(SIZE, np.uint8)])
            posted.set()
            op.wait(DEADLINE_S)
            group.post(Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))).wait(DEADLINE_S)
        except FrogError as error:
            errors[rank] = error

    threads = [threading.Thread(target=run, args=(rank,), daemon=True) for rank in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive(), fleet.logs()
    assert {type(error).__name__ for error in errors.values()} == {"StoreFull"}
    assert sorted(errors) == [0, 1, 2]
    assert "arena has no space" in str(errors[0])
    for client in clients:
        client.close()
    peers[2].wait_for(lambda snapshot: not snapshot["groups"])


def test_missing_arena_directory_is_created(fleet: Fleet, tmp_path: Path) -> None:
    arena_dir = tmp_path / "new" / "directory"
    peer = fleet.start(config=f'arena_dir = "{arena_dir}"')
    with peer.local() as local:
        local.send(local_wire.encode(Lease(1, 1 << 20)))
        local.expect(LeaseReply)
        assert list(arena_dir.glob("*/*/arena.*"))
