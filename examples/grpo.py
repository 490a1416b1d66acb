"""Uses GRPO and LoRA to teach SmolLM2 to answer with digits.

    pip install -c constraints.txt '.[finetune]'
    python examples/grpo.py

Run it in several terminals, or on several paired machines. Each process generates for its own prompts, and
can be killed or started at any time.
"""

# A worker installs these if it lacks them.
#
# /// script
# dependencies = ["accelerate>=1.16,<2", "datasets", "peft>=0.22", "transformers>=5.27,<6", "trl>=1.20"]
# ///

import argparse

import frogzmq.integrations.transformers  # first, so that each process can get its own GPU

# isort: split
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import GRPOConfig, GRPOTrainer

GENERATIONS = 8  # completions per prompt
QUANTITIES = ["price", "weight", "size", "age", "height", "length", "value", "width"]
THINGS = ["house", "car", "tree", "boat", "table", "bridge", "horse", "book"]


def digits(completions: list[str], **_: object) -> list[float]:
    """Reward each completion with the fraction of its characters that are digits."""
    return [sum(map(str.isdigit, text)) / max(len(text.strip()), 1) for text in completions]


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--steps", type=int, default=20)
parser.add_argument("--prompts", type=int, default=8, help="Prompts per step, across all members.")
parser.add_argument("--output", default="grpo-run")
parser.add_argument("--resume", action="store_true", help="Continue the run in --output despite changes.")
options = parser.parse_args()

set_seed(0)
config = GRPOConfig(
    options.output,
    num_generations=GENERATIONS,
    per_device_train_batch_size=GENERATIONS,
    gradient_accumulation_steps=options.prompts,
    max_completion_length=8,
    max_steps=options.steps,
    learning_rate=2e-3,
    logging_steps=1,
    bf16=False,
    gradient_checkpointing=False,
)
prompts = [f"The {quantity} of the {thing} is" for quantity in QUANTITIES for thing in THINGS]
trainer = GRPOTrainer(
    options.model,
    reward_funcs=digits,
    args=config,
    train_dataset=Dataset.from_dict({"prompt": prompts}),
    peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
)
trainer = frogzmq.integrations.transformers.prepare_trainer(
    trainer, resume="always" if options.resume else None
)
trainer.train()
trainer.save_model()
print("Rewards:", *(f"{entry['reward']:.2f}" for entry in trainer.state.log_history if "reward" in entry))
