"""Runs ``frogzmq model`` in the test's process. A test module imports ``isolated_hub_cache``."""

from __future__ import annotations

import json
import sys

import pytest
import torch
from support.saved_models import auto_class, nf4, save_model
from typer.testing import CliRunner

from frogzmq.cli.model import app
from frogzmq.platform.files import DiskUsage


@pytest.fixture(autouse=True)
def isolated_hub_cache(tmp_path, monkeypatch):
    """Use an empty Hugging Face cache and no network. Allow converted weights even if /tmp is in RAM."""
    from huggingface_hub import constants

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "kernels", None)  # bitsandbytes would look for a kernel on the Hub
        pytest.importorskip("bitsandbytes")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "home" / "hub"))
    monkeypatch.setattr("frogzmq.streaming.files.is_memory_backed", lambda _: False)
    monkeypatch.setattr("frogzmq.integrations.transformers.fit.is_memory_backed", lambda _: False)


def run(*args, code=0):
    result = CliRunner().invoke(app, list(map(str, args)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.stderr if code == 2 else result.stdout


def limit_disk(monkeypatch, free):
    monkeypatch.setattr("frogzmq.files.disk_usage", lambda _: DiskUsage(free, 1 << 30, True))


def edit_json(path, **changes):
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def save_base(directory, kind):
    """Save a checkpoint, and return its architecture. ``kind`` is one, or a way to store Llama."""
    if kind not in ("4-bit", "sharded", "pickled", "no dtype"):
        save_model(directory, kind)
        return kind
    source = save_model(directory.with_name("source"), dtype=torch.bfloat16)
    options = {"quantization_config": nf4(bnb_4bit_use_double_quant=True)} if kind == "4-bit" else {}
    model = auto_class("llama").from_pretrained(source, device_map="cpu", **options)
    model.save_pretrained(directory, max_shard_size="100KB")
    if kind == "pickled":
        (directory / "model.safetensors.index.json").unlink()
        torch.save(model.state_dict(), directory / "pytorch_model.bin")
    if kind == "no dtype":
        edit_json(directory / "config.json", dtype=None)
    return "llama"
