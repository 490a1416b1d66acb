"""Runs an unedited training program with ``frogzmq run --team``, and compares it with its stock run.

This must run inside the sandbox. The members share a peer, but each has its own working directory. As a
script, it tests a program that is installed beside the Python that runs it.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
from processes import EXIT_STOPPED, JobError, clean_environment, run
from program_projects import EVALUATION_INTERVAL, OUTPUT, PROGRAMS, STEPS, Program, write_project
from safetensors.numpy import load_file

TOLERANCE = 1e-3
# A kill moves samples to later steps, so the weights no longer equal the stock ones.
TOLERANCE_AFTER_KILL = 0.1
JOIN_STEP, STOP_STEP, KILL_STEP, REJOIN_STEP = 2, 10, 17, 19
WAIT_TIMEOUT_S = 600.0
OFFLINE = {
    "AXOLOTL_DO_NOT_TRACK": "1",
    "DO_NOT_TRACK": "1",
    "GRADIO_ANALYTICS_ENABLED": "False",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "USE_HF": "1",  # ms-swift would use ModelScope's hub
    "WANDB_MODE": "disabled",
}


class Start:
    """One start of a program, and what ``training_probe`` has recorded about it in ``records``."""

    def __init__(self, command: list[str], project: Path, records: Path, variables: dict[str, str]) -> None:
        self.project = project
        self._records = records
        self.name = records.name
        with open(records / "output.log", "wb") as log:
            self.process = subprocess.Popen(
                command,
                cwd=project,
                env=clean_environment() | variables | {"PROBE_DIRECTORY": os.fspath(records)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def output(self) -> str:
        return (self._records / "output.log").read_text(errors="replace")

    def events(self, kind: str) -> dict[int, dict]:
        """Return the events of one kind, by step."""
        path = self._records / "events.jsonl"
        complete_lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return {event["step"]: event for event in map(json.loads, complete_lines) if event["event"] == kind}

    def weights(self, step: int) -> np.ndarray:
        return np.load(self._records / f"{step}.npy")

    def saved_adapter(self) -> np.ndarray:
        """Return the final adapter. ms-swift has it only in its last checkpoint."""
        output = self.project / OUTPUT
        for directory in (output, output / f"checkpoint-{STEPS}"):
            if (path := directory / "adapter_model.safetensors").exists():
                return np.concatenate([values.ravel() for _, values in sorted(load_file(path).items())])
        raise self.error("It has saved no adapter.")

    def error(self, problem: str) -> JobError:
        return JobError("\n".join([f"{self.name}: {problem}", *self.output().splitlines()[-30:]]))


def wait_until(what: str, condition: Callable[[], bool], starts: Iterable[Start]) -> None:
    """Wait for ``condition``, and raise ``JobError`` as soon as one of the ``starts`` has failed."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not condition():
        for start in starts:
            if code := start.process.poll():
                raise start.error(f"It exited with code {code} before {what}.")
            if code is None and time.monotonic() > deadline:
                raise start.error(f"Waited {WAIT_TIMEOUT_S:g} s for {what}.")
        if all(start.process.poll() == 0 for start in starts) and not condition():
            raise start.error(f"It ended before {what}.")
        time.sleep(0.1)


def wait_for_step(step: int, *starts: Start) -> None:
    wait_until(f"step {step}", lambda: all(step in start.events("step_begin") for start in starts), starts)


def wait_for_success(*starts: Start) -> None:
    wait_until("the end", lambda: all(start.process.poll() == 0 for start in starts), starts)


def wait_for_stop(*starts: Start) -> None:
    for start in starts:
        try:
            code = start.process.wait(WAIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise start.error(f"Waited {WAIT_TIMEOUT_S:g} s for the stop.") from None
        if code != EXIT_STOPPED:
            raise start.error(f"It exited with code {code} after a stop, and not with {EXIT_STOPPED}.")


def with_teammate(first_step: int, end_step: int) -> dict[int, str]:
    """Return holds with which a member does not run ahead alone, even if the other one is very slow."""
    return dict.fromkeys(range(first_step, end_step), "teammate")


class Experiment:
    """A program with one configuration. Creating it does the stock run, which the others must match."""

    def __init__(self, python: Path, program: Program, directory: Path) -> None:
        self._bin = python.parent
        self._program = program
        self._directory = directory
        search_path = [os.fspath(Path(__file__).with_name("probe")), os.environ.get("PYTHONPATH")]
        self._variables = OFFLINE | {
            "PATH": f"{self._bin}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(filter(None, search_path)),
            "PYTHONUNBUFFERED": "1",
            "HOME": os.fspath(directory / "home"),
            "HF_HOME": os.fspath(directory / "home/huggingface"),
            "FROGZMQ_RUNTIME_DIR": "/dev/shm/runtime",
        }
        self._stock = self._start("stock", "stock", [], {})
        wait_for_success(self._stock)

    def _start(self, name: str, project: str, launcher: list[str], holds: dict[int, str]) -> Start:
        print(f"  Starting {self._program.command} ({name})", flush=True)
        project_path = self._directory / "projects" / project
        if not project_path.exists():
            write_project(project_path, self._program.settings)
        records = self._directory / name
        records.mkdir()
        (records / "holds.json").write_text(json.dumps(holds))
        return Start([*launcher, *self._program.command.split()], project_path, records, self._variables)

    def _start_member(self, name: str, project: str, holds: dict[int, str]) -> Start:
        return self._start(name, project, ["frogzmq", "run", "--team"], holds)

    # ------------------------------------------------------------------------------------ comparisons
    def _distance(self, weights: np.ndarray, expected: np.ndarray, step: int) -> float:
        update = self._stock.weights(step) - self._stock.weights(0)
        return float(np.linalg.norm(weights - expected) / np.linalg.norm(update))

    def _compare(self, members: list[Start], step: int) -> float:
        """Check that all members have worked, and match the stock run up to ``step``. Return the distance."""
        stock_losses = self._stock.events("evaluation")
        distances = []
        for member in members:
            if not any(event["tokens"] for event in member.events("step_end").values()):
                raise member.error("It has not computed any sample.")
            last_evaluation = step - step % EVALUATION_INTERVAL
            losses = member.events("evaluation")
            if last_evaluation not in losses:
                raise member.error(f"It has not evaluated at step {last_evaluation}.")
            distances.append(self._distance(member.weights(step), self._stock.weights(step), step))
            if not distances[-1] < TOLERANCE:
                raise member.error(f"Its distance from the stock run at step {step} is {distances[-1]:.2g}.")
            for evaluated in losses.keys() & range(0, step + 1, EVALUATION_INTERVAL):
                loss, expected = losses[evaluated]["loss"], stock_losses[evaluated]["loss"]
                if not abs(loss - expected) < TOLERANCE * expected:
                    raise member.error(f"Its evaluation loss at step {evaluated} is {loss}, not {expected}.")
        return max(distances)

    def _compare_adapters(self, members: list[Start], tolerance: float) -> float:
        expected = self._stock.saved_adapter()
        distances = [self._distance(member.saved_adapter(), expected, STEPS) for member in members]
        for member, distance in zip(members, distances, strict=True):
            if not distance < tolerance:
                raise member.error(f"Its saved adapter has the distance {distance:.2g} from the stock one.")
        return max(distances)

    # -------------------------------------------------------------------------------------- scenarios
    def train_together(self) -> str:
        """Train on two members without a failure."""
        members = [self._start_member(name, name, with_teammate(0, STEPS)) for name in ("one", "two")]
        wait_for_success(*members)
        self._compare(members, STEPS)
        distance = self._compare_adapters(members, TOLERANCE)
        return f"Two members train and evaluate. Distance from the stock run: {distance:.1g}."

    def join_and_stop(self) -> str:
        """Start a second member during the run, and then stop both."""
        holds = with_teammate(JOIN_STEP, STOP_STEP) | {STOP_STEP: "stop"}
        first = self._start_member("first", "first", holds)
        wait_for_step(JOIN_STEP, first)
        second = self._start_member("second", "second", holds)
        wait_for_step(STOP_STEP, first, second)
        name = self._program.command.split()[0]
        run([self._bin / "frogzmq", "stop", name], WAIT_TIMEOUT_S, variables=self._variables)
        wait_for_stop(first, second)
        self._stopped_at = step = max(first.events("step_end"))
        if step >= KILL_STEP:
            raise first.error(f"It was asked to stop at step {STOP_STEP}, but continued to step {step}.")
        distance = self._compare([first, second], step)
        return f"A member joins, and `frogzmq stop` ends the run at step {step}. Distance: {distance:.1g}."

    def resume_and_kill(self, *, restarts: bool) -> str:
        """Continue after ``join_and_stop``, and kill a member during a step."""
        holds = with_teammate(self._stopped_at, KILL_STEP)
        victim = self._start_member("first-resumed", "first", holds | {KILL_STEP: "kill"})
        after_restart = with_teammate(REJOIN_STEP, STEPS) if restarts else {}
        survivor = self._start_member("second-resumed", "second", holds | after_restart)
        wait_for_step(KILL_STEP, victim, survivor)
        first_step = min(min(member.events("step_begin")) for member in (victim, survivor))
        if first_step != self._stopped_at:
            raise survivor.error(f"The team resumed at step {first_step}, and not at {self._stopped_at}.")
        before = self._compare([victim, survivor], KILL_STEP)
        [begin] = victim.events("train_begin").values()
        os.kill(begin["pid"], signal.SIGKILL)
        wait_until("the end after a kill", lambda: victim.process.poll() is not None, [survivor])
        finishers = [survivor]
        if restarts:
            finishers.append(self._start_member("first-restarted", "first", after_restart))
        wait_for_success(*finishers)
        after = self._compare_adapters(finishers, TOLERANCE_AFTER_KILL)
        event = "killed, and rejoins" if restarts else "killed"
        return f"The run resumes. Distance: {before:.1g}. A member is {event}. Final distance: {after:.1g}."


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("program", choices=PROGRAMS)
    parser.add_argument("scenario", choices=("together", "interruptions"))
    parser.add_argument("directory", type=Path, help="Directory for the projects and logs.")
    parser.add_argument("--packing", action="store_true")
    args = parser.parse_args()
    program = PROGRAMS[args.program].with_packing() if args.packing else PROGRAMS[args.program]
    try:
        experiment = Experiment(Path(sys.executable), program, args.directory.resolve())
        if args.scenario == "together":
            print(experiment.train_together())
        else:
            print(experiment.join_and_stop())
            print(experiment.resume_and_kill(restarts=False))
    except JobError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
