"""Facts about processes, in both implementations."""

from __future__ import annotations

import importlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.running.waiting import wait_until

from frogzmq.base import platform
from frogzmq.base.platform import processes, shell

WAITING = "import os; print(os.getpid(), flush=True); input()"
IGNORING_SIGTERM = f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); {WAITING}"


@pytest.fixture(autouse=True, params=sorted({platform.NAME, "portable"}))
def implementation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    module = importlib.import_module(f"frogzmq.base.platform.{request.param}.processes")
    monkeypatch.setattr(processes, "_implementation", module)
    monkeypatch.setattr(processes, "TICKS_PER_S", module.TICKS_PER_S)


@pytest.mark.integration
def test_a_running_process_is_described_and_an_exited_one_is_not(tmp_path: Path) -> None:
    before = processes.kernel_clock()
    with subprocess.Popen(
        [sys.executable, "-S", "-c", WAITING, "two words"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=tmp_path,
        env={**os.environ, "MARKER": "a=b"},
    ) as child:
        pid = int(child.stdout.readline())
        assert processes.is_alive(pid)
        assert not processes.is_stopped(pid)
        assert processes.shares_network_namespace(pid)
        assert pid in processes.descendants_of(os.getpid())
        assert processes.command_line_of(pid)[-1] == "two words"
        assert processes.environment_of(pid)["MARKER"] == "a=b"
        assert tmp_path.samefile(processes.working_directory_of(pid))
        assert (
            before - 2 <= processes.start_ticks(pid) / processes.TICKS_PER_S <= processes.kernel_clock() + 2
        )
        child.stdin.write(b"\n")
        child.stdin.flush()
        wait_until(lambda: not processes.is_alive(pid))  # it has not been waited for, so it becomes a zombie
    assert processes.start_ticks(pid) == 0
    assert (processes.command_line_of(pid), processes.environment_of(pid)) == ([], {})


@pytest.mark.parametrize("pid", [0, -1])
def test_a_number_that_is_no_pid_is_not_alive(pid: int) -> None:
    assert not processes.is_alive(pid)
    assert processes.environment_of(pid) == {}


@pytest.mark.integration
@pytest.mark.cold_start
def test_another_process_computes_the_same_kernel_id_and_start_time() -> None:
    module = processes._implementation.__name__
    code = f"import {module} as p; print(p.kernel_id(), p.start_ticks({os.getpid()}))"
    output = subprocess.check_output([sys.executable, "-c", code], stdin=subprocess.DEVNULL, text=True)
    assert processes.kernel_id()
    assert output.strip() == f"{processes.kernel_id()} {processes.start_ticks(os.getpid())}"


@pytest.fixture
def start() -> Iterator[Callable[[str], subprocess.Popen[bytes]]]:
    """A function that runs Python code in a child process, and returns once that has printed a line."""
    if sys.platform == "win32":
        pytest.skip("a process cannot ignore SIGTERM on Windows")
    with ExitStack() as stack:

        def start(code: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-S", "-c", code]
            child = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            stack.callback(child.kill)
            child.stdout.readline()
            return child

        yield start


@pytest.mark.integration
def test_terminate_returns_once_its_targets_have_exited(start) -> None:
    by_object, by_pid = start(WAITING), start(WAITING)
    processes.terminate([by_object, by_pid.pid, 0], grace_s=3600)  # by_pid stays a zombie meanwhile
    assert by_object.returncode == by_pid.wait() == -signal.SIGTERM


@pytest.mark.integration
def test_terminate_kills_processes_that_ignore_sigterm(start) -> None:
    by_object, by_pid = start(IGNORING_SIGTERM), start(IGNORING_SIGTERM)
    processes.terminate([by_object, by_pid.pid], grace_s=0.05)
    assert by_object.wait() == by_pid.wait() == -signal.SIGKILL


def test_terminate_leaves_a_reused_pid_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[int] = []
    monkeypatch.setattr(processes.signals, "send", lambda pid, signum: sent.append(signum))
    monkeypatch.setattr(processes, "start_ticks", lambda pid: 200 if sent else 100)
    processes.terminate([1234], grace_s=3600)
    assert sent == [signal.SIGTERM]


def test_own_usage_and_limits() -> None:
    usage = processes.own_usage()
    assert 0 <= usage.shared_bytes < usage.rss_bytes
    assert usage.cpu_s > 0
    assert 1 <= processes.usable_cpu_count() <= os.cpu_count()


@pytest.mark.parametrize(
    ("word", "quoted"),
    [
        (r"C:\runs\größe-1.0", r"C:\runs\größe-1.0"),
        ("", '""'),
        ("R&D (new);a,b", '"R&D (new);a,b"'),
        ("my runs\\", r'"my runs\\"'),
        ("it's $HOME", "'it''s $HOME'"),
    ],
)
def test_words_are_quoted_for_the_shells_of_windows(word: str, quoted: str) -> None:
    assert shell._quote_for_windows(word) == quoted
