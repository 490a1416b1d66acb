"""Runs a separately installed fine-tuning program as a team. This runs inside the sandbox."""

from __future__ import annotations

from pathlib import Path

from environments import Environment
from program_checks import Experiment
from program_projects import PROGRAMS

LIBRARIES = ("llamafactory", "ms_swift", "axolotl", "torch", "transformers", "accelerate", "trl", "peft")


class OnProgram:
    """The checks of the ``programs`` jobs. ``findings`` lists what passed."""

    def __init__(self, environment: Environment, logs: Path) -> None:
        self._environment = environment
        self._logs = logs
        self.findings: list[str] = []

    def run(self) -> None:
        environment = self._environment
        pins = (environment.directory / "versions.txt").read_text().splitlines()
        versions = ", ".join(pin.replace("==", " ") for pin in pins if pin.partition("==")[0] in LIBRARIES)
        self.findings.append(f"{versions}. frogzmq installs without changing any package.")

        python, program = Path(environment.python()[0]), PROGRAMS[environment.name]
        experiment = Experiment(python, program, self._logs / "padded")
        self.findings.append(experiment.train_together())
        self.findings.append(experiment.join_and_stop())
        self.findings.append(experiment.resume_and_kill(restarts=True))

        if program.packing:
            packed = Experiment(python, program.with_packing(), self._logs / "packed")
            self.findings.append(f"With packing: {packed.train_together()}")
