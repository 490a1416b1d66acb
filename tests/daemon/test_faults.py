"""A bug in the peer ends the group, job or caller that it was working for; nobody else notices.

The bugs are put into real peers: a method raises for tensors of one length, or for one kind of request.
"""

from __future__ import annotations

import os
import resource
import time

import numpy as np
import pytest
from support.fleet import Fleet, PeerProcess
from support.local import Local

from frogzmq.types import Descriptor, OpKind, ReduceOp
from frogzmq.wire import local as ranks
from frogzmq.wire.messages import PROTOCOL

BUGS = """
from frogzmq.daemon.ranks import server
from frogzmq.daemon.discovery import known_hosts
from frogzmq.memory.op_buffers import DataPlane
from frogzmq.core import peer
from frogzmq.core.collectives.group import Group
from frogzmq.core.events import RankPosted

def spoil(cls, name, hits):
    real = getattr(cls, name)
    def method(self, *given, **more):
        if hits(self, *given):
            raise RuntimeError(f"a bug in {name}")
        return real(self, *given, **more)
    setattr(cls, name, method)

def length(n):
    def hits(self, *given):
        return any(getattr(getattr(one, "descriptor", one), "shape", ()) == (n,) for one in given)
    return hits

spoil(Group, "posted", length(2011))
peer.LOCAL[RankPosted] = Group.posted
spoil(DataPlane, "open", lambda self, gid, seq, local: local.plan.descriptor.shape == (5013,))
shape = lambda plane, gid, seq: plane._ops[gid, seq].plan.descriptor.shape
spoil(DataPlane, "reduce", lambda self, gid, seq, *_: shape(self, gid, seq) in ((14,), (4_000_014,)))
spoil(Group, "tick", lambda self, *_: self.done > 6)
spoil(server.RankServer, "_explain", lambda *_: True)
looks = []
spoil(known_hosts.KnownHostsSync, "run", lambda *_: looks.append(1) or len(looks) > 1)
"""
NO_DEADLINE = """
real = Group.deadline
Group.deadline = property(lambda self: 1 / 0 if self.done > 6 else real.fget(self))
"""


def op(count: int) -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))


def pair(peers: list[PeerProcess], gid: str) -> list[Local]:
    """Two ranks of one group, joined."""
    both = [peer.local() for peer in peers]
    who = [local.welcome.who for local in both]
    for rank, local in enumerate(both):
        local.join(rank, who, gid=gid)
    for local in both:
        local.expect(ranks.LocalJoined)
    return both


def post(local: Local, seq: int, count: int) -> None:
    data = np.ones(count, np.float32).tobytes()
    if len(data) <= 32 << 10:
        local.post(seq, op(count), data)
        return
    local.send(ranks.encode_lease(seq, len(data)))
    lease = local.expect(ranks.LeaseReply)
    local.send(ranks.encode_post(1, seq, 0, lease.seg, lease.off, len(data), len(data), op(count).encoded))


def works(both: list[Local], seq: int) -> None:
    for local in both:
        post(local, seq, 4)
    for local in both:
        result = local.expect(ranks.Result)
        assert bytes(result.payload) == np.full(4, 2, np.float32).tobytes()


@pytest.mark.parametrize("machines", [1, 2])
def test_a_bug_ends_the_group_that_met_it_by_name_and_nobody_else_notices(
    fleet: Fleet, machines: int
) -> None:
    peers = [fleet.start(before=BUGS, spoilt=True, name=f"m{number}") for number in range(machines)]
    places = [peers[0], peers[-1]]
    healthy = pair(places, "aa" * 16)
    works(healthy, 1)
    bugs = [2011, 5013, 14, 4_000_014]
    for number, count in enumerate(bugs):
        both = pair(places, f"{number:032x}")
        works(both, 1)
        for local in both:
            post(local, 2, count)
        for local in both:
            failed = local.expect(ranks.Failed)
            assert failed.code == "InternalError", failed.text
            assert "a bug in" in failed.text
            assert "peer.log" in failed.text
        works(healthy, 2 + number)
        for local in both:
            local.close()
    for peer in peers:
        snapshot = peer.wait_for(lambda now: len(now["groups"]) == 1 and now["plane"]["ops"] == 0)
        assert "Traceback" in peer.text() or not snapshot["counters"]["internal_errors"]
    assert sum(peer.peek()["counters"]["internal_errors"] for peer in peers) >= len(bugs)


@pytest.mark.parametrize("bugs", [BUGS, BUGS + NO_DEADLINE])
def test_a_bug_at_every_tick_ends_one_group_and_does_not_spin(fleet: Fleet, bugs: str) -> None:
    peers = [fleet.start(before=bugs, spoilt=True) for _ in range(2)]
    both = pair(peers, "bb" * 16)
    healthy = pair(peers, "aa" * 16)
    for seq in range(1, 7):  # its watermark passes 6, and is told by a timer
        works(both, seq)
    for local in both:
        assert local.expect(ranks.Failed).code == "InternalError"
    works(healthy, 1)
    before = peers[0].peek()["process"]["cpu_s"]
    time.sleep(2.0)  # the list of known machines cannot be read either, all the while
    assert peers[0].peek()["process"]["cpu_s"] - before < 1.0


def test_a_caller_that_cannot_be_served_is_disconnected_and_hears_why(fleet: Fleet) -> None:
    peer = fleet.start(before=BUGS, spoilt=True)
    a, b = pair([peer, peer], "bb" * 16)
    bystanders = pair([peer, peer], "aa" * 16)
    a.send(ranks.encode_explain(1, 1))
    assert a.expect(ranks.Failed).code == "InternalError"
    assert a.expect(ranks.Error).code == "InternalError"
    assert a.ends()
    assert peer.peek()["counters"]["internal_errors"] >= 1
    works(bystanders, 1)
    post(b, 1, 4)
    failed = b.expect(ranks.Failed)
    assert failed.code == "RankLost"
    assert "a bug in _explain" in failed.text


def test_a_peer_may_open_as_many_files_as_it_can(fleet: Fleet) -> None:
    soft = "import resource; _, hard = resource.getrlimit(7); resource.setrlimit(7, (256, hard))"
    peer = fleet.start(before=soft)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert resource.prlimit(peer.pid, resource.RLIMIT_NOFILE) == (hard, hard)


def test_a_peer_without_free_descriptors_refuses_callers_and_goes_on(fleet: Fleet) -> None:
    peer = fleet.start(before="import resource; resource.setrlimit(7, (200, 200))")
    both = pair([peer, peer], "aa" * 16)
    works(both, 1)
    here: list[Local] = []
    while True:
        local = Local(peer.socket_path, hello=False)
        local.say(ranks.LocalHello(protocol=PROTOCOL, pid=os.getpid(), version="t", torch="", python=""))
        answer = local.receive()
        if not isinstance(answer, ranks.LocalWelcome):
            break
        here.append(local)
        assert len(here) < 200
    assert isinstance(answer, ranks.Error)
    assert answer.code == "PeerUnreachable"
    assert "200 files" in answer.text
    assert "ulimit -n" in answer.text
    assert local.ends()
    local.close()
    works(both, 2)
    before = here[0].peek()["process"]
    time.sleep(1.0)
    after = here[0].peek()["process"]
    assert after["cpu_s"] - before["cpu_s"] < 0.5
    for caller in here:
        caller.close()
    peer.wait_for(lambda snapshot: len(snapshot["processes"]) <= 3)
    works(both, 3)
