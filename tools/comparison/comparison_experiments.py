"""The experiments. Each yields its runs, with new processes for every repeat."""

import json
import math
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

from comparison_lab import WARM_UP_STEPS, first_machines, measure_recovery, measure_steps
from comparison_records import Plan, Run

from frogzmq.workbench.campaign.record import Record
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.layout import load_layout

REPEATS = 3
CAMPAIGNS = 4
STEPS = WARM_UP_STEPS + 6
LOSS_STEPS = 100
COMMAND_TIMEOUT_S = 3600
LOSSY_SYSTEMS = (
    "gloo:fp16",
    "gloo:powersgd",
    "team:bf16",
    "frogzmq:8-bit",
    "frogzmq:4-bit",
    "frogzmq:powersgd",
)


def in_turn(systems: Sequence[str], repeat: int) -> list[str]:
    """Reverse the order in every second repeat, so that no system always runs first."""
    return list(reversed(systems) if repeat % 2 else systems)


def run_python(*arguments: str) -> None:
    if subprocess.run([sys.executable, *arguments], timeout=COMMAND_TIMEOUT_S, check=False).returncode:
        raise LabError(f"`python {' '.join(arguments)}` failed. Its output is above.")


def json_of(*arguments: str) -> Any:
    """Run Python with the arguments and a file name, and return the JSON that it writes to that file."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "results.json")
        run_python(*arguments, str(path))
        return json.loads(path.read_text())


def with_equal_losses(runs: list[Run]) -> list[Run]:
    """Return the runs, after checking that those with exact gradients trained the same model."""
    losses = {run.system: run.loss for run in runs if run.system not in LOSSY_SYSTEMS}
    if not math.isclose(min(losses.values()), max(losses.values()), rel_tol=1e-4):
        raise LabError(f"In the case '{runs[0].case}', the held-out losses differ: {losses}.")
    return runs


def founding() -> Iterator[Run]:
    options = f"--systems gloo,shard,faithful --bucket-view off,on --repeats {CAMPAIGNS} --cc bbr --out"
    record = json_of("-m", "frogzmq", "campaign", "run", "seattle-newyork", *options.split())
    for run in Record.model_validate(record).runs:
        yield Run(
            case="bucket views" if run.turn.bucket_view else "no bucket views",
            system=run.turn.system,
            seconds=run.elapsed_s,
            loss=run.shards[0].held_out_loss,
            parameter_hashes=[rank.parameter_hash for rank in run.shards],
        )


def speeds() -> Iterator[Run]:
    cases = {
        "equal": ([120] * 4, ["gloo", "team"]),
        "unequal": ([48, 24, 12, 12], ["gloo", "gloo:balanced", "team"]),
    }
    for repeat, (case, (samples_per_s, systems)) in product(range(REPEATS), cases.items()):
        plan = Plan(systems=in_turn(systems, repeat), steps=STEPS, seed=repeat, samples_per_s=samples_per_s)
        yield from with_equal_losses(list(measure_steps(case, load_layout("gigabit"), plan)))


def autocast() -> Iterator[Run]:
    slower = load_layout("gigabit")
    for host in slower.hosts:
        slower = slower.with_changes(host.name, {"up": "300Mbit", "down": "300Mbit"})
    cases = {"autocast on two": first_machines("gigabit", 2), "autocast on four": slower}
    with tempfile.TemporaryDirectory() as directory:
        gradients = str(Path(directory, "gradients.pt"))
        run_python(str(Path(__file__).with_name("comparison_gradients.py")), gradients)
        for repeat, (case, layout) in product(range(REPEATS), cases.items()):
            systems = in_turn(["gloo", "gloo:bf16", "frogzmq", "team"], repeat)
            plan = Plan(systems=systems, steps=STEPS, seed=repeat, gradients=gradients)
            runs = list(measure_steps(case, layout, plan))
            # The hook rounds, and the team weights the machines' gradients by their tokens.
            with_equal_losses([run for run in runs if run.system in ("gloo", "frogzmq")])
            yield from runs


def failures() -> Iterator[Run]:
    for repeat, fault in product(range(REPEATS), ("killed", "silent")):
        for system in in_turn(["torchrun", "team"], repeat):
            steps = WARM_UP_STEPS + 30
            plan = Plan(
                systems=[system], steps=steps, seed=repeat, samples_per_s=[80] * 3, loses_machine=True
            )
            yield measure_recovery(fault, first_machines("gigabit", 3), plan)


def links() -> Iterator[Run]:
    cases = {
        "two homes": (first_machines("homes", 2), ["gloo", "frogzmq"]),
        "four homes": (load_layout("homes"), ["gloo", "frogzmq", *LOSSY_SYSTEMS]),
        "two buildings": (load_layout("buildings"), ["gloo", "frogzmq"]),
    }
    for repeat, (case, (layout, systems)) in product(range(REPEATS), cases.items()):
        plan = Plan(systems=in_turn(systems, repeat), steps=STEPS, seed=repeat)
        yield from with_equal_losses(list(measure_steps(case, layout, plan)))


def losses() -> Iterator[Run]:
    """Train for longer with the lossy methods. Only the loss counts, so the links are fast."""
    for repeat in range(REPEATS):
        plan = Plan(systems=["gloo", *LOSSY_SYSTEMS], steps=LOSS_STEPS, seed=repeat)
        for run in measure_steps("loss", load_layout("gigabit"), plan):
            yield run.model_copy(update={"step_times_s": []})


def fsdp() -> Iterator[Run]:
    script = Path(__file__).parents[1] / "benchmarks" / "reuse_bench.py"
    for repeat in range(REPEATS):
        systems = in_turn(["gloo-tuned", "frogzmq"], repeat)
        rows = json_of(str(script), "--wrappers", "fsdp", "--steps", "4", "--systems", *systems, "--json")
        for row in rows:
            yield Run(
                case="fsdp",
                system=row["system"],
                seconds=row["step_s"],
                start_s=row["start_s"],
                sent_mb=row["step_mb"],
                parameter_hashes=[row["digest"]],
            )


def lan() -> Iterator[Run]:
    """Run `frogzmq bench --lan`, which makes three passes. Its CPU time is their median."""
    for options in ("1Gbit --ddp --sizes 12800k", "1Gbit --sizes 4,8M", "10Gbit --sizes 64M"):
        results = json_of("-m", "frogzmq", "bench", "--cores", "1", "--lan", *options.split(), "--json")
        for row in results["results"]:
            for seconds in row["round_seconds"]:
                yield Run(
                    case=f"lan {row['bytes']}", system=row["system"], seconds=seconds, cpu_s=row["cpu_s"]
                )


EXPERIMENTS = {
    experiment.__name__: experiment
    for experiment in (autocast, speeds, failures, links, founding, fsdp, lan, losses)
}
