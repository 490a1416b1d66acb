"""Pairing machines with invite tokens on an isolated LAN."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
from support.cli.commands import frogzmq
from support.networks.netns import Lan
from support.peers.processes import Fleet, PeerProcess

pytestmark = [pytest.mark.integration, pytest.mark.netns]


def has_links_to(count: int) -> Any:
    """Return a predicate that checks a snapshot for encrypted links to ``count`` machines."""

    def up(snapshot: dict[str, Any]) -> bool:
        links = [link for link in snapshot["fabric"]["links"] if link["encrypted"] and link["peers"]]
        return len(links) == count and [row["state"] for row in snapshot["peers"]] == ["up"] * count

    return up


def test_two_joins_form_a_full_mesh_that_survives_a_restart(lan: Lan, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        peers = [fleet.start(before=lan.setns_code(number), ready=False) for number in range(3)]
        peers = [peer.wait_ready() for peer in peers]
        tokens = [frogzmq(peers[0].runtime_dir, "invite").strip() for _ in range(2)]
        for number in (1, 2):
            output = join(lan, peers, number, tokens[number - 1])
            assert "Joined machine0" in output
            assert "Connected to machine0" in output
        for peer in peers:
            peer.wait_for(has_links_to(2))
        assert "introduced by machine0" in frogzmq(peers[2].runtime_dir, "peers")
        peers[0].stop()  # The machine that introduced the other two is no longer needed.
        peers[1].stop()
        restarted = fleet.start(before=lan.setns_code(1), runtime_dir=peers[1].runtime_dir)
        restarted.wait_for(lambda snapshot: any(row["state"] == "up" for row in snapshot["peers"]))


def join(lan: Lan, peers: list[PeerProcess], number: int, token: str, code: int = 0) -> str:
    return frogzmq(peers[number].runtime_dir, "join", token, on=partial(lan.command, number), code=code)


def test_truncated_used_expired_and_own_tokens_are_rejected(lan: Lan, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        peers = [fleet.start(before=lan.setns_code(number), ready=False) for number in range(3)]
        peers = [peer.wait_ready() for peer in peers]
        token = frogzmq(peers[0].runtime_dir, "invite", "--for", "30m").strip()
        assert "not a complete invite token" in join(lan, peers, 1, token[:-1], code=2)
        join(lan, peers, 1, token)
        error = join(lan, peers, 2, token, code=2)
        assert "authentication failed" in error
        assert "was already used or has expired" in error
        expired = frogzmq(peers[0].runtime_dir, "invite", "--for", "0m").strip()
        assert "was already used or has expired" in join(lan, peers, 2, expired, code=2)
        assert "was created on this machine" in join(lan, peers, 0, expired, code=2)
        assert [row["name"] for row in peers[0].peek()["peers"]] == ["machine1"]
        peers[0].wait_for_log("invite token that was already used")
