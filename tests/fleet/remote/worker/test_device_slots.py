"""A worker's list of accelerators, and the environment of a job that gets some of them."""

import threading
from unittest.mock import Mock

import pytest
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.errors import ConfigError
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import Device, JobSpec
from frogzmq.fleet.remote import accelerators
from frogzmq.fleet.remote.accelerators import Inventory, Kind
from frogzmq.fleet.remote.environments import Canceled
from frogzmq.fleet.remote.worker import devices, workspace
from frogzmq.fleet.remote.worker.validation import check_spec

CARD = Device(name="Card", memory_bytes=8 << 30)
CUDA, HIP, ROCR = (f"{name}_VISIBLE_DEVICES" for name in ("CUDA", "HIP", "ROCR"))
SPEC = JobSpec(
    id="1" * 32,
    name="a.py",
    created_at=0.0,
    project="0" * 64,
    script="a.py",
    elastic=True,
    min_nodes=1,
    max_nodes=1,
    timeout_s=1.0,
    workers=[],
)


@pytest.fixture
def resources(tmp_path, monkeypatch):
    """A worker with four GPUs and 16 cores."""
    monkeypatch.setattr(accelerators, "count", Mock(return_value=4))
    monkeypatch.setattr(accelerators, "describe", Mock(return_value=Inventory(Kind.CUDA, [CARD] * 4)))
    monkeypatch.setattr(workspace, "usable_cpu_count", lambda: 16)
    (tmp_path / "run").mkdir(mode=0o700)
    resources = workspace.Resources(tmp_path / "worker", tmp_path / "run", {})
    with resources.store:
        yield resources


def prepare(resources, positions, *, is_canceled=False, **fields):
    directory = resources.directory / "job"
    job_files_dir(directory).mkdir(parents=True, exist_ok=True)
    (job_files_dir(directory) / "a.py").touch()
    job = workspace.Workspace(directory, SPEC.model_copy(update=fields), resources, Mock(), Mock())
    if is_canceled:
        job.cancel.set()
    try:
        return job.prepare(Mock(order=Mock(sender="a" * 40), starts=1, devices=positions))
    finally:
        job.collect(has_run=False)


def listed(resources):
    wait_until(lambda: resources.devices() is not None)
    return resources.devices()


def test_nothing_blocks_while_torch_is_counting(resources):
    answer = threading.Event()
    accelerators.count.side_effect = lambda env: answer.wait(DEADLINE_S) and 4
    assert resources.devices() is None
    with pytest.raises(Canceled):
        prepare(resources, [0], is_canceled=True)
    answer.set()
    assert listed(resources) == [CARD] * 4
    assert accelerators.count.call_count == 1


def test_torch_is_asked_once_on_a_machine_without_accelerators(resources):
    accelerators.count.return_value = 0
    assert (listed(resources), prepare(resources, []).nproc) == ([], 1)
    assert (accelerators.count.call_count, accelerators.describe.call_count) == (1, 0)


@pytest.mark.parametrize("description", [ConfigError("No driver."), Inventory(Kind.XPU, [CARD])])
def test_the_count_decides_if_the_description_fails_or_disagrees(resources, description):
    accelerators.count.return_value = limits.DEVICES + 1
    accelerators.describe.side_effect = [description]
    assert listed(resources) == [Device(name=f"GPU {index}") for index in range(limits.DEVICES)]
    assert prepare(resources, [1]).env[CUDA] == "1"


def test_a_failed_count_is_repeated_only_after_a_while(resources, monkeypatch):
    monkeypatch.setattr(devices, "time", Mock(monotonic=Mock(return_value=0.0)))
    accelerators.count.side_effect = [ConfigError("No driver."), 4]
    assert [listed(resources) for _ in range(3)] == [[]] * 3
    assert accelerators.count.call_count == 1
    devices.time.monotonic.return_value = devices.RETRY_INTERVAL_S
    wait_until(lambda: resources.devices() == [CARD] * 4)


@pytest.mark.parametrize(
    ("positions", "fields", "nproc", "mask", "threads"),
    [
        ([], {}, 4, None, None),
        ([2], {}, 1, "2", "4"),
        ([1, 3], {}, 2, "1,3", "4"),
        ([1, 3], {"nproc": 1}, 1, "1,3", "8"),
        ([0], {"nproc": 8}, 8, "0", "1"),
        ([0], {"env": {"OMP_NUM_THREADS": "7"}}, 1, "0", "7"),
    ],
)
def test_a_job_gets_its_devices_and_its_share_of_the_cores(
    resources, positions, fields, nproc, mask, threads
):
    found = prepare(resources, positions, **fields)
    assert (found.nproc, found.env.get(CUDA), found.env.get("OMP_NUM_THREADS")) == (nproc, mask, threads)


@pytest.mark.parametrize(
    ("positions", "env", "indices", "share"),
    [
        ([], {}, None, None),
        ([2], {}, "2", "25.00%"),
        ([1, 3], {}, "1,3", "50.00%"),
        ([0], {"FROGZMQ_MEMORY_SHARE": "80%"}, "0", "80%"),
    ],
)
def test_a_job_gets_the_indices_of_its_devices_and_its_share_of_the_ram(
    resources, positions, env, indices, share
):
    found = prepare(resources, positions, env=env).env
    assert (found.get("FROGZMQ_GPU_INDICES"), found.get("FROGZMQ_MEMORY_SHARE")) == (indices, share)


def test_a_device_that_is_gone_after_a_restart_is_reported(resources):
    with pytest.raises(ConfigError, match="given GPU 4 .* now has 4 GPUs"):
        prepare(resources, [3, 4])


@pytest.mark.parametrize(
    ("kind", "own", "expected"),
    [
        (Kind.CUDA, {CUDA: "2, 3"}, {CUDA: "3"}),
        (Kind.CUDA, {CUDA: "GPU-8932f937,GPU-1b2c"}, {CUDA: "GPU-1b2c"}),
        (Kind.ROCM, {ROCR: "4,5"}, {HIP: "1", CUDA: "1"}),
        (Kind.ROCM, {CUDA: "2,3"}, {HIP: "3", CUDA: "3"}),
        (Kind.ROCM, {HIP: "6,7", CUDA: "2,3"}, {HIP: "7", CUDA: "7"}),
        (Kind.XPU, {"ZE_AFFINITY_MASK": "0.0,0.1"}, {"ZE_AFFINITY_MASK": "0.1"}),
    ],
)
def test_a_position_is_relative_to_the_workers_own_mask(kind, own, expected):
    assert accelerators.mask(Inventory(kind, [CARD] * 2), [1], own) == expected


def test_devices_that_cannot_be_hidden_are_not_divided():
    assert accelerators.mask(Inventory(Kind.MPS, [CARD]), [0], {}) == {}
    for kind, own in [(Kind.OTHER, {}), (Kind.XPU, {"ONEAPI_DEVICE_SELECTOR": "level_zero:2,3"})]:
        with pytest.raises(ConfigError, match="without --gpus"):
            accelerators.mask(Inventory(kind, [CARD] * 2), [0], own)


@pytest.mark.parametrize("name", [CUDA, ROCR, "ZE_AFFINITY_MASK", "CUDA_DEVICE_ORDER"])
def test_a_job_with_gpus_cannot_choose_devices_itself(name):
    spec = SPEC.model_copy(update={"env": {name: "0"}})
    check_spec(spec)
    with pytest.raises(ConfigError, match=f"--gpus cannot be combined with --env {name}"):
        check_spec(spec.model_copy(update={"gpus": 1}))
