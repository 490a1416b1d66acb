"""What is known about a run, wherever it was started. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel, Field, computed_field

from frogzmq.base.compat import StrEnum
from frogzmq.fabric.wire.launch import BestModel, JobState, Results, SweepLine, exit_text
from frogzmq.fabric.wire.metrics import EVALUATION_LOSSES, LOSS, MetricValue
from frogzmq.fleet.remote.launcher.listing import summarize_sweep
from frogzmq.integrations.names import INTERNAL_METRICS

Metrics = dict[str, MetricValue]
UNKNOWN = "unknown"


class Source(StrEnum):
    """Where the facts about a run come from."""

    WORKERS = "workers"  #: The workers, and this machine's history.
    LOCAL = "local"  #: The records of this machine's processes.
    PEERS = "peers"  #: Only the peers' reports, which end with the run.


class WorkerPart(BaseModel):
    """A run on one of its workers."""

    name: str
    peer: str
    state: str = UNKNOWN
    detail: str = ""
    exit_code: int | None = None
    results: str = UNKNOWN
    other_files: str = ""
    devices: list[int] = []
    error: str = ""


class Run(BaseModel):
    """A queued, running or ended run. docs/reference/queue.md describes the fields, which are JSON keys."""

    id: str
    name: str  # as commands accept it
    title: str  # as the user typed it
    source: Source
    state: str
    last_known_state: str = ""  # empty if ``state`` is current
    created_at: float
    duration_s: float | None = None
    script: str = ""
    arguments: list[str] | None = None
    members: list[str] = []  # the names of its machines
    step: int | None = None
    metrics: Metrics = {}
    best: BestModel | None = None
    reason: str = ""
    error: str = ""
    run_id: str = ""
    # These are set only on workers.
    machines: list[WorkerPart] = []
    elastic: bool = False
    launcher: str = ""
    output: str = ""
    results: Results = Results.NONE
    gpus: int = 0
    retries: int = 0
    attempt: int | None = None
    other_attempts: list[Run] = []
    advice: str = ""
    # These are not in JSON.
    is_active: bool = Field(default=False, exclude=True)
    ended_at: float | None = Field(default=None, exclude=True)  # on workers, without the time in the queue
    place: SweepLine | None = Field(default=None, exclude=True)
    written: list[str] | None = Field(default=None, exclude=True)  # its arguments in the sweep file
    jobs: list[str] = Field(default=[], exclude=True)  # the names under which the peers know it
    metrics_directories: list[Path] = Field(default=[], exclude=True)  # the one with the latest step is last

    @computed_field  # type: ignore[prop-decorator]
    @property
    def sweep(self) -> str | None:
        return self.place.full_name if self.place else None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def line(self) -> int | None:
        return self.place.line if self.place else None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def loss(self) -> MetricValue | None:
        return self.metrics.get(LOSS)

    @property
    def detail(self) -> str:
        """Why it waits, has failed or was stopped, unless that only repeats an exit code on a worker."""
        if self.reason or self.state not in (JobState.FAILED, JobState.STOPPED):
            return self.reason
        ended = [machine for machine in self.machines if machine.state == self.state]
        details = [machine.detail for machine in ended if machine.detail != exit_text(machine.exit_code)]
        return next(filter(None, details), "")

    @property
    def scores(self) -> Metrics:
        """The metrics that users see. Those of a saved best model replace the latest."""
        metrics = self.metrics | (self.best.metrics if self.best else {})
        return {name: value for name, value in metrics.items() if name not in INTERNAL_METRICS}

    @property
    def main_metric(self) -> str:
        """The name of the score that says most about the run, or an empty string."""
        scores = self.scores
        names = [self.best.metric if self.best else "", *EVALUATION_LOSSES, LOSS, *sorted(scores)]
        return next((name for name in names if name in scores), "")


@dataclass(frozen=True)
class RunGroup:
    """A sweep, or several runs that the user compares.

    Attributes:
        lines: The latest run of each line, in the order of the file.
    """

    id: str
    name: str
    title: str
    lines: dict[int, Run]

    @property
    def created_at(self) -> float:
        return max(run.created_at for run in self.lines.values())

    @property
    def is_active(self) -> bool:
        return any(run.is_active for run in self.lines.values())

    def __str__(self) -> str:
        return summarize_sweep(self.name, (run.state for run in self.lines.values()))


def runs_of(launch: Run | RunGroup) -> list[Run]:
    return list(launch.lines.values()) if isinstance(launch, RunGroup) else [launch]


def group_sweeps(runs: Iterable[Run]) -> list[Run | RunGroup]:
    """Return the sweeps and the other runs, newest first."""
    launches: list[Run | RunGroup] = []
    sweeps: dict[str, RunGroup] = {}
    for run in sorted(runs, key=lambda run: (run.line or 0, -run.created_at)):
        if run.place is None:
            launches.append(run)
            continue
        if run.place.id not in sweeps:
            title = run.title.rpartition(":")[0]
            sweeps[run.place.id] = RunGroup(run.place.id, run.place.full_name, title, {})
        sweeps[run.place.id].lines.setdefault(run.place.line, run)
    return sorted([*launches, *sweeps.values()], key=lambda launch: -launch.created_at)
