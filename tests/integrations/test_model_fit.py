"""``frogzmq model fit`` is compared with the real loader."""

from __future__ import annotations

import json
import re
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from support.frameworks.model_commands import (  # noqa: F401
    CUSTOM_CODE,
    edit_json,
    isolate_custom_code,
    isolated_hub_cache,
    limit_disk,
    run,
    save_base,
    save_fp8,
    save_mxfp4,
)
from support.frameworks.saved_models import add_adapter, auto_class, nf4, save_model

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.skipif(
        not (find_spec("peft") and find_spec("bitsandbytes")), reason="needs PEFT and bitsandbytes"
    ),
    pytest.mark.filterwarnings("ignore::UserWarning:peft.*"),  # such as its advice on rounding and on ties
]


def fit(*args, code=0):
    return json.loads(run("fit", *args, "--json", code=code))


def assert_predicted(answer, monkeypatch, name, architecture="llama", max_memory="0", **options):
    """Load the model, and compare its class, placement and converted weights with ``answer``."""
    from frogzmq.integrations.transformers import load_model, loading
    from frogzmq.streaming.files import OffloadFile
    from frogzmq.streaming.placement import Tier, place

    placements, converted, append = [], [], OffloadFile.append
    with monkeypatch.context() as patch:
        patch.setattr(loading, "place", lambda *args: placements.append(place(*args)) or placements[0])
        patch.setattr(OffloadFile, "append", lambda *args: converted.append(args[1].nbytes) or append(*args))
        model = load_model(auto_class(architecture), name, max_memory=max_memory, **options)

    assert answer["class"] == type(model).__name__
    assert answer["placement"] == {
        tier.name.lower(): {
            "bytes": placements[0].bytes_in(tier),
            "blocks": len(placements[0].blocks_in(tier)),
        }
        for tier in Tier
    }
    assert answer["converted"]["bytes"] == sum(converted)


@pytest.mark.parametrize(
    ("kind", "dtype", "four_bit", "budget", "converts"),
    [
        ("llama", "auto", False, "1GB", False),
        ("llama", "auto", False, "700KB", False),
        ("llama", "bfloat16", False, "350KB", True),
        ("llama", "auto", True, "100KB", True),
        ("4-bit", "auto", False, "80KB", False),
        ("qwen3", "auto", False, "700KB", False),
        ("moe", "auto", False, "1MB", True),
        ("moe", "auto", True, "1MB", True),
        ("vit", "auto", False, "0", False),
        ("t5", "float16", False, "0", True),
        ("no dtype", "auto", False, "0", False),
        ("pickled", "auto", False, "0", True),
    ],
)
def test_fit_predicts_what_the_loader_does(tmp_path, monkeypatch, kind, dtype, four_bit, budget, converts):
    architecture = save_base(tmp_path / "base", kind)
    flags, options = (["--4bit"], {"quantization_config": nf4()}) if four_bit else ([], {})
    answer = fit(tmp_path / "base", "--dtype", dtype, "--max-memory", budget, *flags)
    options |= {"dtype": dtype, "max_memory": budget}
    assert_predicted(answer, monkeypatch, tmp_path / "base", architecture, **options)
    assert answer["fits"] == ("whole" if budget == "1GB" else "streamed")
    assert bool(answer["converted"]["bytes"]) == converts
    assert answer["download"]["bytes"] == 0


@pytest.mark.parametrize(
    ("architecture", "names"),
    [("llama", None), ("llama", ["LLaMAForCausalLM"]), ("t5", ["T5WithLMHeadModel"])],
)
def test_fit_assumes_a_language_model_if_the_class_is_unknown(tmp_path, monkeypatch, architecture, names):
    base = save_model(tmp_path / "base", architecture)
    edit_json(base / "config.json", architectures=names)
    assert_predicted(fit(base, "--max-memory", "0"), monkeypatch, base, architecture)


def test_fit_reads_the_weights_that_the_config_names(tmp_path, monkeypatch):
    base = save_model(tmp_path / "base")
    (base / "model.safetensors").rename(base / "other.safetensors")
    edit_json(base / "config.json", transformers_weights="other.safetensors")
    assert_predicted(fit(base, "--max-memory", "0"), monkeypatch, base)


def test_fit_counts_pickled_shards_on_the_hub(tmp_path, monkeypatch, hub):
    base = save_model(tmp_path / "hub" / "model")
    weights = load_file(base / "model.safetensors")
    files = {key: f"part{position % 2}.bin" for position, key in enumerate(weights)}
    for file in set(files.values()):
        torch.save({key: weights[key] for key in weights if files[key] == file}, base / file)
    (base / "pytorch_model.bin.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    (base / "model.safetensors").unlink()
    answer = fit("org/model", "--max-memory", "0")
    assert answer["download"]["bytes"] == sum(path.stat().st_size for path in base.glob("*.bin"))
    assert_predicted(answer, monkeypatch, base)


def test_fit_examines_the_base_of_an_adapter(tmp_path, monkeypatch, hub):
    base, adapter = save_model(tmp_path / "base"), tmp_path / "hub" / "adapter"
    add_adapter(auto_class("llama").from_pretrained(base)).save_pretrained(adapter)
    for name in (adapter, "org/adapter"):
        assert_predicted(fit(name, "--max-memory", "0"), monkeypatch, name)
    edit_json(adapter / "adapter_config.json", base_model_name_or_path="org/unknown")
    assert "Cannot examine org/unknown" in run("fit", adapter, code=2)
    edit_json(adapter / "adapter_config.json", base_model_name_or_path=None)
    assert "does not name its base model" in run("fit", adapter, code=2)


@pytest.mark.parametrize("model_type", ["custom", "llama"])
def test_fit_runs_custom_code_only_if_it_is_trusted(tmp_path, monkeypatch, hub, model_type):
    isolate_custom_code(tmp_path, monkeypatch)
    base, name = save_model(tmp_path / "hub" / model_type), f"org/{model_type}"
    marker = tmp_path / "has run"
    (base / "custom.py").write_text(f"{CUSTOM_CODE}\nopen({str(marker)!r}, 'w').close()")
    auto_map = {"AutoModel": "custom.CustomModel", "AutoModelForCausalLM": "custom.CustomForCausalLM"}
    if model_type == "custom":
        auto_map["AutoConfig"] = "custom.CustomConfig"
    edit_json(base / "config.json", model_type=model_type, auto_map=auto_map)

    if model_type == "custom":
        assert "pass --trust-remote-code" in run("fit", name, code=2)
    else:
        assert fit(name)["class"] == "LlamaForCausalLM"
    assert not marker.exists()
    for source in (name, base):
        answer = fit(source, "--trust-remote-code", "--max-memory", "0")
        assert answer["class"] == "CustomForCausalLM"
        assert_predicted(answer, monkeypatch, source, trust_remote_code=True)


def test_fit_predicts_a_dequantized_checkpoint(tmp_path, monkeypatch):
    from transformers import FineGrainedFP8Config
    from transformers.quantizers.quantizer_finegrained_fp8 import FineGrainedFP8HfQuantizer

    base = save_fp8(tmp_path / "base")
    with monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "is_available", lambda: False)
        answer = fit(base, "--max-memory", "0")
        assert_predicted(answer, monkeypatch, base)

    monkeypatch.setattr(
        FineGrainedFP8HfQuantizer, "validate_environment", lambda *_, **__: None
    )  # as on a GPU
    assert "FineGrainedFP8Config(dequantize=True)" in run("fit", base, "--max-memory", "0", code=1)
    assert_predicted(answer, monkeypatch, base, quantization_config=FineGrainedFP8Config(dequantize=True))


def test_fit_predicts_dequantized_mxfp4_experts(tmp_path, monkeypatch):
    base = save_mxfp4(tmp_path / "base")
    edit_json(base / "config.json", quantization_config={"quant_method": "mxfp4", "dequantize": True})
    assert_predicted(fit(base, "--max-memory", "0"), monkeypatch, base)


@pytest.mark.filterwarnings("ignore:You passed `quantization_config`")
def test_fit_does_not_quantize_a_checkpoint_twice(tmp_path):
    save_base(tmp_path / "nf4", "4-bit")
    assert fit(tmp_path / "nf4", "--4bit")["placement"] == fit(tmp_path / "nf4")["placement"]
    assert "Remove --4bit" in run("fit", save_fp8(tmp_path / "fp8"), "--4bit", code=2)
    eight_bits = {"quant_method": "bitsandbytes", "load_in_4bit": False, "load_in_8bit": True}
    edit_json(tmp_path / "fp8" / "config.json", quantization_config=eight_bits)
    assert "Remove --4bit" in run("fit", tmp_path / "fp8", "--4bit", code=2)


def test_fit_and_the_loader_accept_an_unusual_dtype(tmp_path, monkeypatch, hub):
    base = save_fp8(tmp_path / "hub" / "model", torch.float8_e4m3fnuz)
    for name in (base, "org/model"):
        for budget in ("0", "1GB"):
            assert_predicted(fit(name, "--max-memory", budget), monkeypatch, name, max_memory=budget)


def test_fit_mentions_the_memory_for_training(tmp_path):
    assert "Training needs memory beyond these weights" in run("fit", save_model(tmp_path / "base"))


def test_fit_names_the_remedy_if_memory_or_disk_is_too_small(tmp_path, monkeypatch):
    base = save_model(tmp_path / "base")
    converting = ["fit", base, "--max-memory", "0", "--dtype", "float16"]
    assert "fits on this machine without streaming" in run("fit", base)
    assert "fits on this machine if it is streamed" in run(*converting)

    monkeypatch.setattr("frogzmq.integrations.transformers.fit.is_memory_backed", lambda _: True)
    assert "is itself in RAM" in run(*converting, code=1)
    limit_disk(monkeypatch, 1000)
    assert re.search("does not fit .* needs 432.0 KiB on the disk .* set HF_HOME", run(*converting, code=1))
    monkeypatch.setattr("frogzmq.streaming.budgets.available_memory", lambda: 1000)
    assert re.search("does not fit .* even if they are streamed.* in 4 bits", run("fit", base, code=1))


def test_fit_downloads_no_weights_and_counts_those_that_are_not_cached(tmp_path, monkeypatch, hub):
    from huggingface_hub import hf_hub_download

    save_base(tmp_path / "hub" / "model", "sharded")
    shards = sorted((tmp_path / "hub" / "model").glob("*.safetensors"))
    total = sum(each.stat().st_size for each in shards)
    answer = fit("org/model", "--max-memory", "0")
    assert (answer["download"]["bytes"], answer["converted"]["bytes"]) == (total, 0)
    assert sorted(hub) == ["config.json", "model.safetensors.index.json"]

    hf_hub_download("org/model", shards[0].name)
    answer = fit("org/model", "--max-memory", "0", "--dtype", "float32")
    assert answer["download"]["bytes"] == total - shards[0].stat().st_size

    limit_disk(monkeypatch, answer["download"]["bytes"] + answer["converted"]["bytes"] - 1)
    assert fit("org/model", "--max-memory", "0", "--dtype", "float32", code=1)["fits"] == "no"


def test_fit_follows_a_renamed_repository(tmp_path, hub):
    save_base(tmp_path / "hub" / "model", "sharded")
    old, new = (fit(name, "--max-memory", "0") for name in ("model", "org/model"))
    assert old["placement"] == new["placement"]
    assert old["download"]["bytes"] == new["download"]["bytes"] > 0


def test_fit_reports_a_rate_limit_at_any_request_without_waiting(tmp_path, monkeypatch, hub):
    from huggingface_hub import constants
    from huggingface_hub.utils import _http

    model = auto_class("llama").from_pretrained(save_model(tmp_path / "base"))
    model.save_pretrained(tmp_path / "hub" / "model", max_shard_size="400KB")
    monkeypatch.setattr(_http, "time", SimpleNamespace(sleep=lambda _: pytest.fail("fit waits")))
    fit("org/model")
    for limit in range(len(hub.requests)):
        shutil.rmtree(constants.HF_HUB_CACHE, ignore_errors=True)
        hub.requests, hub.request_limit = [], limit
        assert "The Hub has limited the number of requests" in run("fit", "org/model", code=2), limit


@pytest.mark.parametrize("obstacle", ["offline", "rate limit"])
def test_fit_needs_no_hub_for_a_cached_model(tmp_path, monkeypatch, hub, obstacle):
    from huggingface_hub import constants, snapshot_download

    save_base(tmp_path / "hub" / "model", "sharded")
    snapshot = Path(snapshot_download("org/model"))
    hub.request_limit = 0
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", obstacle == "offline")
    assert fit("org/model")["download"]["bytes"] == 0

    cause = "not completely in the Hugging Face cache" if obstacle == "offline" else "HTTP 429"
    for missing in (next(snapshot.glob("*.safetensors")), snapshot / "model.safetensors.index.json"):
        missing.unlink()
        assert cause in run("fit", "org/model", code=2)


def test_fit_explains_why_the_hub_does_not_supply_a_model(tmp_path, hub):
    save_model(tmp_path / "hub" / "model")
    (tmp_path / "hub" / "empty").mkdir()
    assert "neither a directory nor a model" in run("fit", "org/unknown", code=2)
    assert "It is gated" in run("fit", "org/gated", code=2)
    assert "no such revision" in run("fit", "org/model", "--revision", "v2", code=2)
    assert "org/empty has no config.json" in run("fit", "org/empty", code=2)


def test_fit_explains_other_bad_input(tmp_path, monkeypatch):
    base = save_model(tmp_path / "base")
    assert "Check the name and the connection" in run("fit", "org/model", code=2)
    assert "neither a directory nor a model" in run("fit", tmp_path / "missing", code=2)
    assert "has no config.json" in run("fit", tmp_path, code=2)
    assert "'much' is not a size" in run("fit", base, "--max-memory", "much", code=2)
    (base / "model.safetensors").write_bytes(b"part")
    assert "is incomplete" in run("fit", base, code=2)
    (base / "model.safetensors").unlink()
    assert "Cannot find the weights" in run("fit", base, code=2)
    monkeypatch.setitem(sys.modules, "transformers", None)
    monkeypatch.setitem(sys.modules, "peft", None)
    assert "`pip install transformers`" in run("fit", base, code=2)
    assert "`pip install transformers peft`" in run("merge", base, tmp_path / "merged", code=2)
