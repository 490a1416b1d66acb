"""Fine-tunes a language model with LoRA on text, chats or a table, on any number of machines.

    pip install -c constraints.txt '.[finetune]'
    python examples/finetune_lora.py LICENSE

Run the same command, with the same file, on each paired machine, or start it on all of them with ``frogzmq
run --on all``. Machines can join, leave or fail at any time. Apart from the import and the calls of
``load_model`` and ``prepare_trainer``, this is an ordinary TRL script. If you copy it, also copy
``training_data.py`` and ``data_*.py``. See docs/guides/fine-tuning.md.
"""

# A worker installs these if it lacks them. For --4bit, add "bitsandbytes>=0.51".
#
# /// script
# dependencies = [
#     "accelerate>=1.15,<2", "datasets", "peft>=0.21", "transformers>=5.20,<6", "trl>=1.14",
#     "accelerate>=1.16; python_version >= '3.11'",
#     "peft>=0.22; python_version >= '3.11'",
#     "transformers>=5.27; python_version >= '3.11'",
#     "trl>=1.20; python_version >= '3.11'",
# ]
# ///

import argparse
import math
import os
import shutil
import sys
import sysconfig
import warnings
from importlib.util import find_spec
from pathlib import Path

# On a GPU, TRL computes its loss with Triton, which needs a C compiler and Python's headers. If it finds no
# Triton, as on macOS and Windows, it computes the same loss in plain PyTorch.
if not (
    shutil.which(os.environ.get("CC") or shutil.which("gcc") or "clang")
    and Path(sysconfig.get_path("include", "posix_prefix"), "Python.h").exists()
):
    sys.modules["triton"] = None

import frogzmq.integrations.transformers  # first, so that each process can get its own GPU

# isort: split
import torch
import training_data
from data_samples import example_prompt
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig
from trl import SFTConfig, SFTTrainer

# Offline, PEFT cannot check whether the vocabulary was resized, and warns at every save. It was not.
warnings.filterwarnings("ignore", "Could not find a config file")

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
option = parser.add_argument
option("data", type=Path, help="a text, Markdown, JSON, JSON Lines, CSV or Parquet file, or a directory")
option("--columns", help="text=NAME, messages=NAME or prompt=NAME,completion=NAME (default: the usual ones)")
option("--encoding", help="the data's encoding, such as cp1252 (default: UTF-8, or by byte order mark)")
option("--tsv-quotes", choices=["enclose", "text"], help="whether a TSV's quotes enclose cells or are text")
option("--max-length", type=int, help="tokens per sample (default: 128 for text, otherwise 1024)")
option("--eval-samples", type=int, help="samples to hold out for evaluation (default: up to 64)")
option("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Hub name or a directory")
option("--dtype", choices=["float32", "bfloat16", "float16"], default="float32", help="of the base model")
option("--4bit", dest="four_bit", action="store_true", help="quantize the base model to NF4 (QLoRA)")
option("--max-memory", help="the memory for weights, such as 256MiB (default: follows the free memory)")
duration = parser.add_mutually_exclusive_group()
duration.add_argument("--steps", type=int, help="the number of training steps (default: 30)")
duration.add_argument("--epochs", type=float, help="the number of passes over the data")
option("--batch-size", type=int, default=8, help="samples per step, on any number of machines")
option("--micro-batch-size", type=int, default=2, help="the most samples that a device computes at a time")
option("--learning-rate", type=float, default=1e-3, help="the initial learning rate")
option("--output", default="lora-run", help="the directory for checkpoints and the adapter")
option("--resume", action="store_true", help="continue the run in --output, even after a change or its end")
option("--job", help="the team's name, with which its members may differ in options such as --max-memory")
args = parser.parse_args()

if not args.data.exists():
    parser.error(f"{args.data} does not exist. Name the file or the directory to train on.")
for name in ("steps", "epochs", "batch_size", "micro_batch_size", "max_length"):
    if vars(args)[name] is not None and not 0 < vars(args)[name] < math.inf:
        parser.error(f"--{name.replace('_', '-')} must be greater than 0.")
if args.four_bit and not find_spec("bitsandbytes"):
    parser.error(
        "--4bit needs bitsandbytes. Run `pip install bitsandbytes`. To have workers install it, add it to "
        f"the dependencies at the top of {parser.prog}."
    )
has_gpu = torch.cuda.is_available()
# TRL's loss multiplies 16-bit values into float32. NVIDIA's GPUs before the RTX 30 series can do that only
# with float16, and AMD's need torch 2.10.
gpu_dtypes = ["float32"]
if has_gpu and not (torch.version.hip and torch.__version__ < "2.10"):
    gpu_dtypes.append("float16")
    if torch.cuda.is_bf16_supported(including_emulation=False):
        gpu_dtypes.append("bfloat16")
if has_gpu and args.dtype not in gpu_dtypes:
    parser.error(f"TRL cannot use --dtype {args.dtype} here. Use {' or '.join(gpu_dtypes)} on all machines.")

try:
    tokenizer = AutoTokenizer.from_pretrained(args.model)
except (OSError, ValueError) as error:
    parser.error(f"Cannot load {args.model}. Check that --model is a Hub name or a directory. {error}")
data_options = ("columns", "encoding", "tsv_quotes", "max_length", "eval_samples")
try:
    data = training_data.load(args.data, tokenizer, **{name: vars(args)[name] for name in data_options})
except (training_data.DataError, OSError, RecursionError) as error:
    parser.exit(2, f"{parser.prog}: error: {error}\n")
steps_per_epoch = math.ceil(len(data.train) / args.batch_size)
steps = math.ceil(args.epochs * steps_per_epoch) if args.epochs else args.steps or 30
print(f"{data.summary}\n{len(data.eval or [])} samples are held out for evaluation.")
print(f"In {steps:,} steps, the run sees {steps / steps_per_epoch:.1%} of the training data.")

# Transformers renamed this option after its last release for Python 3.10.
is_renamed = hasattr(SFTConfig, "activation_checkpointing")
checkpointing = {"activation_checkpointing" if is_renamed else "gradient_checkpointing": has_gpu}
micro_batch_size = max(size for size in range(1, args.micro_batch_size + 1) if args.batch_size % size == 0)
config = SFTConfig(
    output_dir=args.output,
    max_steps=steps,
    per_device_train_batch_size=micro_batch_size,
    per_device_eval_batch_size=micro_batch_size,
    gradient_accumulation_steps=args.batch_size // micro_batch_size,
    max_length=data.max_length,
    learning_rate=args.learning_rate,
    logging_steps=5,
    eval_strategy="steps" if data.eval else "no",
    eval_steps=10,
    save_steps=10,
    save_total_limit=2,
    # With 4 bits, bf16 would also convert the adapter, and members without a GPU could not join.
    bf16="bfloat16" in gpu_dtypes and args.dtype != "float16" and not args.four_bit,
    fp16=has_gpu and args.dtype == "float16",
    dataloader_pin_memory=has_gpu,
    # Accelerate would also choose a GPU whose driver is too old for torch.
    use_cpu=torch.cuda.device_count() > 0 and not has_gpu,
    **checkpointing,
)
# On a GPU, Transformers would download kernels, some of which need Triton.
loading = {"dtype": getattr(torch, args.dtype), "max_memory": args.max_memory, "use_kernels": False}
if args.four_bit:
    loading["quantization_config"] = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=args.dtype
    )
# In place of from_pretrained. It streams the weights that do not fit.
model = frogzmq.integrations.transformers.load_model(AutoModelForCausalLM, args.model, **loading)
trainer = SFTTrainer(
    model,
    config,
    train_dataset=data.train,
    eval_dataset=data.eval,
    processing_class=tokenizer,
    peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"),
)
# The one added call. With the data's options, the team also compares a digest of the samples.
trainer = frogzmq.integrations.transformers.prepare_trainer(
    trainer, job=args.job, resume="always" if args.resume else None, **data.team_options
)


def print_sample(title: str) -> None:
    prompt = example_prompt(data.train[0])
    if isinstance(prompt, str):
        inputs = tokenizer(prompt, return_tensors="pt")
    else:
        inputs = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_tensors="pt")
        prompt = prompt[-1]["content"]
    inputs = inputs.to(trainer.model.device)
    tokens = trainer.model.eval().generate(**inputs, max_new_tokens=40, do_sample=False, use_cache=True)
    new_tokens = tokens[0, inputs["input_ids"].shape[1] :]
    text = f"{title}: {prompt[-200:]} -> {tokenizer.decode(new_tokens, skip_special_tokens=True)}"
    encoding = sys.stdout.encoding or "utf-8"  # on Windows, redirected output is not UTF-8
    print(text.encode(encoding, "replace").decode(encoding))


print_sample("Before")
trainer.train()
trainer.save_model()
print_sample("After")
print(f"The adapter is in {args.output}.")
