"""Measures and describes what a worker keeps on its disk."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.text import format_bytes
from frogzmq.errors import FrogError
from frogzmq.fabric.config import HOMES_DIRECTORY, job_files_dir
from frogzmq.fabric.store.disk import Store
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.worker.records import JobRecord


def size_on_disk(root: Path) -> int:
    """Return the size of a file, or of the files in a directory. Links are not followed."""
    total = 0
    pending = [os.fspath(root)]
    while pending:
        path = pending.pop()
        with suppress(OSError):
            if os.path.isdir(path) and not os.path.islink(path):
                pending += [os.path.join(path, name) for name in os.listdir(path)]
            else:
                total += os.lstat(path).st_size
    return total


class Usage(NamedTuple):
    """Sizes in bytes."""

    unfetched: dict[str, int]  #: The results and other files that were not fetched, by the job's full name.
    parts: dict[str, int]  #: All that takes space, by a description of each part.

    @classmethod
    def measure(cls, directory: Path, store: Store) -> Usage:
        """Measure the worker's ``directory``. The worker need not be running."""
        unfetched = _unfetched_results((directory / "jobs").glob("*"))
        in_store = 0
        with suppress(FrogError):
            in_store = store.used_bytes()
        jobs, homes, models, environments = (
            size_on_disk(directory / name) for name in ("jobs", HOMES_DIRECTORY, "checkouts", "environments")
        )
        largest = join_names(name for name, _ in unfetched.most_common())
        parts = {
            f"unfetched results ({largest})": unfetched.total(),
            "fetched files and logs of jobs": jobs - unfetched.total(),
            "cached projects, data and models": homes + models,
            "Python environments": environments,
            "the store": in_store,
        }
        return cls(unfetched, {name: size for name, size in parts.items() if size > 0})

    @property
    def total(self) -> int:
        return sum(self.parts.values())

    def __str__(self) -> str:
        parts = sorted(self.parts.items(), key=lambda part: -part[1])
        listed = ", ".join(f"{format_bytes(size)} for {name}" for name, size in parts)
        total = f"The worker uses {format_bytes(self.total)}"
        return f"{total}: {listed}." if listed else f"{total}."


def _unfetched_results(directories: Iterable[Path]) -> Counter[str]:
    sizes: Counter[str] = Counter()  # the attempts of a job have the same name
    for directory in directories:
        record = JobRecord.load(directory)
        if record is None or not record.outcome or not record.starts or record.is_superseded:
            continue
        root, output = job_files_dir(directory), record.spec.output
        has_results = bool(output) and os.path.lexists(root / output)
        results_bytes = size_on_disk(root / output) if has_results else 0
        if has_results and record.fetched.must_be_kept:
            sizes[record.spec.full_name] += results_bytes
        if record.has_unfetched_other_files:
            sizes[record.spec.full_name] += record.other_bytes or size_on_disk(root) - results_bytes
    return sizes
