"""Calculates how long a LoRA fine-tune on two sites takes to reach a validation loss, with each exchange.

    python tools/benchmarks/time_to_loss.py steps  # fine-tunes until the validation loss reaches the target
    python tools/benchmarks/time_to_loss.py times  # times steps on emulated sites, where computing is a sleep
    python tools/benchmarks/time_to_loss.py report # prints the table, and plots the product of the two

The first two need root for the lab. `steps` needs the extra [finetune], and `report` the extra [report].
Each run is added to the record when it ends. If a run was repeated, the report uses the latest one.

A step is the same number of samples with every method. With DiLoCo, it is one local step of each member.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
from itertools import pairwise, product
from pathlib import Path
from typing import Any, NamedTuple

from finetune_bench import RESULT

from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.lab.pairing import pair_machines
from frogzmq.workbench.lab.run import run
from frogzmq.workbench.processes import interrupt_on_signals

METHODS = ("exact", "8-bit", "4-bit", "diloco")
MACHINES_PER_SITE = 3
WARM_UP_STEPS = 8  # The peers measure their links, and the team the speeds of its members.
TIMEOUT_S = 3600


class Row(NamedTuple):
    """One way to train, with its steps to the target for each seed, or None where it did not get there."""

    label: str
    steps: list[float | None]
    step_s: float

    @property
    def times_s(self) -> list[float]:
        return [steps * self.step_s for steps in self.steps if steps is not None]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("command", choices=("steps", "times", "report"))
    parser.add_argument("--record", type=Path, default=Path("time-to-loss.jsonl"))
    parser.add_argument("--methods", nargs="+", choices=(*METHODS, "bf16"), default=METHODS)
    parser.add_argument("--every", type=int, default=8, help="DiLoCo's inner steps per outer step")
    parser.add_argument("--target", type=float, default=4.05, help="the validation loss to reach")
    steps = parser.add_argument_group("steps")
    steps.add_argument("--model", default="distilbert/distilgpt2")
    steps.add_argument("--members", type=int, choices=(2, 3, 6), default=2)
    steps.add_argument("--seeds", nargs="+", type=int, default=(1, 2, 3))
    steps.add_argument("--lr", type=float, default=2e-3)
    steps.add_argument("--max-steps", type=int, default=100)
    times = parser.add_argument_group("times")
    times.add_argument("--compute-s", type=float, default=24, help="one machine's time to compute a step")
    report = parser.add_argument_group("report")
    report.add_argument("--plot", type=Path, default=Path("time-to-loss.png"))
    return parser.parse_args()


def site_layout(sites: int, machines_per_site: int) -> Layout:
    """Return a layout like `buildings`: each site has a gigabit LAN and one shared internet connection."""
    hosts, uplinks = [], []
    for site in ("east", "west")[:sites]:
        names = [f"{site}-{number}" for number in range(machines_per_site)]
        hosts += [{"name": name, "site": site, "up": "1Gbit", "down": "1Gbit"} for name in names]
        uplinks.append({"name": site, "hosts": names, "up": "20Mbit", "down": "100Mbit"})
    layout = {"hosts": hosts, "delay": "0.1ms"}
    if sites > 1:
        layout |= {"uplinks": uplinks, "paths": [{"between": ["east", "west"], "delay": "15ms"}]}
    return Layout.model_validate(layout)


def run_members(layout: Layout, loop: str, settings: dict[str, Any]) -> list[Any]:
    """Run a loop of time_to_loss_member.py on every machine of a new lab, and return their results."""
    lines: list[str] = []
    script = Path(__file__).with_name("time_to_loss_member.py")
    with tempfile.TemporaryDirectory() as directory, Lab(layout, f"time-to-loss-{os.getpid()}") as lab:
        addresses = [lab.address(index) for index in range(len(layout.hosts))]
        pair_machines([Path(directory) / host.name for host in layout.hosts], addresses)
        command = [sys.executable, os.fspath(script), directory, loop, json.dumps(settings)]
        if run(lab, command, timeout_s=TIMEOUT_S, on_line=lambda _, line: lines.append(line)):
            sys.exit("\n".join([*lines[-60:], f"The run with {settings} failed."]))
    return [json.loads(line.removeprefix(RESULT)) for line in lines if line.startswith(RESULT)]


def add_to_record(path: Path, result: dict[str, Any]) -> None:
    print(json.dumps(result), flush=True)
    with path.open("a") as record:
        print(json.dumps(result), file=record)


def measure_steps(args: argparse.Namespace) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    AutoTokenizer.from_pretrained(args.model)  # downloads the model for the machines in the lab
    AutoModelForCausalLM.from_pretrained(args.model)
    os.environ["HF_HUB_OFFLINE"] = "1"  # the lab has no route to the internet
    common = {name: vars(args)[name] for name in ("model", "members", "every", "lr", "target", "max_steps")}
    for seed, method in product(args.seeds, args.methods):
        settings = common | {"method": method, "seed": seed}
        curves = run_members(site_layout(1, args.members), "steps", settings)
        add_to_record(args.record, settings | {"curve": curves[0]})


def measure_times(args: argparse.Namespace) -> None:
    setups = [(2, method) for method in args.methods]
    if "exact" in args.methods:
        setups.append((1, "exact"))
    for sites, method in setups:
        settings = {"method": method, "sites": sites, "every": args.every, "compute_s": args.compute_s}
        members = run_members(site_layout(sites, MACHINES_PER_SITE), "times", settings)
        durations = [end - start for ends in members for start, end in pairwise(ends[WARM_UP_STEPS - 1 :])]
        add_to_record(args.record, settings | {"step_s": statistics.mean(durations)})


def steps_to(target: float, curve: list[tuple[int, float]]) -> float | None:
    """Return the step at which the loss first reaches the target, interpolated between evaluations."""
    for (step, loss), (next_step, next_loss) in pairwise(curve):
        if loss > target >= next_loss:
            return step + (next_step - step) * (loss - target) / (loss - next_loss)
    return None


def read_rows(record: Path, target: float) -> list[Row]:
    step_times = {}
    steps: dict[tuple[str, int], dict[int, float | None]] = {}
    for result in map(json.loads, record.read_text().splitlines()):
        if "curve" in result:
            by_seed = steps.setdefault((result["method"], result["members"]), {})
            by_seed[result["seed"]] = steps_to(target, result["curve"])
        else:
            step_times[result["sites"], result["method"]] = result["step_s"]
    rows = []
    for sites, (method, members) in product((1, 2), steps):
        if (sites, method) not in step_times:
            continue
        if sites == 1:
            label = "One site, exact"
        elif method == "diloco":
            label = f"Two sites, DiLoCo with {members} copies"
        else:
            label = f"Two sites, {method}"
        by_seed = steps[method, members]
        rows.append(Row(label, [by_seed[seed] for seed in sorted(by_seed)], step_times[sites, method]))
    return rows


def print_table(rows: list[Row]) -> None:
    print("| Team | Steps, by seed | Step (s) | Calculated time (s): mean | Range |")
    for row in rows:
        steps = ", ".join("not reached" if steps is None else f"{steps:.1f}" for steps in row.steps)
        if None in row.steps:
            times = " | "
        else:
            times = f"{statistics.mean(row.times_s):.0f} | {min(row.times_s):.0f} to {max(row.times_s):.0f}"
        print(f"| {row.label} | {steps} | {row.step_s:.2f} | {times} |")


def plot(rows: list[Row], target: float, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 3.4), layout="constrained")
    axes = figure.subplots()
    for index, row in enumerate(rows):
        if None in row.steps:
            axes.text(0, index, " Not every seed reached the target.", va="center")
            continue
        color = "#b4b9be" if row.label.startswith("One site") else "#7fc4a0"
        mean_s = statistics.mean(row.times_s)
        axes.barh(index, mean_s, height=0.6, color=color)
        axes.plot(row.times_s, [index] * len(row.times_s), "o", color="black", markersize=4)
        axes.text(1.02, index, f"{mean_s:.0f} s", va="center", transform=axes.get_yaxis_transform())
    axes.set_yticks(range(len(rows)), [row.label for row in rows])
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_xlabel("Seconds: measured steps × emulated step time\nBars are means, and dots are seeds.")
    axes.set_title(f"Calculated time to a validation loss of {target:g}")
    figure.savefig(path, dpi=120)


def report(args: argparse.Namespace) -> None:
    if not args.record.exists() or not (rows := read_rows(args.record, args.target)):
        sys.exit(f"{args.record} has no method with both steps and times. Run `steps` and `times` first.")
    print_table(rows)
    plot(rows, args.target, args.plot)


def main() -> None:
    args = parse_arguments()
    interrupt_on_signals()
    commands = {"steps": measure_steps, "times": measure_times, "report": report}
    commands[args.command](args)


if __name__ == "__main__":
    main()
