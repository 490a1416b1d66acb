"""A machine that moves to another subnet is reachable there, although multicast does not cross the router."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.cli.commands import frogzmq
from support.networks.machines import start_peers
from support.networks.nets import Net, nets_unavailable_reason
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import HOUR_S

from frogzmq.workbench.lab import namespaces

pytestmark = [pytest.mark.integration, pytest.mark.netns]

# Neither failure detection nor a regular redial can restore the links, so only the new address can.
NO_TIMEOUTS = f"""
import functools, frogzmq.fabric.daemon.build as build
import frogzmq.fabric.core.gossip.failure_detector as detector
build.CoreSettings = functools.partial(build.CoreSettings, redial_min_s={HOUR_S}, redial_max_s={HOUR_S})
detector.FailureDetector._ack_timeout = lambda self, peer: {HOUR_S}
"""


def wait_for_link(peer: PeerProcess, host: str, after_epoch: int = 0) -> int:
    """Wait until the only other machine is connected at ``host``, and return the link's epoch."""

    def is_linked(row: dict) -> bool:
        return row["state"] == "up" and f"//{host}:" in row["endpoint"] and row["epoch"] > after_epoch

    return int(peer.wait_for(lambda now: any(map(is_linked, now["peers"])))["peers"][0]["epoch"])


@pytest.mark.table("networks")
def test_idle_machines_reconnect_after_one_moves_to_another_subnet(tmp_path: Path) -> None:
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net, Fleet(tmp_path) as fleet:
        net.machine("laptop", "desk", "router")
        net.wire("laptop", "10.6.1.2/24", "router", "10.6.1.1/24 10.6.3.1/24")
        net.wire("desk", "10.6.2.2/24", "router", "10.6.2.1/24")
        net.enable_forwarding("router")
        net.route("laptop", "10.6.1.1")
        net.route("desk", "10.6.2.1")
        laptop, desk = start_peers(fleet, net, {"laptop": "", "desk": ""}, NO_TIMEOUTS)
        keys = [frogzmq(peer.runtime_dir, "keygen").strip() for peer in (laptop, desk)]
        frogzmq(desk.runtime_dir, "allow", keys[0])
        desk.wait_for(lambda now: now["peers"])
        frogzmq(laptop.runtime_dir, "allow", keys[1], "10.6.2.2")
        epoch = wait_for_link(laptop, "10.6.2.2")
        wait_for_link(desk, "10.6.1.2")

        namespaces.ip(net.namespace("laptop"), "addr del 10.6.1.2/24 dev w1a")
        namespaces.ip(net.namespace("laptop"), "addr add 10.6.3.2/24 dev w1a")
        net.route("laptop", "10.6.3.1")

        wait_for_link(laptop, "10.6.2.2", epoch)
        wait_for_link(desk, "10.6.3.2")
        laptop.stop()  # This waits for multicast DNS, which says goodbye from the removed address.
        assert "Traceback" not in fleet.logs()
