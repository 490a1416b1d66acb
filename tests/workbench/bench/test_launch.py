"""Tests of the benchmark launcher. The ranks are plain Python scripts, so torch is not involved."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from support.running.waiting import wait_until

from frogzmq.workbench.bench.launch import RankFailed, Ranks
from frogzmq.workbench.bench.probes import query_peer
from frogzmq.workbench.bench.spec import RankLayout

pytestmark = pytest.mark.integration

PRINT_ENVIRONMENT = """
import os
names = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "FROGZMQ_RUNTIME_DIR"
print("@".join(os.environ[name] for name in names))
"""
IGNORE_SIGTERM = """
import signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("ready", flush=True)
time.sleep(600)
"""


def python_command(code: str) -> list[str]:
    return [sys.executable, "-c", code]


def is_alive(pid: int) -> bool:
    """Return whether the process is running. A zombie process does not count."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in ("Z", "X")
    except OSError:
        return False


def test_ranks_get_their_environment_and_their_output_is_forwarded() -> None:
    lines: dict[int, str] = {}
    with Ranks(RankLayout(4, 2), python_command(PRINT_ENVIRONMENT), on_line=lines.__setitem__) as ranks:
        directory = ranks.directory
        ranks.wait(60)
        dirs = [str(path) for path in ranks.runtime_dirs]
    assert [lines[rank] for rank in range(4)] == [
        f"0@4@0@2@{dirs[0]}",
        f"1@4@1@2@{dirs[0]}",
        f"2@4@0@2@{dirs[1]}",
        f"3@4@1@2@{dirs[1]}",
    ]
    assert not directory.exists()


@pytest.mark.linux
def test_error_names_the_failed_rank_and_includes_its_output() -> None:
    code = "import os, sys, time\nif os.environ['RANK'] == '1': sys.exit('out of cheese')\ntime.sleep(600)"
    with pytest.raises(RankFailed) as caught, Ranks(RankLayout(2, 1), python_command(code)) as ranks:
        ranks.wait(60)
    text = str(caught.value)
    assert "Rank 1 (2 ranks on 1 peer) exited with code 1" in text
    assert "out of cheese" in text
    assert not any(is_alive(process.pid) for process in ranks.processes.all)
    assert not ranks.directory.exists()


def test_error_names_the_signal_that_killed_a_rank() -> None:
    code = "import os, signal; os.kill(os.getpid(), signal.SIGKILL)"
    with (
        pytest.raises(RankFailed, match="killed by SIGKILL"),
        Ranks(RankLayout(1, 1), python_command(code)) as ranks,
    ):
        ranks.wait(60)


@pytest.mark.linux
def test_hung_ranks_are_killed_after_the_timeout() -> None:
    lines: list[str] = []
    with Ranks(
        RankLayout(1, 1), python_command(IGNORE_SIGTERM), on_line=lambda rank, line: lines.append(line)
    ) as ranks:
        wait_until(lambda: lines)
        with pytest.raises(RankFailed, match="did not exit within 1 s"):
            ranks.wait(1)
    assert lines == ["ready"]
    assert not is_alive(ranks.processes.all[0].pid)


@pytest.mark.linux
def test_keyboard_interrupt_leaves_no_processes_or_files() -> None:
    with (
        pytest.raises(KeyboardInterrupt),
        Ranks(RankLayout(2, 2), python_command("import time; time.sleep(600)")) as ranks,
    ):
        raise KeyboardInterrupt
    assert not any(is_alive(process.pid) for process in ranks.processes.all)
    assert not ranks.directory.exists()


@pytest.mark.linux
def test_peers_started_by_ranks_exit_with_the_run() -> None:
    code = """
import time
from frogzmq.fabric.client.lifecycle import connect
from frogzmq.fabric.config import runtime_dir
connection = connect(runtime_dir())
print("connected", flush=True)
time.sleep(600)
"""
    connected: list[int] = []
    with Ranks(
        RankLayout(2, 2), python_command(code), on_line=lambda rank, line: connected.append(rank)
    ) as ranks:
        wait_until(lambda: len(connected) == 2)
        peers = [query_peer(path) for path in ranks.runtime_dirs]
    assert sorted(connected) == [0, 1]
    assert len({view.pid for view in peers}) == 2
    assert not any(is_alive(view.pid) for view in peers)
    assert not any(Path(directory).exists() for view in peers for directory in view.arena)
