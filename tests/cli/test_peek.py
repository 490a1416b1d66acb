"""``frogzmq peek`` with a real peer: it follows published events and does not poll an idle peer."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.peers.processes import Fleet
from support.ranks.numpy_ranks import NumpyJob, NumpyRank
from support.running.waiting import wait_until

from frogzmq.cli.monitor.peek import LiveSnapshot
from frogzmq.fabric.client.peer_query import PeerQuery

pytestmark = pytest.mark.integration


class CountingQuery(PeerQuery):
    """A ``PeerQuery`` that counts its snapshot requests."""

    num_requests = 0

    def snapshot(self) -> dict[str, Any]:
        self.num_requests += 1
        return super().snapshot()


def refresh_until(live: LiveSnapshot, condition: Callable[[dict[str, Any]], bool]) -> None:
    wait_until(
        lambda: condition(live.state),
        lambda: f"another state than {live.state}",
        pause=lambda: live.pause(0.05),
    )


def test_idle_peer_is_not_polled_but_all_changes_are_shown(tmp_path: Path) -> None:
    def rank(me: NumpyRank) -> None:
        group = me.join(timeout_s=30)
        me.all_reduce(group, np.zeros(1000, np.float32)).wait()
        me.pause()
        group.close()

    with Fleet(tmp_path) as fleet, NumpyJob(tmp_path) as job:
        process = fleet.start()
        with CountingQuery(process.runtime_dir) as peer, closing(LiveSnapshot(peer)) as live:
            initial_uptime_s = live.state["uptime_s"]
            refresh_until(live, lambda state: state["uptime_s"] > initial_uptime_s + 1)
            requests_before = peer.num_requests
            refresh_until(live, lambda state: state["uptime_s"] > initial_uptime_s + 4)
            assert peer.num_requests <= requests_before + 1  # in 60 refreshes
            ranks = job.start(rank, 2, [process, fleet.start()])
            refresh_until(live, lambda state: [group["ops_done"] for group in state["groups"]] == [1])
            for rank_process in ranks:
                rank_process.go()
                rank_process.finish()
            refresh_until(live, lambda state: not state["groups"])


def test_peer_exit_is_detected(tmp_path: Path) -> None:
    from frogzmq.errors import PeerUnreachable

    with Fleet(tmp_path) as fleet:
        process = fleet.start()
        with PeerQuery(process.runtime_dir) as peer, closing(LiveSnapshot(peer)) as live:
            live.pause(0.1)
            process.stop()
            with pytest.raises(PeerUnreachable, match="has exited"):
                live.pause(0.1)
