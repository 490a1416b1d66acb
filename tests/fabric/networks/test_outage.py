"""Jobs survive link outages and route changes that happen while operations are in flight."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from support.cli.commands import frogzmq
from support.networks.machines import route_types, start_peers
from support.networks.nets import Net, nets_unavailable_reason
from support.peers.fabrics import ZmqFabric
from support.peers.processes import Fleet
from support.ranks.reference import reference
from support.running.waiting import wait_until

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp

pytestmark = [pytest.mark.netns, pytest.mark.soak, pytest.mark.timeout(120)]

OUTAGE_S = 10.0


def direct(net: Net) -> None:
    """Leave both machines able to connect to each other."""


def called(net: Net) -> None:
    """Let only b open connections, which then carry the traffic in both directions."""
    net.block_inbound("b")


def relayed(net: Net) -> None:
    """Prevent a and b from connecting to each other. Both can still connect to c."""
    net.block_inbound("a")
    net.block_inbound("b")


def set_port_forwarding(net: Net, port: str, *, on: bool) -> None:
    """Enable or disable forwarding on a switch port. The attached machine cannot detect the change.

    A filter on the machine itself would be unrealistic: TCP is notified of local drops and retries quickly.
    """
    net.run("s", ["bridge", "link", "set", "dev", port, "state", "3" if on else "0"])


def reduce_until(fabric: ZmqFabric, finished: Callable[[], object]) -> None:
    """Repeat all-reduces until ``finished()`` is true, and check that each result is bitwise exact."""
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (1_000_000,))
    data = [np.full(1_000_000, rank + 0.5, np.float32).tobytes() for rank in range(2)]
    expected = bytes(reference(descriptor, data, [(0,), (1,)], Order.MACHINE))

    def reduce() -> None:
        assert fabric.run([(descriptor, contribution) for contribution in data]) == [expected, expected]

    wait_until(finished, pause=reduce)


# Each function is named after the route type that the snapshot reports for its topology.
@pytest.mark.parametrize("topology", [direct, called, relayed])
def test_operations_survive_a_ten_second_outage(tmp_path: Path, topology: Callable[[Net], None]) -> None:
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net, Fleet(tmp_path) as fleet:
        net.machine("a", "b", "c")
        net.switch("s", {name: f"10.4.0.{number}/24" for number, name in enumerate("abc", 1)})
        topology(net)
        peers = start_peers(fleet, net, dict.fromkeys("abc", ""))
        if topology is relayed:
            for peer, name in zip(peers, "ab", strict=False):
                token = frogzmq(peers[2].runtime_dir, "invite", "--for", "1h").strip()
                frogzmq(peer.runtime_dir, "join", token, on=partial(net.command, name))
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers[:2])
        finished = threading.Event()

        def outage() -> None:
            time.sleep(2.0)
            set_port_forwarding(net, "w2a", on=False)
            time.sleep(OUTAGE_S)
            set_port_forwarding(net, "w2a", on=True)
            time.sleep(2.0)
            finished.set()

        thread = threading.Thread(target=outage)
        thread.start()
        try:
            reduce_until(fabric, finished.is_set)
            assert route_types(peers[0].peek())["b"] == topology.__name__
        finally:
            thread.join()
            fabric.close()


def test_direct_cable_is_preferred_while_it_is_plugged_in(tmp_path: Path) -> None:
    """The two machines are also connected through a router, which is their default route."""
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net, Fleet(tmp_path) as fleet:
        net.machine("a", "b", "r")
        for number, name in enumerate("ab", 1):
            net.wire("r", f"10.8.{number}.1/24", name, f"10.8.{number}.2/24")
            net.route(name, f"10.8.{number}.1")
        net.enable_forwarding("r")
        net.wire("a", "192.168.5.1/24", "b", "192.168.5.2/24")
        peers = start_peers(fleet, net, {"a": "", "b": ""})
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)

        def uses_route(host: str, reason: str) -> bool:
            row = next(row for row in peers[0].peek()["peers"] if row["name"] == "b")
            return f"/{host}:" in row["endpoint"] and reason in row["why"]

        try:
            reduce_until(fabric, lambda: uses_route("192.168.5.2", "on the same network"))
            net.run("a", ["ip", "link", "set", "w3a", "down"])
            reduce_until(fabric, lambda: uses_route("10.8.2.2", "192.168.5.2"))
            net.run("a", ["ip", "link", "set", "w3a", "up"])
            reduce_until(fabric, lambda: uses_route("192.168.5.2", "on the same network"))
        finally:
            fabric.close()


def test_machine_falls_back_to_its_outbound_connections_while_it_is_unreachable(tmp_path: Path) -> None:
    """This happens if a port forwarding rule is removed, or if a laptop moves behind another router."""
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net, Fleet(tmp_path) as fleet:
        net.machine("a", "b")
        net.switch("s", {name: f"10.4.0.{number}/24" for number, name in enumerate("ab", 1)})
        peers = start_peers(fleet, net, dict.fromkeys("ab", ""))
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)
        start_time = time.monotonic()
        try:
            reduce_until(fabric, lambda: time.monotonic() > start_time + 2)
            net.nft("b", "add table ip p; add chain ip p i { type filter hook input priority 0; }")
            net.nft("b", "add rule ip p i tcp dport { 29649, 29650 } drop")
            reduce_until(fabric, lambda: route_types(peers[0].peek())["b"] == "called")
            net.nft("b", "delete table ip p")
            reduce_until(fabric, lambda: route_types(peers[0].peek())["b"] == "direct")
        finally:
            fabric.close()
