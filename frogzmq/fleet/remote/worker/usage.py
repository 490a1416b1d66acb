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

    unfetched: dict[
        str, int
    ]  #: The results and other files that have not been fetched, by the job's full name.
    jobs: int  #: Everything else in the jobs' directories.
    shared: int
    environments: int
    store: int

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
        shared = homes + models
        return cls(unfetched, max(jobs - sum(unfetched.values()), 0), shared, environments, in_store)

    @property
    def total(self) -> int:
        return sum(self.parts().values())

    def parts(self) -> dict[str, int]:
        """Return the sizes by a description of each part."""
        largest = sorted(self.unfetched, key=lambda name: -self.unfetched[name])
        unfetched = f"unfetched results ({join_names(largest)})" if largest else "unfetched results"
        return {
            unfetched: sum(self.unfetched.values()),
            "fetched files and logs of jobs": self.jobs,
            "cached projects, data and models": self.shared,
            "Python environments": self.environments,
            "the store": self.store,
        }

    def __str__(self) -> str:
        parts = sorted(self.parts().items(), key=lambda part: -part[1])
        listed = ", ".join(f"{format_bytes(size)} for {name}" for name, size in parts if size)
        total = f"The worker uses {format_bytes(self.total)}"
        return f"{total}: {listed}." if listed else f"{total}."


def _unfetched_results(directories: Iterable[Path]) -> dict[str, int]:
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
