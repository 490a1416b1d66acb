"""Cluster membership spreads between trusted machines, and only introductions authorize others."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.cli.commands import frogzmq
from support.networks.netns import Lan
from support.peers.fabrics import ZmqFabric
from support.peers.processes import Fleet

from frogzmq.base.types import Mode, Order
from frogzmq.fabric.keys.keys import format_key, load_or_create

pytestmark = [pytest.mark.integration, pytest.mark.netns]


def test_a_common_job_partner_does_not_authorize_a_machine(lan: Lan, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        peers = [fleet.start(before=lan.setns_code(number), ready=False) for number in range(3)]
        for peer in peers:
            peer.wait_ready()
        # The first and the last machine never share a job.
        with (
            closing(ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)),
            closing(ZmqFabric([1, 2], Mode.AUTO, Order.MACHINE, peers)),
        ):
            for peer, partners in zip(peers, (1, 2, 1), strict=True):
                snapshot = peer.peek()
                fabric = snapshot["fabric"]
                assert (fabric["allowed_keys"], len(fabric["links"])) == (partners, partners)
                assert living_members(snapshot) == []  # Partners take no part in gossip.


def test_a_machine_introduces_the_machines_in_its_settings(lan: Lan, tmp_path: Path) -> None:
    directories = [tmp_path / name for name in ("hub", "a", "b")]
    addresses = []
    for number, directory in enumerate(directories):
        directory.mkdir(mode=0o700)
        addresses.append(f"tcp://{lan.address(number)}:29650/{format_key(load_or_create(directory).public)}")
    with Fleet(tmp_path) as fleet:
        peers = [
            fleet.start(
                before=lan.setns_code(number),
                config=f"peers = {addresses[:1] if number else addresses[1:]}",
                runtime_dir=directory,
            )
            for number, directory in enumerate(directories)
        ]
        for peer in peers:
            links = peer.wait_for(is_fully_connected)["fabric"]["links"]
            assert {link["encrypted"] for link in links} == {True}
        rows = json.loads(frogzmq(directories[0], "peers", "--json"))["machines"]
        assert [row["how"] for row in rows] == ["configuration"] * 2


def living_members(snapshot: dict[str, Any]) -> list[dict[str, Any]]:
    return [row for row in snapshot["swarm"]["members"] if row["state"] == "alive"]


def is_fully_connected(snapshot: dict[str, Any]) -> bool:
    """Return whether a snapshot shows both other machines as alive, each with a measured RTT."""
    return sum(row["rtt_s"] is not None for row in living_members(snapshot)) == 2
