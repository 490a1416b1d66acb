"""Only the newest heartbeat of each member waits for a process that reads slowly."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from support.peers.local import connected_pair
from support.simulation.peernet import identity

from frogzmq.base.platform import polling
from frogzmq.fabric.core.jobs.heartbeats import HeartbeatQueue
from frogzmq.fabric.daemon.ranks.server import RankConnection
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages.heartbeats import Envelope, Heartbeat, HeartbeatReceived, Status, TeamPhase


def heartbeat(
    member: int, serial: int, *setups: bytes, phase: TeamPhase = TeamPhase.READY
) -> HeartbeatReceived:
    envelope = Envelope(serial, setups=list(setups))
    beat = Heartbeat(id=f"{member:016x}", pid=member, envelope=envelope, status=Status(phase))
    return HeartbeatReceived(who=identity(1, "alice"), beat=beat)


def queued(*messages: HeartbeatReceived) -> list[HeartbeatReceived]:
    queue = HeartbeatQueue()
    for message in messages:
        queue.put(message)
    return list(iter(queue.pop, None))


def test_a_newer_heartbeat_keeps_the_position_and_the_setups_of_the_older_one() -> None:
    messages = heartbeat(1, 1, b"setup"), heartbeat(2, 1), heartbeat(1, 2), heartbeat(1, 3)
    assert queued(*messages) == [heartbeat(1, 3, b"setup"), heartbeat(2, 1)]


def test_only_a_newer_heartbeat_replaces_a_final_one() -> None:
    final = heartbeat(1, 5, phase=TeamPhase.LOST)
    assert queued(heartbeat(1, 5), final, heartbeat(1, 5), heartbeat(1, 4)) == [final]
    assert queued(final, heartbeat(1, 6)) == [heartbeat(1, 6)]


@pytest.mark.parametrize("count", [limits.TEAM_MEMBERS, limits.TEAM_MEMBERS + 1])
def test_the_queue_is_bounded(count: int) -> None:
    assert len(queued(*(heartbeat(member, 1) for member in range(count)))) == limits.TEAM_MEMBERS


def test_a_process_with_a_full_socket_gets_the_newest_heartbeats(tmp_path: Path) -> None:
    theirs, ours = connected_pair(tmp_path)
    with closing(polling.create_poller()) as poller, closing(theirs):
        conn = RankConnection(1, ours, poller, lambda _: pytest.fail("A heartbeat was dropped."))
        while not conn.outbox:
            conn.send_json(heartbeat(0, 1))
        for serial in range(1, 101):
            for member in (1, 2):
                conn.send_json(heartbeat(member, serial))
        assembler = local.Assembler(local.FROM_PEER)
        received = []
        while len(received) < 2:
            message = assembler.feed(theirs.recv(limits.DATAGRAM_BYTES))
            if message.beat.pid:
                received.append(message)
            conn.flush()
        conn.close()
    assert received == [heartbeat(1, 100), heartbeat(2, 100)]
