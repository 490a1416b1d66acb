"""A peer uses almost no resources on known hosts that are offline, and reconnects when they return."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.cli.commands import frogzmq
from support.networks.nets import Net, nets_unavailable_reason
from support.peers.processes import Fleet, PeerProcess

pytestmark = [pytest.mark.integration, pytest.mark.netns]

PORT = 29650
LOCAL_ADDRESS = "10.9.0.1"


def address(number: int) -> str:
    """Return the address of a known host."""
    return f"10.9.0.{number + 10}"


def address_set(numbers: Iterable[int]) -> str:
    """Return the addresses of known hosts as a set in the syntax of nftables."""
    return "{ " + ", ".join(map(address, numbers)) + " }"


class MostlyOfflineCluster:
    """The machine "here", connected by one wire to ``count`` known hosts, of which two are online.

    Half of the others refuse connections because no peer is listening. The rest drop all packets, as if
    unplugged. They know the key of "here" but not its address, so "here" has to initiate every connection.
    """

    def __init__(self, net: Net, fleet: Fleet, count: int) -> None:
        self.net = net
        self.fleet = fleet
        self.count = count
        self.refusing = range(2, 2 + (count - 2) // 2)
        self.silent = range(self.refusing.stop, count)
        net.machine("here", "there")
        net.wire(
            "here",
            f"{LOCAL_ADDRESS}/24",
            "there",
            " ".join(f"{address(number)}/24" for number in range(count)),
        )
        net.nft("here", "add table inet dials")
        net.nft("here", "add set inet dials made { type ipv4_addr . inet_service; flags dynamic; }")
        net.nft("here", "add chain inet dials out { type filter hook output priority 0; }")
        # Attempts are identified by source port, so that a retransmitted SYN is not counted again.
        syn = "tcp flags & (syn | ack) == syn"
        net.nft("here", f"add rule inet dials out {syn} add @made {{ ip daddr . tcp sport }}")
        net.nft("there", "add table inet hole")
        net.nft("there", "add chain inet hole in { type filter hook input priority 0; }")
        net.nft("there", "add set inet hole unplugged { type ipv4_addr; }")
        net.nft("there", "add rule inet hole in iifname w1b ip daddr @unplugged drop")
        self.unplug(self.silent)

        self.runtime_dirs = [fleet.directory / f"known{number}" for number in range(count)]
        for directory in [*self.runtime_dirs, fleet.directory / "here"]:
            directory.mkdir(mode=0o700)
        own_key = frogzmq(fleet.directory / "here", "keygen").strip()
        keys = []
        for directory in self.runtime_dirs:
            keys.append(frogzmq(directory, "keygen").strip())
            frogzmq(directory, "allow", own_key, "--name", "here")
        for peer in [self.start(number) for number in (0, 1, *self.silent)]:
            peer.wait_ready()
        peer_list = ", ".join(f'"tcp://{address(number)}:{PORT}/{key}"' for number, key in enumerate(keys))
        self.here = fleet.start(
            before=net.setns_code("here"),
            name="here",
            config=f"peers = [{peer_list}]",
            runtime_dir=fleet.directory / "here",
        )

    def start(self, number: int) -> PeerProcess:
        """Start the peer of a known host."""
        config = f'bind = "{address(number)}"\nport = {PORT}\ndiscover = false'
        return self.fleet.start(
            before=self.net.setns_code("there"),
            name=f"known{number}",
            config=config,
            ready=False,
            runtime_dir=self.runtime_dirs[number],
        )

    def unplug(self, numbers: range) -> None:
        """Drop all packets from "here" to these known hosts."""
        self.net.nft("there", f"add element inet hole unplugged {address_set(numbers)}")

    def dials(self) -> Counter[str]:
        """Return the number of connection attempts per address so far, as counted by the packet filter."""
        listing = json.loads(self.net.run("here", ["nft", "-j", "list", "set", "inet", "dials", "made"]))
        rows = next(item["set"] for item in listing["nftables"] if "set" in item).get("elem", [])
        return Counter(row["concat"][0] for row in rows)

    def bring_online(self, refusing: range, silent: range) -> None:
        """Bring these offline machines online at the same moment, once their peers have started."""
        self.unplug(refusing)
        for peer in [self.start(number) for number in refusing]:
            peer.wait_ready()
        self.net.nft("there", f"delete element inet hole unplugged {address_set([*refusing, *silent])}")


@pytest.fixture
def net() -> Iterator[Net]:
    """An empty network."""
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net:
        yield net


def num_alive(peer: PeerProcess) -> int:
    """Return the number of cluster members that the peer considers alive, including itself."""
    return int(peer.peek()["swarm"]["living"])


def usage(peer: PeerProcess) -> dict[str, Any]:
    """Return the peer's CPU time and memory usage."""
    process: dict[str, Any] = peer.peek()["process"]
    return process


@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
@pytest.mark.cold_start  # The test measures memory.
def test_offline_machines_cost_little_and_are_reconnected_when_they_return(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        cluster = MostlyOfflineCluster(net, fleet, 50)
        here = cluster.here
        here.wait_for(lambda snapshot: snapshot["swarm"]["living"] == 3, 60)
        start_time = time.monotonic()
        initial = usage(here)
        rss_mb = []
        while time.monotonic() < start_time + 300:
            time.sleep(30)
            rss_mb.append(round(usage(here)["rss_bytes"] / 1e6, 1))
        cpu = (usage(here)["cpu_s"] - initial["cpu_s"]) / (time.monotonic() - start_time)
        dials = cluster.dials()
        offline_dials = [dials[address(number)] for number in (*cluster.refusing, *cluster.silent)]
        print(f"CPU: {100 * cpu:.2f} % of a core. Memory: {rss_mb} MB. Dials: {sorted(offline_dials)}.")
        assert num_alive(here) == 3
        assert cpu < 0.03
        assert rss_mb[-1] - rss_mb[0] < 2
        assert max(offline_dials) <= 20
        # Four machines return. The delay between redials is at most 30 s.
        cluster.bring_online(cluster.refusing[:2], cluster.silent[:2])
        here.wait_for(lambda snapshot: snapshot["swarm"]["living"] == 7, 60)
        # The others return at once. All 51 peers then connect to each other, which can take minutes because
        # they share one CPU. The simulator's test_reconnecting.py checks the duration in virtual time.
        cluster.bring_online(cluster.refusing[2:], cluster.silent[2:])
        online_time = time.monotonic()
        here.wait_for(lambda snapshot: snapshot["swarm"]["living"] == 51, 900)
        print(f"All machines were reconnected after {time.monotonic() - online_time:.1f} s.")
