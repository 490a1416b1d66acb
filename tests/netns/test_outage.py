"""A line that falls silent for ten seconds in the middle of operations, and comes back: no job ends."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from support.commands import frogzmq
from support.fabrics import ZmqFabric
from support.fleet import Fleet
from support.machines import start, ways
from support.nets import Net, no_nets
from support.reference import reference

from frogzmq.types import Descriptor, Mode, OpKind, Order, ReduceOp

pytestmark = [pytest.mark.netns, pytest.mark.soak, pytest.mark.timeout(120)]

OUTAGE_S = 10.0


def direct(net: Net) -> None:
    """Either can dial the other."""


def called(net: Net) -> None:
    """Only b can dial: its connections carry both directions."""
    net.closed("b")


def relayed(net: Net) -> None:
    """Neither can dial the other; both can dial c."""
    net.closed("a")
    net.closed("b")


def pass_on(net: Net, port: str, *, on: bool) -> None:
    """Whether the switch passes on what comes by one of its ports; the machine behind it sees no difference.

    (Packets that a machine's own filter drops are tried again soon, as its TCP knows of them.)
    """
    net.run("s", ["bridge", "link", "set", "dev", port, "state", "3" if on else "0"])


def reduce_until(fabric: ZmqFabric, over: Callable[[], object], seconds: float = 60.0) -> None:
    """One all_reduce after the other, each right to the last bit."""
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (1_000_000,))
    data = [np.full(1_000_000, rank + 0.5, np.float32).tobytes() for rank in range(2)]
    want = bytes(reference(descriptor, data, [(0,), (1,)], Order.MACHINE))
    until = time.monotonic() + seconds
    while not over():
        assert fabric.run([(descriptor, mine) for mine in data]) == [want, want]
        assert time.monotonic() < until


@pytest.mark.parametrize("shape", [direct, called, relayed])
def test_operations_go_on_after_ten_silent_seconds(tmp_path: Path, shape: Callable[[Net], None]) -> None:
    if no_nets():
        pytest.skip(no_nets())
    with Net() as net, Fleet(tmp_path) as fleet:
        net.machine("a", "b", "c")
        net.switch("s", {name: f"10.4.0.{number}/24" for number, name in enumerate("abc", 1)})
        shape(net)
        peers = start(fleet, net, dict.fromkeys("abc", ""))
        if shape is relayed:
            for peer, name in zip(peers, "ab", strict=False):
                token = frogzmq(peers[2].runtime_dir, "invite", "--for", "1h").strip()
                frogzmq(peer.runtime_dir, "join", token, on=partial(net.command, name))
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers[:2])
        over = threading.Event()

        def outage() -> None:
            time.sleep(2.0)
            pass_on(net, "w2a", on=False)
            time.sleep(OUTAGE_S)
            pass_on(net, "w2a", on=True)
            time.sleep(2.0)
            over.set()

        thread = threading.Thread(target=outage)
        thread.start()
        try:
            reduce_until(fabric, over.is_set)
            assert ways(peers[0].peek())["b"] == shape.__name__
        finally:
            thread.join()
            fabric.close()


def test_a_cable_is_used_while_it_is_plugged_in(tmp_path: Path) -> None:
    """Two machines reach each other by a router, too, and that way is the one that their kernels prefer."""
    if no_nets():
        pytest.skip(no_nets())
    with Net() as net, Fleet(tmp_path) as fleet:
        net.machine("a", "b", "r")
        for number, name in enumerate("ab", 1):
            net.wire("r", f"10.8.{number}.1/24", name, f"10.8.{number}.2/24")
            net.route(name, f"10.8.{number}.1")
        net.forwards("r")
        net.wire("a", "192.168.5.1/24", "b", "192.168.5.2/24")
        peers = start(fleet, net, {"a": "", "b": ""})
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)

        def reached(host: str, why: str) -> bool:
            row = next(row for row in peers[0].peek()["peers"] if row["name"] == "b")
            return f"/{host}:" in row["endpoint"] and why in row["why"]

        try:
            reduce_until(fabric, lambda: reached("192.168.5.2", "on the same network"))
            net.run("a", ["ip", "link", "set", "w3a", "down"])
            reduce_until(fabric, lambda: reached("10.8.2.2", "192.168.5.2"))
            net.run("a", ["ip", "link", "set", "w3a", "up"])
            reduce_until(fabric, lambda: reached("192.168.5.2", "on the same network"))
        finally:
            fabric.close()


def test_who_can_no_longer_be_dialled_is_reached_by_its_own_connections(tmp_path: Path) -> None:
    """A router's rule for a port is gone, or a laptop is behind another router now."""
    if no_nets():
        pytest.skip(no_nets())
    with Net() as net, Fleet(tmp_path) as fleet:
        net.machine("a", "b")
        net.switch("s", {name: f"10.4.0.{number}/24" for number, name in enumerate("ab", 1)})
        peers = start(fleet, net, dict.fromkeys("ab", ""))
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)
        began = time.monotonic()
        try:
            reduce_until(fabric, lambda: time.monotonic() > began + 2)
            net.nft("b", "add table ip p; add chain ip p i { type filter hook input priority 0; }")
            net.nft("b", "add rule ip p i tcp dport { 29649, 29650 } drop")
            reduce_until(fabric, lambda: ways(peers[0].peek())["b"] == "called")
        finally:
            fabric.close()
