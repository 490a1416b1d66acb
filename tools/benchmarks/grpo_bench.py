"""Times the steps of ``examples/grpo.py`` in one stock process, in DDP over Gloo, and on a team of two.

Each process has one core of this Linux machine, and they communicate over the loopback interface.
"""

from __future__ import annotations

import argparse
import json
import os
import runpy
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "grpo.py"
PROCESSES = {"stock": 1, "gloo": 2, "team": 2}
WARM_UP_STEPS = 4
TIMEOUT_S = 3600


def train(system: str, rank: int, prompts: int, steps: int) -> None:
    """Run the example in this process, and write the time at which each step ended."""
    import torch

    import frogzmq

    if system == "gloo":
        frogzmq.register()  # prevents an occasional abort of Gloo at exit
        torch.distributed.init_process_group("gloo")
    import trl
    from transformers import TrainerCallback

    import frogzmq.integrations.transformers as integration

    stock_config, prepare_trainer = trl.GRPOConfig, integration.prepare_trainer
    ends: list[float] = []

    class Timer(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            ends.append(time.monotonic())

    def configure(output: str, **arguments: Any) -> Any:
        if system == "gloo":  # DDP can also divide the completions of a single prompt
            arguments["per_device_train_batch_size" if prompts % 2 else "gradient_accumulation_steps"] //= 2
            arguments |= {"ddp_backend": "gloo", "ddp_find_unused_parameters": False}
        return stock_config(output, **arguments, use_cpu=True, save_strategy="no")

    def prepare(trainer: Any) -> Any:
        trainer.add_callback(Timer)
        return prepare_trainer(trainer) if system == "team" else trainer

    trl.GRPOConfig, integration.prepare_trainer = configure, prepare
    sys.argv = [EXAMPLE.name, f"--prompts={prompts}", f"--steps={steps}", f"--output=output{rank}"]
    runpy.run_path(os.fspath(EXAMPLE), run_name="__main__")
    Path(f"ends{rank}.json").write_text(json.dumps(ends))


def measure(system: str, prompts: int, steps: int, directory: Path) -> float:
    """Return the mean time of a step after the warm-up."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    variables = os.environ | {"OMP_NUM_THREADS": "1", "FROGZMQ_RUNTIME_DIR": os.fspath(directory)}
    cores = sorted(os.sched_getaffinity(0))
    processes = []
    try:
        for rank in range(PROCESSES[system]):
            if system == "gloo":
                variables |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": "2"}
                variables |= {
                    "MASTER_ADDR": "127.0.0.1",
                    "MASTER_PORT": str(port),
                    "GLOO_SOCKET_IFNAME": "lo",
                }
            command = ["taskset", "-c", str(cores[rank]), sys.executable, __file__]
            command += ["--process", json.dumps([system, rank, prompts, steps])]
            processes.append(subprocess.Popen(command, cwd=directory, env=variables, stdout=sys.stderr))
        if any(process.wait(TIMEOUT_S) for process in processes):
            sys.exit(f"The run of {system} failed.")
    finally:
        for process in processes:
            process.kill()
    timed_steps = steps - WARM_UP_STEPS
    ends = json.loads((directory / "ends0.json").read_text())
    return (ends[-1] - ends[-1 - timed_steps]) / timed_steps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prompts", type=int, nargs="+", default=[1, 8], help="Prompts per step.")
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--process", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.process:
        train(*json.loads(args.process))
        return
    for prompts in args.prompts:
        times: dict[str, list[float]] = {system: [] for system in PROCESSES}
        for system in list(PROCESSES) * args.runs:
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
                times[system].append(measure(system, prompts, args.steps, Path(directory)))
        for system, seconds in times.items():
            speedup = statistics.median(times["stock"]) / statistics.median(seconds)
            runs = ", ".join(f"{value:.2f}" for value in seconds)
            print(f"Prompts: {prompts}, {system}: {runs} s per step, speedup {speedup:.2f}", flush=True)


if __name__ == "__main__":
    main()
