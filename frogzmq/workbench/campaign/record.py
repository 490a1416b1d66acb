"""The record of a campaign: one JSON file, complete after every run, with which the campaign can go on."""

from __future__ import annotations

import json
import os
import platform
import statistics
import subprocess
from collections.abc import Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, FiniteFloat, field_serializer

import frogzmq
from frogzmq.config import as_settings
from frogzmq.errors import ConfigError
from frogzmq.files import read_json, write_whole
from frogzmq.workbench.campaign.systems import Settings, Turn, schedule
from frogzmq.workbench.lab.layout import Layout

GIT_S = 10.0


class RecordPart(BaseModel):
    """A part of a record; unknown keys are errors."""

    model_config = ConfigDict(extra="forbid")


class Versions(RecordPart):
    """What ran."""

    frogzmq: str
    commit: str
    """Of the source tree that ran, with ``+`` where it had changes; empty for an installed package."""
    torch: str
    python: str
    kernel: str
    processor: str
    cores: int


class DataShard(RecordPart):
    """How a run ended on one rank."""

    rank: int
    host: int
    setup_s: FiniteFloat
    """From the start of the process group to the first step."""
    elapsed_s: FiniteFloat
    """All steps."""
    finish_s: FiniteFloat = 0.0
    """Of that, after the last one: variants make their ranks equal."""
    held_out_loss: FiniteFloat
    accuracy: FiniteFloat
    parameter_hash: str
    used: int = 0
    """Of variants: contributions that steps used, and those that they left out."""
    skipped: int = 0


class Arrival(RecordPart):
    """A contribution that a machine observed in one of the last operations of a run."""

    op: int
    seen_by: int
    """The machine, by number."""
    ranks: list[int]
    """Whose contribution."""
    at_s: FiniteFloat
    """Since the operation began on that machine."""


class Run(RecordPart):
    """One run. ``error`` is empty where it is done; a failed one stays on record."""

    turn: Turn
    began: str
    wall_s: float
    """With everything around the training: processes, imports, rendezvous."""
    error: str = ""
    shards: list[DataShard] = []
    """By rank."""
    sent: list[int] = []
    """Bytes that left each host during the steps, headers and repeats included, as its line counted them."""
    received: list[int] = []
    arrivals: list[Arrival] = []

    @property
    def elapsed_s(self) -> float:
        return max(shard.elapsed_s for shard in self.shards)


class Record(RecordPart):
    """A campaign as far as it has come."""

    format: Literal[1] = 1
    settings: Settings
    layout: Layout
    versions: Versions
    parameters: int
    gradient_bytes: int
    """What every rank contributes in a step."""
    floor_s: float
    """The least time in which these lines can add the gradients of one step."""
    runs: list[Run] = []

    @field_serializer("layout")
    def _as_written(self, layout: Layout) -> dict[str, Any]:
        return layout.written()

    @property
    def title(self) -> str:
        """What was trained, and where."""
        return f"{self.settings.training} over {self.settings.layout}, {self.settings.congestion}"

    def waiting(self) -> list[Turn]:
        """Runs that are still to come, in their order."""
        done = {run.turn for run in self.runs}
        return [turn for turn in schedule(self.settings) if turn not in done]

    def left_s(self, waiting: Sequence[Turn]) -> float | None:
        """How long these will take, judged by runs of the same system, else by all; None before the first."""
        known = [run for run in self.runs if not run.error]
        if not known:
            return None
        usual = statistics.median(run.wall_s for run in known)
        total = 0.0
        for turn in waiting:
            alike = [run.wall_s for run in known if _kind(run.turn) == _kind(turn)]
            total += statistics.median(alike) if alike else usual
        return total

    def write(self, path: Path) -> None:
        """Replace the file at once, so that a reader, or an interrupt, finds the old or the new one whole."""
        data = self.model_dump(mode="json")
        runs = ",\n  ".join(json.dumps(run) for run in data.pop("runs"))
        head = json.dumps(data, indent=1).removesuffix("\n}")
        write_whole(path, f'{head},\n "runs": [\n  {runs}\n ]\n}}\n', "record of a campaign")


def _kind(turn: Turn) -> tuple[str, int]:
    return turn.system, turn.ranks_per_host


def read_record(path: Path) -> Record:
    """Read a record; ``ConfigError`` says what is wrong with the file."""
    return as_settings(str(path), read_json(path, "record of a campaign"), Record)


def go_on(path: Path, fresh: Record) -> Record:
    """The record at ``path`` to go on with, or ``fresh`` where there is none, or none with runs.

    A campaign is one experiment: ``ConfigError`` where the one on file had other settings, lines or versions.
    Only the number of repeats may grow.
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
    before = _decisive(old)
    after = _decisive(new)
    other = [f"{key} was {before[key]!r} and is {after[key]!r}" for key in after if before[key] != after[key]]
    if other:
        raise ConfigError(
            f"{path} has a campaign of another kind: {'; '.join(other)}; "
            "name another file with --out, or move this one away"
        )
    return new


def _decisive(record: Record) -> dict[str, Any]:
    settings = record.settings.model_dump(exclude={"repeats"})
    rest = {"lines": record.layout.written(), "parameters": record.parameters}
    return settings | record.versions.model_dump() | rest


def versions() -> Versions:
    """Of this process and machine."""
    try:
        torch = version("torch")
    except PackageNotFoundError:
        raise ConfigError("a campaign needs torch: pip install 'frogzmq[torch]'") from None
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
    if not (root / ".git").exists():  # also what is installed in an environment inside somebody's repository
        return ""
    try:
        command = ["git", "-C", os.fspath(root), "describe", "--always", "--abbrev=12", "--exclude=*"]
        done = subprocess.run(
            [*command, "--dirty=+"], capture_output=True, text=True, timeout=GIT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout.strip()
