"""The likely cause for each way in which torch fails to use a GPU."""

import os
import re
import sys
from types import ModuleType

import pytest
from support.devices import hardware
from support.devices.fake_driver import nvml, torch
from support.running.forked import COLD

from frogzmq.base.platform.gpus import GpuDriver
from frogzmq.fleet.remote.torch_builds import installation_advice
from frogzmq.fleet.remote.unused_gpus import explain_unused_gpus, hide_unusable_gpus

pytestmark = pytest.mark.integration


@pytest.fixture
def explain(monkeypatch, tmp_path):
    def explain(driver, build, selection="0"):
        monkeypatch.setitem(sys.modules, "pynvml", ModuleType("pynvml"))
        exec(driver, vars(sys.modules["pynvml"]))
        (tmp_path / "torch.py").write_text(build)
        variables = {"PYTHONPATH": str(tmp_path), "CUDA_VISIBLE_DEVICES": selection, COLD: "1"}
        return explain_unused_gpus({**os.environ, **variables})

    return explain


CAUSES = {
    "Driver 535.1 is too old": (nvml(12020), torch("13.0")),
    "pip install torch==2.13.0+cu126 --index-url": (nvml(12080), torch("13.0")),
    "built without CUDA": (nvml(13000), torch(None)),
    "whl/cu130": (nvml(13020), torch(None)),
    "install version 525 or later": (nvml(11040), torch("12.6")),
    "CUDA unknown error. Check that `nvidia-modprobe": (nvml(12020), torch("12.8")),
    "libcudnn.so.9": (nvml(12020), "raise ImportError('libcudnn.so.9')"),
    "CUDA_VISIBLE_DEVICES='1' selects no GPU": (nvml(12020), torch("12.6"), "1"),
    "until the machine is rebooted": (nvml(12020, error=18), torch("12.6")),
}


@pytest.mark.parametrize("cause", CAUSES)
def test_the_cause_is_named(explain, cause):
    finding = explain(*CAUSES[cause])
    assert (finding.state, cause in finding.text) == ("note", True), finding


def test_there_is_no_problem_without_a_driver_or_if_torch_works(explain):
    assert explain(nvml(0, error=12), torch(None)) is None
    assert explain(nvml(12020), torch("12.6", works=True)) is None


@hardware.required
@pytest.mark.parametrize("name", [name for name, row in hardware.MACHINES.items() if row.kind == "cuda"])
def test_the_advised_build_suits_the_machine(explain, name):
    machine = hardware.MACHINES[name]
    gpus = [machine.capability]
    architectures = [f"sm_{code}" for code in hardware.ARCHITECTURES[machine.cuda]]
    build = torch(
        machine.cuda, works=not machine.is_driver_too_old, capabilities=gpus, architectures=architectures
    )

    finding = explain(nvml(hardware.CUDA_OF_DRIVER[machine.driver], capabilities=gpus), build)

    if machine.has_kernels and not machine.is_driver_too_old:
        assert finding is None
        return
    assert finding.state == ("note" if machine.is_driver_too_old else "bad")
    cuda = ".".join(re.search(r"whl/cu(\d+)(\d)", finding.fix).groups())
    # The pinned torch has no variant for 12.8. That of torch 2.11 has the architectures of its 12.9.
    repaired = machine._replace(cuda=cuda.replace("12.8", "12.9"))
    assert (repaired.has_kernels, repaired.is_driver_too_old) == (True, False)


def test_a_driver_that_is_too_old_gets_advice_for_the_newest_gpu(explain):
    assert "whl/cu128" in explain(nvml(12080, capabilities=[(12, 0), (6, 1)]), torch("13.0")).fix


def test_only_visible_gpus_need_kernels(explain):
    driver = nvml(13000, capabilities=[(8, 6), (3, 5)])
    assert explain(driver, torch("13.0", works=True)) is None
    finding = explain(driver, torch("13.0", works=True, capabilities=[(8, 6), (3, 5)]), "0,1")
    assert "no kernels for Test GPU (compute capability 3.5), so" in finding.message
    assert "Hide the unsupported ones with CUDA_VISIBLE_DEVICES" in finding.fix


@pytest.mark.parametrize(("architecture", "works"), [("sm_90a", False), ("compute_90", True)])
def test_only_ptx_runs_on_a_later_generation(explain, architecture, works):
    build = torch("12.6", works=True, capabilities=[(12, 0)], architectures=[architecture])
    assert (explain(nvml(13000, capabilities=[(12, 0)]), build) is None) == works


@pytest.mark.parametrize(
    ("installed", "cuda_major", "gpus", "advice"),
    [
        ("2.8.0+cpu", 13, [(12, 0)], "torch==2.8.0+cu128"),
        ("2.13.0+cu130", 12, [(12, 0)], "torch==2.11.0+cu128"),
        ("2.13.0+cu130", 13, [(8, 6), (6, 1)], "torch==2.13.0+cu126"),
        ("2.16.0+cu132", 13, [(6, 1)], "torch==2.14.1+cu126"),
        ("2.16.0+cpu", 13, [(8, 6)], "torch==2.16.0+cu130"),
        ("2.13.0+cu130", 13, [(12, 0), (6, 1)], "Hide the unsupported ones"),
    ],
)
def test_the_advised_release_exists_in_that_variant(installed, cuda_major, gpus, advice):
    assert advice in installation_advice(GpuDriver([], cuda_major=cuda_major), gpus, installed)


def cuda_library(version, error=0):
    """Return a stand-in for ctypes that has only the driver's CUDA library."""
    return f"""\
from types import SimpleNamespace
c_int, pointer = SimpleNamespace, lambda number: number
CDLL = lambda name: SimpleNamespace(
    cuInit=lambda flags: {error}, cuDriverGetVersion=lambda number: setattr(number, "value", {version})
)
"""


# What NVML and the CUDA library say, the CUDA of torch, whether torch starts, and what the launcher does.
LAUNCHES = {
    "no driver": (nvml(0, error=12), cuda_library(0), "13.0", False, "nothing"),
    "older minor version": (nvml(12020), cuda_library(12020), "12.8", True, "nothing"),
    "forward compatibility package": (nvml(12020), cuda_library(13000), "13.0", True, "nothing"),
    "CUDA library elsewhere": (nvml(12020), "", "13.0", True, "asks torch"),
    "ROCm beside an NVIDIA GPU": (nvml(12020), cuda_library(12020), None, True, "asks torch"),
    "torch for CPUs": (nvml(12020), cuda_library(12020), None, False, "asks torch"),
    "old driver": (nvml(12020), cuda_library(12020), "13.0", False, "Driver 535.1 is too old"),
    "broken driver": (nvml(13000), cuda_library(13000, error=999), "13.0", False, "CUDA unknown error"),
}


@pytest.mark.parametrize("machine", LAUNCHES)
def test_a_launcher_hides_only_gpus_that_torch_cannot_start(monkeypatch, tmp_path, capsys, machine):
    driver, library, cuda, works, action = LAUNCHES[machine]
    monkeypatch.setitem(sys.modules, "pynvml", ModuleType("pynvml"))
    exec(driver, vars(sys.modules["pynvml"]))
    (tmp_path / "ctypes.py").write_text(library)
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/version.py").write_text(f"cuda = {cuda!r}")
    (tmp_path / "torch/__init__.py").write_text(f"{torch(cuda, works=works)}open(__file__ + '.ran', 'w')")
    for name, value in {"PYTHONPATH": str(tmp_path), "CUDA_VISIBLE_DEVICES": "0,1", COLD: "1"}.items():
        monkeypatch.setenv(name, value)

    hide_unusable_gpus()

    assert (tmp_path / "torch/__init__.py.ran").exists() == (action != "nothing")
    hides = action not in ("nothing", "asks torch")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == ("" if hides else "0,1")
    assert [action in line for line in capsys.readouterr().err.splitlines()] == ([True] if hides else [])
