"""Processes that look for their machine's peer while the last one ends: all end up at one that lives."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.fleet import Fleet
from support.leftovers import living, nothing_left, wait_gone
from support.ranks import machine_dirs

from frogzmq.client import Client
from frogzmq.wire import local as ranks
from frogzmq.wire.messages import PROTOCOL, Identity


@pytest.fixture
def folder() -> Iterator[Path]:
    """A runtime folder whose peers have ended at the end of the test."""
    (path,) = machine_dirs(1)
    yield path
    wait_gone([path], 20.0, but=[os.getpid()])
    nothing_left(path)


def test_who_comes_in_the_moment_in_which_a_peer_ends_gets_one_that_stays(folder: Path) -> None:
    """On a busy machine a peer wakes up late: its time is over, and somebody has just come."""
    first = Client(folder)
    peer = first.welcome.pid
    first.close()
    time.sleep(0.5)
    os.kill(peer, signal.SIGSTOP)
    came: list[Client] = []
    comer = threading.Thread(target=lambda: came.append(Client(folder)))
    comer.start()  # connects and says hello; nobody answers yet
    time.sleep(1.0)  # meanwhile the second in which a peer waits for its next rank is over
    os.kill(peer, signal.SIGCONT)
    comer.join(30.0)
    (client,) = came
    try:
        until = time.monotonic() + 2.0
        while time.monotonic() < until:
            assert client.peek()["me"]["instance"] == client.welcome.who.instance
            time.sleep(0.1)
        assert len(living([folder])) == 1
    finally:
        client.close()


def test_a_peer_that_was_told_to_stop_greets_nobody(fleet: Fleet) -> None:
    """What was sent in the same moment is read in the same turn: to stop comes first."""
    peer = fleet.start()
    leaving = peer.local()
    coming = peer.local(hello=False)
    os.kill(peer.pid, signal.SIGSTOP)
    leaving.say(ranks.Stop())
    coming.say(
        ranks.LocalHello(protocol=PROTOCOL, pid=os.getpid(), version="test", torch="2.13", python="3.11")
    )
    os.kill(peer.pid, signal.SIGCONT)
    assert coming.ends()
    assert peer.wait() == 0


def test_a_rank_that_found_the_last_peer_is_not_waited_for(fleet: Fleet) -> None:
    """It was given that one's address, and has told the others."""
    peer = fleet.start()
    rank = peer.local(torch="2.13")
    who = rank.welcome.who
    former = Identity.model_validate(who.model_dump() | {"instance": "00" + who.instance[2:]})
    rank.join(0, [who, former])
    failed = rank.expect(ranks.Failed)
    assert failed.code == "RankLost"
    assert "rank 1" in failed.text
    assert "had found an earlier peer of" in failed.text


def test_a_peer_that_is_not_needed_does_not_wait_for_its_turn(fleet: Fleet) -> None:
    """A rank has started it while another one was about to listen."""
    first = fleet.start()
    second = fleet.start(runtime_dir=first.runtime_dir, ephemeral=True, ready=False)
    assert second.wait(8.0) == 1
    assert str(first.pid) in second.text()
