"""``frogzmq peek --json`` with a real peer."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.peers.processes import Fleet
from support.ranks.numpy_ranks import NumpyJob, NumpyRank
from support.running.waiting import wait_until

pytestmark = pytest.mark.integration


def test_all_changes_are_shown_until_the_peer_exits(tmp_path: Path) -> None:
    def rank(me: NumpyRank) -> None:
        group = me.join(timeout_s=30)
        me.all_reduce(group, np.zeros(1000, np.float32)).wait()
        me.pause()
        group.close()

    with Fleet(tmp_path) as fleet, NumpyJob(tmp_path) as job:
        process = fleet.start()
        options = ["--json", "--interval", "0.05", "--runtime-dir", str(process.runtime_dir)]
        command = [sys.executable, "-m", "frogzmq", "peek", *options]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as peek:

            def next_ops_done() -> list[int]:
                return [group["ops_done"] for group in json.loads(peek.stdout.readline())["groups"]]

            try:
                assert next_ops_done() == []
                ranks = job.start(rank, 2, [process, fleet.start()])
                wait_until(lambda: next_ops_done() == [1])
                for rank_process in ranks:
                    rank_process.go()
                    rank_process.finish()
                wait_until(lambda: next_ops_done() == [])
                process.stop()
                assert "has exited" in peek.communicate(timeout=60)[1]
            finally:
                peek.kill()
