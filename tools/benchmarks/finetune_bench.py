"""Compares a LoRA fine-tune with the stock Trainer over Gloo and as a frogzmq team, on emulated links.

    python tools/benchmarks/finetune_bench.py homes --systems gloo,team,diloco

It needs root for the lab, and the packages of the extra [finetune]. The text is Python's language reference,
which the standard library includes. All systems train on the same number of samples.

`gloo` tells DDP not to broadcast the frozen base model, which every machine has already loaded.
`gloo-broadcast` keeps DDP's default.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from pydoc_data.topics import topics

import psutil

DDP_SYSTEMS = ("gloo", "gloo-broadcast")
SYSTEMS = (*DDP_SYSTEMS, "team", "diloco")
BLOCK_TOKENS = 64
HELD_OUT_BLOCKS = 64
RESULT = "result "
TIMEOUT_S = 120


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("layout", nargs="?", default="homes", help="a layout from `frogzmq lab list`")
    parser.add_argument("--systems", default=",".join(SYSTEMS), help=f"any of {','.join(SYSTEMS)}")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=40, help="steps with the global batch")
    parser.add_argument("--batch", type=int, default=8, help="the global batch")
    parser.add_argument("--every", type=int, default=10, help="DiLoCo's inner steps per exchange")
    parser.add_argument("--rank-of", choices=SYSTEMS, help=argparse.SUPPRESS)
    parser.add_argument("--tokens", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if unknown := set(args.systems.split(",")) - set(SYSTEMS):
        parser.error(f"There is no system {min(unknown)}. Choose from {', '.join(SYSTEMS)}.")
    return args


def bytes_sent():
    return sum(nic.bytes_sent for name, nic in psutil.net_io_counters(pernic=True).items() if name != "lo")


def pair_machines(directory, machines):
    """Pair the lab's machines, as their owners would. The invite tokens pass through ``directory``."""
    rank = int(os.environ["RANK"])
    frogzmq = [sys.executable, "-m", "frogzmq"]
    if rank == 0:
        for other in range(1, machines):
            token = re.findall(r"\S{40,}", subprocess.check_output([*frogzmq, "invite"], text=True))[-1]
            (directory / "token").write_text(token)
            (directory / "token").rename(directory / f"token{other}")
        return
    deadline = time.monotonic() + TIMEOUT_S
    while not (directory / f"token{rank}").exists():
        if time.monotonic() > deadline:
            sys.exit("The first machine wrote no invite token.")
        time.sleep(0.1)
    subprocess.run([*frogzmq, "join", (directory / f"token{rank}").read_text()], check=True)


def make_model_and_data(args):
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    model = get_peft_model(model, LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
    text = " ".join(" ".join(topics[name] for name in sorted(topics)).split())
    tokens = torch.tensor(AutoTokenizer.from_pretrained(args.model)(text, verbose=False)["input_ids"])
    blocks = tokens[: len(tokens) // BLOCK_TOKENS * BLOCK_TOKENS].view(-1, BLOCK_TOKENS)
    order = torch.randperm(len(blocks), generator=torch.Generator().manual_seed(0))
    samples = [{"input_ids": block, "labels": block} for block in blocks[order]]
    return model, samples[HELD_OUT_BLOCKS:], samples[:HELD_OUT_BLOCKS]


def exclude_base_from_ddp(model):
    """Keep DDP from broadcasting the frozen parameters and the buffers."""
    frozen = [name for name, parameter in model.named_parameters() if not parameter.requires_grad]
    model._ddp_params_and_buffers_to_ignore = frozen + [name for name, _ in model.named_buffers()]


def run_rank(args):
    system = args.rank_of
    machines = int(os.environ["WORLD_SIZE"])
    is_first = os.environ["RANK"] == "0"
    if system not in DDP_SYSTEMS:
        pair_machines(args.tokens, machines)
        from frogzmq.diloco import DiLoCo
        from frogzmq.integrations.transformers import prepare_trainer
    from transformers import Trainer, TrainerCallback, TrainingArguments

    ends = []

    class Clock(TrainerCallback):
        def on_step_end(self, *_, **__):
            ends.append((time.time(), bytes_sent()))

    model, train, held_out = make_model_and_data(args)
    if system == "gloo":
        exclude_base_from_ddp(model)
    with tempfile.TemporaryDirectory() as directory:
        arguments = TrainingArguments(
            directory,
            use_cpu=True,
            # Under DDP and with DiLoCo, the batch size is per machine.
            per_device_train_batch_size=args.batch // (1 if system == "team" else machines),
            max_steps=args.steps * (machines if system == "diloco" else 1),
            learning_rate=2e-3,
            save_strategy="no",
            disable_tqdm=True,
            ddp_find_unused_parameters=False,
        )
        trainer = Trainer(model, arguments, train_dataset=train, eval_dataset=held_out, callbacks=[Clock])
        if system not in DDP_SYSTEMS:
            exchange = DiLoCo(model, every=args.every) if system == "diloco" else None
            prepare_trainer(trainer, nnodes=machines, timeout=TIMEOUT_S, exchange=exchange, follow=False)
        started_at = time.time()
        trainer.train()
        result = {"started_at": started_at, "ended_at": time.time(), "first": ends[0], "sent": bytes_sent()}
        if is_first or system in DDP_SYSTEMS:
            result["loss"] = trainer.evaluate()["eval_loss"]
    print(RESULT + json.dumps(result), flush=True)


def run_system(args, system):
    """Run one system in a new lab, and return each machine's measurements."""
    command = [sys.executable, os.path.abspath(__file__), *sys.argv[1:], "--rank-of", system]
    lab = ["lab", "run", args.layout, "--name", f"finetune{os.getpid()}", "--timeout", "3600", "--"]
    command = [sys.executable, "-m", "frogzmq", *lab, *command]
    env = os.environ | {"HF_HUB_OFFLINE": "1"}  # the lab has no route to the internet
    with tempfile.TemporaryDirectory() as tokens:
        command += ["--tokens", tokens]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    results = [
        json.loads(line.partition(RESULT)[2]) for line in done.stdout.splitlines() if RESULT + "{" in line
    ]
    if done.returncode or not results:
        sys.exit(f"{system} failed:\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
    return results


def main():
    args = parse_arguments()
    if args.rank_of:
        run_rank(args)
        return
    from transformers import AutoModelForCausalLM, AutoTokenizer

    AutoTokenizer.from_pretrained(args.model)  # downloads the model for the machines in the lab
    AutoModelForCausalLM.from_pretrained(args.model)
    print(
        "| System | First step (s) | Sent until then (MB) | Step (s) | Sent per step (MB) | Held-out loss |"
    )
    for system in args.systems.split(","):
        results = run_system(args, system)
        first_at = max(result["first"][0] for result in results)
        first_s = first_at - max(result["started_at"] for result in results)
        step_s = (max(result["ended_at"] for result in results) - first_at) / (args.steps - 1)
        first_mb = sum(result["first"][1] for result in results) / 1e6
        step_mb = (sum(result["sent"] for result in results) / 1e6 - first_mb) / (args.steps - 1)
        loss = statistics.mean(result["loss"] for result in results if "loss" in result)
        print(
            f"| {system} | {first_s:.1f} | {first_mb:.1f} | {step_s:.2f} | {step_mb:.2f} | {loss:.4f} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
