"""A peer whose known machines are mostly away: it spends next to nothing on them, and finds them again."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.commands import frogzmq
from support.fleet import Fleet, PeerProcess
from support.nets import Net, no_nets

pytestmark = pytest.mark.netns

PORT = 29650
HERE = "10.9.0.1"


def address(number: int) -> str:
    """Of a known machine."""
    return f"10.9.0.{number + 10}"


class Away:
    """Machine "here", and ``count`` known ones at the other end of a wire, of which two are there.

    Of the others the first half refuse connections, as nobody listens; the rest are silent, as after a cable
    was pulled. They know the key of "here" but not its address, so that it has to find them.
    """

    def __init__(self, net: Net, fleet: Fleet, count: int) -> None:
        self.net = net
        self.fleet = fleet
        self.count = count
        self.refusing = range(2, 2 + (count - 2) // 2)
        self.silent = range(self.refusing.stop, count)
        net.machine("here", "there")
        net.wire("here", f"{HERE}/24", "there", " ".join(f"{address(number)}/24" for number in range(count)))
        net.nft("here", "add table inet dials")
        net.nft("here", "add set inet dials made { type ipv4_addr . inet_service; flags dynamic; }")
        net.nft("here", "add chain inet dials out { type filter hook output priority 0; }")
        # A dial is known by its own port: what the kernel sends again, having heard nothing, is the same one.
        syn = "tcp flags & (syn | ack) == syn"
        net.nft("here", f"add rule inet dials out {syn} add @made {{ ip daddr . tcp sport }}")
        net.nft("there", "add table inet hole")
        net.nft("there", "add chain inet hole in { type filter hook input priority 0; }")
        unplugged = ", ".join(address(number) for number in self.silent)
        net.nft("there", f"add rule inet hole in iifname w1b ip daddr {{ {unplugged} }} drop")

        self.folders = [fleet.folder / f"known{number}" for number in range(count)]
        for folder in [*self.folders, fleet.folder / "here"]:
            folder.mkdir(mode=0o700)
        own = frogzmq(fleet.folder / "here", "keygen").strip()
        keys = []
        for folder in self.folders:
            keys.append(frogzmq(folder, "keygen").strip())
            frogzmq(folder, "allow", own, "--name", "here")
        for peer in [self.start(number) for number in (0, 1, *self.silent)]:
            until = time.monotonic() + 100
            while not peer.answers():
                assert time.monotonic() < until, peer.text()
                time.sleep(0.1)
        listed = ", ".join(f'"tcp://{address(number)}:{PORT}/{key}"' for number, key in enumerate(keys))
        self.here = fleet.start(
            before=net.entering("here"),
            name="here",
            config=f"peers = [{listed}]",
            runtime_dir=fleet.folder / "here",
        )

    def start(self, number: int) -> PeerProcess:
        """Start the peer of a known machine."""
        config = f'bind = "{address(number)}"\nport = {PORT}\ndiscover = false'
        return self.fleet.start(
            before=self.net.entering("there"),
            name=f"known{number}",
            config=config,
            ready=False,
            runtime_dir=self.folders[number],
        )

    def dials(self) -> Counter[str]:
        """How often each machine was dialled so far, as seen on the wire."""
        told = json.loads(self.net.run("here", ["nft", "-j", "list", "set", "inet", "dials", "made"]))
        rows = next(item["set"] for item in told["nftables"] if "set" in item).get("elem", [])
        return Counter(row["concat"][0] for row in rows)

    def come_back(self) -> None:
        """All are there from now on."""
        self.net.nft("there", "delete table inet hole")
        for number in self.refusing:
            self.start(number)


@pytest.fixture
def net() -> Iterator[Net]:
    """An empty network."""
    if no_nets():
        pytest.skip(no_nets())
    with Net() as net:
        yield net


def living(peer: PeerProcess) -> int:
    """How many machines it knows to be there, itself among them."""
    return int(peer.peek()["swarm"]["living"])


def usage(peer: PeerProcess) -> dict[str, Any]:
    """Its CPU seconds and memory so far."""
    facts: dict[str, Any] = peer.peek()["process"]
    return facts


@pytest.mark.usefixtures("exhaustive")
@pytest.mark.timeout(900)
@pytest.mark.cold_start  # it measures memory
def test_forty_eight_of_fifty_machines_are_away(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        away = Away(net, fleet, 50)
        here = away.here
        here.wait_for(lambda now: now["swarm"]["living"] == 3, 60)
        began = time.monotonic()
        start = usage(here)
        sizes = []
        while time.monotonic() < began + 300:
            time.sleep(30)
            sizes.append(round(usage(here)["rss_bytes"] / 1e6, 1))
        cpu = (usage(here)["cpu_s"] - start["cpu_s"]) / (time.monotonic() - began)
        dials = away.dials()
        gone = [dials[address(number)] for number in (*away.refusing, *away.silent)]
        print(f"{100 * cpu:.2f} % of a core, {sizes} MB, dials of each: {sorted(gone)}")
        assert living(here) == 3
        assert cpu < 0.03
        assert sizes[-1] - sizes[0] < 2
        assert max(gone) <= 20
        away.come_back()
        back = time.monotonic()
        here.wait_for(lambda now: now["swarm"]["living"] == 51, 120)
        took = time.monotonic() - back
        print(f"all back after {took:.1f} s")
        assert took < 60
