"""The commands, configurations, data and tiny model with which the training programs are tested."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import yaml
from safetensors.numpy import save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

STEPS = 24
EVALUATION_INTERVAL = 4
BATCH_SIZE = 2
ACCUMULATION_STEPS = 4
MAX_LENGTH = 96
WIDTH = 32
SAMPLES = {"train": 76, "test": 12}  # the last step of an epoch is short
SPECIAL_TOKENS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
CHAT_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
OUTPUT = "out"


@dataclass(frozen=True)
class Program:
    """A command that trains a LoRA adapter as ``config.yaml`` says.

    Attributes:
        packing: The settings that turn on packing, if the program can pack on a CPU.
    """

    command: str
    settings: dict[str, object]
    packing: dict[str, object] = field(default_factory=dict)

    def with_packing(self) -> Program:
        return replace(self, settings=self.settings | self.packing)


_SCHEDULE = {
    "output_dir": OUTPUT,
    "max_steps": STEPS,
    "gradient_accumulation_steps": ACCUMULATION_STEPS,
    "learning_rate": 0.003,
    "warmup_steps": 2,
    "logging_steps": 2,
    "eval_steps": EVALUATION_INTERVAL,
    "save_steps": 2 * EVALUATION_INTERVAL,
    "seed": 42,
    "bf16": False,
    "fp16": False,
    "gradient_checkpointing": False,
    "lora_dropout": 0.0,  # members draw other random numbers than a single process
}
_TRAINING_ARGUMENTS = _SCHEDULE | {
    "per_device_train_batch_size": BATCH_SIZE,
    "per_device_eval_batch_size": BATCH_SIZE,
    "eval_strategy": "steps",
    "report_to": "none",
}
_TRL = _TRAINING_ARGUMENTS | {"model_name_or_path": "model", "use_peft": True, "max_length": MAX_LENGTH}
_GRPO = _TRAINING_ARGUMENTS | {
    "model_name_or_path": "model",
    "use_peft": True,
    "dataset_name": "preferences",
    "reward_funcs": ["rewards.first_token"],
    "num_generations": 2,
    "max_completion_length": 3,
    "beta": 1.0,  # without it, the evaluation loss is 0
    "shuffle_dataset": False,  # a team reseeds the generator of this trainer's sampler
}
_REWARDS = """
import torch

# Members draw other random numbers than a single process, so each place in a group has a fixed token.
torch.multinomial = lambda probabilities, num_samples: torch.arange(len(probabilities))[:, None] % 2


def first_token(completion_ids, **_):
    return [float(tokens[0]) for tokens in completion_ids]
"""
_LLAMAFACTORY = _TRAINING_ARGUMENTS | {
    "model_name_or_path": "model",
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "lora",
    "template": "chatml",
    "dataset_dir": "chat",
    "dataset": "train",
    "eval_dataset": "test",
    "cutoff_len": MAX_LENGTH,
}
_SWIFT = _TRAINING_ARGUMENTS | {
    "model": "model",
    "model_type": "llama",
    "template": "chatml",
    "tuner_type": "lora",
    "torch_dtype": "float32",
    "dataset": "chat/train.jsonl",
    "val_dataset": "chat/test.jsonl",
    "max_length": MAX_LENGTH,
    "add_version": False,  # otherwise each start has a new output directory
    "check_model": False,  # asks ModelScope for a newer model
}
_AXOLOTL = _SCHEDULE | {
    "base_model": "model",
    "adapter": "lora",
    "lora_r": 8,
    "lora_alpha": 16,
    "lora_target_linear": True,
    **dict.fromkeys(["lora_mlp_kernel", "lora_qkv_kernel", "lora_o_kernel"], False),  # these need CUDA
    "chat_template": "chatml",
    "datasets": [{"path": "chat/train.jsonl", "type": "chat_template"}],
    "test_datasets": [{"path": "chat/test.jsonl", "type": "chat_template", "split": "train"}],
    "dataset_num_proc": 1,
    "sequence_len": MAX_LENGTH,
    "micro_batch_size": BATCH_SIZE,
    "eval_batch_size": BATCH_SIZE,
}
_AXOLOTL_PACKING = {
    "sample_packing": True,
    "curriculum_sampling": True,  # its shuffling uses the global generator, which a team seeds differently
    "dataloader_num_workers": 1,
    "dataloader_prefetch_factor": 2,  # the default would reach many of these short epochs ahead
}
PROGRAMS = {
    "trl-sft": Program("trl sft --config config.yaml", _TRL | {"dataset_name": "chat"}, {"packing": True}),
    "trl-dpo": Program("trl dpo --config config.yaml", _TRL | {"dataset_name": "preferences"}),
    "trl-grpo": Program("trl grpo --config config.yaml", _GRPO),
    "llamafactory": Program("llamafactory-cli train config.yaml", _LLAMAFACTORY, {"packing": True}),
    "swift": Program("swift sft config.yaml", _SWIFT),  # its packing needs FlashAttention
    "axolotl": Program("axolotl train config.yaml", _AXOLOTL, _AXOLOTL_PACKING),
}


def write_project(directory: Path, settings: dict[str, object]) -> None:
    """Create a directory with everything that a program reads. It is the same in every call."""
    directory.mkdir(parents=True)
    (directory / "config.yaml").write_text(yaml.safe_dump(settings))
    (directory / "rewards.py").write_text(_REWARDS)
    _write_model(directory / "model")
    _write_data(directory)


def _write_model(directory: Path) -> None:
    """Write a random Llama with one layer, in files that all tested releases of Transformers can read."""
    directory.mkdir()
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({token: index for index, token in enumerate(alphabet)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(SPECIAL_TOKENS)
    tokenizer.save(str(directory / "tokenizer.json"))
    padding, _, end = SPECIAL_TOKENS
    options = {"tokenizer_class": "PreTrainedTokenizerFast", "chat_template": CHAT_TEMPLATE}
    options |= {"pad_token": padding, "eos_token": end}
    (directory / "tokenizer_config.json").write_text(json.dumps(options))

    vocabulary = tokenizer.get_vocab_size()
    config = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "dtype": "float32"}
    config |= {"hidden_size": WIDTH, "intermediate_size": WIDTH, "vocab_size": vocabulary}
    config |= {"num_hidden_layers": 1, "num_attention_heads": 2}
    config |= {"pad_token_id": tokenizer.token_to_id(padding), "eos_token_id": tokenizer.token_to_id(end)}
    (directory / "config.json").write_text(json.dumps(config))

    generator = np.random.default_rng(0)
    shapes = dict.fromkeys(["model.embed_tokens", "lm_head"], (vocabulary, WIDTH))
    shapes |= {f"model.layers.0.self_attn.{name}_proj": (WIDTH, WIDTH) for name in "qkvo"}
    shapes |= {f"model.layers.0.mlp.{name}_proj": (WIDTH, WIDTH) for name in ("gate", "up", "down")}
    weights = {name: generator.normal(0, 0.1, shape) for name, shape in shapes.items()}
    for name in ("norm", "layers.0.input_layernorm", "layers.0.post_attention_layernorm"):
        weights[f"model.{name}"] = np.ones(WIDTH)
    tensors = {f"{name}.weight": values.astype(np.float32) for name, values in weights.items()}
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})


def _write_data(directory: Path) -> None:
    """Write conversations of different lengths, in which the assistant counts."""
    generator = random.Random(0)
    (directory / "chat").mkdir()
    (directory / "preferences").mkdir()
    for split, count in SAMPLES.items():
        chats, preferences = [], []
        for _ in range(count):
            start = generator.randrange(10, 90)
            numbers = [str(start + offset) for offset in range(generator.randrange(2, 8))]
            prompt = [{"role": "user", "content": str(start)}]
            chosen = [{"role": "assistant", "content": " ".join(numbers)}]
            rejected = [{"role": "assistant", "content": "-".join(reversed(numbers))}]
            chats.append({"messages": prompt + chosen})
            preferences.append({"prompt": prompt, "chosen": chosen, "rejected": rejected})
        for name, rows in {"chat": chats, "preferences": preferences}.items():
            (directory / name / f"{split}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    tags = {"role_tag": "role", "content_tag": "content", "user_tag": "user", "assistant_tag": "assistant"}
    layout = {"formatting": "sharegpt", "columns": {"messages": "messages"}, "tags": tags}
    index = {split: {"file_name": f"{split}.jsonl", **layout} for split in SAMPLES}
    (directory / "chat/dataset_info.json").write_text(json.dumps(index))  # for LLaMA-Factory
