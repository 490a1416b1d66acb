"""A restarted peer replaces its previous instance. A second running peer with the same key is rejected."""

from __future__ import annotations

import shutil
import signal
import time
from typing import Any

import numpy as np
import pytest
from support.networks.machines import NO_SILENCE_TIMEOUT
from support.peers.fabrics import ZmqFabric
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import wait_until

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp

pytestmark = pytest.mark.integration

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (100_000,))


def peer_row(snapshot: dict[str, Any], other: PeerProcess | dict[str, Any]) -> dict[str, Any]:
    """Return the row in ``snapshot`` about the peer whose snapshot is ``other``, or {} if there is none."""
    me = other["me"]
    rows = [row for row in snapshot["peers"] if row["peer"] == me["peer"]]
    return rows[0] if rows else {}


def are_connected(a: PeerProcess, b: PeerProcess) -> bool:
    """Return whether each peer is connected to the other's current instance and has measured an RTT to it."""
    snapshots = a.peek(), b.peek()
    rows = peer_row(snapshots[0], snapshots[1]), peer_row(snapshots[1], snapshots[0])
    return all(
        row.get("state") == "up" and row["instance"] == other["me"]["instance"] and row["rtt_s"] is not None
        for row, other in zip(rows, reversed(snapshots), strict=True)
    )


def wait_until_connected(a: PeerProcess, b: PeerProcess) -> None:
    wait_until(
        lambda: are_connected(a, b),
        lambda: f"a connection:\n{a.peek()['peers']}\n{b.peek()['peers']}\n{a.text()}",
    )


def run_job(a: PeerProcess, b: PeerProcess) -> None:
    """Form a new group with one rank on each peer, run an all-reduce, and check the result."""
    fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, [a, b])
    try:
        data = [np.full(100_000, value, np.float32).tobytes() for value in (1, 2)]
        assert (
            fabric.run([(SUM, contribution) for contribution in data])
            == [np.full(100_000, 3, np.float32).tobytes()] * 2
        )
    finally:
        fabric.close()


@pytest.mark.timeout(400)
def test_restarted_peer_replaces_its_previous_instance(fleet: Fleet, pytestconfig: pytest.Config) -> None:
    rounds = 20 if pytestconfig.getoption("--repeats") else 2
    a = fleet.start(name="a", before=NO_SILENCE_TIMEOUT)
    b = fleet.start(name="b", paired_with=a)
    wait_until_connected(a, b)
    run_job(a, b)
    for number in range(rounds):
        stopped = number % 2 == 1
        begin = time.monotonic()
        if stopped:
            a.process.send_signal(signal.SIGSTOP)
        try:
            b.process.kill()
            b.process.wait()
            time.sleep(0.3)
            b = fleet.start(name="b", runtime_dir=b.runtime_dir)
            if stopped:
                time.sleep(max(0.0, begin + 3.0 - time.monotonic()))
        finally:
            if stopped:
                a.process.send_signal(signal.SIGCONT)
        wait_until_connected(a, b)
    run_job(a, b)


def test_job_finds_a_restarted_peer_without_configured_addresses(fleet: Fleet) -> None:
    a = fleet.start(name="a")
    b = fleet.start(name="b")
    for _ in range(2):
        run_job(a, b)
        b.process.kill()
        b.process.wait()
        b = fleet.start(name="b", runtime_dir=b.runtime_dir)
    run_job(a, b)


def test_newer_of_two_running_peers_with_the_same_key_exits(fleet: Fleet) -> None:
    a = fleet.start(name="a")
    b = fleet.start(name="b", paired_with=a)
    wait_until_connected(a, b)
    copy = fleet.directory / "copy"
    copy.mkdir(mode=0o700)
    shutil.copytree(b.runtime_dir / "keys", copy / "keys")
    second = fleet.start(name="b2", paired_with=a, runtime_dir=copy, ready=False)  # it may exit immediately
    assert second.wait() == 1
    assert "two running peers have the identity" in second.text()
    assert are_connected(a, b), "the first peer with that key must be unaffected"


def test_duplicate_key_is_detected_when_a_job_connects_the_peers(fleet: Fleet) -> None:
    a = fleet.start(name="a")
    b = fleet.start(name="b")
    run_job(a, b)
    copy = fleet.directory / "copy"
    copy.mkdir(mode=0o700)
    shutil.copytree(b.runtime_dir / "keys", copy / "keys")
    second = fleet.start(name="b2", runtime_dir=copy)
    connections = a.local(), second.local()
    for rank, local in enumerate(connections):
        local.join(rank, [local.welcome.who for local in connections])
    assert second.wait() == 1
    assert "two running peers have the identity" in second.text()
    run_job(a, b)
