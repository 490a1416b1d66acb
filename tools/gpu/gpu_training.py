"""The training program on each machine. Its argument is a ``Job``, and it prints a ``Step`` after each step.

The weights and the data are random. On a CPU, the models are tiny.
"""

import faulthandler
import gc
import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from comparison_lab import WARM_UP_STEPS
from comparison_records import STEP_PREFIX, Plan, Step
from comparison_training import MACHINE, Training, ddp_steps, team_steps
from gpu_plans import Job, Measurement
from torch import Tensor, nn
from transformers import (
    AutoModelForCausalLM,
    GPT2Config,
    LlamaConfig,
    ResNetConfig,
    ResNetForImageClassification,
)

import frogzmq

STACKS_AFTER_S = 45  # without a step. The log then shows where a measurement hangs.
IMAGE_SIDE = 224
TOKENS = 512
LLAMA_1B = {
    "vocab_size": 128256,
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 16,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
}
TINY_TRANSFORMER = {"vocab_size": 64, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}


def resnet(is_tiny: bool, count: int) -> tuple[nn.Module, Tensor, Tensor]:
    """Like the other models' functions, this returns the model, and ``count`` inputs and labels."""
    shape = {"embedding_size": 8, "hidden_sizes": [16], "depths": [1]} if is_tiny else {}
    model = ResNetForImageClassification(ResNetConfig(num_labels=1000, **shape))
    side = 16 if is_tiny else IMAGE_SIDE
    images = torch.randn(count, 3, side, side).to(memory_format=torch.channels_last)
    return model.to(memory_format=torch.channels_last), images, torch.randint(1000, (count,))


def texts(model: nn.Module, is_tiny: bool, count: int) -> tuple[nn.Module, Tensor, Tensor]:
    tokens = torch.randint(model.config.vocab_size, (count, 8 if is_tiny else TOKENS))
    return model, tokens, tokens


def gpt2(is_tiny: bool, count: int) -> tuple[nn.Module, Tensor, Tensor]:
    shape = TINY_TRANSFORMER if is_tiny else {"vocab_size": 50304}  # padded to a multiple of 64, as is usual
    without_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    config = GPT2Config(use_cache=False, bos_token_id=0, eos_token_id=0, **without_dropout, **shape)
    return texts(AutoModelForCausalLM.from_config(config), is_tiny, count)


def lora(is_tiny: bool, count: int) -> tuple[nn.Module, Tensor, Tensor]:
    from peft import LoraConfig, get_peft_model

    shape = TINY_TRANSFORMER | {"intermediate_size": 16} if is_tiny else LLAMA_1B
    config = LlamaConfig(tie_word_embeddings=True, use_cache=False, **shape)
    base = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    adapter = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
    return texts(get_peft_model(base, adapter), is_tiny, count)


MODELS = {"ResNet-50": resnet, "GPT-2": gpt2, "LoRA 1B": lora}


class DeviceTraining(Training):
    """One of the models under autocast, with its samples on the device."""

    def __init__(self, job: Job, model: str) -> None:
        torch.manual_seed(0)
        self.plan = Plan(systems=[], steps=WARM_UP_STEPS + job.link.timed_steps, seed=0)
        self.device = torch.device(job.device)
        is_tiny = job.device == "cpu"
        batch = job.batch_sizes[model]
        self.samples = torch.randint(2 * batch, (self.plan.steps, batch))
        with self.device:
            self.model, self.x, self.y = MODELS[model](is_tiny, 2 * batch)
        self.model.train()
        self.weights = [weight for weight in self.model.parameters() if weight.requires_grad]
        self.initial_weights = [weight.detach().clone() for weight in self.weights]
        self.optimizer = torch.optim.AdamW(self.weights, lr=1e-4, fused=True)
        # Older GPUs emulate bfloat16 slowly. Without a loss scale, float16 is only good enough for timing.
        has_bfloat16 = is_tiny or torch.cuda.is_bf16_supported(including_emulation=False)
        self.dtype = torch.bfloat16 if has_bfloat16 else torch.float16

    def loss(self, model: nn.Module, samples: Tensor) -> Tensor:
        samples = samples.to(self.device, non_blocking=True)
        with torch.autocast(self.device.type, self.dtype):
            return model(self.x[samples], labels=self.y[samples]).loss

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """Return the norm of the weights' change, by which machines and systems are compared."""
        changes = [
            (now - first).norm() for now, first in zip(self.weights, self.initial_weights, strict=True)
        ]
        return torch.stack(changes).norm().item()


def stock_steps(training: Training) -> Iterator[tuple[int, int]]:
    for step, batch in enumerate(training.samples, 1):
        training.loss(training.model, batch).backward()
        training.update()
        yield step, 1


def train(job: Job, measurement: Measurement) -> None:
    faulthandler.dump_traceback_later(STACKS_AFTER_S)
    training = DeviceTraining(job, measurement.model)
    if measurement.system == "stock":
        steps = stock_steps(training)
    elif measurement.system == "team":
        steps = team_steps(training, "")
    else:
        steps = ddp_steps(training, measurement.system, "")
    dist.barrier()
    for number, machines in steps:
        faulthandler.dump_traceback_later(STACKS_AFTER_S)
        is_last = number == training.plan.steps
        if number == WARM_UP_STEPS or is_last:  # In between, the host may run ahead, as in a real loop.
            torch.get_device_module(job.device).synchronize()
        ended_at = time.monotonic()
        change = training.held_out_loss() if is_last else None
        print(STEP_PREFIX + json.dumps(Step(measurement.name, MACHINE, number, machines, ended_at, change)))


def main() -> None:
    job = Job.model_validate_json(sys.argv[1])
    frogzmq.register()
    store = Path("store").absolute().as_uri()
    dist.init_process_group("gloo", init_method=store, rank=MACHINE, world_size=job.link.machines)
    for measurement in job.measurements:
        train(job, measurement)
        gc.collect()  # DDP can deadlock if it outlives its group.
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
