"""``frogzmq doctor`` across a router, clock skew, and the behavior of a peer with unreachable machines."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from support.cli.commands import frogzmq
from support.networks.machines import NO_SILENCE_TIMEOUT, check_all_reduce, start_peers
from support.networks.nets import Net, nets_unavailable_reason
from support.peers.fabrics import ZmqFabric
from support.peers.processes import Fleet

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp

pytestmark = [pytest.mark.integration, pytest.mark.netns]


@pytest.fixture
def net() -> Iterator[Net]:
    """Two machines with a router between them."""
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net:
        net.machine("a", "r", "b")
        net.wire("a", "10.6.1.1/24", "r", "10.6.1.9/24")
        net.wire("r", "10.6.2.9/24", "b", "10.6.2.1/24")
        net.enable_forwarding("r")
        net.route("a", "10.6.1.9")
        net.route("b", "10.6.2.9")
        yield net


LARGE_BROADCAST = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (25_000_000,), 0)


@pytest.mark.table("networks")
def test_doctor_reports_routes_clock_skew_and_an_mtu_black_hole(net: Net, tmp_path: Path) -> None:
    """A clock skew of more than a day does not affect jobs, but it is reported to the user."""
    skewed_clock = (
        "\nimport time\nreal, real_ns = time.time, time.time_ns\ntime.time = lambda: real() - 93600\n"
    )
    skewed_clock += "time.time_ns = lambda: real_ns() - 93600 * 10**9"
    with Fleet(tmp_path) as fleet:
        short_timeout = (
            "\nfrom frogzmq.fabric.daemon.bandwidth import path_check\npath_check.CHECK_TIMEOUT_S = 3.0"
        )
        a = start_peers(fleet, net, {"a": ""}, short_timeout)[0]
        b = start_peers(fleet, net, {"b": ""}, skewed_clock)[0]
        check_all_reduce([a, b], 100_000)
        a.wait_for(lambda snapshot: snapshot["peers"][0]["skew_s"] is not None)
        output = frogzmq(a.runtime_dir, "doctor", "b")
        assert "its clock is 26h 00m behind" in output
        assert "a -> b: direct connection to tcp://10.6.2.1:29650" in output
        assert "b -> a: direct connection to tcp://10.6.1.1:29650" in output
        assert re.search(r"Large messages \(.+\) arrive in both directions", output)
        assert "Mbit/s" in output
        assert "its clock is 26h 00m ahead" in frogzmq(b.runtime_dir, "peek", "--once")
        local_output = frogzmq(a.runtime_dir, "doctor")
        assert "Other machines can connect to it at tcp://10.6.1.1:29650" in local_output
        # From now on, the router forwards small packets and silently drops full-sized ones.
        net.nft("r", "add table ip m; add chain ip m f { type filter hook forward priority 0; }")
        net.nft("r", "add rule ip m f meta length > 1200 drop")
        output = frogzmq(a.runtime_dir, "doctor", "b", code=1)
        assert "Small messages arrive, but large messages to b do not" in output
        assert "mtu 1280" in output
        assert "tcp_mss = 1180" in output


def test_stopping_peer_does_not_wait_for_an_unreachable_machine(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start_peers(fleet, net, {"a": "", "b": ""}, NO_SILENCE_TIMEOUT)
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, [a, b])
        try:
            net.nft(
                "r", "add table ip m; add chain ip m f { type filter hook forward priority 0; policy drop; }"
            )
            data = np.zeros(4 * LARGE_BROADCAST.shape[0], np.uint8)
            for _ in range(2):
                fabric.groups[0].post(LARGE_BROADCAST, data, [])
            a.wait_for(lambda snapshot: any(row["queued"] > 50 for row in snapshot["transfer"].values()))
            assert a.stop() == 0
            line = next(line for line in a.text().splitlines() if "bytes not delivered" in line)
            assert int(line.split(" bytes ")[0].split()[-1]) > 50_000_000
        finally:
            fabric.close()


@pytest.mark.soak
@pytest.mark.cold_start  # The test measures memory.
def test_many_unreachable_machines_cost_little_cpu_and_memory(net: Net, tmp_path: Path) -> None:
    """Half of the machines refuse connections, and half drop packets. The core's tests cover the backoff."""
    addresses = [f"10.6.2.1:{4000 + n}" for n in range(24)] + [f"10.99.9.{n}:29650" for n in range(1, 25)]
    net.nft("r", "add table ip m; add chain ip m f { type filter hook forward priority 0; }")
    net.nft("r", "add rule ip m f ip daddr 10.99.9.0/24 drop")
    with Fleet(tmp_path) as fleet:
        config = (
            'encryption = "off"\npeers = [' + ", ".join(f'"tcp://{address}"' for address in addresses) + "]"
        )
        (a,) = start_peers(fleet, net, {"a": config})
        time.sleep(4)
        before = a.peek()
        time.sleep(8)
        after = a.peek()
        cpu_s = after["process"]["cpu_s"] - before["process"]["cpu_s"]
        assert cpu_s / (after["uptime_s"] - before["uptime_s"]) < 0.1
        assert after["process"]["rss_bytes"] < before["process"]["rss_bytes"] + (8 << 20)
        assert len(after["peers"]) == 48
