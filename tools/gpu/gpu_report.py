"""The report. It is written again after each case, so that it survives a crash of the machine."""

import threading
from collections import Counter
from collections.abc import Sequence
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from comparison_report import table
from gpu_machine import Machine


class Status(Enum):
    PASSED = "passed"
    SKIPPED = "skipped"
    FAILED = "failed"
    NOT_RUN = "not run"


class Outcome(NamedTuple):
    """How a case has ended. ``details`` is a program's output."""

    status: Status
    summary: str = ""
    details: str = ""


class Report:
    """The outcomes of the given cases, in ``report.md``, and their programs' output, in ``logs/``."""

    def __init__(self, directory: Path, machine: Machine, cases: Sequence[str]) -> None:
        self.path = directory / "report.md"
        self._logs = directory / "logs"
        self._logs.mkdir(parents=True, exist_ok=True)
        self._introduction = [machine.headline(), table(["Software", "Version"], machine.software().items())]
        self._outcomes = dict.fromkeys(cases, Outcome(Status.NOT_RUN))
        self._notes: list[str] = []
        self._log_counts: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._write()

    def new_log(self, name: str) -> Path:
        with self._lock:
            self._log_counts[name] += 1
            return self._logs / f"{name}-{self._log_counts[name]}.log"

    def add(self, case: str, outcome: Outcome) -> None:
        with self._lock:
            print(f"{outcome.status.value:8} {case}: {outcome.summary}", flush=True)
            self._outcomes[case] = outcome
            self._write()

    def add_note(self, text: str) -> None:
        self._notes.append(text)
        self._write()

    def add_duration(self, part: str, seconds: float) -> None:
        self.add_note(f"The part `{part}` took {seconds:.0f} s.")

    def statuses(self) -> set[Status]:
        return {outcome.status for outcome in self._outcomes.values()}

    def totals(self) -> str:
        counts = Counter(outcome.status for outcome in self._outcomes.values())
        return ", ".join(f"{counts[status]} {status.value}" for status in Status if counts[status]) + "."

    def _write(self) -> None:
        rows = [
            (case, outcome.status.value, outcome.summary.replace("|", "\\|"))
            for case, outcome in self._outcomes.items()
        ]
        sections = ["# make gpu", self.totals(), *self._introduction]
        sections += [table(["Case", "Result", "Summary"], rows), *self._notes]
        for case, outcome in self._outcomes.items():
            if outcome.details:
                sections.append(f"## {case}\n\n````text\n{outcome.details.strip()}\n````")
        text = "\n\n".join(sections).replace(f"{Path.home()}/", "~/")
        self.path.write_text(f"{text}\n", encoding="utf-8")
