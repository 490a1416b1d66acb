"""Fine-tunes a language model with LoRA on a text file, on any number of machines.

    pip install -c constraints.txt '.[finetune]'
    python examples/finetune_lora.py LICENSE

Run the same command, with the same file, on each paired machine, or start it on all of them with ``frogzmq
run --on all``. Machines can join, leave or fail at any time. Apart from the import and the calls of
``load_model`` and ``prepare_trainer``, this is an ordinary TRL script. See docs/guides/fine-tuning.md.
"""

# A worker installs these if it lacks them.
#
# /// script
# dependencies = ["accelerate>=1.16,<2", "datasets", "peft>=0.22", "transformers>=5.27,<6", "trl>=1.20"]
# ///

import argparse
import warnings
from pathlib import Path

import frogzmq.integrations.transformers  # first, so that each process can get its own GPU

# isort: split
import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM
from trl import SFTConfig, SFTTrainer

# Offline, PEFT cannot check whether the vocabulary was resized, and warns at every save. It was not.
warnings.filterwarnings("ignore", "Could not find a config file")

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("text", type=Path, help="a UTF-8 text file; each paragraph is one training sample")
parser.add_argument(
    "--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Hub name or a directory"
)
parser.add_argument("--steps", type=int, default=30, help="the number of training steps")
parser.add_argument("--learning-rate", type=float, default=1e-3, help="the initial learning rate")
parser.add_argument(
    "--max-memory", help="the memory for weights, such as 256MiB (default: follows the free memory)"
)
parser.add_argument("--output", default="lora-run", help="the directory for checkpoints and the adapter")
parser.add_argument("--resume", action="store_true", help="continue from the checkpoint in --output")
args = parser.parse_args()

try:
    blocks = args.text.read_text(encoding="utf-8-sig").split("\n\n")
except (OSError, UnicodeError) as error:
    parser.error(f"Cannot read {args.text} as UTF-8 text: {error}")
paragraphs = [" ".join(block.split()) for block in blocks if block.strip()]
if len(paragraphs) < 10:
    parser.error(
        f"{args.text} needs at least 10 paragraphs, separated by blank lines, but has {len(paragraphs)}."
    )
data = Dataset.from_dict({"text": paragraphs}).train_test_split(
    test_size=min(len(paragraphs) // 10, 64), seed=0
)

config = SFTConfig(
    output_dir=args.output,
    max_steps=args.steps,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=4,  # 8 samples per step, on any number of machines
    max_length=128,
    learning_rate=args.learning_rate,
    logging_steps=5,
    eval_strategy="steps",
    eval_steps=10,
    save_steps=10,
    save_total_limit=2,
    bf16=torch.cuda.is_available(),
    activation_checkpointing=torch.cuda.is_available(),
    dataloader_pin_memory=torch.cuda.is_available(),
)
# In place of from_pretrained. It streams the weights that do not fit.
model = frogzmq.integrations.transformers.load_model(
    AutoModelForCausalLM, args.model, dtype=torch.float32, max_memory=args.max_memory
)
trainer = SFTTrainer(
    model,
    config,
    train_dataset=data["train"],
    eval_dataset=data["test"],
    peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"),
)
trainer = frogzmq.integrations.transformers.prepare_trainer(trainer)  # the one added line


def print_sample(title):
    tokenizer = trainer.processing_class
    prompt = " ".join(max(data["train"]["text"], key=len).split()[:6])
    inputs = tokenizer(prompt, return_tensors="pt").to(trainer.model.device)
    tokens = trainer.model.eval().generate(**inputs, max_new_tokens=40, do_sample=False, use_cache=True)
    print(f"{title}: {tokenizer.decode(tokens[0], skip_special_tokens=True)}")


print_sample("Before")
trainer.train(resume_from_checkpoint=args.resume)
trainer.save_model()
print_sample("After")
print(f"The adapter is in {args.output}.")
