"""Measures the peak host memory of a team's members, in addition to that of a single process.

Usage: python tools/benchmarks/team_memory.py [--width N] [SCENARIO ...]

All processes run on this machine and train eight linear layers with AdamW. The figures are peak resident
sizes, in multiples of the size of the trainable parameters. They include shared memory, but not the peer.
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from typing import Any

LAYERS = 8
STEPS = 6
TIMEOUT_S = 600
SCENARIOS = ("steady", "checkpoint", "join", "quantized", "diloco", "diloco-4bit")


def team_options(scenario: str, model: Any, directory: str) -> dict[str, Any]:
    import frogzmq
    from frogzmq.diloco import DiLoCo
    from frogzmq.hooks import QuantizedState

    if scenario == "checkpoint":
        return {"checkpoint": frogzmq.Checkpoint(f"{directory}/{os.getpid()}", seconds=1)}
    if scenario == "quantized":
        return {"exchange": QuantizedState(bits=4)}
    if scenario == "diloco":
        return {"exchange": DiLoCo(model, every=2)}
    if scenario == "diloco-4bit":
        return {"exchange": DiLoCo(model, every=4, fragments=4, bits=4)}
    return {}


def train(scenario: str, width: int, directory: str) -> None:
    """Print a line after every step, and finally the peak memory in bytes."""
    import torch

    import frogzmq

    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(LAYERS)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    data = torch.randn(64, width)
    team = None
    batches: Iterable[torch.Tensor] = [data[:4]] * STEPS
    if scenario != "alone":
        team = frogzmq.Team(model, optimizer, job=scenario, **team_options(scenario, model, directory))
        batches = team.batches(data, 8, epochs=1000)
    shared_steps = 0
    for batch in batches:
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        print("step", flush=True)
        if team is not None and len(team.local_batch_sizes) < 2:
            time.sleep(1)  # leaves the processors to the other member
        elif team is not None:
            shared_steps += 1
            if shared_steps == STEPS:
                team.stop()
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10)


def measure(scenario: str, width: int, directory: str) -> list[int]:
    """Return the peak memory of each of the scenario's processes, in the order in which they started."""
    command = [sys.executable, __file__, f"--width={width}", f"--member={directory}", scenario]
    processes = []
    try:
        for index in range(1 if scenario == "alone" else 2):
            processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            if scenario == "join" and index == 0:
                assert processes[0].stdout is not None
                processes[0].stdout.readline()
        return [int(process.communicate(timeout=TIMEOUT_S)[0].split()[-1]) for process in processes]
    finally:
        for process in processes:
            process.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenarios", nargs="*", default=SCENARIOS, help=", ".join(SCENARIOS))
    parser.add_argument("--width", type=int, default=2048)
    parser.add_argument("--member", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.member:
        train(args.scenarios[0], args.width, args.member)
        return
    if unknown := set(args.scenarios) - set(SCENARIOS):
        parser.error(f"Unknown scenario {unknown.pop()!r}. Choose from {', '.join(SCENARIOS)}.")
    model_bytes = LAYERS * 4 * args.width * (args.width + 1)
    with tempfile.TemporaryDirectory() as directory:
        # With a fixed threshold, glibc returns freed tensors to the system, so the figures are repeatable.
        os.environ.update(FROGZMQ_RUNTIME_DIR=directory, OMP_NUM_THREADS="1", MALLOC_MMAP_THRESHOLD_="131072")
        try:
            (alone,) = measure("alone", args.width, directory)
            print(f"Parameters: {model_bytes >> 20} MiB. A single process needs {alone >> 20} MiB.")
            for scenario in args.scenarios:
                peaks = measure(scenario, args.width, directory)
                print(scenario, *(f"{(peak - alone) / model_bytes:+.1f}" for peak in peaks), flush=True)
        finally:
            stop_peer = [sys.executable, "-m", "frogzmq", "peer", "--stop"]
            subprocess.run(stop_peer, check=False, capture_output=True)


if __name__ == "__main__":
    main()
