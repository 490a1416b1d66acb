"""Detecting ranks whose process exits before they have joined a group that is forming."""

from __future__ import annotations

import pytest
from support.peers.local import Local
from support.peers.processes import Fleet, PeerProcess

from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.groups import Failed, LocalJoined
from frogzmq.fabric.wire.messages.session import LocalBye, LocalHello, LocalWelcome

pytestmark = pytest.mark.integration

A = "aa" * 16
B = "bb" * 16


def connect_as(peer: PeerProcess, pid: int) -> Local:
    process = peer.local(hello=False)
    process.send_json(LocalHello(protocol=PROTOCOL, pid=pid, version="test", torch="", python="3.11"))
    process.expect(LocalWelcome)
    return process


def end(process: Local) -> None:
    process.send_json(LocalBye(clean=False, reason="out of coffee"))
    process.read_until_closed()


def wait_for_process(peer: PeerProcess, pid: int, gid: str = A) -> Local:
    """Join a group as rank 0, with process ``pid`` as rank 1. Return once the peer has handled that."""
    rank = peer.local()
    rank.join(0, [rank.welcome.who] * 2, gid=gid, pid=pid)
    rank.peek()
    return rank


def failures(rank: Local) -> list[str]:
    rank.peek()
    return [message.text for message in rank.seen if isinstance(message, Failed)]


def test_exit_fails_every_group_that_waits_for_the_process(fleet: Fleet) -> None:
    peer = fleet.start()
    process = connect_as(peer, 7)
    first, second = wait_for_process(peer, 7, A), wait_for_process(peer, 7, B)
    unrelated = wait_for_process(peer, 8, "cc" * 16)
    end(process)
    for rank in (first, second):
        (text,) = failures(rank)
        assert "rank 1" in text
        assert text.endswith("left: out of coffee")
    assert not failures(unrelated)


def test_group_that_lists_an_exited_process_gets_the_exit_reason(fleet: Fleet) -> None:
    peer = fleet.start()
    end(connect_as(peer, 7))
    (text,) = failures(wait_for_process(peer, 7))
    assert text.endswith("left: out of coffee")


@pytest.mark.parametrize("pid_is_reused", [False, True])
def test_process_may_connect_and_join_after_the_others(fleet: Fleet, pid_is_reused: bool) -> None:
    peer = fleet.start()
    if pid_is_reused:
        end(connect_as(peer, 7))
        connect_as(peer, 7)
    rank = wait_for_process(peer, 7)
    connect_as(peer, 7).join(1, [rank.welcome.who] * 2, gid=A, pid=7)
    rank.expect(LocalJoined)


def test_history_of_exited_processes_is_bounded(fleet: Fleet) -> None:
    peer = fleet.start(
        before="from frogzmq.fabric.daemon.ranks import server\nserver.MAX_EXITED_PROCESSES = 2"
    )
    for pid in (7, 8, 9):
        end(connect_as(peer, pid))
    assert not failures(wait_for_process(peer, 7, A))
    assert failures(wait_for_process(peer, 8, B))
