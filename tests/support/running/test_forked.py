"""A process forked by ``support.running.forked`` behaves like a newly started interpreter."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.frameworks.hooked import Launch
from support.networks.netns import Lan, netns_unavailable_reason
from support.peers.processes import Fleet
from support.running import forked
from support.running.leftovers import running_pids
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.base.compat import SAFE_PATH

pytestmark = [pytest.mark.integration, pytest.mark.skipif(not forked.CAN_FORK, reason="cannot fork here")]

# Prints whether the process was forked, then all attributes that must be the same either way.
DESCRIBE = """
import os, resource, signal, socket, sys, tempfile, frogzmq
print(os.getppid() != int(os.environ["TEST_PID"]))
print(sys.argv, sys.orig_argv, sys.path, __name__, globals().get("__file__"), os.getcwd(), os.umask(0))
print(sorted(os.environ.items()), open("/proc/self/environ").read(), open("/proc/self/cmdline").read())
print(os.getsid(0) == os.getpid(), os.getpgid(0) == os.getpid() or os.getpgid(0), os.sched_getaffinity(0))
print([signal.getsignal(number) for number in range(1, 32)], resource.getrlimit(resource.RLIMIT_NOFILE))
print(sorted(os.listdir("/proc/self/fd")), tempfile.gettempdir(), sys.stdin.read())
print([(repr(each), each.line_buffering, type(each.buffer)) for each in (sys.stdin, sys.stdout, sys.stderr)])
print(socket.gethostname(), socket.if_nameindex(), open("/etc/hosts").read())
"""
WAS_FORKED = "import os, frogzmq; print(os.getppid() != int(os.environ['TEST_PID']))"


@pytest.fixture(autouse=True)
def _forking(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.config.getoption("--cold-start"):
        pytest.skip("forking is disabled")
    monkeypatch.setenv("TEST_PID", str(os.getpid()))
    monkeypatch.setenv("PYTHONPATH", os.fspath(forked.ROOT))


def python(*arguments: str, **options: Any) -> str:
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, stdout=subprocess.PIPE, text=True, timeout=100, check=True, **options
    ).stdout


def assert_same_as_new_interpreter(command: list[str], **options: Any) -> None:
    """Run a command forked and then in a new interpreter. Only the first line of output may differ."""
    results = []
    for expected in ("True", "False"):
        result = subprocess.run(
            command, input="typed", capture_output=True, text=True, timeout=100, check=False, **options
        )
        first, _, rest = result.stdout.partition("\n")
        assert first == expected, result.stderr
        results.append([result.returncode, result.stderr, *rest.splitlines()])
        forked.disable()
    assert results[0] == results[1]


@pytest.mark.parametrize(
    "arguments", [["-c", DESCRIBE], [*SAFE_PATH, "-u", "-c", DESCRIBE], ["-m", "it"], ["it.py"]]
)
@pytest.mark.parametrize("options", [{}, {"start_new_session": True}, {"process_group": 0}])
def test_process_attributes_match(arguments: list[str], options: dict[str, Any], tmp_path: Path) -> None:
    if "process_group" in options and sys.version_info < (3, 11):
        pytest.skip("Popen has no process_group in Python 3.10")
    (tmp_path / "it.py").write_text(DESCRIBE)
    env = {name: text for name, text in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with open(tmp_path / "passed", "wb") as passed:
        assert_same_as_new_interpreter(
            [sys.executable, *arguments, "two words", ""],
            env=env | {"TMPDIR": os.fspath(tmp_path)},
            cwd=tmp_path,
            pass_fds=[passed.fileno()],
            **options,
        )


@pytest.mark.netns
def test_namespaces_match(tmp_path: Path) -> None:
    if netns_unavailable_reason():
        pytest.skip(netns_unavailable_reason())
    with Lan(1) as lan:
        assert_same_as_new_interpreter(lan.command(0, [sys.executable, "-c", DESCRIBE], tmp_path))


@pytest.mark.parametrize(
    "last_statement",
    [
        "sys.exit(3)",
        "sys.exit('a message')",
        "raise ValueError('uncaught')",
        "raise KeyboardInterrupt",
        "sys.excepthook = lambda *error: print(error[:2]); 1 / 0",
        "sys.stdout.flush(); os.kill(os.getpid(), 15)",
        "threading.Timer(0.1, print, ['a thread outlives the script']).start()",
        "kept = type('Kept', (), {'__del__': lambda _, write=os.write: write(2, b'finalized')})()",
    ],
)
def test_exit_behavior_matches(last_statement: str) -> None:
    code = f"{WAS_FORKED}\nimport atexit, sys, threading\natexit.register(print, 'at exit')\n{last_statement}"
    assert_same_as_new_interpreter([sys.executable, "-c", code])


def test_signals_timeouts_and_leftovers(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "import time, frogzmq; time.sleep(100)"]
    with subprocess.Popen(command, env=os.environ | {"FROGZMQ_RUNTIME_DIR": str(tmp_path)}) as process:
        try:
            assert running_pids([tmp_path]) == [process.pid]
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.05)
        finally:
            process.kill()
        assert process.wait(DEADLINE_S) == -signal.SIGKILL
    assert not Path(f"/proc/{process.pid}").exists()


def test_an_orphan_is_reaped() -> None:
    code = "import subprocess, sys; print(subprocess.Popen([sys.executable, '-c', 'import frogzmq']).pid)"
    orphan = Path("/proc", python("-c", code).strip())
    wait_until(lambda: not orphan.exists(), "the orphan to be reaped")


@pytest.mark.torch
@pytest.mark.skipif("PYTHONHASHSEED" in os.environ, reason="the hash seed is fixed")
def test_seeds_differ() -> None:
    code = (
        "import random, numpy, torch\n"
        "print([hash('a'), random.random(), numpy.random.rand(), torch.rand((), dtype=torch.float64).item()])"
    )
    env = os.environ | {"OMP_NUM_THREADS": "1"}
    hashes, *draws = zip(*(json.loads(python("-c", code, env=env)) for _ in range(3)), strict=True)
    assert hashes[0] != hashes[1] != hashes[2]
    assert [len(set(values)) for values in draws] == [3, 3, 3]


# Prints whether the rank was forked, and what it has from its launcher. Then it waits for SIGTERM.
RANK = """
import os, signal, torch
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
is_forked = os.getppid() != int(open("/proc/self/stat").read().split()[3])
print(is_forked, os.getppid(), os.getpgid(0) == os.getpid(), hash("a"), torch.initial_seed(), flush=True)
signal.sigwait([signal.SIGTERM])
open("terminated", "w").close()
"""


@pytest.mark.torch
def test_a_launchers_rank_has_its_parent_its_seeds_and_its_hooks(tmp_path: Path) -> None:
    (tmp_path / "rank.py").write_text(RANK)
    expected_hash = python("-c", "print(hash('a'))", env=os.environ | {"PYTHONHASHSEED": "0"}).strip()
    with Fleet(tmp_path) as fleet:
        runtime_dir = fleet.start().runtime_dir
        with closing(Launch(runtime_dir, tmp_path, "run", "--team", "rank.py")) as launch:
            launch.wait_for(f"True {launch.process.pid} True {expected_hash} 0\n")
        wait_until((tmp_path / "terminated").exists, "the killed launcher's rank to get SIGTERM")


@pytest.mark.parametrize("name", [forked.COLD, "PYTHONFAULTHANDLER", "PYTHONHASHSEED"])
def test_variables_that_prevent_a_fork(name: str) -> None:
    assert python("-c", WAS_FORKED, env=os.environ | {name: "2" + os.environ.get(name, "")}) == "False\n"


@pytest.mark.parametrize("name", ["zmq.py", "sitecustomize.py"])
def test_files_that_prevent_a_fork(name: str, tmp_path: Path) -> None:
    (tmp_path / name).touch()
    assert python("-c", WAS_FORKED, cwd=tmp_path) == "False\n"


def test_commands_that_are_not_forked() -> None:
    assert python("-B", "-c", WAS_FORKED) == "False\n"
    assert python("-c", f"{WAS_FORKED}; import sys; sys.modules") == "False\n"


@pytest.mark.cold_start
def test_the_marker_prevents_a_fork() -> None:
    assert python("-c", WAS_FORKED) == "False\n"


@pytest.mark.parametrize("run_number", [1, 2])
def test_a_variable_left_by_an_earlier_test_does_not_prevent_a_fork(run_number: int) -> None:
    """Importing Lightning sets such a variable. This test's first run leaves one behind for the second."""
    assert python("-c", WAS_FORKED) == "True\n"
    os.environ["PYTHON_LEFT_BY_A_TEST"] = str(run_number)
    assert python("-c", WAS_FORKED) == "False\n"
