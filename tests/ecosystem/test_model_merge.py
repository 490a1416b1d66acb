"""``frogzmq model merge`` is compared with PEFT's own merge."""

from __future__ import annotations

import errno
import json
import weakref
from importlib.util import find_spec

import pytest
import torch
from support.model_commands import edit_json, isolated_hub_cache, limit_disk, run, save_base  # noqa: F401
from support.saved_models import BLOCKS, add_adapter, auto_class, save_model
from support.tiny_llama import VOCABULARY, make_tokenizer

from frogzmq.errors import ConfigError, StoreFull

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.skipif(
        not (find_spec("peft") and find_spec("bitsandbytes")), reason="needs PEFT and bitsandbytes"
    ),
    pytest.mark.filterwarnings("ignore::UserWarning:peft.*"),  # such as its advice on rounding and on ties
]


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
