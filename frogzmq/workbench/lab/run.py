"""Runs a command once per rank on the machines of a lab, with the environment variables of a launcher."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from frogzmq.base.platform.processes import terminate
from frogzmq.fabric.config import environment
from frogzmq.fleet.local.screen import plain_text
from frogzmq.workbench.lab.lab import INTERFACE_NAME, Lab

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
    world_size = len(lab.layout.hosts) * ranks_per_host
    # Peers may still be writing here during cleanup. The lab removes any leftovers after terminating them.
    with tempfile.TemporaryDirectory(dir=lab.manifest.directory, ignore_cleanup_errors=True) as run_dir:
        processes = []
        readers = []
        try:
            for rank in range(world_size):
                process = _start_rank(lab, command, rank, ranks_per_host, world_size, Path(run_dir), declare)
                processes.append(process)
                origin = f"{lab.layout.hosts[rank // ranks_per_host].name}.{rank}"
                handle_line = partial(print_line, origin) if on_line is None else partial(on_line, rank)
                reader = threading.Thread(target=read_output, args=(process, handle_line), daemon=True)
                reader.start()
                readers.append(reader)
            return _wait(processes, timeout_s)
        finally:
            terminate(processes, TERMINATE_GRACE_S)
            for reader in readers:
                reader.join(TERMINATE_GRACE_S)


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


def _start_rank(
    lab: Lab,
    command: Sequence[str],
    rank: int,
    ranks_per_host: int,
    world_size: int,
    run_dir: Path,
    declare: bool,
) -> subprocess.Popen[str]:
    host = rank // ranks_per_host
    runtime_dir = run_dir / str(host)
    runtime_dir.mkdir(mode=0o700, exist_ok=True)
    env = common_environment(lab) | {
        "RANK": str(rank),
        "WORLD_SIZE": str(world_size),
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
    return start_process(lab.command(host, command), env)


def start_process(command: Sequence[str], env: dict[str, str]) -> subprocess.Popen[str]:
    """Start a process that Ctrl-C does not reach. Pass it to ``read_output``."""
    return subprocess.Popen(
        command,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        start_new_session=True,
    )


def read_output(process: subprocess.Popen[str], handle_line: Callable[[str], None]) -> None:
    assert process.stdout is not None
    with process.stdout:
        for line in process.stdout:
            handle_line(line.rstrip("\n"))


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
