"""Unit tests for the demo's checks, and slow tests that run it as a user does."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from support.running.waiting import wait_until

DEMO = Path(__file__).resolve().parents[2] / "tools" / "demo"
# The demo sees an ordinary user without capabilities, who can still read this Python installation.
AS_ORDINARY_USER = ["unshare", "--user", "--map-user=1000", "--map-group=1000"]
SHORT = ["--epochs", "1", "--team-steps", "3"]


@pytest.fixture
def demo(monkeypatch):
    monkeypatch.syspath_prepend(DEMO)
    spec = importlib.util.spec_from_file_location("demo", DEMO / "__main__.py")
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "demo", module)
    spec.loader.exec_module(module)
    return module


def outcome(digest="ab" * 32, loss=0.25, seconds=1.0):
    return {"parameter_hash": digest, "held_out_loss": loss, "elapsed_s": seconds, "steps": 12}


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        (outcome("cd" * 32), "FAILED: The parameters differ: .* gloo rank 3 .run 2. cdcdcdcdcdcdcdcd"),
        (outcome(loss=0.25000001), "FAILED: The held-out losses differ .* 0.25000001"),
    ],
)
def test_any_difference_fails_the_comparison(demo, capsys, last, expected):
    runs = [demo.Run("frogzmq", [outcome()] * 4, True), demo.Run("gloo", [outcome()] * 3 + [last], True)]
    assert not demo.compare(runs)
    output = " ".join(capsys.readouterr().out.split())
    assert re.search(expected, output)
    assert "OK" not in output


@pytest.mark.parametrize("loss", [float("nan"), float("inf")])
def test_diverged_training_fails_even_if_all_agree(demo, loss):
    assert demo.find_mismatches({"a": outcome(loss=loss), "b": outcome(loss=loss)})


def test_speedup_uses_the_slowest_rank_and_needs_both_backends_on_emulated_links(demo):
    def describe(seconds, is_emulated=True, backend="gloo"):
        frogzmq = demo.Run("frogzmq", [outcome(), outcome(seconds=seconds)], is_emulated)
        return demo.describe_speed([frogzmq, demo.Run(backend, [outcome(seconds=3.0)], is_emulated)])

    assert describe(2.0) == "frogzmq was 1.50 times as fast as Gloo."
    assert describe(4.0).startswith("frogzmq was not faster than Gloo (speedup 0.75).")
    assert describe(2.0, is_emulated=False) == describe(2.0, backend="frogzmq") == ""


@pytest.mark.parametrize(("team", "ddp", "code"), [(True, True, 0), (False, True, 1), (True, False, 1)])
def test_exit_code_is_nonzero_if_either_part_fails(demo, monkeypatch, team, ddp, code):
    monkeypatch.setitem(sys.modules, "demo_training", demo)  # avoids importing torch
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", "")  # restored afterward
    monkeypatch.setattr(sys, "argv", ["demo", "--epochs", "2", "--backends", "gloo"])
    monkeypatch.setattr(demo, "show_team", lambda *_: team)
    monkeypatch.setattr(demo, "show_ddp", lambda *_: ddp)
    assert demo.show(demo.parse(), "") == code


# ------------------------------------------------------------------------------------- the whole demo
def whole_demo(test):
    marks = pytest.mark
    for mark in (marks.torch, marks.slow, marks.soak, marks.cold_start, marks.timeout(400)):
        test = mark(test)
    return test


def processes(home):
    """Return the pids of all processes with this home directory."""
    pids = []
    for entry in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            if f"HOME={home}".encode() in Path(f"/proc/{entry}/environ").read_bytes().split(b"\0"):
                pids.append(int(entry))
    return pids


@contextmanager
def running_demo(*arguments, prefix=(), **env):
    """Run the demo for a user with settings of their own, and check that it leaves nothing behind."""
    with tempfile.TemporaryDirectory(prefix="frog-") as home:  # Unix socket paths must be short
        env |= dict.fromkeys(("HOME", "TMPDIR", "XDG_RUNTIME_DIR", "XDG_STATE_HOME", "XDG_CACHE_HOME"), home)
        env |= {"FROGZMQ_RUNTIME_DIR": f"{home}/own", "FROGZMQ_CONFIG": "/missing", "FROGZMQ_NNODES": "8:9"}
        with subprocess.Popen(
            [*prefix, sys.executable, DEMO, *arguments],
            env=os.environ | env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            try:
                yield process
                wait_until(lambda: not processes(home), "the demo's processes to exit")
                assert os.listdir(home) == []
            finally:
                for pid in processes(home):
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)


def finish(process):
    """Check what every successful run prints, and return the output."""
    output = process.stdout.read()
    assert process.wait() == 0, output
    assert re.search("Killing home-2.*The other two continue.*Starting home-4", output, re.DOTALL), output
    results = dict(re.findall(r"(\S+) +(parameters [0-9a-f]{16} +held-out loss [\d.]+)", output))
    assert results["home-1"] == results["home-3"] == results["home-4"]
    assert results["frogzmq"] == results["gloo"]
    return output


def require_emulation(prefix=()):
    if not all(map(shutil.which, ("unshare", "ip", "cc"))):
        pytest.skip("needs unshare, ip and a C compiler")
    trial = [*prefix, "unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "true"]
    if not os.access("/dev/net/tun", os.W_OK) or subprocess.run(trial, check=False).returncode:
        pytest.skip("needs namespaces and /dev/net/tun")


@pytest.mark.linux
@pytest.mark.integration
@whole_demo
def test_ordinary_user_gets_emulated_links():
    require_emulation([*AS_ORDINARY_USER, "unshare", "--map-root-user"])
    with running_demo(*SHORT, prefix=AS_ORDINARY_USER) as process:
        output = finish(process)
    assert "emulated uplinks of 20 to 50 Mbit/s" in output
    assert re.search(r"times as fast as Gloo|not faster than Gloo", output)
    # Gloo needs 1.5 s to send 12 gradients over the slowest link, so loopback would be noticed.
    assert float(re.search(r"gloo .* 12 steps in ([\d.]+) s", output)[1]) > 1.0


@pytest.mark.linux
@pytest.mark.integration
@whole_demo
def test_only_results_are_compared_if_namespaces_are_forbidden(tmp_path):
    (tmp_path / "unshare").write_text("#!/bin/sh\necho 'unshare: Operation not permitted' >&2; exit 1\n")
    (tmp_path / "unshare").chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    with running_demo(*SHORT, "--backends", "gloo,frogzmq", PATH=path) as process:
        output = finish(process)
    assert "Home links cannot be emulated here" in output
    assert not re.search("steps in|fast", output)


@pytest.mark.linux
@pytest.mark.integration
@whole_demo
@pytest.mark.parametrize("is_emulated", [True, False])
def test_ctrl_c_stops_everything(tmp_path, is_emulated):
    if is_emulated:
        require_emulation()
    with running_demo(**({} if is_emulated else {"PATH": str(tmp_path)})) as process:
        assert any("training together" in line for line in process.stdout)
        process.send_signal(signal.SIGINT)
        output = process.stdout.read()
        assert process.wait() == 130, output
    assert output.endswith("Interrupted. All demo processes have been stopped.\n")
    assert "Traceback" not in output
