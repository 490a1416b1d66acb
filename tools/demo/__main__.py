"""``make demo``: show a Team that survives a failure, and DDP over home connections beside Gloo.

1. Three members of a Team train. One is killed, and a fourth joins. All must end with the same parameters.
2. Four ranks run ``examples/train_ddp.py`` over the emulated links of the ``homes`` layout, with frogzmq and
   with Gloo. Both must end with the same parameters and held-out loss. If links cannot be emulated, the ranks
   use loopback, and their times are not compared.

Each machine has a temporary key and peer. The exit code is 1 if a result differs or a process fails. The
speedup is reported but not checked, because it depends on the load on this computer.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from demo_machines import NAMES, TIMEOUT_S, DemoError, Machines, die_with_parent
from demo_sandbox import sandbox_lab, unavailable_reason

from frogzmq.errors import FrogError
from frogzmq.workbench.lab.layout import Layout, load_layout
from frogzmq.workbench.lab.sandbox import sandboxed
from frogzmq.workbench.processes import interrupt_on_signals

LAYOUT = str(Path(__file__).resolve().parents[2] / "peers" / "labs" / "homes.toml")
KILLED, JOINING = 1, 3  # machine numbers
EPOCH_TIMEOUT_S = 60.0
CLEANUP_TIMEOUT_S = 20.0
INTERRUPTED = 130  # exit code
Record = dict[str, Any]


def say(text: str = "", indent: int = 0) -> None:
    """Print a paragraph."""
    margin = " " * indent
    print(textwrap.fill(text, 100, initial_indent=margin, subsequent_indent=margin), flush=True)


def show_progress(text: str) -> None:
    """Replace the current line with ``text``, if the output is a terminal."""
    if sys.stdout.isatty() and os.environ.get("TERM") != "dumb":
        with suppress(OSError):  # the terminal was closed
            os.write(sys.stdout.fileno(), f"\r{text}\x1b[K".encode())


def find_mismatches(results: dict[str, Record]) -> list[str]:
    """Return a message for each way in which the named results are not identical, or not finite."""
    problems = []
    if len({result["parameter_hash"] for result in results.values()}) != 1:
        details = ", ".join(f"{name} {result['parameter_hash'][:16]}" for name, result in results.items())
        problems.append(f"The parameters differ: {details}.")
    losses = [result["held_out_loss"] for result in results.values()]
    if len(set(losses)) != 1 or not math.isfinite(losses[0]):
        details = ", ".join(f"{name} {result['held_out_loss']!r}" for name, result in results.items())
        problems.append(f"The held-out losses differ or are not finite: {details}.")
    return problems


def conclude(problems: list[str], success: str) -> bool:
    """Print the problems, or ``success`` if there are none. Return whether there are none."""
    for text in [f"FAILED: {problem}" for problem in problems] or [f"OK: {success}"]:
        say(text, 3)
    say()
    return not problems


def describe_result(result: Record) -> str:
    return f"parameters {result['parameter_hash'][:16]}   held-out loss {result['held_out_loss']:.8f}"


# ------------------------------------------------------------------------------------------ part 1: Team
class TeamRun:
    """Starts the members of a Team, and follows their steps through the files that they write."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.stop_file = machines.directory / "stop"

    def start(self, host: int) -> None:
        from demo_training import team_member

        self._path(host).touch()
        self.machines.start(host, partial(team_member, self._path(host), self.stop_file))

    def _path(self, host: int) -> Path:
        return self.machines.directory / f"{NAMES[host]}.jsonl"

    def records(self, host: int) -> list[Record]:
        return [json.loads(line) for line in self._path(host).read_text().split("\n")[:-1]]

    def wait_for_step(self, host: int, members: int, step: int = 0) -> Record:
        """Return the first record on ``host`` of ``step`` or a later one that has this many members."""

        def matches() -> list[Record]:
            return [row for row in self.records(host) if row["members"] == members and row["step"] >= step]

        self.machines.wait_until(f"a step with {members} members on {NAMES[host]}", matches)
        return matches()[0]


def narrate(record: Record, text: str) -> None:
    print(f"   step {record['step']:3}   loss {record['loss']:.3f}   {text}", flush=True)


def show_team(directory: Path, steps: int) -> bool:
    """Train a Team through a failure and a join, ``steps`` steps apart. Return whether it passed."""
    say("1. A Team keeps training while machines fail and join")
    with Machines(directory) as machines:
        team = TeamRun(machines)
        for host in range(JOINING):
            team.start(host)
        formed = team.wait_for_step(0, members=3)
        narrate(formed, f"{NAMES[0]}, {NAMES[1]} and {NAMES[2]} are training together.")

        last = team.wait_for_step(0, members=3, step=formed["step"] + steps)
        killed_at = time.monotonic()
        machines.kill(KILLED)
        narrate(last, f"Killing {NAMES[KILLED]} with SIGKILL.")
        resumed = team.wait_for_step(0, members=2, step=last["step"] + 1)
        narrate(resumed, f"The other two continue, {resumed['at'] - killed_at:.1f} s after the kill.")

        last = team.wait_for_step(0, members=2, step=resumed["step"] + steps)
        started_at = time.monotonic()
        team.start(JOINING)
        narrate(last, f"Starting {NAMES[JOINING]} with an untrained model.")
        joined = team.wait_for_step(JOINING, members=3)
        narrate(joined, f"It has fetched the state and is training, {joined['at'] - started_at:.1f} s later.")

        narrate(team.wait_for_step(JOINING, members=3, step=joined["step"] + steps), "Stopping.")
        team.stop_file.touch()
        machines.wait_until("the members to finish", machines.are_done)
        results = {NAMES[host]: team.records(host)[-1] for host in machines.workers}
    say()
    for name, result in results.items():
        print(f"   {name:8} {describe_result(result)}")
    return conclude(find_mismatches(results), "All three members have the same parameters.")


# ------------------------------------------------------------------------------------------- part 2: DDP
@dataclass
class Run:
    """The result of DDP training with one backend."""

    backend: str
    outcomes: list[Record]
    """The result that each rank wrote."""
    is_emulated: bool
    """Whether the ranks used emulated links instead of loopback."""

    @property
    def seconds(self) -> float:
        return max(outcome["elapsed_s"] for outcome in self.outcomes)

    def describe(self) -> str:
        text = f"{self.backend:8} {describe_result(self.outcomes[0])}"
        if not self.is_emulated:
            return text
        return f"{text}   {self.outcomes[0]['steps']} steps in {self.seconds:.1f} s"


def train_ddp(machines: Machines, backend: str, epochs: int) -> Run:
    """Run the example script with one rank on each machine."""
    from demo_training import ddp_rank

    directory = Path(tempfile.mkdtemp(dir=machines.directory))
    ranks = range(len(NAMES))
    earlier_lines = len(machines.output(0))
    for rank in ranks:
        machines.start(rank, partial(ddp_rank, rank, len(ranks), backend, epochs, directory))

    def is_done() -> bool:
        finished = sum(line.startswith("epoch ") for line in machines.output(0)[earlier_lines:])
        show_progress(f"   {backend:8} {finished} of {epochs} epochs")
        return machines.are_done()

    try:
        machines.wait_until(f"DDP over {backend}", is_done, TIMEOUT_S + epochs * EPOCH_TIMEOUT_S)
    finally:
        show_progress("")
    outcomes = [json.loads((directory / f"{rank}.json").read_text()) for rank in ranks]
    return Run(backend, outcomes, machines.lab is not None)


def describe_speed(runs: list[Run]) -> str:
    """Compare the times of frogzmq and Gloo, or return "" unless both trained over emulated links."""
    seconds = {run.backend: run.seconds for run in runs if run.is_emulated and run.outcomes[0]["steps"]}
    if not {"frogzmq", "gloo"} <= seconds.keys():
        return ""
    speedup = seconds["gloo"] / seconds["frogzmq"]
    if speedup > 1:
        return f"frogzmq was {speedup:.2f} times as fast as Gloo."
    return f"frogzmq was not faster than Gloo (speedup {speedup:.2f}). Other programs may be using the CPU."


def compare(runs: list[Run]) -> bool:
    """Print the verdict, and return whether all ranks of all runs ended with the same result."""
    results = {
        f"{run.backend} rank {rank} (run {number})": outcome
        for number, run in enumerate(runs, 1)
        for rank, outcome in enumerate(run.outcomes)
    }
    success = f"All ranks have the same parameters and held-out loss. {describe_speed(runs)}"
    return conclude(find_mismatches(results), success)


def describe_links(layout: Layout) -> str:
    uplinks = [host.up / 1e6 for host in layout.hosts]
    return (
        f"Four homes with emulated uplinks of {min(uplinks):g} to {max(uplinks):g} Mbit/s, "
        f"and a round-trip time of {2e3 * layout.path(0, 1).delay:g} ms."
    )


def show_ddp(directory: Path, args: argparse.Namespace, emulation_problem: str) -> bool:
    """Train with each backend, and return whether the results agree."""
    say("2. DistributedDataParallel: the same script with each backend")
    layout = load_layout(LAYOUT)
    if emulation_problem:
        say(f"Home links cannot be emulated here: {emulation_problem}.", 3)
        say("The ranks use loopback instead, so only the results are compared, not the speed.", 3)
        if os.geteuid() != 0:
            say("To compare the speed too, try `sudo make demo`.", 3)
    else:
        say(describe_links(layout), 3)
    say("With FROGZMQ_ORDER=gloo, frogzmq adds gradients in Gloo's order, so every bit must match.", 3)
    say()
    runs = []
    with (
        nullcontext() if emulation_problem else sandbox_lab(layout) as lab,
        Machines(directory, lab) as machines,
    ):
        for backend in args.backends.split(","):
            runs.append(train_ddp(machines, backend, args.epochs))
            print(f"   {runs[-1].describe()}", flush=True)
    return compare(runs)


# -------------------------------------------------------------------------------------------------- main
def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--epochs", type=int, default=15, help="Epochs per DDP run (default: 15).")
    parser.add_argument(
        "--backends",
        default="frogzmq,gloo",
        help="Comma-separated backends to run DDP with, in order (default: frogzmq,gloo).",
    )
    parser.add_argument(
        "--team-steps", type=int, default=40, help="Steps between the Team's events (default: 40)."
    )
    parser.add_argument("--in-sandbox", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.epochs < 0 or args.team_steps < 1:
        parser.error("--epochs must be at least 0, and --team-steps at least 1.")
    if not set(args.backends.split(",")) <= {"frogzmq", "gloo"}:
        parser.error(f"--backends {args.backends!r} is not allowed. The backends are frogzmq and gloo.")
    return args


def show(args: argparse.Namespace, emulation_problem: str) -> int:
    """Run both parts in this process, and return the exit code."""
    with tempfile.TemporaryDirectory(prefix="frogzmq-demo-") as directory:
        os.environ["TORCHINDUCTOR_CACHE_DIR"] = directory  # importing PyTorch's compiler creates it
        import demo_training  # noqa: F401  takes several seconds, which the times below must not include

        passed = [
            show_team(Path(directory, "team"), args.team_steps),
            show_ddp(Path(directory, "ddp"), args, emulation_problem),
        ]
    return 0 if all(passed) else 1


def show_in_sandbox() -> int:
    """Run this script again in private namespaces, and return its exit code."""
    process = subprocess.Popen(
        sandboxed([sys.executable, __file__, *sys.argv[1:], "--in-sandbox"]),
        env=os.environ | {"TMPDIR": "/dev/shm"},  # private, so that not even SIGKILL leaves files behind
        start_new_session=True,
        preexec_fn=die_with_parent,  # noqa: PLW1509  # the demo has no threads
    )
    try:
        return process.wait()
    finally:
        for signum in (signal.SIGINT, signal.SIGKILL):
            if process.poll() is None:
                os.killpg(process.pid, signum)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(CLEANUP_TIMEOUT_S)


def main() -> int:
    """Run the demo, and return the exit code."""
    args = parse()
    interrupt_on_signals()
    for name in [name for name in os.environ if name.startswith(("FROGZMQ_", "TORCHELASTIC_"))]:
        del os.environ[name]  # these could lead to the user's own peer or job
    os.environ["OMP_NUM_THREADS"] = "1"
    started_at = time.monotonic()
    try:
        if args.in_sandbox:
            return show(args, "")
        say("frogzmq demo: a digit classifier on four simulated machines (about two minutes by default).")
        say()
        problem = unavailable_reason(LAYOUT)
        code = show(args, problem) if problem else show_in_sandbox()
    except (DemoError, FrogError) as error:
        print(f"FAILED: {error}", flush=True)
        return 1
    except KeyboardInterrupt:
        if not args.in_sandbox:
            say("Interrupted. All demo processes have been stopped.")
        return INTERRUPTED
    say(f"The demo {'failed' if code else 'passed'} after {time.monotonic() - started_at:.0f} s.")
    return 1 if code else 0


if __name__ == "__main__":
    sys.exit(main())
