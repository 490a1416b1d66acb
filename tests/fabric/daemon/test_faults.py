"""A bug in the peer terminates only the affected group, job or client.

The bugs are injected into real peers: a method raises for tensors of one length, or for one kind of request.
"""

from __future__ import annotations

import os
import resource
import time

import numpy as np
import pytest
from support.peers.local import Local
from support.peers.processes import INTERNAL_ERROR_TEXT, Fleet, PeerProcess

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.wire import local as ranks
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.collectives import Explain, Post, Result
from frogzmq.fabric.wire.messages.groups import Failed, LocalJoined
from frogzmq.fabric.wire.messages.session import Error, Lease, LeaseReply, LocalHello, LocalWelcome

pytestmark = pytest.mark.integration

BUGS = """
from frogzmq.fabric.daemon.ranks import server
from frogzmq.fabric.daemon.discovery import known_hosts
from frogzmq.fabric.memory.op_buffers import DataPlane
from frogzmq.fabric.core import peer
from frogzmq.fabric.core.collectives.group import Group
from frogzmq.fabric.core.events import RankPosted

def inject_bug(cls, name, triggers):
    real = getattr(cls, name)
    def method(self, *args, **kwargs):
        if triggers(self, *args):
            raise RuntimeError(f"a bug in {name}")
        return real(self, *args, **kwargs)
    setattr(cls, name, method)

def has_length(n):
    def triggers(self, *args):
        return any(getattr(getattr(arg, "descriptor", arg), "shape", ()) == (n,) for arg in args)
    return triggers

inject_bug(Group, "on_rank_posted", has_length(2011))
peer.LOCAL_EVENT_HANDLERS[RankPosted] = Group.on_rank_posted
inject_bug(DataPlane, "open", lambda self, gid, seq, local: local.plan.descriptor.shape == (5013,))
shape = lambda plane, gid, seq: plane._ops[gid, seq].plan.descriptor.shape
inject_bug(DataPlane, "reduce", lambda self, gid, seq, *_: shape(self, gid, seq) in ((14,), (4_000_014,)))
inject_bug(Group, "tick", lambda self, *_: self.watermark > 6)
inject_bug(server.RankServer, "_on_explain", lambda *_: True)
syncs = []
inject_bug(known_hosts.KnownHostsSync, "run", lambda *_: syncs.append(1) or len(syncs) > 1)
"""
DEADLINE_BUG = """
real = Group.deadline
Group.deadline = property(lambda self: 1 / 0 if self.watermark > 6 else real.fget(self))
"""


def sum_descriptor(count: int) -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))


def form_group(peers: list[PeerProcess], gid: str) -> list[Local]:
    """Form a group with one rank on each of two peers, and return the ranks' connections."""
    both = [peer.local() for peer in peers]
    identities = [local.welcome.who for local in both]
    for rank, local in enumerate(both):
        local.join(rank, identities, gid=gid)
    for local in both:
        local.expect(LocalJoined)
    return both


def post(local: Local, seq: int, count: int) -> None:
    data = np.ones(count, np.float32).tobytes()
    if len(data) <= 32 << 10:
        local.post(seq, sum_descriptor(count), data)
        return
    local.send(ranks.encode(Lease(seq, len(data))))
    lease = local.expect(LeaseReply)
    local.send(
        ranks.encode(
            Post(1, seq, 0, lease.seg, lease.off, len(data), len(data), sum_descriptor(count).encoded)
        )
    )


def check_all_reduce(both: list[Local], seq: int) -> None:
    for local in both:
        post(local, seq, 4)
    for local in both:
        result = local.expect(Result)
        assert bytes(result.payload) == np.full(4, 2, np.float32).tobytes()


@pytest.mark.parametrize("machines", [1, 2])
def test_bug_fails_only_the_affected_group_and_is_named_in_the_error(fleet: Fleet, machines: int) -> None:
    peers = [
        fleet.start(before=BUGS, has_injected_bugs=True, name=f"m{number}") for number in range(machines)
    ]
    rank_peers = [peers[0], peers[-1]]
    healthy = form_group(rank_peers, "aa" * 16)
    check_all_reduce(healthy, 1)
    bugs = [2011, 5013, 14, 4_000_014]
    for number, count in enumerate(bugs):
        both = form_group(rank_peers, f"{number:032x}")
        check_all_reduce(both, 1)
        for local in both:
            post(local, 2, count)
        for local in both:
            failed = local.expect(Failed)
            assert failed.code == "InternalError", failed.text
            assert "a bug in" in failed.text
            assert "peer.log" in failed.text
        check_all_reduce(healthy, 2 + number)
        for local in both:
            local.close()
    for peer in peers:
        snapshot = peer.wait_for(lambda status: len(status["groups"]) == 1 and status["plane"]["ops"] == 0)
        assert "Traceback" in peer.text() or not snapshot["counters"]["internal_errors"]
    assert sum(peer.peek()["counters"]["internal_errors"] for peer in peers) >= len(bugs)
    assert INTERNAL_ERROR_TEXT in fleet.logs(), "Fleet.close relies on this text to detect bugs"


@pytest.mark.parametrize("bugs", [BUGS, BUGS + DEADLINE_BUG])
def test_bug_on_every_tick_fails_one_group_without_busy_looping(fleet: Fleet, bugs: str) -> None:
    peers = [fleet.start(before=bugs, has_injected_bugs=True) for _ in range(2)]
    both = form_group(peers, "bb" * 16)
    healthy = form_group(peers, "aa" * 16)
    for seq in range(1, 7):  # The watermark passes 6, and the timer that sends it triggers the bug.
        check_all_reduce(both, seq)
    for local in both:
        failed = local.expect(Failed)
        assert failed.code == "InternalError"
        assert "a bug in tick" in failed.text or "ZeroDivisionError" in failed.text
    check_all_reduce(healthy, 1)
    before = peers[0].peek()["process"]["cpu_s"]
    time.sleep(2.0)  # Syncing the known hosts also keeps failing during this time.
    assert peers[0].peek()["process"]["cpu_s"] - before < 1.0


def test_client_whose_request_triggers_a_bug_is_disconnected_with_the_reason(fleet: Fleet) -> None:
    peer = fleet.start(before=BUGS, has_injected_bugs=True)
    a, b = form_group([peer, peer], "bb" * 16)
    bystanders = form_group([peer, peer], "aa" * 16)
    a.send(ranks.encode(Explain(1, 1)))
    assert a.expect(Failed).code == "InternalError"
    assert a.expect(Error).code == "InternalError"
    assert a.read_until_closed()
    assert peer.peek()["counters"]["internal_errors"] >= 1
    check_all_reduce(bystanders, 1)
    post(b, 1, 4)
    failed = b.expect(Failed)
    assert failed.code == "RankLost"
    assert "a bug in _on_explain" in failed.text


@pytest.mark.linux
def test_peer_raises_its_open_file_limit_to_the_hard_limit(fleet: Fleet) -> None:
    lower_soft_limit = "import resource; _, hard = resource.getrlimit(7); resource.setrlimit(7, (256, hard))"
    peer = fleet.start(before=lower_soft_limit)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert resource.prlimit(peer.pid, resource.RLIMIT_NOFILE) == (hard, hard)


@pytest.mark.linux
def test_peer_out_of_file_descriptors_refuses_new_clients_and_keeps_running(fleet: Fleet) -> None:
    peer = fleet.start(before="import resource; resource.setrlimit(7, (200, 200))")
    both = form_group([peer, peer], "aa" * 16)
    check_all_reduce(both, 1)
    accepted: list[Local] = []
    while True:
        local = Local(peer.socket_path, hello=False)
        local.send_json(LocalHello(protocol=PROTOCOL, pid=os.getpid(), version="t", torch="", python=""))
        answer = local.receive()
        if not isinstance(answer, LocalWelcome):
            break
        accepted.append(local)
        assert len(accepted) < 200
    assert isinstance(answer, Error)
    assert answer.code == "PeerUnreachable"
    assert "200 open files" in answer.text
    assert "ulimit -n" in answer.text
    assert local.read_until_closed()
    local.close()
    check_all_reduce(both, 2)
    before = accepted[0].peek()["process"]
    time.sleep(1.0)
    after = accepted[0].peek()["process"]
    assert after["cpu_s"] - before["cpu_s"] < 0.5
    for client in accepted:
        client.close()
    peer.wait_for(lambda snapshot: len(snapshot["processes"]) <= 3)
    check_all_reduce(both, 3)
