"""The computation and the Triton kernel that ``add`` and ``doctor --device`` run on each GPU."""

import os
import sys

import pytest
from support.devices import hardware

from frogzmq.fleet.device_checks.probe import probe_devices

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.linux, hardware.required]


DOUBLES_THE_FIRST_LOSS = """
factors = iter([2, 1])
sys.modules["torch"].Tensor.square = lambda tensor: tensor * tensor * next(factors)
"""


@pytest.fixture
def probe(tmp_path, monkeypatch):
    """Return a function that probes a machine of the table. ``fault`` runs when its torch is imported."""

    def probe(name, devices, fault=""):
        variables = hardware.install(name, tmp_path)
        with open(tmp_path / "imitation.py", "a") as imitation:
            imitation.write(f"\n{fault}\n")
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.delitem(sys.modules, "triton", raising=False)
        monkeypatch.delenv("CC", raising=False)
        monkeypatch.setattr("sysconfig.get_path", lambda *_: os.fspath(tmp_path / "include"))
        return list(probe_devices(devices, os.environ | variables))

    return probe


def states(findings):
    return [f"{finding.state} {finding.message.partition(':')[0]}" for finding in findings]


@pytest.mark.table("commands", in_ci=["T4"])
@pytest.mark.parametrize("name", ["T4", "RX 7900 XTX", "Arc 140V"])
def test_a_working_gpu_passes_both_checks(probe, tmp_path, name):
    device = "xpu:0" if name == "Arc 140V" else "cuda:0"
    assert states(probe(name, [device])) == ["ok Computation", "ok Triton"]
    assert hardware.events(tmp_path) == {"gpu", "Triton"}


@pytest.mark.table("commands")
def test_a_mac_needs_no_triton(probe):
    assert states(probe("Apple M2", ["mps:0"])) == ["ok Computation"]


@pytest.mark.table("commands", in_ci=["RTX 4090 without gcc-a C compiler"])
@pytest.mark.parametrize(
    ("name", "missing"),
    [("RTX 4090 without gcc", "a C compiler"), ("RTX 3060 without headers", "Python's headers")],
)
def test_a_missing_compiler_is_one_warning_for_all_gpus(probe, name, missing):
    findings = probe(name, ["cuda:0", "cuda:1"])
    assert states(findings) == ["ok Computation", "note Triton", "ok Computation"]
    assert f"It needs {missing}" in findings[1].message
    assert "sudo apt install gcc" in findings[1].fix


@pytest.mark.table("commands")
def test_a_crash_of_triton_is_a_warning(probe):
    findings = probe("T4", ["cuda:0"], "def jit(function): sys.exit('LLVM ERROR')")
    assert states(findings) == ["ok Computation", "note Triton"]
    assert "LLVM ERROR" in findings[1].message


def test_a_gpu_that_crashes_does_not_hide_the_result_of_another(probe):
    findings = probe(
        "Apple M2", ["mps:0", "mps:1"], "import os; 'mps:1' in sys.orig_argv[-1] and os._exit(9)"
    )
    assert states(findings) == ["ok Computation", "bad Computation"]
    assert "failed on mps:1" in findings[1].message
    assert "exit code 9" in findings[1].message


@pytest.mark.table("commands")
def test_a_wrong_result_fails(probe):
    findings = probe("RX 7900 XTX", ["cuda:0"], DOUBLES_THE_FIRST_LOSS)
    assert states(findings) == ["bad Computation"]
    assert "The gradient differs from the CPU's" in findings[0].message
    assert "leave it out of CUDA_VISIBLE_DEVICES" in findings[0].fix


def test_a_hang_ends_at_the_deadline(probe, monkeypatch):
    monkeypatch.setattr("frogzmq.fleet.device_checks.probe.TIMEOUT_S", 0.5)
    findings = probe("T4", ["cuda:0"], "threading.Event().wait()")
    assert states(findings) == ["bad Computation"]
