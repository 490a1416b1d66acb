"""Gives each project a home: a working directory whose path and unchanged files last from job to job.

A job has a home for as long as the file ``home`` in its directory names it, also across restarts of the
worker. A simultaneous job of the same project gets another one.
"""

from __future__ import annotations

import itertools
import os
import secrets
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from blake3 import blake3

from frogzmq.base.files import write_atomic
from frogzmq.base.platform import files
from frogzmq.base.types import PeerId
from frogzmq.errors import FrogError
from frogzmq.fabric.config import JOB_HOME_FILE, JOB_WORK_DIRECTORY
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fleet.remote.worker.cache import KEY_CHARS, Cache
from frogzmq.fleet.remote.worker.records import HomeRecord


class Homes(Cache):
    """The homes ``PROJECT-N``, of the jobs in ``jobs_dir``.

    Shared data that a job must not see is parked in an entry ``PROJECT-pRANDOM``, which no job runs in.
    """

    def __init__(self, directory: Path, jobs_dir: Path, store: Store) -> None:
        super().__init__(directory, store)
        self._jobs_dir = jobs_dir

    def take(self, job_dir: Path, launcher: PeerId, spec: JobSpec) -> None:
        """Give a job a home, unless it has one, with the shared data that is already on this worker."""
        project = blake3(f"{launcher} {spec.project_id}".encode()).hexdigest()[:9]
        with self._lock:
            if (job_dir / JOB_HOME_FILE).exists():
                return
            in_use = self._in_use()
            name = next(name for number in itertools.count() if (name := f"{project}-{number}") not in in_use)
            home = self.directory / name
            files.make_private_dir(self.directory)
            (home / JOB_WORK_DIRECTORY).mkdir(parents=True, exist_ok=True)
            shares = {share.name: share.digest for share in spec.shares}
            for unwanted in HomeRecord.load(home).shares.keys() - shares.keys():
                self._move(home, unwanted, self.directory / f"{project}-p{secrets.token_hex(3)}", unwanted)
            for wanted, digest in shares.items():
                self._borrow(home, wanted, digest)
            HomeRecord(project=spec.project, shares=shares).save(home)
            os.utime(home)
            write_atomic(job_dir / JOB_HOME_FILE, name, "name of the job's home", private=True)

    def _borrow(self, home: Path, name: str, digest: str) -> None:
        """Move data into a home that lacks it: the same content, or else the project's earlier version."""
        if name in HomeRecord.load(home).shares:
            return
        project, candidates = home.name.partition("-")[0], []
        for entry in self._oldest_first():
            for other, content in HomeRecord.load(entry).shares.items():
                if entry != home and (
                    content == digest or (other == name and entry.name.startswith(project))
                ):
                    candidates.append((content == digest, entry, other))
        if candidates:
            _, entry, other = max(reversed(candidates), key=lambda candidate: candidate[0])
            self._move(entry, other, home, name)

    def _move(self, source: Path, name: str, target: Path, new_name: str) -> None:
        """Move shared data between two entries. If that fails, it is written again when it is needed."""
        old, new = HomeRecord.load(source), HomeRecord.load(target)
        new.shares[new_name] = old.shares.pop(name)
        with suppress(OSError):
            move_content(
                self._store, source / JOB_WORK_DIRECTORY / name, target / JOB_WORK_DIRECTORY, new_name
            )
            new.save(target)
        old.save(source)
        if not old.project and not old.shares:
            files.remove_tree(source)

    def _in_use(self) -> set[str]:
        names = set()
        for path in self._jobs_dir.glob(f"*/{JOB_HOME_FILE}"):
            with suppress(FileNotFoundError):  # its job has just ended
                names.add(path.read_text("utf-8"))
        return names

    def _unused(self) -> list[Path]:
        in_use = self._in_use()
        return [entry for entry in self.directory.glob("*") if entry.name not in in_use]

    def _keys(self, entry: Path) -> Collection[str]:
        record = HomeRecord.load(entry)
        return [digest[:KEY_CHARS] for digest in (record.project, *record.shares.values())]


def make_parents(root: Path, path: str) -> None:
    """Create the directories on the way to the relative ``path``, in place of any files or links."""
    for parent in reversed(Path(path).parents):
        if not files.is_real_directory(root / parent):
            files.remove(root / parent)
            (root / parent).mkdir(parents=True)


def move_content(store: Store, source: Path, root: Path, path: str) -> None:
    """Move ``source`` to the relative ``path`` in ``root``, so that the store need not hash it again."""
    source.lstat()  # if it is missing, nothing must be removed
    make_parents(root, path)
    files.remove_tree(root / path, check=True)
    files.replace(source, root / path)
    with suppress(FrogError):  # the index may have no space
        store.move_references(os.path.realpath(source), os.path.join(os.path.realpath(root), Path(path)))
