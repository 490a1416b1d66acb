"""Provides the model for the fine-tunes, and prints where it is from. Arguments: a size, and a directory.

``full`` is the README's model, or one of its shape if that cannot be downloaded. ``tiny`` suits a CPU.
"""

import subprocess
import sys
from contextlib import suppress
from pydoc_data.topics import topics

import torch
from tokenizers import ByteLevelBPETokenizer
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DOWNLOAD_LIMIT_S = 150
DOWNLOAD = """
import shutil, sys, huggingface_hub, transformers
snapshot = huggingface_hub.snapshot_download(sys.argv[1], allow_patterns=["*.safetensors", "*.json", "*.txt"])
transformers.AutoTokenizer.from_pretrained(snapshot), transformers.AutoModel.from_pretrained(snapshot)
shutil.copytree(snapshot, sys.argv[2])
"""
SHAPES = {
    "full": {
        "vocab_size": 49152,
        "hidden_size": 576,
        "intermediate_size": 1536,
        "num_hidden_layers": 30,
        "num_attention_heads": 9,
        "num_key_value_heads": 3,
    },
    "tiny": {
        "vocab_size": 512,
        "hidden_size": 64,
        "intermediate_size": 64,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
    },
}
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


def download(directory: str) -> bool:
    """Return whether the model is now in ``directory``. Without a network, the Hub's client can take long."""
    with suppress(subprocess.SubprocessError):
        subprocess.run(
            [sys.executable, "-c", DOWNLOAD, MODEL, directory], timeout=DOWNLOAD_LIMIT_S, check=True
        )
        return True
    return False


def generate(shape: dict[str, int], directory: str) -> int:
    """Save random weights and a tokenizer for Python's documentation. Returns the number of weights."""
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(
        topics.values(), shape["vocab_size"], show_progress=False, special_tokens=["<pad>", "<end>"]
    )
    PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token="<pad>", eos_token="<end>", chat_template=CHAT_TEMPLATE
    ).save_pretrained(directory)
    torch.manual_seed(0)
    config = LlamaConfig(pad_token_id=0, bos_token_id=None, eos_token_id=1, tie_word_embeddings=True, **shape)
    model = LlamaForCausalLM(config)
    model.bfloat16().save_pretrained(directory)
    return model.num_parameters()


def main(size: str, directory: str) -> None:
    if size == "full" and download(directory):
        print(f"The model is {MODEL}.")
    else:
        print(f"The model has {generate(SHAPES[size], directory):,} random weights.")


if __name__ == "__main__":
    main(*sys.argv[1:])
