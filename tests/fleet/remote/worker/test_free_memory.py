"""The free memory that a worker reports for its GPUs."""

import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pynvml
import pytest
from support.running.waiting import DEADLINE_S, HOUR_S, wait_until

from frogzmq.base.platform.gpus import GpuReader
from frogzmq.fabric.wire.launch import Device
from frogzmq.fleet.remote import accelerators
from frogzmq.fleet.remote.accelerators import Inventory, Kind
from frogzmq.fleet.remote.worker import devices


@pytest.fixture
def driver(monkeypatch):
    """NVML has the GPUs a, b and c, of which b is lost. Torch sees them in reverse order."""
    driver = SimpleNamespace(free={"a": 1, "c": 3}, answers=threading.Event(), now=0.0)
    driver.answers.set()

    def memory(handle, version):
        driver.answers.wait(DEADLINE_S)
        if handle not in driver.free:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_GPU_IS_LOST)
        return SimpleNamespace(used=0, free=driver.free[handle], total=8)

    for name, function in {
        "Init": Mock(),
        "DeviceGetCount": lambda: 3,
        "DeviceGetHandleByIndex": lambda index: "abc"[index],
        "DeviceGetName": str,
        "DeviceGetUUID": "GPU-{}".format,
        "DeviceGetMemoryInfo": memory,
        "DeviceGetUtilizationRates": Mock(side_effect=pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)),
    }.items():
        monkeypatch.setattr(pynvml, f"nvml{name}", function)
    inventory = Inventory(Kind.CUDA, [Device(name="Card")] * 3, ["c", "b", "a"])
    monkeypatch.setattr(accelerators, "count", Mock(return_value=3))
    monkeypatch.setattr(accelerators, "describe", lambda env: inventory)
    monkeypatch.setattr(devices, "explain_unused_gpus", lambda env: None)
    monkeypatch.setattr(devices, "READING_INTERVAL_S", 0.001)
    monkeypatch.setattr(devices, "MAX_READING_AGE_S", HOUR_S)
    monkeypatch.setattr(devices, "FIRST_READING_TIMEOUT_S", HOUR_S)
    earlier = set(threading.enumerate())
    yield driver
    monkeypatch.setattr(GpuReader, "read", lambda self: None)
    driver.answers.set()
    for thread in set(threading.enumerate()) - earlier:
        thread.join(DEADLINE_S)


def free_bytes(cache):
    wait_until(lambda: cache.devices() is not None)
    return [device.free_bytes for device in cache.devices()]


def test_readings_are_matched_by_uuid_from_the_first_answer_on(driver):
    cache = devices.DeviceCache({})
    assert free_bytes(cache) == [3, None, 1]
    driver.free["c"] = 0
    wait_until(lambda: free_bytes(cache) == [0, None, 1])


def test_the_amount_is_unknown_while_the_driver_hangs(driver, monkeypatch):
    def advance():
        driver.now += HOUR_S
        return free_bytes(cache)

    monkeypatch.setattr(
        devices, "time", SimpleNamespace(monotonic=lambda: driver.now, sleep=devices.time.sleep)
    )
    monkeypatch.setattr(devices, "FIRST_READING_TIMEOUT_S", 0.0)
    driver.answers.clear()
    cache = devices.DeviceCache({})
    assert free_bytes(cache) == [None] * 3
    driver.answers.set()
    wait_until(lambda: free_bytes(cache) == [3, None, 1])
    driver.answers.clear()
    wait_until(lambda: advance() == [None] * 3)


def test_the_amount_is_unknown_without_nvml(driver):
    pynvml.nvmlInit.side_effect = pynvml.NVMLError(pynvml.NVML_ERROR_LIBRARY_NOT_FOUND)
    assert free_bytes(devices.DeviceCache({})) == [None] * 3


def test_a_machine_without_gpus_does_not_watch_their_memory(driver, monkeypatch):
    accelerators.count.return_value = 0
    assert free_bytes(devices.DeviceCache({})) == []
    pynvml.nvmlInit.assert_not_called()
