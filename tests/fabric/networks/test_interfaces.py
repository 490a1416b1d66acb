"""Peers tolerate network interfaces that cannot be queried or that keep changing."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from support.networks.netns import Lan
from support.peers.processes import Fleet

pytestmark = [pytest.mark.integration, pytest.mark.netns]

BROKEN_STATS = """
import psutil
def net_if_stats():
    raise OSError(95, "Operation not supported")
psutil.net_if_stats = net_if_stats
"""

RESTARTS = """
import threading
from frogzmq.fabric.daemon.discovery.lan import MdnsService, usable_addresses

for _ in range(3):
    service = MdnsService("0" * 16, 0, print, usable_addresses())
    assert any("ServiceBrowser" in thread.name for thread in threading.enumerate())
    service.close()
print([thread.name for thread in threading.enumerate()])
"""


def test_peers_connect_although_interface_stats_fail(lan: Lan, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        for number, seeds in enumerate(["", f'peers = ["tcp://{lan.address(0)}:29650"]']):
            fleet.start(config=f'encryption = "off"\n{seeds}', before=lan.setns_code(number) + BROKEN_STATS)
        for number, peer in enumerate(fleet.peers):
            snapshot = peer.wait_for(
                lambda current: any(row["state"] == "up" for row in current["peers"]), 60
            )
            assert snapshot["me"]["endpoints"] == [f"tcp://{lan.address(number)}:29650"]
            assert peer.text().count("Operation not supported") == 1


def test_restarting_lan_discovery_leaves_no_threads(lan: Lan) -> None:
    command = lan.command(0, [sys.executable, "-c", RESTARTS])
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.stdout == "['MainThread']\n", result.stderr
