"""Cluster membership spreads across jobs, over encrypted links."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.fabrics import ZmqFabric
from support.fleet import Fleet
from support.netns import Lan

from frogzmq.types import Mode, Order

pytestmark = [pytest.mark.integration, pytest.mark.netns]


def test_machines_discover_each_other_through_a_common_peer(lan: Lan, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        peers = [fleet.start(before=lan.setns_code(number), ready=False) for number in range(3)]
        for peer in peers:
            peer.wait_ready()
        # The first and the last machine never share a job.
        with (
            closing(ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)),
            closing(ZmqFabric([1, 2], Mode.AUTO, Order.MACHINE, peers)),
        ):
            for peer in peers:
                links = peer.wait_for(is_fully_connected)["fabric"]["links"]
                assert [(link["encrypted"], link["up"]) for link in links] == [(True, True)] * 2


def is_fully_connected(snapshot: dict[str, Any]) -> bool:
    """Return whether a snapshot shows both other machines as alive, each with a measured RTT."""
    rows = [row for row in snapshot["swarm"]["members"] if row["state"] != "self"]
    return len(rows) == 2 and all(row["state"] == "alive" and row["rtt_s"] is not None for row in rows)
