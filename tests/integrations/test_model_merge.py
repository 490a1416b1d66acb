"""``frogzmq model merge`` is compared with PEFT's own merge."""

from __future__ import annotations

import errno
import json
import weakref
from importlib.util import find_spec

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.frameworks.model_commands import (  # noqa: F401
    CUSTOM_CODE,
    edit_json,
    isolate_custom_code,
    isolated_hub_cache,
    limit_disk,
    run,
    save_base,
    save_fp8,
)
from support.frameworks.saved_models import (
    BLOCKS,
    auto_class,
    make_batch,
    nf4,
    save_adapter,
    save_model,
    save_multimodal,
)
from support.frameworks.tiny_llama import VOCABULARY, make_tokenizer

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


def assert_merged(directory, adapted):
    expected = adapted.merge_and_unload()
    merged, report = type(expected).from_pretrained(directory, device_map="cpu", output_loading_info=True)
    assert not report["missing_keys"]
    assert not report["mismatched_keys"]
    assert merged.config.architectures == [type(expected).__name__]
    torch.testing.assert_close(merged.state_dict(), expected.state_dict())


@pytest.fixture
def adapted(tmp_path):
    """A Llama model, saved in ``base``, with an adapter that is saved in ``adapter``."""
    return save_adapter(
        tmp_path / "adapter", auto_class("llama").from_pretrained(save_model(tmp_path / "base"))
    )


@pytest.mark.table("merges", in_ci=["llama-{'task_type': 'CAUSAL_LM'}", "moe-{}"])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("llama", {"task_type": "CAUSAL_LM"}),
        ("llama", {"target_modules": ["q_proj", "lm_head"], "modules_to_save": ["input_layernorm"]}),
        ("moe", {}),
        ("moe", {"target_parameters": ["experts.gate_up_proj", "experts.down_proj"]}),
        ("qwen3", {}),
        ("qwen3", {"modules_to_save": ["lm_head"]}),
        ("pickled", {}),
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
        large = (each for key, each in state_dict.items() if key.endswith("proj.weight"))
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
    edit_json(tmp_path / "adapter" / "adapter_config.json", layer_replication=[[0, 2], [1, 2]])
    refuses("layer_replication=.* modifies")
    edit_json(tmp_path / "adapter" / "adapter_config.json", init_lora_weights="pissa")
    refuses("init_lora_weights='pissa' modifies")


def stored_tensors(directory):
    return {
        key: tensor for path in directory.glob("*.safetensors") for key, tensor in load_file(path).items()
    }


def test_merge_keeps_the_other_files_of_the_base_but_not_its_old_weights(tmp_path, adapted):
    kept = [
        "LICENSE",
        "README.md",
        "tokenizer.model",
        "voices.pt",
        "2_Dense/model.safetensors",
        "assets/a/b.png",
    ]
    copies = ["pytorch_model.bin", "flax_model.msgpack", "fp16.safetensors", "q4.gguf", "onnx/model.onnx"]
    copies += ["original/consolidated.00.pth", "checkpoint-5/optimizer.pt", ".git/HEAD", "half/weights.bin"]
    for name in [*kept, *copies, "special_tokens_map.json"]:
        (tmp_path / "base" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "base" / name).write_text("{}")
    (tmp_path / "base" / "half" / "config.json").write_text('{"model_type": "llama"}')
    make_tokenizer().save_pretrained(tmp_path / "base")
    make_tokenizer().save_pretrained(adapter := (tmp_path / "adapter").rename(tmp_path / "base" / "lora"))
    run("merge", adapter, merged := tmp_path / "base" / "merged")
    names = {path.relative_to(merged).as_posix() for path in merged.rglob("*") if path.is_file()}
    written = {"config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json"}
    assert {name for name in names if not name.startswith("model")} == {*kept, *written}
    assert len({(merged / name).stat().st_mode for name in names}) == 1


def test_merge_downloads_the_other_files_of_the_base_but_not_its_old_weights(tmp_path, adapted, hub):
    for name in ("LICENSE", "tf_model.h5"):
        (tmp_path / "base" / name).write_text(name)
    (tmp_path / "hub").mkdir()
    (tmp_path / "base").rename(tmp_path / "hub" / "model")
    run("merge", tmp_path / "adapter", tmp_path / "merged", "--base", "org/model", "--revision", "c" * 40)
    assert (tmp_path / "merged" / "LICENSE").read_text() == "LICENSE"
    assert "tf_model.h5" not in hub


def test_merge_keeps_the_tensors_that_the_class_ignores(tmp_path):
    from transformers import AutoModelForCausalLM, AutoModelForImageTextToText

    base = save_multimodal(tmp_path / "base")
    before = stored_tensors(base) | {"mtp.fc.weight": torch.randn(4, 4)}
    save_file(before, base / "model.safetensors", {"format": "pt"})
    adapted = save_adapter(tmp_path / "adapter", AutoModelForCausalLM.from_pretrained(base))
    run("merge", tmp_path / "adapter", tmp_path / "merged")
    after = stored_tensors(tmp_path / "merged")
    assert after.keys() == before.keys()
    assert all(torch.equal(after[key], before[key]) for key in before if "language_model" not in key)
    whole = AutoModelForImageTextToText.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(whole(**make_batch()).logits, adapted.eval()(**make_batch()).logits)
    run("merge", tmp_path / "adapter", tmp_path / "small", "--4bit")
    assert stored_tensors(tmp_path / "small").keys() > before.keys()


def test_merge_accepts_a_missing_pooler_only_in_a_model_without_a_head(tmp_path, caplog):
    from transformers import BertConfig, BertForMaskedLM, BertForSequenceClassification, BertModel

    config = BertConfig(vocab_size=VOCABULARY, hidden_size=24, intermediate_size=24, num_hidden_layers=2)
    BertForMaskedLM(config).save_pretrained(tmp_path / "base")
    for model_class, code in ((BertForSequenceClassification, 2), (BertModel, 0)):
        model = model_class.from_pretrained(tmp_path / "base")
        save_adapter(tmp_path / "adapter", model, target_modules=["query"], modules_to_save=["classifier"])
        output = run("merge", tmp_path / "adapter", tmp_path / "merged", code=code)
        assert ("bert.pooler.dense" in output) == bool(code)
    assert "has no pooler" in caplog.text


def test_merge_omits_ignored_tensors_that_are_quantized(tmp_path, caplog):
    base = save_fp8(tmp_path / "base")
    extra = {
        "mtp.weight": torch.zeros(4, 4, dtype=torch.float8_e4m3fn),
        "mtp.weight_scale_inv": torch.ones(1, 1),
    }
    save_file(stored_tensors(base) | extra, base / "model.safetensors", {"format": "pt"})
    save_adapter(tmp_path / "adapter", auto_class("llama").from_pretrained(base, device_map="cpu"))
    run("merge", tmp_path / "adapter", tmp_path / "merged")
    assert "The result lacks mtp.weight" in caplog.text
    assert {tensor.dtype for tensor in stored_tensors(tmp_path / "merged").values()} == {torch.bfloat16}


@pytest.mark.table("merges")
def test_merge_quantizes_only_on_request_and_only_once(tmp_path, adapted, caplog):
    adapted.merge_and_unload().save_pretrained(tmp_path / "exact")
    expected = auto_class("llama").from_pretrained(
        tmp_path / "exact", quantization_config=nf4(), device_map="cpu"
    )
    run("merge", tmp_path / "adapter", tmp_path / "small", "--4bit")
    merged = auto_class("llama").from_pretrained(tmp_path / "small", device_map="cpu")
    assert merged.config.quantization_config.bnb_4bit_quant_type == "nf4"
    torch.testing.assert_close(merged.state_dict(), expected.state_dict())
    assert all(path.is_file() for path in (tmp_path / "small").iterdir())
    assert "can undo the training" not in caplog.text

    run("merge", tmp_path / "adapter", tmp_path / "again", "--4bit", "--base", tmp_path / "small")
    assert "can undo the training" in caplog.text


@pytest.mark.table("merges", in_ci=["False"])
@pytest.mark.parametrize("is_recorded", [False, True])
def test_merge_runs_custom_code_only_if_it_is_trusted(tmp_path, monkeypatch, is_recorded):
    from frogzmq.integrations.adapter_record import record_with_adapters

    isolate_custom_code(tmp_path, monkeypatch)
    base = save_model(tmp_path / "base")
    (base / "custom.py").write_text(CUSTOM_CODE)
    auto_map = {"AutoConfig": "custom.CustomConfig", "AutoModelForCausalLM": "custom.CustomForCausalLM"}
    edit_json(base / "config.json", model_type="custom", auto_map=auto_map)
    model = auto_class("llama").from_pretrained(base, trust_remote_code=True)
    adapted = save_adapter(tmp_path / "adapter", model, modules_to_save=["extra"], task_type="CAUSAL_LM")
    if is_recorded:
        record_with_adapters(adapted)
        adapted.save_pretrained(tmp_path / "adapter")
    assert "pass --trust-remote-code" in run("merge", tmp_path / "adapter", tmp_path / "merged", code=2)
    run("merge", tmp_path / "adapter", tmp_path / "merged", "--trust-remote-code")
    merged = auto_class("llama").from_pretrained(tmp_path / "merged", trust_remote_code=True)
    torch.testing.assert_close(merged.state_dict(), adapted.merge_and_unload().state_dict())


def test_merge_infers_the_end_of_a_turn_and_warns_about_what_it_cannot_know(tmp_path, adapted, caplog):
    from transformers import GenerationConfig

    make_tokenizer().save_pretrained(tmp_path / "base")
    tokenizer = make_tokenizer()
    tokenizer.add_special_tokens({"extra_special_tokens": ["w30", "unused"]})
    tokenizer.chat_template = "{% for message in messages %}{{ message.content }} w30 {% endfor %}"
    tokenizer.save_pretrained(tmp_path / "adapter")
    run("merge", tmp_path / "adapter", tmp_path / "merged")
    assert GenerationConfig.from_pretrained(tmp_path / "merged").eos_token_id == [1, 30]
    assert "does not record the model that was trained" in caplog.text
    assert (
        f"The tokenizer has {VOCABULARY + 1} tokens, but the embeddings have only {VOCABULARY}" in caplog.text
    )


@pytest.mark.table("merges")
@pytest.mark.skipif(not find_spec("sentence_transformers"), reason="needs sentence-transformers")
def test_a_merged_sentence_transformer_has_the_same_embeddings(tmp_path):
    from peft import LoraConfig
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer.modules import Dense, Normalize

    make_tokenizer().save_pretrained(save_model(tmp_path / "backbone"))
    model = SentenceTransformer(str(tmp_path / "backbone"), device="cpu")
    model.extend([Dense(64, 8), Normalize()])
    model.save_pretrained(str(tmp_path / "base"), create_model_card=False)
    model = SentenceTransformer(str(tmp_path / "base"), device="cpu")
    model.add_adapter(LoraConfig(task_type="FEATURE_EXTRACTION", init_lora_weights=False))
    torch.nn.init.normal_(model[2].linear.weight)
    model.save_pretrained(str(tmp_path / "adapter"), create_model_card=False)
    run("merge", tmp_path / "adapter", tmp_path / "merged")
    merged, sentences = SentenceTransformer(str(tmp_path / "merged"), device="cpu"), ["w03 w04", "w07"]
    torch.testing.assert_close(merged.encode(sentences), model.encode(sentences))
