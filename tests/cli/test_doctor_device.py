"""``frogzmq doctor --device`` on the simulated accelerator, which the ranks load as a torch extension."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
import torch
from support.cli.commands import frogzmq
from support.devices import device, hardware
from support.peers.processes import ROOT

from frogzmq.cli.doctor import device_report
from frogzmq.errors import ConfigError
from frogzmq.fleet.device_checks.__main__ import find_device

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.cold_start]

EXTENSION = """
import os, sys, time

def load():
    if "frogzmq.fleet.device_checks" in " ".join(sys.orig_argv):  # not in the peer
        from support.devices import device
        device.register(like_mps={like_mps})
        if "computation" in sys.orig_argv[-1]:
            return
        rank = int(sys.orig_argv[-2])
        {fault}
"""


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], None]]:
    """Provide a function that installs the device with a fault. Check that the command leaves nothing."""

    def install_with(fault: str, like_mps: bool = False) -> None:
        (tmp_path / "extension.py").write_text(EXTENSION.format(fault=fault, like_mps=like_mps))
        package = tmp_path / "extension-1.dist-info"
        package.mkdir()
        (package / "METADATA").write_text("Name: extension\nVersion: 1\n")
        (package / "entry_points.txt").write_text("[torch.backends]\nextension = extension:load\n")
        for path in (ROOT / "tests", tmp_path):
            monkeypatch.setenv("PYTHONPATH", str(path), prepend=os.pathsep)

    monkeypatch.setattr(device_report, "DEADLINE_S", 240.0)
    with tempfile.TemporaryDirectory(prefix="frz-") as temporary:
        monkeypatch.setattr(tempfile, "tempdir", temporary)
        yield install_with
        assert not list(Path(temporary).glob("frogzmq-*"))
        assert not [each for each in psutil.Process().children() if temporary in " ".join(each.cmdline())]


def results(output: str) -> list[str]:
    return [" ".join(each) for each in re.findall(r"^(ok|BAD) +(\w+):", output, re.MULTILINE)]


@pytest.mark.table("commands", in_ci=["False-asynchronous"])
@device.required
@pytest.mark.parametrize(("like_mps", "copies"), [(False, "asynchronous"), (True, "blocking")])
def test_a_working_device_passes_without_using_the_running_peer(
    tmp_path, monkeypatch, install, like_mps, copies
):
    install("", like_mps)
    monkeypatch.setenv("FROGZMQ_NNODES", "4")  # as in the shell of a job
    output = frogzmq(tmp_path / "runtime", "doctor", "--device")
    assert results(output) == ["ok Computation", "ok Collectives", "ok DDP", "ok Gradients", "ok Team"]
    assert f"torch:    {torch.__version__}" in output
    assert f"Device:   testdevice:0 (Simulated accelerator)\nCopies:   {copies}" in output
    assert re.search(
        r"member on testdevice:0 joined at step \d+, and the run resumed from a checkpoint", output
    )
    assert not (tmp_path / "runtime").exists()


@pytest.mark.table("commands")
@device.required
def test_a_device_whose_events_do_not_wait_fails(tmp_path: Path, install: Callable[[str], None]) -> None:
    install("device.Event.synchronize = lambda self: None")
    output = frogzmq(tmp_path, "doctor", "--device", "testdevice:0", code=1)
    assert results(output) == ["ok Computation", "BAD Collectives", "BAD DDP", "BAD Gradients", "BAD Team"]
    assert "The result of all_reduce in torch.float16 differs from the CPU's" in output
    assert "bug report" in output


@pytest.mark.table("commands")
@device.required
@pytest.mark.parametrize(
    ("like_mps", "fault", "finding"),
    [
        (True, "device.deliver_late('apply')", r"In step \d+, the gradient of \S+ differs"),
        (False, "rank and device.deliver_late('load')", r"(In|On the member that joined, in) step \d+, the"),
        (True, "device.deliver_late('resume')", r"After the resume, in step \d+, the"),
    ],
    ids=["gradients", "join", "resume"],
)
def test_a_late_copy_fails_the_team(tmp_path, install, like_mps, fault, finding):
    install(fault, like_mps)
    output = frogzmq(tmp_path, "doctor", "--device", code=1)
    assert results(output) == ["ok Computation", "ok Collectives", "ok DDP", "ok Gradients", "BAD Team"]
    assert re.search(f"BAD  Team: {finding}", output), output


@pytest.mark.table("commands")
@device.required
def test_a_copy_stream_that_does_not_wait_fails_the_gradients(tmp_path, install):
    install("device.Stream.wait_event = lambda self, event: None")
    output = frogzmq(tmp_path, "doctor", "--device", code=1)
    assert "BAD  Gradients: A gradient that the device sends in torch.float32 differs" in output


@device.required
def test_a_crash_of_the_second_process_is_reported(tmp_path, install):
    install("rank and (print('out of memory', flush=True), os._exit(3))")
    output = frogzmq(tmp_path, "doctor", "--device", code=1)
    assert "The second process exited with code 3." in output
    assert "| out of memory" in output


@pytest.mark.table("commands")
@device.required
def test_a_crash_is_reported(tmp_path: Path, install: Callable[[str], None]) -> None:
    install("device.Event.synchronize = lambda self: (print('driver error', flush=True), os._exit(7))")
    output = frogzmq(tmp_path, "doctor", "--device", code=1)
    assert "BAD  Collectives: The process exited with code 7.\n     | driver error" in output


@hardware.required
def test_a_gpu_without_kernels_gets_a_remedy_instead_of_a_request_for_a_bug_report(tmp_path):
    env = os.environ | hardware.install("GTX 1080 Ti", tmp_path / "machine")
    program = (
        "from frogzmq.cli.doctor import device_report as it; it.DEADLINE_S = 240; exit(it.report_device(''))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], env=env, capture_output=True, text=True, check=False
    )
    assert (done.returncode, results(done.stdout)) == (1, ["BAD Computation"]), done.stdout + done.stderr
    assert "failed on cuda:0. RuntimeError: CUDA error: no kernel image" in done.stdout
    assert "whl/cu126" in done.stdout
    assert "bug report" not in done.stdout


def test_a_hang_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, install: Callable[[str], None]
) -> None:
    install("time.sleep(600)")
    monkeypatch.setattr(device_report, "DEADLINE_S", 0.5)
    assert "BAD  Startup: It did not finish in time." in frogzmq(tmp_path, "doctor", "--device", code=1)


@pytest.mark.skipif(torch.accelerator.is_available(), reason="needs a machine without an accelerator")
def test_a_missing_device_is_explained(tmp_path: Path, install: Callable[[str], None]) -> None:
    output = frogzmq(tmp_path, "doctor", "--device", code=1)
    assert "No accelerator was found, so nothing was checked." in output
    assert not results(output)
    with pytest.raises(ConfigError, match=r"cuda:1 is not available\. The number of cuda devices is 0"):
        find_device("cuda:1")
    with pytest.raises(ConfigError, match="'gpu' is not a device"):
        find_device("gpu")
