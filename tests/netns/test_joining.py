"""Machines that come to know each other by tokens, over a network of their own."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from support.commands import frogzmq
from support.fleet import Fleet, PeerProcess
from support.netns import Lan

pytestmark = pytest.mark.netns


def knows(count: int) -> Any:
    """Whether a snapshot has encrypted links to that many machines."""

    def up(now: dict[str, Any]) -> bool:
        links = [link for link in now["fabric"]["links"] if link["encrypted"] and link["peers"]]
        return len(links) == count and [row["state"] for row in now["peers"]] == ["up"] * count

    return up


def test_three_machines_are_a_mesh_after_two_joins_and_after_a_restart(lan: Lan, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        peers = [fleet.start(before=lan.entering(number), ready=False) for number in range(3)]
        peers = [peer.wait_ready() for peer in peers]
        tokens = [frogzmq(peers[0].runtime_dir, "invite").strip() for _ in range(2)]
        for number in (1, 2):
            said = join(lan, peers, number, tokens[number - 1])
            assert "Joined machine0" in said
            assert "Connected to machine0" in said
        for peer in peers:
            peer.wait_for(knows(2), 30)
        assert "introduced by machine0" in frogzmq(peers[2].runtime_dir, "peers")
        peers[0].stop()  # who brought them together is not needed any more
        peers[1].stop()
        again = fleet.start(before=lan.entering(1), runtime_dir=peers[1].runtime_dir)
        until = time.monotonic() + 30
        while not any(row["state"] == "up" for row in again.peek()["peers"]):
            assert time.monotonic() < until, again.text()
            time.sleep(0.1)


def join(lan: Lan, peers: list[PeerProcess], number: int, token: str, code: int = 0) -> str:
    return frogzmq(peers[number].runtime_dir, "join", token, on=partial(lan.command, number), code=code)


def test_a_token_is_good_once_and_for_a_time_and_only_whole(lan: Lan, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        peers = [fleet.start(before=lan.entering(number), ready=False) for number in range(3)]
        peers = [peer.wait_ready() for peer in peers]
        token = frogzmq(peers[0].runtime_dir, "invite", "--for", "30m").strip()
        assert "not a complete invite token" in join(lan, peers, 1, token[:-1], code=2)
        join(lan, peers, 1, token)
        refused = join(lan, peers, 2, token, code=2)
        assert "authentication failed" in refused
        assert "was already used or has expired" in refused
        late = frogzmq(peers[0].runtime_dir, "invite", "--for", "0m").strip()
        assert "was already used or has expired" in join(lan, peers, 2, late, code=2)
        assert "was created on this machine" in join(lan, peers, 0, late, code=2)
        assert [row["name"] for row in peers[0].peek()["peers"]] == ["machine1"]
        until = time.monotonic() + 15
        while "invite token that was already used" not in peers[0].text():
            assert time.monotonic() < until, peers[0].text()
            time.sleep(0.1)
