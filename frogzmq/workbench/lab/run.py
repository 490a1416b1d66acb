"""One command on every host or rank of a lab, with what a launcher tells ranks in their environment."""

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

from frogzmq.config import environment
from frogzmq.workbench.lab.lab import DEVICE, Lab

PORT = 29500
END_S = 5.0
POLL_S = 0.05


def show(place: str, line: str) -> None:
    """Print a line with where it comes from."""
    sys.stdout.write(f"{place} | {line}\n")  # print() writes the end of a line by itself: others get between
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
    """Run ``command`` as rank 0, 1, ... (hosts in order); the first exit code that is not 0, else 0.

    When one rank fails, the others have ``END_S`` to notice before they are ended. ``timeout_s``: 0 is none;
    code 124 says that it was over. ``on_line(rank, line)`` is called from threads. ``declare``:
    peers are told the rates of their lines.
    """
    size = len(lab.layout.hosts) * ranks_per_host
    # Peers may still be writing here at the end. The lab removes what is left, after it has ended them.
    with tempfile.TemporaryDirectory(dir=lab.note.folder, ignore_cleanup_errors=True) as folder:
        processes = []
        readers = []
        try:
            for rank in range(size):
                process = _start(lab, command, rank, ranks_per_host, size, Path(folder), declare)
                processes.append(process)
                place = f"{lab.layout.hosts[rank // ranks_per_host].name}.{rank}"
                tell = partial(show, place) if on_line is None else partial(on_line, rank)
                reader = threading.Thread(target=_read, args=(process, tell), daemon=True)
                reader.start()
                readers.append(reader)
            return _wait(processes, timeout_s)
        finally:
            end(processes)
            for reader in readers:
                reader.join(END_S)


def end(processes: Sequence[subprocess.Popen[str]]) -> None:
    """End those that still run, by force after ``END_S``."""
    for process in processes:
        if process.poll() is None:
            process.terminate()
    for process in processes:
        try:
            process.wait(END_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def common_environment(lab: Lab) -> dict[str, str]:
    """What ranks are told on every machine of a lab."""
    return dict(environment()) | {
        "MASTER_ADDR": lab.address(0, lab.layout.master),
        "MASTER_PORT": str(PORT),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": DEVICE,
        "TP_SOCKET_IFNAME": DEVICE,
        "PYTHONUNBUFFERED": "1",
    }


def _start(
    lab: Lab, command: Sequence[str], rank: int, per_host: int, size: int, folder: Path, declare: bool
) -> subprocess.Popen[str]:
    host = rank // per_host
    runtime = folder / str(host)
    runtime.mkdir(mode=0o700, exist_ok=True)
    env = common_environment(lab) | {
        "RANK": str(rank),
        "WORLD_SIZE": str(size),
        "LOCAL_RANK": str(rank % per_host),
        "LOCAL_WORLD_SIZE": str(per_host),
        "GROUP_RANK": str(host),
        "FROGZMQ_RUNTIME_DIR": os.fspath(runtime),
    }
    if declare:
        line = lab.layout.hosts[host]
        config = folder / f"{host}.toml"
        config.write_text(f'uplink = "{line.up:.0f}bit"\ndownlink = "{line.down:.0f}bit"\n')
        env["FROGZMQ_CONFIG"] = os.fspath(config)
    return subprocess.Popen(
        lab.command(host, command),
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        start_new_session=True,
    )


def _read(process: subprocess.Popen[str], tell: Callable[[str], None]) -> None:
    assert process.stdout is not None
    with process.stdout:
        for line in process.stdout:
            tell(line.rstrip("\n"))


def _wait(processes: Sequence[subprocess.Popen[str]], timeout_s: float) -> int:
    until = time.monotonic() + timeout_s if timeout_s else float("inf")
    while True:
        codes = [process.poll() for process in processes]
        bad = next((code for code in codes if code), 0)
        if None not in codes:
            return bad
        if bad:
            until = min(until, time.monotonic() + END_S)
        if time.monotonic() > until:
            if not bad:
                print(f"frogzmq lab: not done after {timeout_s:g} s", file=sys.stderr)
            return bad or 124
        time.sleep(POLL_S)
