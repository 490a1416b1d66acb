"""If torchrun is killed or interrupted, no process of the job remains, and the next launch works at once.

One test runs by default and the others only with ``--repeats``, because each starts six programs that import
torch. ``test_ends`` covers frogzmq's part of this behavior without torch.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from support.ranks.numpy_ranks import repeated
from support.ranks.torchrun import Torchrun
from support.running.leftovers import wait_until_exited
from support.running.ports import free_port
from support.running.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.linux]
Machines = Callable[[int], list[Path]]

FORCED_EXIT = "forcefully exiting"
"""torchrun logs this when it kills ranks that did not exit on a signal."""


@pytest.fixture
def nproc(pytestconfig: pytest.Config) -> int:
    """Ranks per machine. Importing torch takes two seconds, so use only one without ``--repeats``."""
    return 2 if pytestconfig.getoption("--repeats") else 1


@pytest.mark.cold_start  # The ranks must be torchrun's real children.
@repeated(20, 0)
def test_ranks_exit_with_killed_launchers_and_the_next_launch_works(
    tmp_path: Path, machines: Machines, nproc: int, run: int
) -> None:
    runtime_dirs = machines(2)
    port = free_port()
    with Torchrun(tmp_path, runtime_dirs, nproc, port, "small") as job:
        job.wait("running")
        job.signal(signal.SIGKILL)
        wait_until(lambda: not job.ranks(), lambda: f"ranks {job.ranks()} to exit:\n{job.text()}")
        text = job.text()
    assert "The launcher" in text
    assert "has died" in text
    # Relaunch immediately, while the first job's peers may be shutting down.
    with Torchrun(tmp_path, runtime_dirs, nproc, port, "small", 25) as relaunched:
        assert relaunched.exit_codes() == [0, 0], relaunched.text()
        assert len(list(relaunched.out.glob("done.*"))) == relaunched.size


@repeated(20)
def test_interrupted_in_the_middle_of_an_op(tmp_path: Path, machines: Machines, nproc: int, run: int) -> None:
    runtime_dirs = machines(2)
    with Torchrun(tmp_path, runtime_dirs, nproc, free_port(), "large") as job:
        job.wait("running")
        time.sleep(0.05 * (run % 10))
        job.signal(signal.SIGINT, [0])
        # The launcher's own exit is up to torch.
        wait_until_exited([runtime_dirs[0]], ignore=[job.launchers[0].pid])
        wait_until_exited([runtime_dirs[1]], ignore=[job.launchers[1].pid])
        assert all(job.exit_codes()), job.text()
        assert FORCED_EXIT not in job.text()
        assert "interrupted" in job.text(1)
        assert "rank 0" in job.text(1) or "rank 1" in job.text(1)


@repeated(20, 0)
def test_interrupted_during_init_process_group(tmp_path: Path, machines: Machines, run: int) -> None:
    runtime_dirs = machines(1)
    with Torchrun(tmp_path, runtime_dirs, 2, free_port(), "startup") as job:
        job.wait("started")
        time.sleep(1.0)  # rank 0 is in init_process_group
        job.signal(signal.SIGINT, [0])
        wait_until_exited(runtime_dirs)
        assert FORCED_EXIT not in job.text()


@repeated(20, 0)
def test_interrupted_while_idle(tmp_path: Path, machines: Machines, nproc: int, run: int) -> None:
    runtime_dirs = machines(2)
    with Torchrun(tmp_path, runtime_dirs, nproc, free_port(), "idle", 21) as job:
        job.wait("idle")
        job.signal(signal.SIGINT, [0])
        wait_until_exited([runtime_dirs[0]])
        job.signal(signal.SIGINT, [1])
        wait_until_exited([runtime_dirs[1]])
        assert FORCED_EXIT not in job.text()
