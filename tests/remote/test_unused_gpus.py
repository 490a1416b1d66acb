"""The likely cause for each way in which torch fails to use a GPU."""

import os
import sys
from types import ModuleType

import pytest
from support.fake_driver import nvml, torch
from support.forked import COLD

from frogzmq.remote.unused_gpus import explain_unused_gpus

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
    assert cause in explain(*CAUSES[cause])


def test_there_is_no_problem_without_a_driver_or_if_torch_works(explain):
    assert explain(nvml(0, error=12), torch(None)) == ""
    assert explain(nvml(12020), torch("12.6", works=True)) == ""
