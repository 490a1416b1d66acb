"""With a framework, each process of a launcher gets a separate device. The drivers are mocked."""

from __future__ import annotations

import os
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from frogzmq.errors import ConfigError
from frogzmq.integrations import launchers

pytestmark = pytest.mark.torch


def hide_launcher(kind: str, env: dict[str, str], hip: str | None = None, started: bool = False) -> object:
    """Return the environment of local rank 1 of a machine with two devices, and the selected indices."""
    selected: list[int] = []
    accelerator = SimpleNamespace(
        current_accelerator=lambda: torch.device(kind),
        device_count=lambda: 2,
        set_device_index=selected.append,
    )
    with (
        mock.patch.dict(os.environ, {"LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2", **env}, clear=True),
        mock.patch.object(torch, "accelerator", accelerator),
        mock.patch.object(
            torch, "get_device_module", return_value=SimpleNamespace(is_initialized=lambda: started)
        ),
        mock.patch.object(torch.version, "hip", hip),
        mock.patch.object(launchers.subprocess, "check_output", return_value=b"2\n"),
    ):
        launchers.hide_launcher()
        return dict(os.environ), selected


def test_each_device_type_uses_its_selection_method() -> None:
    assert hide_launcher("cuda", {}) == ({"CUDA_VISIBLE_DEVICES": "1"}, [])
    assert hide_launcher("cuda", {"CUDA_VISIBLE_DEVICES": "4,6"}) == ({"CUDA_VISIBLE_DEVICES": "6"}, [])
    assert hide_launcher("cuda", {"HIP_VISIBLE_DEVICES": "2,3"}, "6.4") == ({"HIP_VISIBLE_DEVICES": "3"}, [])
    assert hide_launcher("xpu", {}) == ({"ZE_AFFINITY_MASK": "1"}, [])
    assert hide_launcher("hpu", {}) == ({}, [1])


def test_an_initialized_driver_is_reported() -> None:
    with pytest.raises(ConfigError, match="CUDA is already initialized"):
        hide_launcher("cuda", {}, started=True)
