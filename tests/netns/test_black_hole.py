"""A router that swallows large packets without a word, as a VPN with a smaller MTU does."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from support.fabrics import Result, ZmqFabric
from support.fleet import Fleet, PeerProcess
from support.machines import check_sum, start
from support.nets import Net, no_nets

from frogzmq.errors import PeerUnreachable
from frogzmq.types import Descriptor, Mode, OpKind, Order, ReduceOp

pytestmark = pytest.mark.netns

BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))


@pytest.fixture
def net() -> Iterator[Net]:
    """Four machines around a router that drops IP packets above 1220 bytes; their own MTU is 1500."""
    if no_nets():
        pytest.skip(no_nets())
    with Net() as net:
        net.machine("r", "a", "b", "c", "d")
        net.forwards("r")
        for number, name in enumerate("abcd", start=1):
            net.wire(name, f"10.6.{number}.1/24", "r", f"10.6.{number}.9/24")
            net.route(name, f"10.6.{number}.9")
            # A veth pair would hand many packets on as one, which the router would take for a large one.
            net.run(name, ["ip", "link", "set", f"w{number}a", "gso_max_segs", "1"])
        net.nft("r", "add table ip m; add chain ip m f { type filter hook forward priority 0; }")
        net.nft("r", "add rule ip m f meta length > 1220 drop")
        yield net


def reduce(peers: list[PeerProcess], count: int, got: list[Result]) -> None:
    """A barrier, which must pass, and a sum of ``count`` floats: noise, which no packing makes shorter."""
    fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)
    try:
        assert fabric.run([(BARRIER, b"")] * 2) == [None, None]
        call = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))
        noise = np.random.default_rng(0).integers(0, 256, 4 * count, np.uint8)
        got += fabric.run([(call, noise.tobytes())] * 2)
    finally:
        fabric.close()


@pytest.mark.soak
def test_large_packets_vanish_until_segments_are_smaller(net: Net, tmp_path: Path) -> None:
    """1 MB by the connections for chunks, and 20 KB, which take the one of small messages."""
    with Fleet(tmp_path) as fleet:
        a, b, c, d = peers = start(fleet, net, dict.fromkeys("abcd", ""))
        large = list[Result]()
        small = list[Result]()
        other = threading.Thread(target=reduce, args=([c, d], 5_000, small), daemon=True)
        other.start()
        reduce([a, b], 250_000, large)
        other.join(60)
        assert len(large) == len(small) == 2
        for error in large + small:  # sooner than the timeout of the group, which is 30 s
            assert isinstance(error, PeerUnreachable), error
            assert "large packets are lost" in str(error)
            assert "tcp_mss = 1180" in str(error)
        assert "machine a (rank 0)" in str(large[0])
        assert "machine b (rank 1)" in str(large[0])
        for peer in peers:
            peer.stop()
        smaller = "tcp_mss = 1180"
        check_sum(start(fleet, net, {"a": smaller, "b": smaller}), 250_000)


def test_connections_that_a_router_has_forgotten_are_opened_anew(net: Net, tmp_path: Path) -> None:
    """Those for chunks idle between two tensors; the one with pings stays known."""
    net.nft("r", "flush chain ip m f")
    with Fleet(tmp_path) as fleet:
        soon = "\nimport frogzmq.daemon.bandwidth.mtu as mtu\nmtu.NAT_IDLE_S = 2.5"
        a, b = start(fleet, net, {"a": "", "b": ""}, soon)
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, [a, b])
        try:
            call = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (250_000,))
            ones = np.ones(250_000, np.float32)
            assert fabric.run([(call, ones.tobytes())] * 2) == [(2 * ones).tobytes()] * 2
            time.sleep(4)
            idle = re.findall(r"10\.6\.1\.1\]?:(\d+) .* lastsnd:(?:[3-9]|\d\d)\d{3} ", connections(net))
            assert idle
            net.nft("r", f"add rule ip m f tcp sport {{ {', '.join(idle)} }} drop")
            assert fabric.run([(call, ones.tobytes())] * 2) == [(2 * ones).tobytes()] * 2
        finally:
            fabric.close()


def connections(net: Net) -> str:
    """Those that machine a has opened to b."""
    return net.run("a", ["ss", "-tinOH", "state", "established", "dport", "=", ":29650"])
