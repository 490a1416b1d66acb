"""A launcher's directories and records, to which tests deliver files without any peers."""

import itertools
import os
from pathlib import Path

from support.workers.launches import A, status

from frogzmq.base.platform import files as platform_files
from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.scanning import Scope, scan
from frogzmq.fabric.wire.launch import Attempt, FilesReply, JobState, Results
from frogzmq.fleet.remote.launcher import records
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.results import Delivery
from frogzmq.fleet.remote.project import OTHER_VERSIONS
from frogzmq.fleet.remote.snapshots import add_snapshot

ASIDE = f"{OTHER_VERSIONS}/job=train.py-111111"  # of the first job


def write(root: Path, files: dict[str, str]) -> None:
    if "" not in files:
        root.mkdir(exist_ok=True)
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        if callable(text):
            text(root / name)
        else:
            (root / name).write_text(text, encoding="utf-8")


def link(target):
    return lambda path: path.symlink_to(target)


def dated(text, mtime, mode=0o644):
    def create(path):
        path.mkdir(exist_ok=True) if text is None else path.write_text(text)
        path.chmod(mode)
        os.utime(path, (mtime, mtime))

    return create


def read(root: Path) -> dict[str, str]:
    paths = (path for path in root.rglob("*") if path.is_file() and path.name != ".gitignore")
    return {path.relative_to(root).as_posix(): path.read_text("utf-8") for path in paths}


def checkpoint(*steps: int) -> dict[str, str]:
    files = {f"ckpt/step-{step:012}.json": str(step) for step in steps}
    return files | {f"ckpt/chunks/{step:064}": str(step) for step in steps}


class Laptop:
    def __init__(self, root: Path) -> None:
        self.root = root / "p"
        self.root.mkdir()
        self.out = self.root / "out"
        self.work = root / "work"
        self.store = Store(root / "store", 1 << 30)
        self.records = records.Records(root)
        self.numbers = itertools.count(1)
        self.snapshots = {}
        self.offline = []
        self.messages = []

    def launch(self, shares=(), ignored=()) -> int:
        number = next(self.numbers)
        shipped = (path for path in self.out.rglob("*") if path.is_symlink() or path.is_file())
        names = [path.relative_to(self.out).as_posix() for path in shipped]
        names = [name for name in names if OTHER_VERSIONS not in name]
        self.records.save_launch(str(number) * 32, self.root, self.out.name, names)
        project = records.ProjectRecord(root=str(self.root), shipped_apart=list(shares))
        project.ignored = list(ignored)
        self.records.save_project(str(number) * 32, project)
        return number

    def snapshot(self, files):
        """Add a directory, or a single file if ``files`` is its text."""
        write(self.work, {"": files} if isinstance(files, str) else files)
        found = scan(Scope(os.path.realpath(self.work), keeps_links=True), (), print)
        key = str(files)  # a worker's files keep their times between fetches
        self.snapshots[key] = self.snapshots.get(key) or add_snapshot(self.store, found, "", copy=True)
        platform_files.remove_tree(self.work)
        return self.snapshots[key]

    def deliver(self, number, finished, stopped=None, directory=None, attempt=0, **options):
        """Deliver the results. With ``unfinished``, the job is still running."""
        kind, unfinished = options.pop("kind", Delivery), options.pop("unfinished", None)
        fields = {"id": str(number) * 32, "created_at": float(number), "output": self.out.name}
        fields |= options.pop("fields", {})
        if attempt:
            fields["attempt"] = Attempt(job=fields["id"], number=attempt, keeper=A.peer)
            fields["id"] = fields["attempt"].id
        statuses, offers = {}, {}
        for machine, files in (finished | (stopped or {})).items():
            offers[machine] = FilesReply(**self.snapshot(files)._asdict(), unfinished=list(unfinished or ()))
            state = JobState.FINISHED if machine in finished else JobState.STOPPED
            state = state if unfinished is None else JobState.RUNNING
            statuses[machine] = status(state, results=Results.UNFETCHED, **fields)
        self.messages.clear()
        self.delivery = kind(
            Job(statuses),
            directory or (self.out if kind is Delivery else self.root),
            self.records,
            self.messages.append,
            is_live=unfinished is not None,
            **options,
        )
        return self.delivery.run(self.store, offers, self.fetch, again=directory is not None)

    def fetch(self, digest, sources, use):
        if sources == self.offline:
            raise PeerUnreachable("It is offline.")
        use()
