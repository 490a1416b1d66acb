"""The options of ``examples/finetune_lora.py``, and how it resumes, on a tiny model."""

from __future__ import annotations

import json
import os
import re
import runpy
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from support.frameworks.scripts import as_new_script
from support.frameworks.tiny_llama import make_byte_tokenizer
from support.peers.processes import ROOT

from frogzmq.errors import ConfigError

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not find_spec("trl"), reason="TRL is not installed"),
]

PARAGRAPHS = [f"Frog {number}\n  sits on stone {number}." for number in range(40)]


def prepare(directory):
    from transformers import LlamaConfig, LlamaForCausalLM

    os.chdir(directory)
    os.environ["HF_DATASETS_CACHE"] = str(directory / "cache")
    sys.path.insert(0, str(ROOT / "examples"))
    tokenizer = make_byte_tokenizer()
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=len(tokenizer), pad_token_id=0, eos_token_id=1, **sizes)
    LlamaForCausalLM(config).save_pretrained("model")
    tokenizer.save_pretrained("model")
    Path("text.txt").write_text("\n\n".join(PARAGRAPHS))


def run_example(options):
    """Return the example's trainer, or None if it refuses the options."""
    sys.argv = ["finetune_lora.py", "--model", "model", *options.split()]
    try:
        with as_new_script():
            return runpy.run_path(str(ROOT / "examples" / "finetune_lora.py"), run_name="__main__")["trainer"]
    except SystemExit:
        return None


def run_in_member(members, function, directory):
    (member,) = members.start(partial(function, directory))
    members.finish()
    assert member.error is None, member.log
    return member.log


def train_on_chats(directory):
    prepare(directory)
    chats = [[{"role": "user", "content": f"Q{n}"}, {"role": "assistant", "content": "A"}] for n in range(4)]
    Path("chats.json").write_text(json.dumps([{"messages": chat} for chat in chats]))
    options = "--epochs 2 --batch-size 3 --micro-batch-size 2 --max-length 64 --dtype bfloat16"
    trainer = run_example(f"chats.json {options}")
    samples = [trainer.processing_class.decode(ids) for ids in trainer.train_dataset["input_ids"]]
    assert samples == [f"user: Q{n}<end>assistant: A<end>" for n in range(4)]
    args = trainer.args
    assert (args.per_device_train_batch_size, args.gradient_accumulation_steps) == (1, 3)
    assert (trainer.state.global_step, trainer.state.epoch, args.max_length) == (4, 2, 64)
    assert trainer.model.get_input_embeddings().weight.dtype == torch.bfloat16

    assert run_example("chats.json --batch-size 0") is None
    sys.modules["bitsandbytes"] = None
    assert run_example("chats.json --4bit") is None


def test_the_example_trains_on_every_chat_with_the_template_and_the_options(members, tmp_path):
    log = run_in_member(members, train_on_chats, tmp_path)
    assert "Read chats.json as JSON (messages): 4 samples, 88 tokens.\n0 samples are held out" in log
    assert "In 4 steps, the run sees 200.0% of the training data." in log
    assert "After: Q0 -> " in log
    assert "--batch-size must be greater than 0" in log
    assert "--4bit needs bitsandbytes. Run `pip install bitsandbytes`" in log


def train_in_four_bits(directory):
    prepare(directory)
    Path("pairs.csv").write_text("prompt,completion\nQ,A\n")
    trainer = run_example("pairs.csv --4bit --steps 1")
    assert trainer.model.get_base_model().model.layers[0].mlp.up_proj.weight.quant_type == "nf4"
    labels = [label for label in trainer.train_dataset[0]["labels"] if label != -100]
    assert trainer.processing_class.decode(labels) == "A<end>"


@pytest.mark.table("data")
@pytest.mark.skipif(not find_spec("bitsandbytes"), reason="bitsandbytes is not installed")
def test_the_example_trains_on_completions_in_four_bits(members, tmp_path):
    run_in_member(members, train_in_four_bits, tmp_path)


def resume_runs(directory):
    prepare(directory)
    run_example("text.txt --steps 1")
    with pytest.raises(ConfigError, match="Cannot resume from .* it was trained on"):
        run_example("text.txt --steps 2 --resume --eval-samples 0")
    trainer = run_example("text.txt --steps 2 --resume --learning-rate 0.5")
    assert (trainer.state.global_step, trainer.lr_scheduler.base_lrs[0]) == (2, 0.5)


@pytest.mark.table("data")
def test_resume_needs_as_many_samples_as_before_and_applies_the_other_options(members, tmp_path):
    log = run_in_member(members, resume_runs, tmp_path)
    assert re.findall(r"Loaded the checkpoint for step (\d+)", log) == ["1"]
