"""How much memory a device has left for this process."""

from types import SimpleNamespace

import pytest
import torch

from frogzmq.devices.accelerator import Accelerator

pytestmark = pytest.mark.torch


def test_blocks_in_the_allocators_cache_count_as_free(monkeypatch):
    module = SimpleNamespace(
        memory_reserved=lambda device: 50,
        memory_allocated=lambda device: 20,
        mem_get_info=lambda device: (100, 1000),
    )
    monkeypatch.setattr(torch, "get_device_module", lambda device: module)
    assert Accelerator(torch.device("cuda", 0)).free_memory() == 130


def test_free_memory_is_unknown_on_a_device_without_statistics():
    assert Accelerator(torch.device("cpu")).free_memory() is None
