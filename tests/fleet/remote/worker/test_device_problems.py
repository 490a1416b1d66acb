"""A worker finishes starting whatever happens while it examines its GPUs, and reports the cause."""

from unittest.mock import Mock

import pytest
from support.running.waiting import wait_until

from frogzmq.base.findings import Finding
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import Device
from frogzmq.fleet.remote import accelerators
from frogzmq.fleet.remote.accelerators import Inventory, Kind
from frogzmq.fleet.remote.worker import devices

CARD = Device(name="Card")


@pytest.fixture(autouse=True)
def _one_gpu(monkeypatch):
    monkeypatch.setattr(accelerators, "count", Mock(return_value=1))
    monkeypatch.setattr(accelerators, "describe", Mock(return_value=Inventory(Kind.ROCM, [CARD])))
    monkeypatch.setattr(devices, "explain_unused_gpus", Mock(return_value=None))


def start():
    cache = devices.DeviceCache({})
    wait_until(lambda: cache.devices() is not None, "the worker to finish starting")
    return cache


@pytest.mark.parametrize(
    ("failing", "expected"),
    [(["count"], []), (["describe"], []), (["explain"], [CARD]), (["count", "explain"], [])],
)
def test_an_unexpected_error_is_reported(failing, expected):
    steps = vars(accelerators) | {"explain": devices.explain_unused_gpus}
    for name in failing:
        steps[name].side_effect = AttributeError(name)
    cache = start()
    assert cache.devices() == expected
    assert f"Examining the GPUs raised AttributeError('{failing[0]}')" in cache.problem


def test_a_failure_of_torch_is_reported_until_a_retry_succeeds():
    accelerators.count.side_effect = ConfigError("Cannot count the accelerators: Segmentation fault.")
    cache = start()
    assert cache.problem.startswith("Cannot count the accelerators: Segmentation fault. After a repair")
    accelerators.count.side_effect = None
    wait_until(lambda: not cache.inventory().exception())
    assert (cache.devices(), cache.problem) == ([CARD], "")


@pytest.mark.parametrize(("state", "is_reported"), [("bad", True), ("note", False)])
def test_a_worker_with_gpus_reports_only_that_jobs_fail_on_them(state, is_reported):
    devices.explain_unused_gpus.return_value = Finding(state, "Cause.", "Remedy.")
    assert start().problem.startswith("Cause. Remedy.") == is_reported
