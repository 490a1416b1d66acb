"""``frogzmq peek`` beside a real peer: it follows what is published, and leaves an idle peer alone."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.fleet import Fleet
from support.light import LightJob, LightRank

from frogzmq.cli.peek import LiveSnapshot
from frogzmq.cli.query import PeerQuery


class CountingQuery(PeerQuery):
    """Knows how often it has asked."""

    asked = 0

    def snapshot(self) -> dict[str, Any]:
        self.asked += 1
        return super().snapshot()


def follow(live: LiveSnapshot, until: Callable[[dict[str, Any]], bool]) -> None:
    end = time.monotonic() + 20
    while not until(live.state):
        assert time.monotonic() < end, live.state
        live.pause(0.05)


def test_an_idle_peer_is_not_asked_and_all_news_are_shown(tmp_path: Path) -> None:
    def rank(me: LightRank) -> None:
        group = me.join(timeout_s=30)
        me.all_reduce(group, np.zeros(1000, np.float32)).wait()
        me.pause()
        group.close()

    with Fleet(tmp_path) as fleet, LightJob(tmp_path) as job:
        one = fleet.start()
        with CountingQuery(one.runtime_dir) as peer, closing(LiveSnapshot(peer)) as live:
            began = live.state["uptime_s"]
            follow(live, lambda state: state["uptime_s"] > began + 1)
            asked = peer.asked
            follow(live, lambda state: state["uptime_s"] > began + 4)
            assert peer.asked <= asked + 1  # 60 looks
            ranks = job.start(rank, 2, [one, fleet.start()])
            follow(live, lambda state: [group["ops_done"] for group in state["groups"]] == [1])
            for each in ranks:
                each.go()
                each.finish()
            follow(live, lambda state: not state["groups"])


def test_a_peer_that_ends_is_noticed(tmp_path: Path) -> None:
    from frogzmq.errors import PeerUnreachable

    with Fleet(tmp_path) as fleet:
        one = fleet.start()
        with PeerQuery(one.runtime_dir) as peer, closing(LiveSnapshot(peer)) as live:
            live.pause(0.1)
            one.stop()
            with pytest.raises(PeerUnreachable, match="has gone"):
                live.pause(0.1)
