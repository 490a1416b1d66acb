"""Real peers form a cluster from one seed address, use few resources, and detect failures and departures."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import wait_until

pytestmark = pytest.mark.integration

PLAINTEXT_CONFIG = 'encryption = "off"\nbind = "127.0.0.1"\n'


def start_cluster(fleet: Fleet, count: int, timeout_s: float) -> tuple[list[PeerProcess], float]:
    """Start peers with the first as their seed. Return them and the seconds until membership converged."""
    started = time.monotonic()
    first = fleet.start(config=PLAINTEXT_CONFIG)
    seed = f'{PLAINTEXT_CONFIG}peers = ["tcp://127.0.0.1:{first.peek()["fabric"]["port"]}"]'
    peers = [first, *(fleet.start(config=seed, ready=False) for _ in range(count - 1))]
    for peer in peers:
        wait_until(peer.accepts_connections, peer.text, timeout_s)
    for peer in peers:
        peer.wait_for(lambda snapshot: snapshot["swarm"]["living"] == count, timeout_s)
    return peers, time.monotonic() - started


def cpu_s(peer: PeerProcess) -> float:
    """Return a peer's CPU time in seconds. It is read from /proc, because querying the peer would use CPU."""
    tasks = Path(f"/proc/{peer.pid}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9


def test_peers_form_a_cluster_from_one_seed_address(fleet: Fleet) -> None:
    peers, _ = start_cluster(fleet, 6, 30.0)
    names = {f"machine{number}" for number in range(6)}
    # A member is known to be alive shortly before its name is known.
    peers[5].wait_for(lambda snapshot: {row["name"] for row in snapshot["swarm"]["members"]} == names)
    peers[2].stop(signal.SIGKILL)
    peers[3].stop(signal.SIGTERM)

    def both_gone(snapshot: dict) -> bool:
        return snapshot["swarm"]["living"] == 4

    for peer in (peers[0], peers[5]):
        rows = {row["name"]: row for row in peer.wait_for(both_gone)["swarm"]["members"]}
        assert rows["machine2"]["state"] == "dead"
        assert rows["machine2"]["reason"]
        assert rows["machine3"]["state"] == "left"
        assert "SIGTERM" in rows["machine3"]["reason"]


@pytest.mark.linux
@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@pytest.mark.cold_start  # because the test measures the peers' memory
def test_fifty_peers_on_one_machine(fleet: Fleet) -> None:
    """They form one cluster, use less than 60 MB each, and together use about 10% of a core when idle."""
    peers, converged_s = start_cluster(fleet, 50, 300.0)
    startup_cpu_s = sum(peer.peek()["process"]["cpu_s"] for peer in peers)
    time.sleep(90.0)  # Wait until the links that were needed only for discovery are closed.
    before = sum(map(cpu_s, peers))
    since = time.monotonic()
    time.sleep(30.0)
    cpu = (sum(map(cpu_s, peers)) - before) / (time.monotonic() - since)
    after = [peer.peek() for peer in peers]
    memory = sorted(snapshot["process"]["rss_bytes"] / 1e6 for snapshot in after)
    seed_links, *links = (len(snapshot["fabric"]["links"]) for snapshot in after)
    print(
        f"converged in {converged_s:.1f} s using {startup_cpu_s:.1f} s of CPU; "
        f"idle load {100 * cpu:.1f} % of a core in total, "
        f"{memory[0]:.1f} to {memory[-1]:.1f} MB each, {min(links)} to {max(links)} links"
    )
    assert {snapshot["swarm"]["living"] for snapshot in after} == {50}
    assert memory[-1] < 60, "expected about 55, of which Python and pydantic use 42"
    assert seed_links == 49, "a link to a configured address stays open"
    assert max(links) <= 9, "expected links to eight monitored members and the seed"
    assert cpu < 0.15, "expected about 0.1 on an otherwise idle machine"
