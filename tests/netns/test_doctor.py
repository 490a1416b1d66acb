"""What `frogzmq doctor` finds, clocks that differ, and stops while a peer cannot be reached."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from support.commands import frogzmq
from support.fabrics import ZmqFabric
from support.fleet import Fleet
from support.machines import check_sum, start
from support.nets import Net, no_nets

from frogzmq.types import Descriptor, Mode, OpKind, Order, ReduceOp

pytestmark = pytest.mark.netns


@pytest.fixture
def net() -> Iterator[Net]:
    """Two machines with a router between them."""
    if no_nets():
        pytest.skip(no_nets())
    with Net() as net:
        net.machine("a", "r", "b")
        net.wire("a", "10.6.1.1/24", "r", "10.6.1.9/24")
        net.wire("r", "10.6.2.9/24", "b", "10.6.2.1/24")
        net.forwards("r")
        net.route("a", "10.6.1.9")
        net.route("b", "10.6.2.9")
        yield net


FLOOD = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (25_000_000,), 0)


def test_the_way_between_two_machines_with_clocks_a_day_apart(net: Net, tmp_path: Path) -> None:
    """Jobs do not care; people are told."""
    wrong = "\nimport time\nreal, real_ns = time.time, time.time_ns\ntime.time = lambda: real() - 93600\n"
    wrong += "time.time_ns = lambda: real_ns() - 93600 * 10**9"
    with Fleet(tmp_path) as fleet:
        hasty = "\nfrom frogzmq.daemon.bandwidth import path_check\npath_check.CHECK_TIMEOUT_S = 3.0"
        a = start(fleet, net, {"a": ""}, hasty)[0]
        b = start(fleet, net, {"b": ""}, wrong)[0]
        check_sum([a, b], 100_000)
        a.wait_for(lambda now: now["peers"][0]["skew_s"] is not None)
        said = frogzmq(a.runtime_dir, "doctor", "b")
        assert "its clock is 26h 00m behind" in said
        assert "a -> b: direct connection to tcp://10.6.2.1:29650" in said
        assert "b -> a: direct connection to tcp://10.6.1.1:29650" in said
        assert re.search(r"Large messages \(.+\) arrive in both directions", said)
        assert "Mbit/s" in said
        assert "its clock is 26h 00m ahead" in frogzmq(b.runtime_dir, "peek", "--once")
        alone = frogzmq(a.runtime_dir, "doctor")
        assert "Other machines can connect to it at tcp://10.6.1.1:29650" in alone
        # Small packets pass from now on, full ones are dropped without a word.
        net.nft("r", "add table ip m; add chain ip m f { type filter hook forward priority 0; }")
        net.nft("r", "add rule ip m f meta length > 1200 drop")
        said = frogzmq(a.runtime_dir, "doctor", "b", code=1)
        assert "Small messages arrive, but large messages to b do not" in said
        assert "mtu 1280" in said
        assert "tcp_mss = 1180" in said


def test_a_stop_does_not_wait_for_who_cannot_be_reached(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start(fleet, net, {"a": "", "b": ""})
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, [a, b])
        try:
            net.nft(
                "r", "add table ip m; add chain ip m f { type filter hook forward priority 0; policy drop; }"
            )
            data = np.zeros(4 * FLOOD.shape[0], np.uint8)
            for _ in range(2):
                fabric.groups[0].post(FLOOD, data, [])
            a.wait_for(lambda now: any(row["queued"] > 50 for row in now["transfer"].values()))
            started = time.monotonic()
            a.process.terminate()
            assert a.wait(10) == 0
            assert time.monotonic() - started < 10
            line = next(line for line in a.text().splitlines() if "bytes not delivered" in line)
            assert int(line.split(" bytes ")[0].split()[-1]) > 50_000_000
        finally:
            fabric.close()


@pytest.mark.soak
@pytest.mark.cold_start  # it measures memory
def test_fifty_machines_that_are_gone_cost_next_to_nothing(net: Net, tmp_path: Path) -> None:
    """Half of them refuse, half are black holes. How often each is dialled, ``proto`` tests say."""
    addresses = [f"10.6.2.1:{4000 + n}" for n in range(24)] + [f"10.99.9.{n}:29650" for n in range(1, 25)]
    net.nft("r", "add table ip m; add chain ip m f { type filter hook forward priority 0; }")
    net.nft("r", "add rule ip m f ip daddr 10.99.9.0/24 drop")
    with Fleet(tmp_path) as fleet:
        config = (
            'encryption = "off"\npeers = [' + ", ".join(f'"tcp://{address}"' for address in addresses) + "]"
        )
        (a,) = start(fleet, net, {"a": config})
        time.sleep(4)
        before = a.peek()
        time.sleep(8)
        after = a.peek()
        spent = after["process"]["cpu_s"] - before["process"]["cpu_s"]
        assert spent / (after["uptime_s"] - before["uptime_s"]) < 0.1
        assert after["process"]["rss_bytes"] < before["process"]["rss_bytes"] + (8 << 20)
        assert len(after["peers"]) == 48
