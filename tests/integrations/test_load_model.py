"""``load_model`` produces the results of ``from_pretrained``, or raises an error that names the remedy."""

from __future__ import annotations

import copy
import gc
import pickle
import re
import shutil
import weakref
from functools import partial

import pytest
import torch
from support.devices import device
from support.frameworks.saved_models import (
    ARCHITECTURES,
    BLOCKS,
    STREAM_ALL,
    add_adapter,
    auto_class,
    gradients,
    make_batch,
    nf4,
    save_model,
)
from support.frameworks.tiny_llama import VOCABULARY, make_tokenizer

from frogzmq.algorithms.quantized_layers import stop_repacking
from frogzmq.errors import ConfigError
from frogzmq.streaming import budgets
from frogzmq.streaming.omitted import omit_streamed, restore_streamed
from frogzmq.streaming.tensor import StreamedTensor, streams_of

pytestmark = [
    pytest.mark.integration,
    pytest.mark.ecosystem,
    pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad"),
    pytest.mark.filterwarnings("ignore:.*gradient_checkpointing:FutureWarning"),
]
TOLERANCE = {"atol": 1e-6, "rtol": 0}
VARIANTS = {
    "plain": {},
    "NF4 with DoRA": {"quantization": {"bnb_4bit_use_double_quant": True}, "lora": {"use_dora": True}},
    "NF4 with autocast": {"quantization": {}, "autocast": True, "reentrant": True},
    "DoRA with dropout": {"lora": {"use_dora": True, "lora_dropout": 0.1}, "reentrant": False},
    "autocast": {"autocast": True},
}


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Return a function that returns the directory of an architecture's checkpoint."""
    root = tmp_path_factory.mktemp("models")
    return lambda name="llama": root / name if (root / name).exists() else save_model(root / name, name)


@pytest.fixture(autouse=True)
def offload_folder(monkeypatch, tmp_path):
    monkeypatch.setattr("huggingface_hub.constants.HF_HOME", str(tmp_path / "home"))
    monkeypatch.setattr("frogzmq.streaming.files.is_memory_backed", lambda _: False)
    return tmp_path / "home"


def load_streamed(path, architecture="llama", **options):
    from frogzmq.integrations.transformers import load_model

    return load_model(
        auto_class(architecture), path, **{"max_memory": STREAM_ALL, "device_map": "cpu"} | options
    )


def load_ordinary(path, architecture="llama", **options):
    model = auto_class(architecture).from_pretrained(path, **options)
    stop_repacking(model)  # on some CPUs, generation would round the scales of 4-bit weights
    return model


def results(model, architecture="llama", autocast=False, where="cpu"):
    """Return the gradients of two consecutive backward passes, and the logits of a generation."""
    passes = []
    for seed in range(2):
        torch.manual_seed(seed)
        # In torch 2.8, the cache can cost the ordinary 4-bit model a part of its gradients.
        with torch.autocast("cpu", enabled=autocast, cache_enabled=False):
            loss = model.train()(**make_batch(architecture, seed, where)).loss
        loss.backward()
        passes.append(gradients(model))
    assert any(each.any() for each in passes[0].values())
    batch = make_batch(architecture, 2, where)
    with torch.inference_mode() if where == "cpu" else torch.no_grad():
        if architecture == "vit" or where != "cpu":
            return passes, model.eval()(**batch).logits.cpu()
        options = {"max_new_tokens": 3, "output_logits": True, "return_dict_in_generate": True}
        options |= {"output_router_logits": False} if architecture == "moe" else {}
        return passes, model.eval().generate(input_ids=batch["input_ids"], **options).logits


@pytest.mark.table("models", in_ci=["llama-plain", "qwen3-NF4 with DoRA", "gpt2-autocast"])
@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_gradients_and_generated_logits_equal_the_ordinary_ones(saved, architecture, variant):
    settings = VARIANTS[variant]
    outcomes = []
    for load in (load_streamed, load_ordinary):
        options = (
            {"quantization_config": nf4(**settings["quantization"])} if "quantization" in settings else {}
        )
        model = load(saved(architecture), architecture, **options)
        if "reentrant" in settings:
            model.gradient_checkpointing_enable({"use_reentrant": settings["reentrant"]})
            model.enable_input_require_grads()
        model = add_adapter(model, architecture, **settings.get("lora", {}))
        outcomes.append(results(model, architecture, settings.get("autocast", False)))
        assert [len(each.blocks) for each in streams_of(model)] == [BLOCKS] * (load is load_streamed)
    torch.testing.assert_close(*outcomes, **TOLERANCE)


def prepare_for_kbit_training(model):
    from peft import prepare_model_for_kbit_training

    return add_adapter(prepare_model_for_kbit_training(model, use_gradient_checkpointing=False))


def resize_embeddings(model):
    torch.manual_seed(0)
    model.resize_token_embeddings(40, mean_resizing=False)
    return add_adapter(model)


@pytest.mark.table("models", in_ci=["kbit training"])
@pytest.mark.parametrize(
    ("architecture", "prepare", "options"),
    [
        ("llama", prepare_for_kbit_training, {"dtype": torch.bfloat16}),
        ("llama", resize_embeddings, {}),
        (
            "llama",
            partial(add_adapter, target_modules=["q_proj"], modules_to_save=["down_proj", "lm_head"]),
            {},
        ),
        ("moe", partial(add_adapter, architecture="moe", target_parameters=["mlp.experts.down_proj"]), {}),
    ],
    ids=["kbit training", "resized embeddings", "modules_to_save", "fused experts"],
)
def test_common_preparations_keep_the_model_streamed(saved, architecture, prepare, options):
    streamed, ordinary = (
        prepare(load(saved(architecture), architecture, **options)) for load in (load_streamed, load_ordinary)
    )
    torch.testing.assert_close(results(streamed, architecture), results(ordinary, architecture), **TOLERANCE)
    assert streams_of(streamed)


def test_model_that_clamps_a_small_matrix_in_place_has_the_ordinary_gradients(tmp_path):
    from transformers import Gemma3nForCausalLM, Gemma3nTextConfig

    sizes = {"hidden_size": 64, "intermediate_size": 128, "hidden_size_per_layer_input": 8, "laurel_rank": 4}
    sizes |= {"vocab_size": VOCABULARY, "vocab_size_per_layer_input": VOCABULARY, "head_dim": 16}
    sizes |= {"num_hidden_layers": 3, "num_attention_heads": 4, "num_kv_shared_layers": 0}
    Gemma3nForCausalLM(Gemma3nTextConfig(**sizes, altup_coef_clip=0.01)).save_pretrained(tmp_path)
    streamed, ordinary = (add_adapter(load(tmp_path), "moe") for load in (load_streamed, load_ordinary))
    torch.testing.assert_close(results(streamed), results(ordinary), **TOLERANCE)
    assert streams_of(streamed)


def test_checkpoint_that_omits_a_small_matrix_still_loads(saved, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("frogzmq.streaming.blocks.SMALL_MATRIX_VALUES", 0)  # as in earlier releases
        state = load_streamed(saved("moe"), "moe").state_dict()
    omit_streamed(state)
    model = load_streamed(saved("moe"), "moe")
    router = "model.layers.0.mlp.gate.weight"
    assert (state[router].ndim, type(model.get_parameter(router))) == (1, torch.nn.Parameter)
    restore_streamed(state, model.state_dict())
    model.load_state_dict(state)


def train_dpo(model, directory):
    from datasets import Dataset
    from peft import LoraConfig
    from trl import DPOConfig, DPOTrainer

    rows = [
        {"prompt": f"w{n:02} w03", "chosen": " w04 w05 w06", "rejected": f" w07 w{n:02}"}
        for n in range(8, 16)
    ]
    options = {"max_steps": 3, "per_device_train_batch_size": 2, "optim": "sgd", "learning_rate": 0.5}
    config = DPOConfig(str(directory), use_cpu=True, bf16=False, save_strategy="no", report_to=[], **options)
    torch.manual_seed(0)
    trainer = DPOTrainer(
        model,
        args=config,
        train_dataset=Dataset.from_list(rows),
        processing_class=make_tokenizer(),
        peft_config=LoraConfig(r=4, target_modules="all-linear"),
    )
    trainer.train()
    trainer.save_model()
    return {name: each.detach() for name, each in trainer.model.named_parameters() if each.requires_grad}


@pytest.mark.table("models")
def test_dpo_trainer_trains_the_ordinary_adapter_and_plain_peft_loads_it(saved, tmp_path):
    from peft import PeftModel

    streamed = train_dpo(load_streamed(saved()), tmp_path / "streamed")
    torch.testing.assert_close(
        streamed, train_dpo(load_ordinary(saved()), tmp_path / "ordinary"), **TOLERANCE
    )
    assert all(each.any() for each in streamed.values())
    loaded = dict(PeftModel.from_pretrained(load_ordinary(saved()), tmp_path / "streamed").named_parameters())
    assert all(torch.equal(loaded[name], each) for name, each in streamed.items())


def results_on_the_device(path, ram):
    where = device.register()
    model = load_streamed(
        path,
        device_map=where,
        max_memory={0: "500KB", "cpu": ram},
        attn_implementation="eager",
        use_kernels=False,
    )
    tiers = [block.tier.value for block in streams_of(model)[0].blocks]
    assert {each.device for each in model.parameters()} == {where}
    return tiers, results(add_adapter(model), where=where)


@pytest.mark.table("models")
@device.required
def test_model_is_placed_in_three_tiers_on_an_accelerator(saved, members):
    (member,) = members.start(partial(results_on_the_device, saved(), "900KB"))
    members.finish()
    tiers, (passes, logits) = member.value
    assert tiers == ["disk", "disk", "RAM", "disk", "RAM"]
    ordinary = add_adapter(load_ordinary(saved(), attn_implementation="eager"))
    torch.testing.assert_close(passes, results(ordinary)[0], **TOLERANCE)
    torch.testing.assert_close(logits, ordinary(**make_batch(seed=2)).logits, **TOLERANCE)


# --------------------------------------------------------------------------------------------- placement
def test_model_that_fits_has_ordinary_tensors(saved, caplog):
    model = load_streamed(saved(), max_memory=None)
    assert {type(each) for each in model.parameters()} == {torch.nn.Parameter}
    assert not [record for record in caplog.records if record.name.startswith("frogzmq")]


@pytest.mark.parametrize(("budget", "level"), [("800KB", "INFO"), (0, "WARNING")])
def test_placement_is_routine_unless_it_overruns_the_budget(saved, caplog, budget, level):
    load_streamed(saved(), max_memory=budget)
    assert [record.levelname for record in caplog.records if record.name.startswith("frogzmq")] == [level]


def test_free_memory_or_the_variable_decides_what_is_streamed(saved, monkeypatch, caplog):
    def streamed_blocks():
        return [block.name for block in streams_of(load_streamed(saved(), max_memory=None))[0].blocks]

    monkeypatch.setattr(budgets, "available_memory", lambda: 1_000_000)
    assert len(streamed_blocks()) == BLOCKS - 1
    monkeypatch.setenv("FROGZMQ_MAX_MEMORY", "800KB")
    assert streamed_blocks() == ["model.layers.0", "model.layers.2", "model.layers.4"]
    assert "451.3 KiB in RAM (3 of 6 blocks), 432.0 KiB on disk (3 of 6 blocks)." in caplog.text
    monkeypatch.delenv("FROGZMQ_MAX_MEMORY")
    monkeypatch.setattr(budgets, "available_memory", lambda: 300_000)
    with pytest.raises(ConfigError, match="need at least 307.3 KiB on cpu .* load it in 4 bits"):
        streamed_blocks()


@pytest.mark.parametrize(
    ("architecture", "budget", "casts", "growth"),
    [
        ("llama", "400KB", True, "225.6 KiB"),
        ("llama", "500KB", True, "441.6 KiB"),
        ("qwen3", "500KB", True, "438.0 KiB"),
        ("llama", "1MB", True, None),
        ("llama", 0, False, None),
    ],
    ids=["streamed", "whole", "tied", "within the budget", "no cast"],
)
def test_cast_beyond_the_budget_causes_one_warning(saved, caplog, architecture, budget, casts, growth):
    model = load_streamed(saved(architecture), max_memory=budget, dtype=torch.bfloat16)
    model(**make_batch())  # an evaluation before the cast
    results(prepare_for_kbit_training(model) if casts else add_adapter(model))
    expected = [growth] if growth else []
    assert (
        re.findall("A cast after loading has added (.*) to .* exceeds their budget", caplog.text) == expected
    )
    assert not any(module._forward_pre_hooks for module in model.model.layers)


@pytest.mark.table("models")
def test_model_that_fits_can_be_copied_compiled_and_freed(saved):
    model = load_streamed(saved(), max_memory=None)
    expected = model(**make_batch()).logits.detach()
    assert copy.deepcopy(model)(**make_batch()).logits.equal(expected)
    block = weakref.ref(load_streamed(saved(), max_memory=None).model.layers[0])
    gc.collect()
    assert block() is None
    assert torch.compile(model, backend="eager", fullgraph=True)(**make_batch()).logits.allclose(expected)


def test_blocks_that_fit_can_be_pickled_without_frogzmq(saved):
    blocks = load_streamed(saved(), max_memory=None).model.layers
    for block in blocks:
        # With Transformers 5.6 and `kernels`, this has a local class. A stock model cannot be pickled either.
        vars(block.self_attn).pop("_hidden_kernels", None)
    pickled = pickle.dumps(blocks)
    assert b"frogzmq.streaming" not in pickled
    assert len(pickle.loads(pickled)) == BLOCKS


def save_shards(source, directory):
    load_ordinary(source).save_pretrained(directory, max_shard_size="100KB")


def save_quantized(source, directory):
    load_ordinary(source, quantization_config=nf4(bnb_4bit_use_double_quant=True)).save_pretrained(directory)


def save_pickle(source, directory):
    shutil.copytree(source, directory, ignore=shutil.ignore_patterns("*.safetensors"))
    torch.save(load_ordinary(source).state_dict(), directory / "pytorch_model.bin")


@pytest.mark.table("models", in_ci=["copytree-options0-False", "copytree-options3-True"])
@pytest.mark.parametrize(
    ("save", "options", "is_copied"),
    [
        (shutil.copytree, {}, False),
        (save_shards, {}, False),
        (save_quantized, {}, False),
        (shutil.copytree, {"dtype": torch.bfloat16}, True),
        (save_pickle, {}, True),
    ],
)
def test_checkpoint_is_copied_only_if_it_needs_conversion(
    saved, tmp_path, offload_folder, save, options, is_copied
):
    save(saved(), tmp_path / "model")
    streamed, ordinary = (load(tmp_path / "model", **options) for load in (load_streamed, load_ordinary))
    assert offload_folder.exists() == is_copied
    assert streams_of(streamed)[0].bytes_read == 0
    torch.testing.assert_close(results(add_adapter(streamed)), results(add_adapter(ordinary)), **TOLERANCE)


def test_directory_of_an_adapter_loads_with_its_base(saved, tmp_path):
    add_adapter(load_ordinary(saved())).save_pretrained(tmp_path / "adapter")
    streamed, ordinary = (load(tmp_path / "adapter") for load in (load_streamed, load_ordinary))
    assert isinstance(streamed.model.layers[0].mlp.up_proj.base_layer.weight, StreamedTensor)
    torch.testing.assert_close(streamed(**make_batch()).logits, ordinary(**make_batch()).logits, **TOLERANCE)


# ------------------------------------------------------------------------------------------------ errors
@pytest.mark.parametrize(
    ("action", "message"),
    [
        (lambda model, _: model(**make_batch()).loss.backward(), "Only an adapter can be trained"),
        (lambda model, _: add_adapter(model, init_lora_weights="pissa"), "use the default init_lora_weights"),
        (lambda model, _: add_adapter(model, init_lora_weights="olora"), "use the default init_lora_weights"),
        (lambda model, _: add_adapter(model).merge_and_unload(), "run `frogzmq model merge`"),
        (lambda model, _: add_adapter(model).merge_and_unload(safe_merge=True), "run `frogzmq model merge`"),
        (lambda model, _: copy.deepcopy(model), "call load_model\\(\\) again"),
        (lambda model, directory: model.save_pretrained(directory), "Save only the adapter"),
    ],
)
@pytest.mark.filterwarnings("ignore:TypedStorage is deprecated")
def test_what_cannot_work_names_the_remedy(saved, tmp_path, action, message):
    with pytest.raises(ConfigError, match=message):
        action(load_streamed(saved()), tmp_path)


def test_activation_offloading_is_refused_by_name(saved, tmp_path, monkeypatch):
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    model = add_adapter(load_streamed(saved()))
    config = SFTConfig(str(tmp_path), use_cpu=True, bf16=False, report_to=[], activation_offloading=True)
    data = Dataset.from_dict({"input_ids": [[2, 3, 4]]})
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda *_, **__: torch.device("cpu"))
    with pytest.raises(ConfigError, match="is streamed.* Set TRL's activation_offloading=False"):
        SFTTrainer(model, config, train_dataset=data, processing_class=make_tokenizer())


def test_failed_load_names_the_remedy_and_leaves_the_stock_loader_unchanged(saved):
    from transformers import BitsAndBytesConfig

    from frogzmq.integrations.transformers import load_model

    with pytest.raises(ConfigError, match="only unquantized weights and bitsandbytes' 4-bit weights"):
        load_streamed(saved(), quantization_config=BitsAndBytesConfig(load_in_8bit=True))
    with pytest.raises(ConfigError, match="must name one device.* pass max_memory= instead"):
        load_streamed(saved(), device_map={"model": "cpu", "lm_head": "disk"})
    with pytest.raises(ConfigError, match="first argument must be a model class"):
        load_model(saved(), auto_class("llama"))
    assert not streams_of(load_ordinary(saved()))
