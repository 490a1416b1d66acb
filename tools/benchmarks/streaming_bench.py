"""Measures the memory and the speed of training with streamed weights, on synthetic Llama models.

    python tools/benchmarks/streaming_bench.py memory  # peak memory of loading, training, saving and merging
    python tools/benchmarks/streaming_bench.py speed   # step times with throttled reads
    python tools/benchmarks/streaming_bench.py team    # two streaming members against two separate jobs

It needs Linux, two cores, the packages of the extra [ecosystem], and 12 GB in --directory for `memory`. Each
measurement runs in a new process with one compute thread. The exit code is 1 if a target is missed.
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
from functools import partial
from pathlib import Path

VOCABULARY = 4096
LARGE = {"hidden_size": 1152, "intermediate_size": 3328, "num_hidden_layers": 32, "num_attention_heads": 18}
SMALL = {"hidden_size": 512, "intermediate_size": 1408, "num_hidden_layers": 16, "num_attention_heads": 8}
SAMPLE_TOKENS = 128
RESULT = "result "
TIMEOUT_S = 1800
WARM_UP_STEPS = 3


# ------------------------------------------------------------------------------------ in child processes
def create(path, sizes):
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, **sizes))
    model.save_pretrained(path)
    return sum(param.nbytes for param in model.parameters())


def load(path, budget, variant=""):
    """Return the model with an adapter. Without a budget, the ordinary loader is used."""
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import BitsAndBytesConfig, LlamaForCausalLM

    from frogzmq.integrations.transformers import load_model

    if budget is None:
        model = LlamaForCausalLM.from_pretrained(path)
    else:
        quantization = (
            BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4") if "NF4" in variant else None
        )
        model = load_model(
            LlamaForCausalLM,
            path,
            max_memory={"cpu": budget},
            quantization_config=quantization,
            offload_folder=Path(path).parent,
        )
    torch.manual_seed(0)
    return get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", use_dora="DoRA" in variant)).train()


def train_steps(model, samples, steps):
    """Yield the duration of each step."""
    import torch

    optimizer = torch.optim.AdamW([param for param in model.parameters() if param.requires_grad], 1e-3)
    for _ in range(steps):
        tokens = torch.randint(VOCABULARY, (samples, SAMPLE_TOKENS))
        started = time.perf_counter()
        model(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        yield time.perf_counter() - started


def resident_bytes(field):
    """Return ``VmRSS`` or its peak ``VmHWM``. Both include mapped files."""
    return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text("ascii"))[1]) << 10


def train_and_merge(path, budget, output, variant):
    """Return by how much the peak memory has grown after each phase."""
    import peft  # noqa: F401  the libraries' own memory is not part of the growth
    import transformers.models.llama.modeling_llama  # noqa: F401

    from frogzmq.integrations.transformers import merge_adapter

    before = resident_bytes("VmRSS")
    model = load(path, budget, variant)
    growth = {"load": resident_bytes("VmHWM") - before}
    model.gradient_checkpointing_enable()
    list(train_steps(model, 1, 3))
    model.save_pretrained(f"{output}-adapter")
    growth["train and save"] = resident_bytes("VmHWM") - before
    if budget is None:
        model.merge_and_unload().save_pretrained(output)
    else:
        del model
        merge_adapter(f"{output}-adapter", output)
    return growth | {"merge": resident_bytes("VmHWM") - before}


def largest_difference(first, second):
    from transformers import LlamaForCausalLM

    ours, theirs = (LlamaForCausalLM.from_pretrained(path).state_dict() for path in (first, second))
    return max((ours[name] - tensor).abs().max().item() for name, tensor in theirs.items())


def throttle_reads(seconds_per_byte):
    """Make each read take at least as long as it would on a disk of this speed."""
    from frogzmq.base.platform import files

    def read_into(fd, buffer, offset, read=files.read_into):
        started = time.perf_counter()
        count = read(fd, buffer, offset)
        time.sleep(max(started + count * seconds_per_byte() - time.perf_counter(), 0))
        return count

    files.read_into = read_into


def compare_steps(path, samples, read_factors, steps):
    """Alternate between a resident and a streamed model, so that both see the same noise."""
    from frogzmq.streaming.tensor import streams_of

    resident = train_steps(load(path, None), samples, sys.maxsize)
    model = load(path, 0)
    streamed = train_steps(model, samples, sys.maxsize)
    (stream,) = streams_of(model)
    streamed_bytes = sum(weight.nbytes for block in stream.blocks for weight in block.weights)
    compute_s = min(next(resident) for _ in range(WARM_UP_STEPS))
    next(streamed)
    before = stream.bytes_read
    next(streamed)
    step_bytes = stream.bytes_read - before
    factor = 0.0
    throttle_reads(lambda: factor * compute_s / step_bytes)
    rows = []
    for factor in read_factors:
        next(streamed)
        times = []
        for _ in range(steps):
            resident_s, busy_s = next(resident), stream.busy_s
            times.append((resident_s, next(streamed), stream.busy_s - busy_s))
        rows.append([factor, *map(statistics.median, zip(*times, strict=True)), stream.advice])
    return {"rows": rows, "reads": step_bytes / streamed_bytes, "blocks": len(stream.blocks)}


def trainer_throughput(path, core, as_team, output, steps):
    """Return the samples per second of a Trainer that streams all blocks, and has one core."""
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[core]])
    import torch
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from frogzmq.integrations.transformers import prepare_trainer

    ends = []

    class Clock(TrainerCallback):
        def on_step_end(self, *args, **kwargs):
            ends.append(time.perf_counter())

    options = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 4, "save_strategy": "no"}
    args = TrainingArguments(output, max_steps=WARM_UP_STEPS + steps, use_cpu=True, report_to=[], **options)
    rows = torch.randint(VOCABULARY, (1024, SAMPLE_TOKENS), generator=torch.Generator().manual_seed(0))
    data = [{"input_ids": row, "labels": row} for row in rows]
    trainer = Trainer(load(path, 0), args, train_dataset=data, callbacks=[Clock()])
    (prepare_trainer(trainer, job="streaming-bench", nnodes="1") if as_team else trainer).train()
    if as_team and trainer.team.size != 2:
        raise RuntimeError("The members did not form a team.")
    return 8 / statistics.median(
        end - start for start, end in zip(ends[-steps - 1 :], ends[-steps:], strict=False)
    )


# ---------------------------------------------------------------------------------------- in the parent
def start(directory, function, *args):
    """Call a function of this file in a new process. Return a function that waits for its result."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("MALLOC_")}
    env |= {"OMP_NUM_THREADS": "1", "FROGZMQ_RUNTIME_DIR": str(directory / "runtime")}
    command = [sys.executable, __file__, "--call", json.dumps([function.__name__, *args], default=str)]
    log = tempfile.TemporaryFile("w+", encoding="utf-8")  # noqa: SIM115  `finish` closes it
    return partial(finish, subprocess.Popen(command, env=env, stdout=log, stderr=log), log)


def finish(process, log):
    with log:
        try:
            process.wait(TIMEOUT_S)
        finally:
            process.kill()
        log.seek(0)
        output = log.read()
    if process.returncode:
        sys.exit(output)
    return json.loads(re.findall(rf"^{RESULT}(.*)$", output, re.MULTILINE)[-1])


def report(text, is_met):
    print(f"{text}: {'met' if is_met else 'MISSED'}", flush=True)
    return is_met


def measure_memory(directory, _steps):
    path = directory / "model"
    size = start(directory, create, path, LARGE)()
    print(
        f"The model has {size / 1e9:.2f} GB in {LARGE['num_hidden_layers']} blocks. The budget is 10% of "
        "that."
    )
    peaks = {}
    for name, budget in (
        dict.fromkeys(["LoRA", "NF4-LoRA", "NF4-DoRA"], size // 10) | {"ordinary": None}
    ).items():
        growth = start(directory, train_and_merge, path, budget, directory / name, name)()
        phases = ", ".join(f"{phase} {value / 1e6:.0f} MB" for phase, value in growth.items())
        peaks[name] = max(growth.values()) / size
        print(f"{name}: the peak has grown by {peaks[name]:.1%} of the model ({phases})", flush=True)
    difference = start(directory, largest_difference, directory / "LoRA", directory / "ordinary")()
    return [
        report(
            "Unquantized LoRA grows by at most 25%, but only with streaming",
            peaks["LoRA"] <= 0.25 < peaks["ordinary"],
        ),
        report(
            f"The merged weights differ by at most {difference:.1g}; the limit is 1e-6", difference <= 1e-6
        ),
    ]


def measure_speed(directory, steps):
    path = directory / "model"
    start(directory, create, path, SMALL)()
    result = start(directory, compare_steps, path, 12, [0.5, 2.0], steps)()
    for factor, resident_s, streamed_s, read_s, advice in result["rows"]:
        print(
            f"Reads throttled to {factor:g} times the compute time: resident {resident_s:.2f} s, streamed "
            f"{streamed_s:.2f} s, reads {read_s:.2f} s. Advice: {advice or 'none'}"
        )
    (_, resident_s, fast_s, _, fast_advice), (_, _, slow_s, read_s, advice) = result["rows"]
    block_ms = 1e3 * resident_s / (2 * result["blocks"])
    return [
        report(f"A block computes for {block_ms:.0f} ms per pass; at least 100 are needed", block_ms >= 100),
        report(f"A micro-batch reads {result['reads']:.2f} times the streamed bytes", result["reads"] <= 2),
        report(f"Fast reads: {fast_s / resident_s:.2f} times the resident step", fast_s <= 1.15 * resident_s),
        report(f"Slow reads: {slow_s / read_s:.2f} times the reads", slow_s <= 1.15 * read_s),
        report("Advice with slow reads only", bool(advice) and not fast_advice),
    ]


def measure_team(directory, steps):
    path = directory / "model"
    start(directory, create, path, SMALL)()

    def run_two(as_team):
        calls = [(path, core, as_team, directory / f"out{core}", steps) for core in range(2)]
        return [wait() for wait in [start(directory, trainer_throughput, *call) for call in calls]]

    separate, team = sum(run_two(False)), min(run_two(True))
    print(f"Two separate jobs: {separate:.2f} samples/s together. A team of two: {team:.2f} samples/s.")
    return [report(f"The team has {team / separate:.0%} of their throughput", team >= 0.85 * separate)]


def main():
    measurements = {"memory": measure_memory, "speed": measure_speed, "team": measure_team}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("measurement", nargs="?", choices=measurements, default="speed")
    parser.add_argument("--steps", type=int, default=7, help="timed steps, of which the median counts")
    parser.add_argument("--directory", default=".", help="where the models are kept; it must be on a disk")
    parser.add_argument("--call", type=json.loads, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.call:
        print(f"\n{RESULT}{json.dumps(globals()[args.call[0]](*args.call[1:]))}", flush=True)
        return 0
    with tempfile.TemporaryDirectory(dir=args.directory, prefix="streaming-bench-") as directory:
        return int(not all(measurements[args.measurement](Path(directory).absolute(), args.steps)))


if __name__ == "__main__":
    sys.exit(main())
