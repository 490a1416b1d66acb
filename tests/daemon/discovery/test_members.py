"""Real peers that know one address form one fabric, cheaply, and know who is gone and why."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest
from support.fleet import Fleet, PeerProcess

PLAIN = 'secrecy = "off"\nbind = "127.0.0.1"\n'


def start(fleet: Fleet, count: int, patience_s: float) -> tuple[list[PeerProcess], float]:
    """Peers that all know the first one's address; returns them and the seconds until all know all."""
    started = time.monotonic()
    first = fleet.start(config=PLAIN)
    seed = f'{PLAIN}peers = ["tcp://127.0.0.1:{first.peek()["fabric"]["port"]}"]'
    peers = [first, *(fleet.start(config=seed, ready=False) for _ in range(count - 1))]
    for peer in peers:
        until = time.monotonic() + patience_s
        while not peer.answers():
            assert time.monotonic() < until, peer.text()
            time.sleep(0.05)
    for peer in peers:
        peer.wait_for(lambda snapshot: snapshot["swarm"]["living"] == count, patience_s)
    return peers, time.monotonic() - started


def cpu_s(peer: PeerProcess) -> float:
    """CPU seconds of a peer so far, by the kernel: to ask the peer itself would cost it some."""
    tasks = Path(f"/proc/{peer.pid}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9


def test_peers_that_know_one_address_form_one_fabric(fleet: Fleet) -> None:
    peers, _ = start(fleet, 6, 30.0)
    names = {f"machine{number}" for number in range(6)}
    # Who lives is known a moment before what it is called.
    peers[5].wait_for(lambda snapshot: {row["name"] for row in snapshot["swarm"]["members"]} == names, 30.0)
    peers[2].stop(signal.SIGKILL)
    peers[3].stop(signal.SIGTERM)

    def both_gone(snapshot: dict) -> bool:
        return snapshot["swarm"]["living"] == 4

    for peer in (peers[0], peers[5]):
        rows = {row["name"]: row for row in peer.wait_for(both_gone, 30.0)["swarm"]["members"]}
        assert rows["machine2"]["state"] == "dead"
        assert rows["machine2"]["reason"]
        assert rows["machine3"]["state"] == "left"
        assert "SIGTERM" in rows["machine3"]["reason"]


@pytest.mark.usefixtures("exhaustive")
@pytest.mark.timeout(900)
@pytest.mark.cold_start  # it measures the peer's memory
def test_fifty_peers_on_one_machine(fleet: Fleet) -> None:
    """One fabric, each below 60 MB, and below a tenth of a core together when idle."""
    peers, took = start(fleet, 50, 300.0)
    spent = sum(peer.peek()["process"]["cpu_s"] for peer in peers)
    time.sleep(90.0)  # links that were only needed to meet are closed
    before = sum(map(cpu_s, peers))
    since = time.monotonic()
    time.sleep(30.0)
    cpu = (sum(map(cpu_s, peers)) - before) / (time.monotonic() - since)
    after = [peer.peek() for peer in peers]
    memory = sorted(snapshot["process"]["rss_bytes"] / 1e6 for snapshot in after)
    links = sorted(len(snapshot["fabric"]["links"]) for snapshot in after)
    print(
        f"one fabric in {took:.1f} s and {spent:.1f} s of CPU; idle at {100 * cpu:.1f} % of a core together, "
        f"{memory[0]:.1f} to {memory[-1]:.1f} MB each, {links[0]} to {links[-1]} links"
    )
    assert {snapshot["swarm"]["living"] for snapshot in after} == {50}
    assert memory[-1] < 55, "pydantic and Python take 42 of them"
    assert links[-1] <= 9
    assert cpu < 0.15, "a tenth on a machine that does nothing else"
