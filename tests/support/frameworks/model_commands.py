"""Runs ``frogzmq model`` in the test's process. A test module imports ``isolated_hub_cache``."""

from __future__ import annotations

import json
import sys

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.frameworks.saved_models import auto_class, nf4, save_model
from typer.testing import CliRunner

from frogzmq.base.platform.files import DiskUsage
from frogzmq.cli.model import app

CUSTOM_CODE = """
import torch
from transformers import LlamaConfig, LlamaForCausalLM, LlamaModel

class CustomConfig(LlamaConfig):
    model_type = "custom"

class CustomModel(LlamaModel):
    config_class = CustomConfig

class CustomForCausalLM(LlamaForCausalLM):
    config_class = CustomConfig

    def __init__(self, config):
        super().__init__(config)
        self.extra = torch.nn.Linear(8, 8)
"""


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
    monkeypatch.setattr("frogzmq.base.files.disk_usage", lambda _: DiskUsage(free, 1 << 30, True))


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


def save_fp8(directory, scale_dtype=torch.float32):
    pytest.importorskip("transformers.integrations.finegrained_fp8")  # in old releases, it needs Triton
    weights = load_file(save_model(directory, dtype=torch.bfloat16) / "model.safetensors")
    for key in [key for key in weights if key.endswith("proj.weight")]:
        weights[key] = (4 * weights[key]).to(torch.float8_e4m3fn)
        exponents = torch.randint(-3, 0, [size // 32 for size in weights[key].shape])
        weights[f"{key}_scale_inv"] = (2.0**exponents).to(scale_dtype)
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
    quantization = {"quant_method": "fp8", "weight_block_size": [32, 32]}
    edit_json(directory / "config.json", quantization_config=quantization)
    return directory


def save_mxfp4(directory):
    from transformers import GptOssConfig, GptOssForCausalLM

    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "hidden_size": 64, "intermediate_size": 64, "head_dim": 8}
    config = GptOssConfig(num_hidden_layers=4, num_local_experts=4, num_attention_heads=8, **sizes)
    GptOssForCausalLM(config).bfloat16().save_pretrained(directory)
    weights = load_file(directory / "model.safetensors")
    for key in [key for key in weights if key.endswith("_proj")]:
        experts, inputs, outputs = weights.pop(key).shape
        groups = (experts, outputs, inputs // 32)
        weights[f"{key}_scales"] = torch.full(groups, 121, dtype=torch.uint8)
        weights[f"{key}_blocks"] = torch.randint(256, (*groups, 16), dtype=torch.uint8)
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
    edit_json(directory / "config.json", quantization_config={"quant_method": "mxfp4"})
    return directory


def isolate_custom_code(directory, monkeypatch):
    """Keep the modules of a model with custom code in ``directory``, and its classes out of later tests."""
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(directory / "modules"))
    monkeypatch.syspath_prepend(directory / "modules")
    monkeypatch.setattr(auto_class("llama"), "register", lambda *_, **__: None)
