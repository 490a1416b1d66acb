"""Disconnects between a rank and its peer: the final message is delivered even if other data was unread."""

from __future__ import annotations

import os
import secrets
import signal
import threading

import pytest
from support.peers.processes import Fleet
from support.running.waiting import HOUR_S

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire import local as ranks
from frogzmq.fabric.wire.messages.collectives import Explain
from frogzmq.fabric.wire.messages.groups import Failed, GroupOptions, JoinGroup, LocalJoined, Member
from frogzmq.fabric.wire.messages.session import LocalBye

pytestmark = pytest.mark.integration

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4,))


def test_bye_is_delivered_even_if_the_rank_has_unread_messages(fleet: Fleet) -> None:
    peer = fleet.start()
    other = peer.local()
    local = peer.local()
    for rank, conn in enumerate((other, local)):
        conn.join(rank, [conn.welcome.who] * 2)
    other.expect(LocalJoined)
    # Both ranks have now been sent LocalJoined. Closing with it unread makes the kernel report a reset.
    other.peek()
    local.send_json(LocalBye(clean=False, reason="ValueError: boom"))
    local.close()
    other.post(1, SUM, bytes(16))
    assert "ValueError: boom" in other.expect(Failed).text


def test_rank_gets_an_error_even_if_the_peer_has_unread_messages(fleet: Fleet) -> None:
    peer = fleet.start()
    client = Client(peer.runtime_dir)
    member = Member(rank=0, pid=os.getpid(), host="test", who=client.welcome.who)
    group = client.join(
        JoinGroup(
            gid=secrets.token_hex(16),
            job="",
            name="default",
            rank=0,
            size=1,
            timeout_s=20.0,
            options=GroupOptions(),
            members=[member],
        )
    )
    client.connection.send(b"garbage" * 10)  # The peer replies with an error and closes the connection.
    for _ in range(50):  # Some of these requests are still unread at that point.
        try:
            client.connection.send(ranks.encode(Explain(1, 1)))
        except PeerUnreachable:
            break
    with pytest.raises(PeerUnreachable):
        group.post(SUM, None, []).wait()
    client.close()
    assert peer.peek()["counters"]["rejected_frames"] == 1


def test_abandoned_client_sends_no_more_messages(fleet: Fleet) -> None:
    peer = fleet.start()
    client = Client(peer.runtime_dir)
    client.abandon()
    client.close()
    with pytest.raises(PeerUnreachable):
        client.peek()
    assert peer.wait_for(lambda status: len(status["processes"]) == 1)


def test_ctrl_c_interrupts_joining_a_group(fleet: Fleet) -> None:
    peer = fleet.start()
    client = Client(peer.runtime_dir)
    members = [Member(rank=r, pid=os.getpid(), host="test", who=client.welcome.who) for r in range(2)]
    request = JoinGroup(
        gid=secrets.token_hex(16),
        job="",
        name="default",
        rank=0,
        size=2,
        timeout_s=HOUR_S,
        options=GroupOptions(),
        members=members,
    )

    def press_when_joining() -> None:
        peer.wait_for(lambda snapshot: snapshot["groups"])
        os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=press_when_joining).start()
    with pytest.raises(KeyboardInterrupt):
        client.join(request)
    client.close()
