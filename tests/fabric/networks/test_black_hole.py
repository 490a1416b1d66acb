"""Routers that silently drop packets: a path MTU black hole, as in some VPNs, and expired NAT mappings."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from support.networks.machines import check_all_reduce, start_peers
from support.networks.nets import Net, nets_unavailable_reason
from support.peers.fabrics import Result, ZmqFabric
from support.peers.processes import Fleet, PeerProcess
from support.running.tcp import needs_tcp_statistics

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.errors import PeerUnreachable

pytestmark = [pytest.mark.integration, pytest.mark.netns]

BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))


@pytest.fixture
def net() -> Iterator[Net]:
    """Four machines with an MTU of 1500, connected by a router that drops IP packets over 1220 bytes."""
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net:
        net.machine("r", "a", "b", "c", "d")
        net.enable_forwarding("r")
        for number, name in enumerate("abcd", start=1):
            net.wire(name, f"10.6.{number}.1/24", "r", f"10.6.{number}.9/24")
            net.route(name, f"10.6.{number}.9")
            # With segmentation offload, the router would see several small packets as one large packet.
            net.run(name, ["ip", "link", "set", f"w{number}a", "gso_max_segs", "1"])
        net.nft("r", "add table ip m; add chain ip m f { type filter hook forward priority 0; }")
        net.nft("r", "add rule ip m f meta length > 1220 drop")
        yield net


def run_all_reduce(peers: list[PeerProcess], count: int, results: list[Result]) -> None:
    """Run a barrier, which must succeed, then all-reduce ``count`` incompressible floats into ``results``."""
    fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)
    try:
        assert fabric.run([(BARRIER, b"")] * 2) == [None, None]
        descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))
        noise = np.random.default_rng(0).integers(0, 256, 4 * count, np.uint8)
        results += fabric.run([(descriptor, noise.tobytes())] * 2)
    finally:
        fabric.close()


@pytest.mark.soak
@needs_tcp_statistics
def test_mtu_black_hole_is_diagnosed_and_tcp_mss_fixes_it(net: Net, tmp_path: Path) -> None:
    """Covers a 1 MB tensor, which uses the chunk connections, and a 20 KB one, on the control connection."""
    with Fleet(tmp_path) as fleet:
        a, b, c, d = peers = start_peers(fleet, net, dict.fromkeys("abcd", ""))
        large = list[Result]()
        small = list[Result]()
        thread = threading.Thread(target=run_all_reduce, args=([c, d], 5_000, small), daemon=True)
        thread.start()
        run_all_reduce([a, b], 250_000, large)
        thread.join(60)
        assert len(large) == len(small) == 2
        for error in large + small:  # The diagnosis must come before the group's timeout of 30 s.
            assert isinstance(error, PeerUnreachable), error
            assert "large packets are lost" in str(error)
            assert "tcp_mss = 1180" in str(error)
        assert "machine a (rank 0)" in str(large[0])
        assert "machine b (rank 1)" in str(large[0])
        for peer in peers:
            peer.stop()
        config = "tcp_mss = 1180"
        check_all_reduce(start_peers(fleet, net, {"a": config, "b": config}), 250_000)


@pytest.mark.table("networks")
@needs_tcp_statistics
def test_idle_connections_dropped_by_a_router_are_reopened(net: Net, tmp_path: Path) -> None:
    """The chunk connections are idle between tensors, while pings keep the control connection alive."""
    net.nft("r", "flush chain ip m f")
    with Fleet(tmp_path) as fleet:
        short_idle_timeout = "\nimport frogzmq.fabric.daemon.bandwidth.mtu as mtu\nmtu.NAT_IDLE_S = 2.5"
        a, b = start_peers(fleet, net, {"a": "", "b": ""}, short_idle_timeout)
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, [a, b])
        try:
            descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (250_000,))
            ones = np.ones(250_000, np.float32)
            assert fabric.run([(descriptor, ones.tobytes())] * 2) == [(2 * ones).tobytes()] * 2
            time.sleep(4)
            idle_ports = re.findall(r"10\.6\.1\.1\]?:(\d+) .* lastsnd:(?:[3-9]|\d\d)\d{3} ", connections(net))
            assert idle_ports
            net.nft("r", f"add rule ip m f tcp sport {{ {', '.join(idle_ports)} }} drop")
            assert fabric.run([(descriptor, ones.tobytes())] * 2) == [(2 * ones).tobytes()] * 2
        finally:
            fabric.close()


def connections(net: Net) -> str:
    """Return the output of ``ss`` for the connections from machine a to machine b."""
    return net.run("a", ["ss", "-tinOH", "state", "established", "dport", "=", ":29650"])
