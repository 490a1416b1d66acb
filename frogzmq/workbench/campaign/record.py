"""The campaign record: a JSON file that is saved after every run and from which a campaign can resume.

A *campaign* is a series of benchmark training runs that compares *systems*, which are methods of exchanging
gradients, such as DDP over Gloo. A *variant* is a system that changes the training algorithm, such as DiLoCo.
The field names of the models below are the keys of the stored file.
"""

from __future__ import annotations

import json
import os
import platform
import statistics
import subprocess
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, FiniteFloat, field_serializer

import frogzmq
from frogzmq.base.files import read_json, write_atomic
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import as_settings
from frogzmq.workbench.campaign.systems import RunSpec, Settings, schedule
from frogzmq.workbench.lab.layout import Layout

GIT_TIMEOUT_S = 10.0


class RecordModel(BaseModel):
    """Base class of the record models. Unknown keys are rejected."""

    model_config = ConfigDict(extra="forbid")


class Versions(RecordModel):
    """The software versions and hardware that a campaign ran on."""

    frogzmq: str
    commit: str
    """The git commit, with ``+`` appended if there were uncommitted changes. Empty for an installed
    package."""
    torch: str
    python: str
    kernel: str
    processor: str
    """The CPU architecture, such as x86_64."""
    cores: int


class RankResult(RecordModel):
    """The result of a run on one rank."""

    rank: int
    host: int
    """The index of the rank's machine."""
    setup_s: FiniteFloat
    """The time from initializing the process group to the first step."""
    elapsed_s: FiniteFloat
    """The time for all steps, including ``finish_s``."""
    finish_s: FiniteFloat = 0.0
    """The time after the last step, in which variants synchronize the parameters across ranks."""
    held_out_loss: FiniteFloat
    accuracy: FiniteFloat
    parameter_hash: str
    used: int = 0
    """For variants, the number of contributions that were averaged. ``skipped`` counts those left out."""
    skipped: int = 0


class Arrival(RecordModel):
    """The arrival of a contribution at a machine, during one of the last operations of a run."""

    op: int
    seen_by: int
    """The index of the receiving machine."""
    ranks: list[int]
    """The ranks that the contribution came from."""
    at_s: FiniteFloat
    """Seconds since the operation started on the receiving machine."""


class Run(RecordModel):
    """The result of one run. ``error`` is empty if it succeeded. Failed runs stay in the record."""

    turn: RunSpec
    """The system, configuration and repeat of this run."""
    began: str
    """When the run started, as an ISO 8601 timestamp."""
    wall_s: float
    """The total wall time, including process startup, imports and rendezvous."""
    error: str = ""
    shards: list[RankResult] = []
    """The result of each rank, in rank order. The name is unrelated to the ``shard`` mode."""
    sent: list[int] = []
    """Bytes that each machine's uplink carried during the steps, including headers and retransmissions."""
    received: list[int] = []
    arrivals: list[Arrival] = []

    @property
    def elapsed_s(self) -> float:
        return max(rank_result.elapsed_s for rank_result in self.shards)


class Record(RecordModel):
    """A campaign's settings and the runs completed so far."""

    format: Literal[1] = 1
    settings: Settings
    layout: Layout
    """The emulated machines and links."""
    versions: Versions
    parameters: int
    """The number of model parameters."""
    gradient_bytes: int
    """The size of each rank's gradients in one step."""
    floor_s: float
    """A lower bound on the time to all-reduce one step's gradients over the layout's links."""
    runs: list[Run] = []

    @field_serializer("layout")
    def _serialize_layout(self, layout: Layout) -> dict[str, Any]:
        return layout.to_file_data()

    @property
    def title(self) -> str:
        """The workload, layout and congestion control, for use as a heading."""
        return f"{self.settings.training} over {self.settings.layout}, {self.settings.congestion}"

    def pending_runs(self) -> list[RunSpec]:
        """Return the runs that have not been executed yet, in schedule order."""
        done = {run.turn for run in self.runs}
        return [spec for spec in schedule(self.settings) if spec not in done]

    def estimate_remaining_s(self) -> float | None:
        """Estimate the seconds needed for the pending runs, or return None if no run has succeeded yet."""
        times = [run.wall_s for run in self.runs if not run.error]
        return len(self.pending_runs()) * statistics.fmean(times) if times else None

    def write(self, path: Path) -> None:
        """Replace the file atomically, so that a reader or an interrupt never sees a partial record."""
        data = self.model_dump(mode="json")
        runs = ",\n  ".join(json.dumps(run) for run in data.pop("runs"))
        head = json.dumps(data, indent=1).removesuffix("\n}")
        write_atomic(path, f'{head},\n "runs": [\n  {runs}\n ]\n}}\n', "campaign record")


def read_record(path: Path) -> Record:
    """Read a record. Raises ``ConfigError`` if the file is unreadable or invalid."""
    return as_settings(str(path), read_json(path, "campaign record"), Record)


def resume_record(path: Path, fresh: Record) -> Record:
    """Return the record at ``path`` for resuming, or ``fresh`` if that file is missing or has no runs.

    Raises:
        ConfigError: If the stored record has different settings, layout or versions, because a campaign is
            a single experiment. Only the number of repeats may differ, and the larger number is used.
    """
    if not path.exists():
        return fresh
    old = read_record(path)
    if not old.runs:
        return fresh
    repeats = max(old.settings.repeats, fresh.settings.repeats)
    new = fresh.model_copy(
        update={"settings": fresh.settings.model_copy(update={"repeats": repeats}), "runs": old.runs}
    )
    before = _resume_fingerprint(old)
    after = _resume_fingerprint(new)
    differences = [
        f"{key} was {before[key]!r} and is now {after[key]!r}" for key in after if before[key] != after[key]
    ]
    if differences:
        raise ConfigError(
            f"{path} contains a different campaign: {'; '.join(differences)}. "
            "Choose another file with --out, or move this one."
        )
    return new


def _resume_fingerprint(record: Record) -> dict[str, Any]:
    """Return the values that must match for a campaign to resume. The keys appear in error messages."""
    settings = record.settings.model_dump(exclude={"repeats"})
    rest = {"layout contents": record.layout.to_file_data(), "parameters": record.parameters}
    return settings | record.versions.model_dump() | rest


def versions() -> Versions:
    """Return the software versions and hardware of the current process."""
    try:
        torch = version("torch")
    except PackageNotFoundError:
        raise ConfigError("A campaign needs torch. Install it with: pip install 'frogzmq[torch]'") from None
    return Versions(
        frogzmq=frogzmq.__version__,
        commit=_commit(),
        torch=torch,
        python=platform.python_version(),
        kernel=platform.release(),
        processor=platform.machine(),
        cores=os.cpu_count() or 0,
    )


def _commit() -> str:
    root = Path(frogzmq.__file__).resolve().parents[1]
    # Without this check, git could report the commit of another repository that contains the virtualenv.
    if not (root / ".git").exists():
        return ""
    try:
        command = ["git", "-C", os.fspath(root), "describe", "--always", "--abbrev=12", "--exclude=*"]
        result = subprocess.run(
            [*command, "--dirty=+"], capture_output=True, text=True, timeout=GIT_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return result.stdout.strip()
