"""``frogzmq model``: ``fit`` is compared with the real loader, and ``merge`` with PEFT's own merge."""

from __future__ import annotations

import errno
import hashlib
import json
import re
import sys
import weakref
from importlib.util import find_spec

import pytest
import torch
from support.saved_models import BLOCKS, add_adapter, auto_class, nf4, save_model
from support.tiny_llama import VOCABULARY, make_tokenizer
from typer.testing import CliRunner

from frogzmq.cli.model import app
from frogzmq.errors import ConfigError, StoreFull
from frogzmq.platform.files import DiskUsage

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.skipif(
        not (find_spec("peft") and find_spec("bitsandbytes")), reason="needs PEFT and bitsandbytes"
    ),
    pytest.mark.filterwarnings("ignore::UserWarning:peft.*"),  # such as its advice on rounding and on ties
]


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch):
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


def fit(*args, code=0):
    return json.loads(run("fit", *args, "--json", code=code))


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


# ------------------------------------------------------------------------------------------------- fit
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


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """Answer the Hub client's requests from ``tmp_path / "hub"``. Yields the whole files that it has sent."""
    import huggingface_hub
    from huggingface_hub.utils import _http, httpx

    commit, sent = "c" * 40, []

    def answer(request):
        match = re.fullmatch(r"(/api/models)?/org/(\w+)(?:/(\w+)(?:/(\w+)/?(.*))?)?", request.url.path)
        is_api, name, action, revision, file = match.groups()
        directory = tmp_path / "hub" / name
        if name == "gated" or not directory.exists():
            return httpx.Response(
                401, headers={"X-Error-Code": "GatedRepo" if name == "gated" else "RepoNotFound"}
            )
        if revision not in (None, "main", commit):
            return httpx.Response(404, headers={"X-Error-Code": "RevisionNotFound"})
        if is_api:
            paths = sorted(directory.iterdir())
            tree = [{"type": "file", "path": p.name, "size": p.stat().st_size, "oid": commit} for p in paths]
            info = {"id": f"org/{name}", "sha": commit, "siblings": [{"rfilename": p.name} for p in paths]}
            return httpx.Response(200, json=tree if action == "tree" else info)
        if not (directory / file).exists():
            return httpx.Response(404, headers={"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit})
        content = (directory / file).read_bytes()
        headers = {"X-Repo-Commit": commit, "ETag": hashlib.sha256(content).hexdigest()}
        if span := re.findall(r"\d+", request.headers.get("Range", "")):
            return httpx.Response(206, headers=headers, content=content[int(span[0]) : int(span[1]) + 1])
        sent.extend([file] * (request.method == "GET"))
        return httpx.Response(200, headers=headers, content=content)

    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
    huggingface_hub.set_client_factory(lambda: httpx.Client(transport=httpx.MockTransport(answer)))
    yield sent
    huggingface_hub.set_client_factory(_http.default_client_factory)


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


# ----------------------------------------------------------------------------------------------- merge
def save_adapter(directory, model, architecture="llama", **options):
    """Save an adapter in which every trainable tensor has changed, and return its model."""
    adapted = add_adapter(model, architecture, **options)
    with torch.no_grad():
        for each in adapted.parameters():
            if each.requires_grad:
                each.add_(0.05 * torch.randn(each.shape))
    adapted.save_pretrained(directory)
    return adapted


def assert_merged(directory, adapted):
    expected = adapted.merge_and_unload()
    merged, report = type(expected).from_pretrained(directory, device_map="cpu", output_loading_info=True)
    assert not any(report.values())
    assert merged.config.architectures == [type(expected).__name__]
    torch.testing.assert_close(merged.state_dict(), expected.state_dict())


@pytest.fixture
def adapted(tmp_path):
    """A Llama model, saved in ``base``, with an adapter that is saved in ``adapter``."""
    return save_adapter(
        tmp_path / "adapter", auto_class("llama").from_pretrained(save_model(tmp_path / "base"))
    )


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("llama", {"task_type": "CAUSAL_LM"}),
        ("llama", {"use_dora": True, "bias": "all"}),
        ("llama", {"target_modules": ["q_proj", "lm_head"], "modules_to_save": ["input_layernorm"]}),
        ("gpt2", {}),
        ("t5", {"task_type": "SEQ_2_SEQ_LM"}),
        ("moe", {}),
        ("moe", {"target_parameters": ["experts.gate_up_proj", "experts.down_proj"]}),
        ("qwen3", {}),
        ("qwen3", {"modules_to_save": ["lm_head"]}),
        ("4-bit", {}),
    ],
    ids=str,
)
def test_merge_equals_merge_and_unload(tmp_path, kind, options):
    architecture = save_base(tmp_path / "base", kind)
    model = auto_class(architecture).from_pretrained(tmp_path / "base", device_map="cpu")
    adapted = save_adapter(tmp_path / "adapter", model, architecture, **options)
    assert "Wrote the merged model" in run("merge", tmp_path / "adapter", tmp_path / "merged")
    assert_merged(tmp_path / "merged", adapted)
    index = json.loads((tmp_path / "merged" / "model.safetensors.index.json").read_text())
    if kind == "qwen3":
        assert ("lm_head.weight" in index["weight_map"]) == bool(options)


@pytest.mark.parametrize("architecture", ["llama", "vit"])
def test_merge_takes_the_number_of_labels_from_the_adapter(tmp_path, architecture):
    from transformers import AutoModelForSequenceClassification

    is_text = architecture == "llama"
    model = (AutoModelForSequenceClassification if is_text else auto_class("vit")).from_pretrained(
        save_model(tmp_path / "base", architecture), num_labels=5, ignore_mismatched_sizes=True
    )
    options = {"task_type": "SEQ_CLS"} if is_text else {"modules_to_save": ["classifier"]}
    adapted = save_adapter(tmp_path / "adapter", model, architecture, **options)
    run("merge", tmp_path / "adapter", tmp_path / "merged")
    assert_merged(tmp_path / "merged", adapted)


@pytest.mark.parametrize(
    ("architecture", "options"),
    [
        ("llama", {}),
        ("llama", {"modules_to_save": ["embed_tokens", "lm_head"]}),
        ("llama", {"target_modules": ["embed_tokens", "lm_head", "q_proj"]}),
        ("qwen3", {}),
    ],
    ids=str,
)
def test_merge_takes_resized_embeddings_from_the_adapter(tmp_path, architecture, options):
    model = auto_class(architecture).from_pretrained(save_model(tmp_path / "base", architecture))
    model.resize_token_embeddings(VOCABULARY + 3, mean_resizing=False)
    adapted = save_adapter(tmp_path / "adapter", model, architecture, **options)
    run("merge", tmp_path / "adapter", tmp_path / "merged")
    assert_merged(tmp_path / "merged", adapted)


def test_merge_saves_the_dtype_the_tokenizer_and_the_generation_config(tmp_path, adapted, hub):
    from transformers import AutoTokenizer

    make_tokenizer().save_pretrained(tmp_path / "base")
    edit_json(tmp_path / "base" / "generation_config.json", max_new_tokens=7)
    (tmp_path / "hub").mkdir()
    (tmp_path / "base").rename(tmp_path / "hub" / "model")
    assert "--base" in run("merge", tmp_path / "adapter", tmp_path / "first", code=2)
    run("merge", tmp_path / "adapter", tmp_path / "first", "--base", "org/model", "--dtype", "bfloat16")
    model = auto_class("llama").from_pretrained(tmp_path / "first")
    assert (model.dtype, model.generation_config.max_new_tokens) == (torch.bfloat16, 7)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "first")
    assert tokenizer("w03 w04").input_ids == [3, 4]

    tokenizer.chat_template = "the adapter's"
    tokenizer.save_pretrained(tmp_path / "adapter")
    (tmp_path / "adapter").rename(tmp_path / "hub" / "adapter")
    (tmp_path / "second").mkdir()
    run("merge", "org/adapter", tmp_path / "second", "--base", "org/model")
    assert AutoTokenizer.from_pretrained(tmp_path / "second").chat_template == "the adapter's"
    assert_merged(tmp_path / "second", adapted)


@pytest.mark.parametrize("kind", ["llama", "4-bit"])
def test_merge_frees_each_block_before_it_reads_the_next(tmp_path, monkeypatch, kind):
    from transformers import PreTrainedModel

    from frogzmq.integrations.transformers import merge_adapter

    save_base(tmp_path / "base", kind)
    save_adapter(
        tmp_path / "adapter", auto_class("llama").from_pretrained(tmp_path / "base", device_map="cpu")
    )
    written, alive, save = [], [], PreTrainedModel.save_pretrained

    def record(model, directory, state_dict, **options):
        alive.append(sum(each() is not None for each in written))
        large = (each for key, each in state_dict.items() if key.endswith(("proj.weight", ".absmax")))
        written.extend(weakref.ref(each.untyped_storage()) for each in large)
        save(model, directory, state_dict=state_dict, **options)

    monkeypatch.setattr(PreTrainedModel, "save_pretrained", record)
    assert merge_adapter(tmp_path / "adapter", tmp_path / "merged") == tmp_path / "merged"
    assert written
    assert alive == [0] * (BLOCKS + 1)


def test_a_failed_merge_leaves_nothing_behind(tmp_path, monkeypatch, adapted):
    from safetensors import SafetensorError
    from transformers import modeling_utils

    from frogzmq.integrations.transformers import merge_adapter

    before, save = set(tmp_path.iterdir()), modeling_utils.safe_save_file
    full = SafetensorError(f"Error while serializing: I/O error: No space left (os error {errno.ENOSPC})")
    for error, expected in ((full, StoreFull), (KeyboardInterrupt(), KeyboardInterrupt)):

        def fail_in_third_block(tensors, *args, error=error, **kwargs):
            if any(".layers.2." in key for key in tensors):
                raise error
            save(tensors, *args, **kwargs)

        monkeypatch.setattr(modeling_utils, "safe_save_file", fail_in_third_block)
        with pytest.raises(expected):
            merge_adapter(tmp_path / "adapter", tmp_path / "merged")
    limit_disk(monkeypatch, 1000)
    with pytest.raises(StoreFull, match=r"needs .* Free up space, or name a directory on another disk"):
        merge_adapter(tmp_path / "adapter", tmp_path / "merged")
    assert set(tmp_path.iterdir()) == before


def test_merge_refuses_what_it_cannot_do(tmp_path, adapted):
    from peft import PromptTuningConfig

    from frogzmq.integrations.transformers import merge_adapter

    def refuses(text, adapter=tmp_path / "adapter", output=tmp_path / "merged", **options):
        with pytest.raises(ConfigError, match=text):
            merge_adapter(adapter, output, **options)
        assert not list(tmp_path.glob("merged*"))

    refuses("not an empty directory", output=tmp_path / "base")
    refuses("does not exist. Create it first", output=tmp_path / "missing" / "merged")
    refuses("has no adapter_config.json", adapter=tmp_path / "base")
    refuses("does not match .*layers.2", base=save_model(tmp_path / "shallow", num_hidden_layers=2))
    refuses("neither that model nor the adapter has model.layers.6", num_hidden_layers=7)
    refuses("size mismatch", base=save_model(tmp_path / "narrow", intermediate_size=64))
    PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2).save_pretrained(tmp_path / "prompt")
    refuses("changes no weights", adapter=tmp_path / "prompt")
    edit_json(tmp_path / "base" / "config.json", quantization_config={"quant_method": "gptq", "bits": 4})
    refuses("Pass the unquantized model")
    edit_json(tmp_path / "adapter" / "adapter_config.json", base_model_name_or_path=None)
    refuses("does not name its base model")
    edit_json(tmp_path / "adapter" / "adapter_config.json", init_lora_weights="pissa")
    refuses("init_lora_weights='pissa' modifies")
