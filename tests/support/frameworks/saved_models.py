"""Tiny Transformers checkpoints of several architectures, with inputs and adapters for them."""

from __future__ import annotations

from pathlib import Path

import torch
from support.frameworks.tiny_llama import VOCABULARY

BLOCKS = 6
STREAM_ALL = {"cpu": 0}
_DECODER = {
    "vocab_size": VOCABULARY,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": BLOCKS,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "pad_token_id": 0,
    "eos_token_id": 1,
    "bos_token_id": 1,
}
_ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]
# By name: the model type, the auto class, the configuration, and the layers that get an adapter.
ARCHITECTURES = {
    "llama": ("llama", "AutoModelForCausalLM", _DECODER, "all-linear"),
    "qwen3": ("qwen3", "AutoModelForCausalLM", _DECODER | {"tie_word_embeddings": True}, "all-linear"),
    "gemma": ("gemma3_text", "AutoModelForCausalLM", _DECODER | {"sliding_window": 4}, "all-linear"),
    "moe": (
        "qwen3_moe",
        "AutoModelForCausalLM",
        _DECODER
        | {
            "num_experts": 4,
            "num_experts_per_tok": 2,
            "moe_intermediate_size": 64,
            "output_router_logits": True,
        },
        _ATTENTION,
    ),
    "gpt2": (
        "gpt2",
        "AutoModelForCausalLM",
        {"vocab_size": VOCABULARY, "n_embd": 64, "n_layer": BLOCKS, "n_head": 4, "n_positions": 32}
        | {"bos_token_id": 1, "eos_token_id": 1, "pad_token_id": 0},
        "all-linear",
    ),
    "t5": (
        "t5",
        "AutoModelForSeq2SeqLM",
        {"vocab_size": VOCABULARY, "d_model": 64, "d_kv": 16, "d_ff": 128, "num_heads": 4}
        | {"num_layers": BLOCKS // 2, "decoder_start_token_id": 0},
        ["q", "v", "wi", "wo"],
    ),
    "vit": (
        "vit",
        "AutoModelForImageClassification",
        {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": BLOCKS, "num_attention_heads": 4}
        | {"image_size": 16, "patch_size": 8, "num_labels": 3},
        r".*\.\d+\..*(q_proj|v_proj|query|value)",
    ),
}


def auto_class(architecture):
    import transformers

    return getattr(transformers, ARCHITECTURES[architecture][1])


def save_model(directory, architecture="llama", dtype=torch.float32, **changes) -> Path:
    """Save a model with random weights, and return its directory."""
    from transformers import AutoConfig

    model_type, _, options, _ = ARCHITECTURES[architecture]
    torch.manual_seed(0)
    model = auto_class(architecture).from_config(AutoConfig.for_model(model_type, **options | changes))
    model.to(dtype).save_pretrained(directory)
    return Path(directory)


def nf4(**options):
    from transformers import BitsAndBytesConfig

    return BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", **options)


def add_adapter(model, architecture="llama", **options):
    """Return the model with a LoRA adapter. Both of its factors are random, so that both get gradients."""
    from peft import LoraConfig, get_peft_model

    torch.manual_seed(1)
    defaults = {"r": 4, "target_modules": ARCHITECTURES[architecture][3]}
    is_transposed = architecture == "gpt2" and not getattr(model, "is_loaded_in_4bit", False)
    model = get_peft_model(model, LoraConfig(**defaults | options, fan_in_fan_out=is_transposed))
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "lora_B" in name:
                parameter.copy_(0.02 * torch.randn(parameter.shape))
    return model


def make_batch(architecture="llama", seed=0, device="cpu"):
    generator = torch.Generator().manual_seed(seed)
    if architecture == "vit":
        batch = {
            "pixel_values": torch.randn(2, 3, 16, 16, generator=generator),
            "labels": torch.tensor([0, 2]),
        }
    else:
        tokens = torch.randint(2, VOCABULARY, (2, 8), generator=generator)
        batch = {"input_ids": tokens, "labels": tokens}
    return {name: each.to(device) for name, each in batch.items()}


def gradients(model):
    return {name: each.grad.cpu().clone() for name, each in model.named_parameters() if each.grad is not None}


def save_multimodal(directory) -> Path:
    """Save a Qwen3.5, whose one checkpoint loads as a language model and as a vision-language model."""
    from transformers import Qwen3_5Config, Qwen3_5ForConditionalGeneration

    text = _DECODER | {"num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"]}
    text |= {"linear_key_head_dim": 8, "linear_value_head_dim": 8}
    vision = {"depth": 2, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 64}
    torch.manual_seed(0)
    config = Qwen3_5Config(text_config=text, vision_config=vision)
    Qwen3_5ForConditionalGeneration(config).save_pretrained(directory)
    return Path(directory)


def save_adapter(directory, model, architecture="llama", **options):
    """Save an adapter in which every trainable tensor has changed, and return its model."""
    adapted = add_adapter(model, architecture, **options)
    with torch.no_grad():
        for each in adapted.parameters():
            if each.requires_grad:
                each.add_(0.05 * torch.randn(each.shape))
    adapted.save_pretrained(directory)
    return adapted
