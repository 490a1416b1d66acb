"""Process groups, detached processes and signals. These tests also run on Windows."""

from __future__ import annotations

import importlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TextIO

import pytest
from support.running.waiting import wait_until

from frogzmq.base import platform
from frogzmq.base.platform import children, processes, signals

pytestmark = [pytest.mark.integration, pytest.mark.cold_start]

TIMEOUT_S = 60
NAMES = (
    ["portable.windows"] if sys.platform == "win32" else {f"{platform.NAME}.children", "portable.children"}
)
SLEEP = "import time; time.sleep(120)"
# Prints its own pid, that of a child, and that of a detached child.
FAMILY = f"""
import os, subprocess, sys, time
from frogzmq.base.platform import children, signals
signals.accept_from_other_processes()
quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
command = [sys.executable, "-S", "-c", {SLEEP!r}]
try:
    child, detached = subprocess.Popen(command, **quiet), children.start_detached(command, **quiet)
    print(os.getpid(), child.pid, detached.pid, flush=True)
    for _ in range(1200):
        time.sleep(0.1)
except KeyboardInterrupt:
    sys.exit(7)
"""


@pytest.fixture(params=sorted(NAMES))
def module_name(request: pytest.FixtureRequest) -> str:
    return f"frogzmq.base.platform.{request.param}"


def wait_for_exit(pid: int) -> None:
    wait_until(lambda: not processes.is_alive(pid), f"process {pid} to exit")


@contextmanager
def started(module_name: str, code: str) -> Iterator[tuple[children.ProcessGroup, TextIO]]:
    read_fd, write_fd = os.pipe()
    group_type = importlib.import_module(module_name).ProcessGroup
    group = group_type([sys.executable, "-c", code], dict(os.environ), write_fd, write_fd)
    os.close(write_fd)
    try:
        with open(read_fd) as output:
            yield group, output
    finally:
        group.send_signal(signals.KILL)
        group.process.wait(TIMEOUT_S)
        group.close()


@contextmanager
def family(output: TextIO) -> Iterator[list[int]]:
    pids = [int(word) for word in output.readline().split()]
    try:
        yield pids
    finally:
        for pid in filter(processes.is_alive, pids):
            signals.send(pid, signals.KILL)


def test_killing_a_group_ends_its_children_but_not_detached_ones(module_name: str) -> None:
    with started(module_name, FAMILY) as (group, output), family(output) as (rank, child, detached):
        assert [pid in group for pid in (rank, child, detached, os.getpid())] == [True, True, False, False]
        group.send_signal(signals.KILL)
        wait_for_exit(rank)
        wait_for_exit(child)
        assert processes.is_alive(detached)


def test_sigint_becomes_a_keyboard_interrupt(module_name: str) -> None:
    code = f"import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n{FAMILY}"
    with started(module_name, code) as (group, output), family(output):
        group.send_signal(signal.SIGINT)
        assert group.process.wait(TIMEOUT_S) == 7


def test_sigterm_ends_a_process_that_does_not_use_frogzmq(module_name: str) -> None:
    with started(module_name, SLEEP) as (group, _):
        group.send_signal(signal.SIGTERM)
        assert signals.exit_status(group.process.wait(TIMEOUT_S)) == 128 + signal.SIGTERM


def test_a_group_ends_when_its_launcher_is_killed(module_name: str) -> None:
    code = (
        f"import os, sys; from {module_name} import ProcessGroup\n"
        f"group = ProcessGroup([sys.executable, '-c', {FAMILY!r}], os.environ, sys.stdout, sys.stderr)\n"
        "print('started', file=sys.stderr, flush=True); input()"
    )
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with (
        subprocess.Popen([sys.executable, "-c", code], text=True, **pipes) as launcher,
        family(launcher.stdout) as (rank, _, detached),
    ):
        assert launcher.stderr.readline() == "started\n"
        launcher.kill()
        wait_for_exit(rank)
        assert processes.is_alive(detached)


@pytest.mark.parametrize("has_descriptor", [True, False])
def test_exit_watch_reports_an_exit_unless_it_was_stopped(
    has_descriptor: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(children, "WATCH_INTERVAL_S", 0.01)
    if not has_descriptor:
        monkeypatch.setattr(processes, "open_exit_descriptor", lambda pid: -1)
    exited, after_stop = threading.Event(), threading.Event()
    with subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE) as child:
        watch = children.ExitWatch(child.pid, exited.set, "watch")
        children.ExitWatch(child.pid, after_stop.set, "stopped watch").stop()
        assert not exited.wait(0.05)
        child.communicate(b"\n")
    assert exited.wait(TIMEOUT_S)
    watch.stop()
    assert not after_stop.is_set()


def test_a_replaced_process_has_the_commands_output_and_exit_code() -> None:
    inner = "import os, sys; print(os.environ['WORD']); sys.exit(7)"
    code = (
        "import os, sys; from frogzmq.base.platform import children; print('before'); "
        f"children.replace_process([sys.executable, '-c', {inner!r}], os.environ | dict(WORD='inner'))"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stdout.split()) == (7, ["before", "inner"])


def test_parent_pid_is_that_of_the_starting_process() -> None:
    code = "from frogzmq.base.platform import children; print(children.parent_pid())"
    assert int(subprocess.check_output([sys.executable, "-c", code], stdin=subprocess.DEVNULL)) == os.getpid()


@pytest.mark.parametrize(
    ("code", "text", "status"),
    [
        (3, "exited with code 3", 3),
        (-15, "killed by SIGTERM", 143),
        (-40, "killed by signal 40", 168),
        (0xC0000005, "exited with code 0xc0000005", -0x3FFFFFFB),
        (0xC000013A, "exited after Ctrl-C", -0x3FFFFEC6),
    ],
)
def test_exit_codes(code: int, text: str, status: int) -> None:
    assert (signals.describe_exit(code), signals.exit_status(code)) == (text, status)
