"""Runs a command once per rank on the machines of a lab, with the environment variables of a launcher."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from frogzmq.fabric.config import environment
from frogzmq.fleet.local.screen import plain_text
from frogzmq.workbench.lab.lab import INTERFACE_NAME, Lab
from frogzmq.workbench.processes import Processes

MASTER_PORT = 29500
TERMINATE_GRACE_S = 5.0
POLL_INTERVAL_S = 0.05


def print_line(origin: str, line: str) -> None:
    """Print a line of output, prefixed with its origin."""
    # print() writes the newline separately, so output from other threads could be interleaved.
    sys.stdout.write(f"{origin} | {plain_text(line)}\n")
    sys.stdout.flush()


def run(
    lab: Lab,
    command: Sequence[str],
    ranks_per_host: int = 1,
    *,
    timeout_s: float = 0.0,
    on_line: Callable[[int, str], None] | None = None,
    declare: bool = False,
) -> int:
    """Run ``command`` once per rank, assigning ranks to the machines in order.

    If a rank fails, the others get ``TERMINATE_GRACE_S`` to exit before they are terminated.

    Args:
        lab: The running lab.
        command: The command that each rank runs.
        ranks_per_host: The number of ranks per machine.
        timeout_s: The time limit, or 0 for no limit.
        on_line: Called from reader threads with the rank and each line of its output. By default, the output
            is printed.
        declare: Whether to configure each peer with its link's bandwidth instead of letting it measure it.
            Behind a slower shared uplink, it gets that uplink's bandwidth.

    Returns:
        The first nonzero exit code in rank order, 124 on timeout, or 0 if all ranks succeeded.
    """
    # Peers may still be writing here during cleanup. The lab removes any leftovers after terminating them.
    with (
        tempfile.TemporaryDirectory(dir=lab.manifest.directory, ignore_cleanup_errors=True) as run_dir,
        Processes(TERMINATE_GRACE_S) as processes,
    ):
        for rank in range(len(lab.layout.hosts) * ranks_per_host):
            host = rank // ranks_per_host
            env = _prepare_rank(lab, rank, ranks_per_host, Path(run_dir), declare)
            origin = f"{lab.layout.hosts[host].name}.{rank}"
            handle_line = partial(print_line, origin) if on_line is None else partial(on_line, rank)
            processes.start(lab.command(host, command), env, handle_line)
        return _wait(processes.all, timeout_s)


def common_environment(lab: Lab) -> dict[str, str]:
    """Return the environment variables shared by all ranks in a lab."""
    return dict(environment()) | {
        "MASTER_ADDR": lab.address(0, lab.layout.master),
        "MASTER_PORT": str(MASTER_PORT),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": INTERFACE_NAME,
        "TP_SOCKET_IFNAME": INTERFACE_NAME,
        "PYTHONUNBUFFERED": "1",
    }


def _prepare_rank(lab: Lab, rank: int, ranks_per_host: int, run_dir: Path, declare: bool) -> dict[str, str]:
    """Create the files of a rank's machine, and return the rank's environment."""
    host = rank // ranks_per_host
    runtime_dir = run_dir / str(host)
    runtime_dir.mkdir(mode=0o700, exist_ok=True)
    env = common_environment(lab) | {
        "RANK": str(rank),
        "WORLD_SIZE": str(len(lab.layout.hosts) * ranks_per_host),
        "LOCAL_RANK": str(rank % ranks_per_host),
        "LOCAL_WORLD_SIZE": str(ranks_per_host),
        "GROUP_RANK": str(host),
        "FROGZMQ_RUNTIME_DIR": os.fspath(runtime_dir),
    }
    if declare:
        links = lab.layout.links_of(lab.layout.hosts[host])
        up = min(link.up for link in links)
        down = min(link.down for link in links)
        config = run_dir / f"{host}.toml"
        config.write_text(f'uplink = "{up:.0f}bit"\ndownlink = "{down:.0f}bit"\n')
        env["FROGZMQ_CONFIG"] = os.fspath(config)
    return env


def _wait(processes: Sequence[subprocess.Popen[str]], timeout_s: float) -> int:
    deadline = time.monotonic() + timeout_s if timeout_s else float("inf")
    while True:
        codes = [process.poll() for process in processes]
        failure_code = next((code for code in codes if code), 0)
        if None not in codes:
            return failure_code
        if failure_code:
            deadline = min(deadline, time.monotonic() + TERMINATE_GRACE_S)
        if time.monotonic() > deadline:
            if not failure_code:
                print(f"frogzmq lab: The command timed out after {timeout_s:g} s.", file=sys.stderr)
            return failure_code or 124
        time.sleep(POLL_INTERVAL_S)
