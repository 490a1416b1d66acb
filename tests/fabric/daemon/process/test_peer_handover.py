"""Processes that connect while their machine's peer is exiting all end up with a running peer."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.peers.local import Local
from support.peers.processes import Fleet
from support.ranks.spawned import machine_dirs
from support.running.leftovers import assert_nothing_left_behind, running_pids, wait_until_exited
from support.running.waiting import DEADLINE_S, HOUR_S, wait_until

from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import Failed
from frogzmq.fabric.wire.messages.session import LocalHello, Stop

pytestmark = [pytest.mark.integration, pytest.mark.linux]


@pytest.fixture
def runtime_dir() -> Iterator[Path]:
    """A runtime directory. After the test, its peers must exit and leave nothing behind."""
    (path,) = machine_dirs(1)
    yield path
    wait_until_exited([path], ignore=[os.getpid()])
    assert_nothing_left_behind(path)


def test_client_that_connects_during_idle_exit_gets_a_peer_that_keeps_running(runtime_dir: Path) -> None:
    """On a busy machine, a peer can wake up to an expired idle timeout and a new connection at once."""
    first = Client(runtime_dir)
    peer = first.welcome.pid
    with Local(runtime_dir / "peer.sock") as observer:
        first.close()
        wait_until(lambda: len(observer.peek()["processes"]) == 1, "the first client to leave")
        observer.peek()  # The peer has started its idle timeout before it answers again.
    os.kill(peer, signal.SIGSTOP)
    clients: list[Client] = []
    connector = threading.Thread(target=lambda: clients.append(Client(runtime_dir)))
    connector.start()  # connects and sends its hello, which the suspended peer does not answer yet
    time.sleep(1.0)  # lets the peer's 1 s grace period for new ranks expire
    os.kill(peer, signal.SIGCONT)
    connector.join(DEADLINE_S)
    (client,) = clients
    try:
        deadline = time.monotonic() + 2.0
        while time.monotonic() < deadline:
            assert client.peek()["me"]["instance"] == client.welcome.who.instance
            time.sleep(0.1)
        assert len(running_pids([runtime_dir])) == 1
    finally:
        client.close()


def test_stopping_peer_completes_no_handshake(fleet: Fleet) -> None:
    """A stop request takes precedence over a hello that is read in the same event loop iteration."""
    peer = fleet.start()
    stopper = peer.local()
    late_rank = peer.local(hello=False)
    os.kill(peer.pid, signal.SIGSTOP)
    stopper.send_json(Stop())
    late_rank.send_json(
        LocalHello(protocol=PROTOCOL, pid=os.getpid(), version="test", torch="2.13", python="3.11")
    )
    os.kill(peer.pid, signal.SIGCONT)
    assert late_rank.read_until_closed()
    assert peer.wait() == 0


def test_group_fails_if_a_rank_was_connected_to_the_previous_peer(fleet: Fleet) -> None:
    """Such a rank has published the previous peer's identity to the other ranks, so it can never join."""
    peer = fleet.start()
    rank = peer.local(torch="2.13")
    identity = rank.welcome.who
    previous_identity = Identity.model_validate(
        identity.model_dump() | {"instance": "00" + identity.instance[2:]}
    )
    rank.join(0, [identity, previous_identity])
    failed = rank.expect(Failed)
    assert failed.code == "RankLost"
    assert "rank 1" in failed.text
    assert "was connected to an earlier peer on" in failed.text


def test_redundant_ephemeral_peer_exits_without_waiting_for_the_lock(fleet: Fleet) -> None:
    """This happens if a rank starts a peer just before another peer begins to listen."""
    first = fleet.start()
    long_timeout = f"from frogzmq.fabric.daemon import main\nmain.HANDOVER_TIMEOUT_S += {HOUR_S}"
    second = fleet.start(runtime_dir=first.runtime_dir, ephemeral=True, ready=False, before=long_timeout)
    assert second.wait() == 1
    assert str(first.pid) in second.text()
