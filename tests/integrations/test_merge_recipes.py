"""Trains each recipe, merges it with the command, and compares the result with the trained model."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from importlib.util import find_spec
from typing import Any

import pytest
import torch
from support.frameworks.model_commands import isolated_hub_cache, run, save_fp8, save_mxfp4  # noqa: F401
from support.frameworks.saved_models import make_batch, nf4, save_model, save_multimodal
from support.frameworks.tiny_llama import VOCABULARY, make_tokenizer

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.skipif(
        not (find_spec("trl") and find_spec("bitsandbytes")), reason="needs TRL and bitsandbytes"
    ),
    pytest.mark.filterwarnings("ignore::UserWarning"),  # PEFT's advice on ties and on saved embeddings
]

LM = "AutoModelForCausalLM"
TEXT = make_batch()
NEW_TOKENS = [VOCABULARY, VOCABULARY + 1]
TEXT_WITH_NEW_TOKENS = dict.fromkeys(TEXT, TEXT["input_ids"].index_fill(1, torch.tensor([2]), VOCABULARY + 1))
CLASSES = {"input_ids": TEXT["input_ids"], "labels": torch.tensor([0, 2])}
_random = torch.Generator().manual_seed(0)
SPEECH = {"input_features": torch.randn(2, 8, 32, generator=_random), "labels": TEXT["labels"]}
IMAGE_TOKEN = 31
IMAGES = {
    "input_ids": TEXT["input_ids"].clamp(max=30).index_fill(1, torch.arange(4), IMAGE_TOKEN),
    "pixel_values": torch.randn(2, 3, 16, 16, generator=_random),
    "labels": TEXT["labels"],
}


def tiny(architecture="llama", **changes):
    return lambda directory: save_model(directory, architecture, **changes)


def stored_with(quantization, architecture="llama"):
    def save(directory):
        import transformers

        source = save_model(directory.with_name("source"), architecture)
        model = transformers.AutoModelForCausalLM.from_pretrained(source, quantization_config=quantization())
        model.save_pretrained(directory)

    return save


def int8():
    import transformers

    return transformers.BitsAndBytesConfig(load_in_8bit=True)


def save_whisper(directory):
    import transformers

    sizes = {"d_model": 32, "encoder_ffn_dim": 32, "decoder_ffn_dim": 32, "num_mel_bins": 8}
    config = transformers.WhisperConfig(
        vocab_size=VOCABULARY,
        encoder_layers=2,
        decoder_layers=2,
        encoder_attention_heads=2,
        decoder_attention_heads=2,
        max_source_positions=16,
        pad_token_id=0,
        bos_token_id=1,
        eos_token_id=1,
        decoder_start_token_id=2,
        begin_suppress_tokens=None,
        **sizes,
    )
    transformers.WhisperForConditionalGeneration(config).save_pretrained(directory)


def save_llava(directory):
    import transformers

    layers = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlavaConfig(
        vision_config=transformers.CLIPVisionConfig(image_size=16, patch_size=8, **layers),
        text_config=transformers.LlamaConfig(vocab_size=VOCABULARY, **layers),
        image_token_index=IMAGE_TOKEN,
        vision_feature_layer=-1,
    )
    transformers.LlavaForConditionalGeneration(config).save_pretrained(directory)


def save_bart(directory):
    import transformers

    sizes = {"d_model": 32, "encoder_ffn_dim": 32, "decoder_ffn_dim": 32, "max_position_embeddings": 32}
    config = transformers.BartConfig(vocab_size=VOCABULARY, encoder_layers=2, decoder_layers=2, **sizes)
    transformers.BartForConditionalGeneration(config).save_pretrained(directory)


def save_gemma4(directory):
    import transformers

    config = transformers.Gemma4TextConfig(
        vocab_size=VOCABULARY,
        vocab_size_per_layer_input=VOCABULARY,
        hidden_size=32,
        hidden_size_per_layer_input=8,
        intermediate_size=32,
        num_hidden_layers=2,
        head_dim=8,
    )
    transformers.Gemma4ForCausalLM(config).save_pretrained(directory)


def save_bert(directory):
    import transformers

    layers = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=VOCABULARY, **layers)
    transformers.BertForPreTraining(config).save_pretrained(directory)


def add_tokens(model, tokenizer):
    tokenizer.add_tokens(["new", "newer"])
    model.resize_token_embeddings(len(tokenizer))


def add_tokens_and_padding(model, tokenizer):
    tokenizer.add_tokens(["new", "newer"])
    model.resize_token_embeddings(len(tokenizer), pad_to_multiple_of=64)


def add_padding_token(model, tokenizer):
    tokenizer.add_special_tokens({"pad_token": "[PAD]"})
    model.resize_token_embeddings(len(tokenizer))


def sample_briefly(model, _tokenizer):
    model.generation_config.update(repetition_penalty=5.0, no_repeat_ngram_size=1, temperature=0.5)


@dataclass
class Recipe:
    """A way to fine-tune.

    Attributes:
        method: The options of an adapter other than LoRA.
        needs_record: Whether the adapter's tensors and its tokenizer cannot show what the script has changed.
        is_offline: Whether PEFT is unable to read the base's configuration while it saves.
    """

    save_base: Callable = field(default_factory=tiny)
    auto_class: str = LM
    loading: Callable[[], dict[str, Any]] = dict
    change: Callable | None = None
    lora: dict[str, Any] = field(default_factory=dict)
    method: dict[str, Any] | None = None
    batch: dict[str, Any] = field(default_factory=TEXT.copy)
    needs_record: bool = False
    is_offline: bool = False
    tolerance: float = 1e-4


def with_new_tokens(architecture="llama", change=add_tokens, is_offline=False, **lora):
    return Recipe(
        tiny(architecture), change=change, lora=lora, batch=TEXT_WITH_NEW_TOKENS, is_offline=is_offline
    )


def dequantized(config_class):
    def options():
        import transformers

        quantization = getattr(transformers, config_class)(dequantize=True)
        return {"dtype": torch.float32, "quantization_config": quantization}

    return options


RECIPES = {
    "LoRA": Recipe(lora={"task_type": "CAUSAL_LM"}),
    "DoRA": Recipe(lora={"use_dora": True}),
    "IA3": Recipe(method={"peft_type": "IA3", "task_type": "CAUSAL_LM"}),
    "GPT-2": Recipe(tiny("gpt2"), lora={"bias": "all"}),
    "experts": Recipe(tiny("moe"), lora={"target_modules": [], "target_parameters": ["experts.down_proj"]}),
    "T5": Recipe(tiny("t5"), "AutoModelForSeq2SeqLM", lora={"task_type": "SEQ_2_SEQ_LM"}),
    "T5 with its head": Recipe(
        tiny("t5"), "AutoModelForSeq2SeqLM", lora={"target_modules": ["q", "lm_head"]}
    ),
    "tied, on the head": Recipe(tiny("qwen3"), lora={"target_modules": ["q_proj", "lm_head"]}),
    "tied, on both": Recipe(tiny("gemma"), lora={"target_modules": ["embed_tokens", "lm_head"]}),
    "tied, kept tied": Recipe(
        tiny("qwen3"), lora={"target_modules": ["q_proj", "embed_tokens"], "ensure_weight_tying": True}
    ),
    "stored in NF4": Recipe(stored_with(lambda: nf4(bnb_4bit_use_double_quant=True))),
    "stored in NF4, DoRA": Recipe(stored_with(nf4), lora={"use_dora": True}),
    "stored in NF4, GPT-2": Recipe(stored_with(nf4, "gpt2")),
    "stored in 8 bits": Recipe(stored_with(int8), tolerance=0.05),  # it also rounds the activations
    "quantized while loading": Recipe(loading=lambda: {"quantization_config": nf4()}, needs_record=True),
    "stored in FP8": Recipe(save_fp8, loading=dequantized("FineGrainedFP8Config")),
    "stored in FP8, with 8-bit scales": Recipe(
        lambda directory: save_fp8(directory, torch.float8_e8m0fnu),
        loading=dequantized("FineGrainedFP8Config"),
    ),
    "stored in MXFP4": Recipe(
        save_mxfp4, loading=dequantized("Mxfp4Config"), lora={"target_modules": ["q_proj"]}
    ),
    "frozen new tokens": with_new_tokens(),
    "frozen new tokens, offline": with_new_tokens(is_offline=True),
    "new padding token": Recipe(change=add_padding_token),
    "new tokens in BART": Recipe(
        save_bart,
        "AutoModelForSeq2SeqLM",
        change=add_tokens,
        lora={"modules_to_save": ["lm_head"]},
        batch=TEXT_WITH_NEW_TOKENS,
    ),
    "new tokens in every layer": Recipe(save_gemma4, change=add_tokens, batch=TEXT_WITH_NEW_TOKENS),
    "padded embeddings": with_new_tokens(change=add_tokens_and_padding),
    "saved embeddings": with_new_tokens(modules_to_save=["embed_tokens", "lm_head"], is_offline=True),
    "saved head": with_new_tokens(modules_to_save=["lm_head"], is_offline=True),
    "adapted embeddings": with_new_tokens(target_modules=["embed_tokens", "lm_head"]),
    "trainable tokens": with_new_tokens(trainable_token_indices=NEW_TOKENS),
    "trainable tokens, tied": with_new_tokens("qwen3", trainable_token_indices=NEW_TOKENS),
    "trainable tokens, offline": with_new_tokens(
        trainable_token_indices={"embed_tokens": NEW_TOKENS}, is_offline=True
    ),
    "only trainable tokens": Recipe(
        change=add_tokens,
        method={"peft_type": "TRAINABLE_TOKENS", "token_indices": NEW_TOKENS},
        batch=TEXT_WITH_NEW_TOKENS,
    ),
    "longer context": Recipe(
        loading=lambda: {"rope_parameters": {"rope_type": "linear", "factor": 4.0, "rope_theta": 100.0}},
        needs_record=True,
    ),
    "generation settings": Recipe(change=sample_briefly, needs_record=True),
    "named labels": Recipe(
        auto_class="AutoModelForSequenceClassification",
        loading=lambda: {"id2label": {0: "frog", 1: "toad", 2: "newt"}},
        lora={"task_type": "SEQ_CLS"},
        batch=CLASSES,
        needs_record=True,
    ),
    "reward model": Recipe(
        auto_class="AutoModelForSequenceClassification",
        loading=lambda: {"num_labels": 1},
        lora={"task_type": "SEQ_CLS"},
        batch=CLASSES | {"labels": torch.tensor([1.0, -1.0])},
    ),
    "vision-language": Recipe(
        save_llava, "AutoModelForImageTextToText", lora={"task_type": "CAUSAL_LM"}, batch=IMAGES
    ),
    "vision-language, new tokens": Recipe(
        save_llava, "AutoModelForImageTextToText", change=add_tokens, batch=TEXT_WITH_NEW_TOKENS
    ),
    "multimodal as a whole": Recipe(
        save_multimodal, "AutoModelForImageTextToText", lora={"task_type": "CAUSAL_LM"}
    ),
    "multimodal as a language model": Recipe(save_multimodal, lora={"task_type": "CAUSAL_LM"}),
    "multimodal as a language model in 4 bits": Recipe(
        save_multimodal, loading=lambda: {"quantization_config": nf4()}, needs_record=True
    ),
    "Whisper": Recipe(save_whisper, "AutoModelForSpeechSeq2Seq", batch=SPEECH),
    "image classifier": Recipe(
        tiny("vit"),
        "AutoModelForImageClassification",
        lora={"modules_to_save": ["classifier"]},
        batch=make_batch("vit"),
    ),
    "embedding model": Recipe(
        save_bert,
        "AutoModel",
        lora={"task_type": "FEATURE_EXTRACTION"},
        batch={"input_ids": TEXT["input_ids"]},
    ),
}
CASES = [(name, True) for name in RECIPES]
CASES += [(name, False) for name, recipe in RECIPES.items() if not recipe.needs_record]


def predict(model, batch):
    """Return the logits or the hidden states, and the generated tokens if the model can generate."""
    inputs = {name: tensor for name, tensor in batch.items() if name != "labels"}
    with torch.no_grad():
        output = model.eval()(**batch)
        values = output.logits if "logits" in output else output.last_hidden_state
        if not model.can_generate():
            return values, None
        return values, model.generate(**inputs, max_new_tokens=6).tolist()


def train(model, batch):
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=0.01)
    for _ in range(3):
        output = model.train()(**batch)
        loss = output.loss if "loss" in output else output.last_hidden_state[..., 0].square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def distance(values, expected):
    return float((values - expected).norm() / expected.norm())


@pytest.mark.table(
    "merges", in_ci=["LoRA-True", "LoRA-False", "stored in NF4-True", "frozen new tokens-True"]
)
@pytest.mark.parametrize(("name", "is_recorded"), CASES)
def test_the_merged_model_is_the_trained_model(tmp_path, name, is_recorded):
    import peft
    import transformers

    from frogzmq.integrations.adapter_record import record_with_adapters
    from frogzmq.integrations.transformers import load_model

    recipe, base, adapter = RECIPES[name], tmp_path / "base", tmp_path / "adapter"
    auto_class, tokenizer = getattr(transformers, recipe.auto_class), make_tokenizer()
    torch.manual_seed(0)
    recipe.save_base(base)
    tokenizer.save_pretrained(base)
    model = load_model(auto_class, base, device_map="cpu", **recipe.loading())
    if recipe.change:
        recipe.change(model, tokenizer)
    transformers.trainer_utils.align_special_tokens(model, tokenizer)  # as the Trainer does
    untrained, _ = predict(model, recipe.batch)
    lora = {"peft_type": "LORA", "r": 4, "target_modules": "all-linear"} | recipe.lora
    model = peft.get_peft_model(model, peft.get_peft_config(recipe.method or lora))
    if is_recorded:
        record_with_adapters(model)
    train(model, recipe.batch)
    options = ["--dtype", "float32"]
    if recipe.is_offline:
        model.peft_config["default"].base_model_name_or_path = "org/base"
        options += ["--base", base]
    model.save_pretrained(adapter)
    tokenizer.save_pretrained(adapter)
    expected, expected_tokens = predict(model, recipe.batch)
    assert distance(untrained, expected) > 5 * recipe.tolerance

    run("merge", adapter, tmp_path / "merged", *options)
    merged, report = auto_class.from_pretrained(tmp_path / "merged", output_loading_info=True)
    values, tokens = predict(merged, recipe.batch)
    assert not report["missing_keys"]
    assert not hasattr(merged.config, "quantization_config")
    assert distance(values, expected) < recipe.tolerance
    assert tokens == expected_tokens
    assert merged.config.id2label == model.config.id2label
    assert merged.config.get_text_config().pad_token_id == model.config.get_text_config().pad_token_id
    assert (tmp_path / "merged" / "tokenizer.json").read_bytes() == (adapter / "tokenizer.json").read_bytes()
