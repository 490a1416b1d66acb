"""The typed queries that rendezvous sends to the peer."""

from __future__ import annotations

import os
from contextlib import closing

import pytest
from support.installation.accounts import LOOPBACK
from support.peers.processes import Fleet
from support.running.waiting import wait_until

from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.messages.groups import LocalJoined
from frogzmq.fabric.wire.messages.jobs import JobJoin

pytestmark = pytest.mark.integration


def test_group_query_names_the_failed_rank(fleet: Fleet) -> None:
    peer = fleet.start(config=LOOPBACK)
    ranks = [peer.local(torch="2.13") for _ in range(2)]
    with closing(Client(peer.runtime_dir)) as client:
        assert client.queries.process(os.getpid()).groups == 0
        assert client.queries.group("ab" * 16).gone == []
        for number, rank in enumerate(ranks):
            rank.join(number, [rank.welcome.who] * 2, gid="ab" * 16)
        for rank in ranks:
            rank.expect(LocalJoined)
        assert client.queries.process(os.getpid()).groups == 2
        ranks[1].close()
        assert wait_until(lambda: client.queries.group("ab" * 16).gone, "the rank to leave") == [1]
        answer = client.queries.group("ab" * 16)
        assert "rank 1" in answer.error
        assert answer.lost_rank == 1


def test_round_query_counts_waiting_launchers(fleet: Fleet) -> None:
    peer = fleet.start(config=LOOPBACK)
    join = JobJoin(
        job="digits", num_ranks=1, node_rank=-1, min_size=1, max_size=2, last_call_s=0.0, timeout_s=60.0
    )
    with closing(Client(peer.runtime_dir)) as launcher, closing(Client(peer.runtime_dir)) as rank:
        round_id = launcher.jobs.join(join).round
        assert rank.queries.round(round_id).waiting == 0
        peer.local().send_json(join)
        assert wait_until(lambda: rank.queries.round(round_id).waiting, "a waiting launcher") == 1
        assert rank.queries.round("00" * 16).waiting == 0
