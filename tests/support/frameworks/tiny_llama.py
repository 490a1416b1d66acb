"""A Hugging Face Trainer for a tiny language model, and the comparison of its results."""

from __future__ import annotations

from functools import partial

import pytest
import torch

VOCABULARY = 32
STEPS = 24
SGD = {"optim": "sgd", "learning_rate": 0.5, "max_grad_norm": 0.5}


def make_samples(count, seed):
    """Return arithmetic sequences of different lengths."""
    draw = partial(torch.randint, size=(), generator=torch.Generator().manual_seed(seed))
    rows = [(int(draw(0, VOCABULARY)), int(draw(3, 14))) for _ in range(count)]
    return [{"input_ids": [2 + (start + i) % (VOCABULARY - 2) for i in range(n)]} for start, n in rows]


def collate(rows):
    ids = torch.nn.utils.rnn.pad_sequence([torch.tensor(row["input_ids"]) for row in rows], batch_first=True)
    return {"input_ids": ids, "attention_mask": (ids != 0).long(), "labels": ids.masked_fill(ids == 0, -100)}


def make_tokenizer():
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = models.WordLevel({f"w{index:02}": index for index in range(VOCABULARY)}, unk_token="w01")
    tokenizer = Tokenizer(words)
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="w00", eos_token="w01")


def make_byte_tokenizer():
    """Return a tokenizer with one token for each byte, and a chat template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    symbols = ["<pad>", "<end>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({symbol: index for index, symbol in enumerate(symbols)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    template = (
        "{% for m in messages %}{% if m.role == 'tool' %}{{ raise_exception('No tools') }}{% endif %}"
        "{{ m.role }}: {{ m.content }}<end>{% endfor %}{% if add_generation_prompt %}assistant: {% endif %}"
    )
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token="<pad>", eos_token="<end>", chat_template=template
    )


def make_trainer(directory, sft=False, kind=None, extras=None, **arguments):
    """Return a stock trainer. With ``sft``, it is TRL's and trains a LoRA adapter."""
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, pad_token_id=0, eos_token_id=1, **sizes))
    arguments = {
        "output_dir": str(directory),
        "use_cpu": True,
        "bf16": False,
        "max_steps": STEPS,
        "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 3,
        "per_device_eval_batch_size": 4,
        "warmup_steps": 2,
        "logging_steps": 3,
        "save_strategy": "no",
        "report_to": [],
    } | arguments
    train, held_out = make_samples(70, 0), make_samples(18, 1)
    if not sft:
        args = TrainingArguments(**arguments)
        return (kind or Trainer)(model, args, collate, train, held_out, **extras or {})
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    return SFTTrainer(
        model,
        SFTConfig(**arguments),
        train_dataset=Dataset.from_list(train),
        eval_dataset=Dataset.from_list(held_out),
        processing_class=make_tokenizer(),
        peft_config=LoraConfig(r=4, target_modules="all-linear"),
        **extras or {},
    )


def outcome(trainer):
    trainable = [each.detach().flatten() for each in trainer.model.parameters() if each.requires_grad]
    state = trainer.state
    history = [
        {name: value for name, value in entry.items() if not name.endswith(("runtime", "second", "time"))}
        for entry in state.log_history
    ]
    result = {"weights": torch.cat(trainable), "history": history, "step": state.global_step}
    return result | {"epoch": state.epoch, "best": state.best_metric, "loss": trainer.evaluate()["eval_loss"]}


def assert_same_history(actual, expected, ignored=(), tolerance=1e-3):
    assert [sorted(entry) for entry in actual] == [sorted(entry) for entry in expected]
    for ours, theirs in zip(actual, expected, strict=True):
        for name in ours.keys() - set(ignored):
            assert ours[name] == pytest.approx(theirs[name], rel=tolerance, abs=tolerance * 1e-3), (
                name,
                ours,
                theirs,
            )
