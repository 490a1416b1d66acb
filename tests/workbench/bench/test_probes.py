"""Tests of the probes that measure a process's CPU time, memory and network traffic."""

from __future__ import annotations

import mmap
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.running.waiting import wait_until

from frogzmq.base.platform import tcp
from frogzmq.base.platform.probes import cpu_seconds, private_bytes
from frogzmq.base.platform.processes import descendants_of
from frogzmq.workbench.bench import probes

NONEXISTENT_PID = 2**22 + 1
"""Greater than the largest pid that Linux can assign."""


def test_cpu_seconds_match_the_process_time() -> None:
    before = cpu_seconds(os.getpid())
    deadline = time.process_time() + 0.05
    while time.process_time() < deadline:
        pass
    assert cpu_seconds(os.getpid()) - before >= 0.025  # psutil rounds user and system time to 10 ms each
    assert abs(cpu_seconds(os.getpid()) - time.process_time()) < 0.05
    assert cpu_seconds(NONEXISTENT_PID) == 0.0


@pytest.mark.integration
def test_cpu_seconds_of_another_process() -> None:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:
        try:
            wait_until(lambda: cpu_seconds(busy.pid) >= 0.05)
        finally:
            busy.kill()


def test_private_bytes_count_anonymous_memory_only(tmp_path: Path) -> None:
    size = 32 << 20
    before = private_bytes(os.getpid())
    anonymous = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    anonymous.write(b"x" * size)
    with_anonymous = private_bytes(os.getpid())
    assert size * 0.8 < with_anonymous - before < size * 2.5
    with open(tmp_path / "arena.0", "w+b") as file:
        file.truncate(size)
        shared = mmap.mmap(file.fileno(), size)
        for offset in range(0, size, 4096):
            shared[offset] = 1
        assert private_bytes(os.getpid()) - with_anonymous < size / 2
        shared.close()
    anonymous.close()
    assert private_bytes(NONEXISTENT_PID) == 0


def test_arena_bytes_exclude_holes_in_sparse_files(tmp_path: Path) -> None:
    sparse = tmp_path / "arena.0"
    with open(sparse, "wb") as file:
        file.truncate(1 << 30)
        file.write(b"x" * (1 << 20))
        file.flush()
        os.fsync(file.fileno())
    assert 1 << 20 <= probes.arena_bytes([str(tmp_path), str(tmp_path / "gone")]) < 16 << 20


def test_arena_bytes_count_the_segments_in_all_directories(tmp_path: Path) -> None:
    first = tmp_path / "memory"
    second = tmp_path / "disk"
    for path in (first / "arena.0", first / "arena.2", second / "arena.1", second / "other.0"):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(os.urandom(1 << 20))
    assert 3 << 20 <= probes.arena_bytes([str(first), str(second)]) < 4 << 20


@pytest.mark.integration
@pytest.mark.skipif(not tcp.HAS_STATISTICS, reason="needs TCP_INFO")
def test_sent_tcp_bytes_are_attributed_by_destination_machine() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as client:
            accepted, _ = server.accept()
            with accepted:
                ports = {port: 1, client.getsockname()[1]: 0}
                before = probes.bytes_sent_to_other_hosts(ports, 0)
                client.sendall(b"x" * 50_000)
                accepted.sendall(b"y" * 7)
                remaining = 50_000
                while remaining:
                    remaining -= len(accepted.recv(remaining))
                # Both sockets are in this process, but only the client sends from machine 0 to machine 1.
                wait_until(lambda: probes.bytes_sent_to_other_hosts(ports, 0) - before >= 50_000)
                assert probes.bytes_sent_to_other_hosts(ports, 0) - before == 50_000
                assert probes.bytes_sent_to_other_hosts({}, 0) == 0


@pytest.mark.integration
def test_descendants_of_lists_running_child_processes() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert child.pid in descendants_of(os.getpid())
        child.communicate(b"\n")
    assert child.pid not in descendants_of(os.getpid())
