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
from support.model_commands import edit_json, isolated_hub_cache, limit_disk, run, save_base  # noqa: F401
from support.saved_models import auto_class, nf4, save_model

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
    from frogzmq.integrations.transformers import load_model, loading
    from frogzmq.streaming.files import OffloadFile
    from frogzmq.streaming.placement import Tier, place

    architecture = save_base(tmp_path / "base", kind)
    answer = fit(tmp_path / "base", "--dtype", dtype, "--max-memory", budget, *["--4bit"] * four_bit)

    placements, converted, append = [], [], OffloadFile.append
    monkeypatch.setattr(loading, "place", lambda *args: placements.append(place(*args)) or placements[0])
    monkeypatch.setattr(
        OffloadFile, "append", lambda *args: converted.append(args[1].nbytes) or append(*args)
    )
    options = {"quantization_config": nf4()} if four_bit else {}
    model = load_model(auto_class(architecture), tmp_path / "base", dtype=dtype, max_memory=budget, **options)

    assert answer["class"] == type(model).__name__
    assert answer["fits"] == ("whole" if budget == "1GB" else "streamed")
    assert answer["placement"] == {
        tier.name.lower(): {
            "bytes": placements[0].bytes_in(tier),
            "blocks": len(placements[0].blocks_in(tier)),
        }
        for tier in Tier
    }
    assert answer["converted"]["bytes"] == sum(converted)
    assert bool(converted) == converts
    assert answer["download"]["bytes"] == 0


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
