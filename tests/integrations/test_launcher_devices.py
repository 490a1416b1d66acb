"""With a framework, each process of a launcher gets a separate device. The drivers are modeled."""

from __future__ import annotations

import os
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from support.devices.gpu_driver import VARIABLES, GpuDriver

from frogzmq.backend import lone_ranks
from frogzmq.integrations import launchers
from frogzmq.streaming.budgets import choose_budgets

pytestmark = pytest.mark.torch


@pytest.fixture
def launch(monkeypatch):
    """Return a function that makes this process a local rank of a machine with four GPUs."""

    def launch(vendor, local_rank=1, **env):
        driver = GpuDriver(monkeypatch, vendor, count=4)
        os.environ.update(env, LOCAL_RANK=str(local_rank), LOCAL_WORLD_SIZE="6")
        monkeypatch.setattr(
            launchers.subprocess, "check_output", lambda *_, **__: b"%d" % len(driver.visible())
        )
        return driver

    monkeypatch.setattr(launchers, "_selected", None)
    monkeypatch.setattr(launchers, "_local_processes", 1)
    monkeypatch.setattr(lone_ranks, "hidden_variables", {})
    monkeypatch.setattr(lone_ranks, "watch", lambda: None)
    with mock.patch.dict(os.environ, clear=True):
        yield launch


@pytest.mark.parametrize("vendor", VARIABLES)
@pytest.mark.parametrize(("local_rank", "gpu"), [(0, 0), (1, 1), (5, 1)])
def test_the_other_gpus_are_hidden(launch, vendor, local_rank, gpu, caplog):
    driver = launch(vendor, local_rank)
    launchers.hide_launcher()
    assert (driver.gpu_of(), driver.gpus, launchers.selected_device()) == (gpu, [gpu], None)
    assert os.environ[VARIABLES[vendor][0]] == str(gpu)
    assert "LOCAL_RANK" not in os.environ
    assert not caplog.records


@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize(("vendor", "name"), [(key, name) for key in VARIABLES for name in VARIABLES[key]])
def test_a_member_gets_one_of_the_gpus_that_the_user_listed(launch, vendor, name, has_started):
    driver = launch(vendor, **{name: "3,2"})
    if has_started:
        driver.module.is_available()
    launchers.hide_launcher()
    assert driver.gpu_of() == 2
    assert driver.visible() == driver.gpus


@pytest.mark.parametrize("vendor", VARIABLES)
def test_the_gpu_is_selected_if_the_driver_has_started(launch, vendor):
    driver = launch(vendor)
    driver.module.is_available()
    launchers.hide_launcher()
    launchers.hide_launcher()  # by a second integration
    assert driver.gpu_of() == driver.gpu_of(launchers.selected_device()) == 1
    assert driver.visible() == driver.gpus


def test_the_gpu_is_selected_if_the_driver_cannot_confirm_that_the_others_are_hidden(launch, monkeypatch):
    driver = launch("nvidia")
    monkeypatch.delattr(torch._C, "_cuda_getDeviceCount")
    launchers.hide_launcher()
    assert driver.gpu_of() == driver.gpu_of(launchers.selected_device()) == 1


def test_a_single_process_keeps_all_gpus_and_can_still_choose_among_them(launch):
    driver = launch("nvidia", 0)
    os.environ["LOCAL_WORLD_SIZE"] = "1"
    launchers.hide_launcher()
    assert (driver.gpus, driver.visible(), launchers.selected_device()) == (None, [0, 1, 2, 3], None)


SRUN = {"SLURM_JOB_ID": "1", "SLURM_STEP_TASKS_PER_NODE": "1,3", "SLURM_NODEID": "1", "SLURM_LOCALID": "2"}


def test_slurms_variables_select_the_gpu(launch):
    driver = launch("nvidia", **SRUN)
    del os.environ["LOCAL_RANK"], os.environ["LOCAL_WORLD_SIZE"]
    launchers.hide_launcher()
    assert (driver.gpus, launchers.local_process_count()) == ([2], 3)


def test_a_launcher_under_slurm_selects_the_gpu_also_for_a_second_integration(launch):
    driver = launch("nvidia", **SRUN)
    launchers.hide_launcher()
    launchers.hide_launcher()
    assert (driver.gpus, launchers.local_process_count()) == ([1], 6)


@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize(
    ("local_rank", "env", "budget"),
    [
        (0, {}, 100),
        (1, {}, 101),
        (2, {}, 100),
        (1, {"CUDA_VISIBLE_DEVICES": "2,3"}, 101),
        (1, {"CUDA_VISIBLE_DEVICES": "2,3", "FROGZMQ_GPU_INDICES": "2,3"}, 103),
        (0, {"CUDA_VISIBLE_DEVICES": "3", "FROGZMQ_GPU_INDICES": "3"}, 103),
    ],
    ids=["first", "second", "without a key", "the user's mask", "a job's two GPUs", "a job's only GPU"],
)
def test_a_budget_reaches_its_gpu_after_masking(launch, monkeypatch, local_rank, env, budget, has_started):
    driver = launch("nvidia", local_rank, **env)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(is_integrated=0))
    if has_started:
        driver.module.is_available()
    launchers.hide_launcher()
    launchers.hide_launcher()  # by a second integration
    device = launchers.selected_device() or torch.device("cuda", 0)
    assert choose_budgets(device, {0: 100, 1: 101, 3: 103}).device == budget
    os.environ["FROGZMQ_MAX_MEMORY"] = "0=100,1=101,3=103"
    assert choose_budgets(device).device == budget


def test_the_process_that_counts_gpus_has_no_hooks(launch, monkeypatch):
    launch("amd", FROGZMQ_HOOKS='{"mode": "team"}', HIP_VISIBLE_DEVICES="2,3")
    count = mock.Mock(return_value=b"2")
    monkeypatch.setattr(launchers.subprocess, "check_output", count)
    launchers.hide_launcher()
    env = count.call_args.kwargs["env"]
    assert (env.get("FROGZMQ_HOOKS"), env["HIP_VISIBLE_DEVICES"]) == (None, "2,3")
