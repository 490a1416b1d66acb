"""Everything that can reach a peer has exactly one handler."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.peers.processes import Fleet

from frogzmq.fabric.daemon.build import merge_handlers

CHECK_HANDLERS = """
from typing import get_args
from frogzmq.fabric.core.effects import Effect
from frogzmq.fabric.daemon.build import Peer
from frogzmq.fabric.wire import local

def report(peer, run=Peer.run):
    requests = [kind for kind, number in local.KINDS.items() if number in local.FROM_RANK]
    handled = {*peer.driver.effects, *peer.ranks.requests, *peer.ranks.rank_requests}
    print("without a handler:", {*get_args(Effect), *requests} - handled or None, flush=True)
    run(peer)

Peer.run = report
"""


def test_two_handlers_for_one_type_are_refused() -> None:
    assert merge_handlers({int: abs}, {str: len}) == {int: abs, str: len}
    with pytest.raises(ValueError, match="int has two handlers"):
        merge_handlers({int: abs}, {str: len}, {int: hex})


@pytest.mark.integration
def test_every_effect_and_local_request_has_a_handler(tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        peer = fleet.start(config='encryption = "off"\nbind = "127.0.0.1"', before=CHECK_HANDLERS)
        peer.peek()  # the peer is now running
        assert "without a handler: None" in peer.text()
