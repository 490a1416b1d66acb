"""A fixed job's output directories on three machines and on its launcher, with threads as its ranks."""

from __future__ import annotations

import os
import random
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import patch

from support.running.waiting import DEADLINE_S
from support.workers.launches import A, B, C, status

from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.launch import JobSpec, JobState, Results
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.machines import Absence, Cause
from frogzmq.fleet.remote.launcher.records import Records
from frogzmq.fleet.remote.launcher.results import Delivery
from frogzmq.fleet.remote.project import OTHER_VERSIONS
from frogzmq.fleet.remote.worker.outputs import Outputs
from frogzmq.fleet.remote.worker.synced import SyncedOutput
from frogzmq.integrations.programs.output_sync import exchange
from frogzmq.integrations.programs.output_sync.directory import SyncedDirectory
from frogzmq.integrations.programs.output_sync.exchange import Synchronizer


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, encoding="utf-8")


def read(root: Path) -> dict[str, str]:
    """Return the files, the links, and the empty directories, without the other versions."""
    found = {}
    for path in root.rglob("*"):
        name = path.relative_to(root).as_posix()
        if path.is_symlink():
            found[name] = f"-> {os.readlink(path)}"
        elif path.is_file():
            found[name] = path.read_text("utf-8")
        elif not any(path.iterdir()):
            found[f"{name}/"] = ""
    return {name: text for name, text in found.items() if not name.startswith(OTHER_VERSIONS)}


class Host:
    """A machine's store and directory. It also stands in for its ``StoreClient``."""

    def __init__(self, job: FixedJob, directory: Path) -> None:
        self.directory = directory
        self.out = directory / "work" / "out"
        self.out.parent.mkdir(parents=True)
        self.store = job.enter_context(Store(directory / "store"))
        self.received_bytes = 0
        self.is_serving = True
        self._job = job

    def refresh(self) -> None:
        pass

    def fetch(self, digest, sources, name="", progress=lambda done, total: None, **_) -> None:
        source = self._job.hosts[sources[0]]
        if not source.is_serving:
            raise PeerUnreachable("It is offline.")
        manifest = source.store.require_manifest(digest)
        with self.store.writing(manifest):
            missing = self.store.missing(manifest.chunks)
            random.Random(0).shuffle(missing)  # as a peer does
            for count, chunk in enumerate(missing):
                progress(count, len(missing))
                self.store.write_chunk(chunk.digest, source.store.require_chunk(manifest, chunk))
                self.received_bytes += chunk.size
            self.store.commit(manifest, name=name)


class FixedJob(ExitStack):
    def __init__(self, root: Path) -> None:
        super().__init__()
        self.hosts = {machine.peer: Host(self, root / machine.name) for machine in (A, B, C)}
        self.a, self.b, self.c = self.hosts.values()
        self.laptop = Host(self, root / "l")
        self.out = self.laptop.out
        self.aside = self.out / OTHER_VERSIONS / "job=train.py-111111"
        self.records = Records(root)
        self.messages: list[str] = []
        self.exchanges = 0
        self.enter_context(patch.object(exchange, "ROUND_S", DEADLINE_S))  # each phase takes one exchange
        self._processes = self.enter_context(ExitStack())

    def launch(self, shipped=None, *, sync=True, **fields) -> None:
        """Ship the files. The first machine gets two ranks."""
        write(self.out, shipped or {})
        self.records.save_launch("1" * 32, self.out.parent, "out", shipped or ())
        self._spec = JobSpec.model_construct(
            id="1" * 32, name="train.py", output="out", sync_output=sync, **fields
        )
        for host in self.hosts.values():
            if shipped:
                shutil.copytree(self.out, host.out)
            self.synced(host).prepare({})
        self.start_ranks()

    def start_ranks(self) -> None:
        peers = [A.peer, *self.hosts]
        self._processes.close()
        self.ranks = []
        for rank, host in enumerate(map(self.hosts.get, peers)):
            directory = SyncedDirectory(host.directory, "out", host.store)
            self._processes.enter_context(directory.threads)
            self.ranks.append(Synchronizer(directory, host, peers, rank))

    def synced(self, host: Host) -> SyncedOutput:
        return SyncedOutput(host.directory, self._spec, host.store)

    def try_barrier(self, is_cut=lambda rank, number: False) -> list[BaseException | None]:
        """Return each rank's error. ``is_cut`` says whether a rank misses the result of an exchange."""
        texts: dict[int, list[str]] = {rank: [] for rank in range(len(self.ranks))}
        ended = set()
        changed = threading.Condition()

        def gather(rank, text):
            with changed:
                texts[rank].append(text)
                number = self.exchanges = len(texts[rank])
                changed.notify_all()
                assert changed.wait_for(
                    lambda: all(len(texts[other]) >= number or other in ended for other in texts), DEADLINE_S
                )
                if is_cut(rank, number) or min(map(len, texts.values())) < number:
                    raise PeerUnreachable("A rank is lost.")
                return [sent[number - 1] for sent in texts.values()]

        def run(rank):
            try:
                self.ranks[rank].run(partial(gather, rank))
            finally:
                with changed:
                    ended.add(rank)
                    changed.notify_all()

        with ThreadPoolExecutor(len(texts)) as pool:
            return [future.exception() for future in [pool.submit(run, rank) for rank in texts]]

    def barrier(self) -> None:
        for error in filter(None, self.try_barrier()):
            raise error

    def fetch(self, state=JobState.FAILED, *, offline=(), rebooted=(), **fields) -> bool:
        """Deliver the results of the machines that are not ``offline``."""
        statuses, offers = {}, {}
        for machine, host in zip((A, B, C), self.hosts.values(), strict=True):
            if machine in offline:
                continue
            results = Results.UNFETCHED if host.out.exists() else Results.NONE
            statuses[machine] = status(state, results=results, output="out", **{"elastic": False} | fields)
            if host.out.exists():
                outputs = Outputs(host.directory, self._spec, host.store)
                reply = outputs.export(lambda *_: None, other_files=False, is_live=False)
                point = self.synced(host).export(is_interrupted=machine in rebooted)
                offers[machine] = reply.model_copy(update={"synchronized": point})

        def fetch(digest, sources, use):
            if not self.laptop.store.check(digest):
                self.laptop.fetch(digest, [sources[0].peer])
            use()

        job = Job(statuses, absent=dict.fromkeys(offline, Absence(Cause.OFFLINE)))
        self.messages.clear()
        return Delivery(job, self.out, self.records, self.messages.append).run(
            self.laptop.store, offers, fetch
        )
