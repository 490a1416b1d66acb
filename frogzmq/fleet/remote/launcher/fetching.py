"""Fetches a job's results or its other files from its workers, and says how to get what is missing."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path

from frogzmq.base.platform.shell import quote
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError, FrogError, PeerUnreachable
from frogzmq.fabric.client.downloads import use_content
from frogzmq.fabric.client.store import FetchCanceled, StoreClient
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.content import ContentManifest
from frogzmq.fabric.wire.launch import (
    Done,
    FetchedRequest,
    FilesReply,
    FilesRequest,
    JobState,
    JobStatus,
    Results,
)
from frogzmq.fleet.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.fleet.remote.launcher.contents import Contents
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.history import launch_id
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import list_jobs
from frogzmq.fleet.remote.launcher.machines import Absence, Machine
from frogzmq.fleet.remote.launcher.other_files import OtherFilesDelivery, has_returned
from frogzmq.fleet.remote.launcher.paths import overlap
from frogzmq.fleet.remote.launcher.records import AwaitedRecord, Records
from frogzmq.fleet.remote.launcher.results import Delivery, display_name
from frogzmq.fleet.remote.names import join_names, quote_job

POLL_S = 1.0
STALL_TIMEOUT_S = 600.0  # for a worker that makes no progress in reading the files
MAX_OTHER_BYTES = 1 << 30  # of one machine's other files, unless the user asks for them


class Fetch:
    """Fetches the files of ``job``, from the machines on which it has ended. See also ``Delivery``.

    With ``is_live``, it also takes the current files of the machines on which it is running.
    """

    def __init__(self, cluster: Cluster, job: Job, display: Display, *, is_live: bool = False) -> None:
        self._is_live = is_live
        self._cluster = cluster
        self._job = job
        self._display = display
        self._name = quote_job(job.full_name)
        self._running = [
            machine for machine, status in job.statuses.items() if is_live and is_running(status)
        ]

    def results(self, output: Path | None, silent: Collection[Machine] = ()) -> bool:
        """Store the results in ``output``, or else where they were launched from. Return False on a failure.

        Args:
            silent: Further machines that may have results, but cannot send them now.
        """
        job, say = self._job, self._display.say
        if not job.info.output:
            return True
        launch = self._cluster.records.launch(job.job_id)
        # The working directory of the launch may have been moved or deleted.
        directory = output or (Path(launch.directory) if launch and Path(launch.root).is_dir() else None)
        if directory is None:
            say(f"To fetch its results, run `frogzmq logs {self._name} --output DIR`.")
            return True
        machines = [machine for machine, status in job.statuses.items() if status.results is not Results.NONE]
        machines += self._running
        if not machines:
            say(f"No machine has results to send for {job.info.output}.")
        command = f"frogzmq logs {'' if self._is_live else '-f '}{self._name}"
        command += f" --output {quote(output)}" if output else ""
        is_stored = self._deliver(Delivery, machines, directory, command, again=output is not None)
        if self._is_live:
            return is_stored
        if absent := [machine.name for machine in dict.fromkeys([*job.unended, *silent])]:
            say(
                f"warning: The results may be incomplete, because {join_names(absent)} "
                f"has not reported the end of the job. To fetch the rest later, run `{command}`."
            )
        elif is_stored:
            self._cluster.records.settle(job.job_id)
        return is_stored

    def return_other_files(self) -> bool:
        """Store the job's other files where it was launched from, or list them. Return False on a failure."""
        job, records = self._job, self._cluster.records
        root = self._root()
        sizes = [status.other_bytes for status in job.statuses.values() if status.other_files]
        if root is None or max(sizes, default=0) > MAX_OTHER_BYTES:
            self.list_other_files()  # the next launch lists them once more, because it starts without them
            return True
        try:
            is_stored = not sizes or self.other_files(root, is_requested=False)
        except ConfigError as error:  # such as a read-only directory, which must not end a sweep's command
            self._display.say(str(error))
            return False
        if is_stored and job.has_ended and not job.unended:
            records.settle_other_files(root, [job.job_id])
        return is_stored

    def other_files(self, directory: Path, *, is_requested: bool = True) -> bool:
        """Store what the job wrote outside its output in ``directory``. Return False on a failure."""
        machines = [machine for machine, status in self._job.statuses.items() if status.other_files]
        machines += self._running
        if not machines:
            self._display.say(
                f"No reachable worker has other files of job {self._job.full_name}. The job wrote none, or "
                "they have been fetched before."
            )
            return False
        command = f"frogzmq logs {self._name} --other-files {quote(directory)}"
        max_bytes = math.inf if is_requested else MAX_OTHER_BYTES
        return self._deliver(
            OtherFilesDelivery, machines, directory, command, again=is_requested, max_bytes=max_bytes
        )

    def list_other_files(self) -> bool:
        """Name the other files that have not come back, and return whether there are any."""
        statuses = {machine: status for machine, status in self._job.statuses.items() if status.other_files}
        root = self._root()
        if not statuses or (root and has_returned(self._cluster.records, root, self._job)):
            return False
        output = self._job.info.output
        what = f"files outside {output}" if output else "files"
        is_large = any(status.other_bytes > MAX_OTHER_BYTES for status in statuses.values())
        why = f"They exceed {format_bytes(MAX_OTHER_BYTES)}, so they" if is_large else "They"
        self._display.say(f"The job wrote {what}. {why} remain on the workers:")
        for machine, status in statuses.items():
            self._display.line(f"  {machine.name}: {status.other_files}")
        directory = quote(display_name(root)) if root else "DIR"
        self._display.line(f"  To fetch them, run `frogzmq logs {self._name} --other-files {directory}`.")
        return True

    def _root(self) -> Path | None:
        """Return the directory from which this machine has launched the job, if that still exists."""
        project = self._cluster.records.project(launch_id(self._job.info))
        return Path(project.root) if project and os.path.isdir(project.root) else None

    def _names_file(self, path: Path) -> bool:
        """Return whether an output file is stored as ``path``, rather than in it."""
        if path.exists():
            return not path.is_dir()
        launch, output = self._cluster.records.launch(self._job.job_id), Path(self._job.info.output)
        is_similar = path.name == output.name or (bool(path.suffix) and path.suffix == output.suffix)
        return is_similar or (launch is not None and Path(launch.directory) == path)

    def _deliver(
        self,
        kind: type[Delivery],
        machines: list[Machine],
        path: Path,
        command: str,
        *,
        again: bool,
        max_bytes: float = math.inf,
    ) -> bool:
        """Return whether the files of all ``machines`` were stored."""
        if not machines:
            return True
        runtime, other_files = self._cluster.calls.directory, kind is OtherFilesDelivery
        try:
            replies = self._request(machines, command, other_files=other_files)
            offers = {machine: reply for machine, reply in replies.items() if reply.content}
            if not offers:
                if replies:
                    self._display.say(f"The job has written no {kind.WHAT} yet.")
                return len(replies) == len(machines)
            has_file = kind is Delivery and any(reply.is_file for reply in replies.values())
            delivery = kind(
                self._job,
                path,
                self._cluster.records,
                self._display.say,
                is_live=self._is_live or any(reply.is_live for reply in replies.values()),
                is_file=has_file and self._names_file(path),
            )
            with Store.of_peer(runtime) as store, StoreClient(runtime) as client:
                fetch = partial(self._fetch, client, store, max_bytes=max_bytes)
                is_stored = delivery.run(store, offers, fetch, again=again)
        except KeyboardInterrupt:
            with suppress(OSError):
                self._display.say(f"Interrupted. To fetch the files later, run `{command}`.")
            raise
        if not self._is_live:
            for machine, is_whole in delivery.received.items():
                self._confirm(machine, is_whole and not replies[machine].omitted, other_files=other_files)
        return is_stored and len(replies) == len(machines)

    def _confirm(self, machine: Machine, is_complete: bool, *, other_files: bool) -> None:
        """Tell a worker that its final files have been stored."""
        statuses = self._job.statuses
        with suppress(FrogError):  # the worker then keeps the files
            request = FetchedRequest(id=self._job.id, is_complete=is_complete, other_files=other_files)
            self._cluster.request(machine, request, Done)
            if not other_files:
                results = Results.FETCHED if is_complete else Results.PARTLY_FETCHED
                statuses[machine] = statuses[machine].model_copy(update={"results": results})

    def _request(
        self, machines: list[Machine], command: str, *, other_files: bool
    ) -> dict[Machine, FilesReply]:
        """Have the workers add the files to their stores, all at the same time."""
        replies: dict[Machine, FilesReply] = {}
        waiting = dict.fromkeys(machines, (0, time.monotonic()))  # the progress, and when it was made
        wait_s = POLL_S if len(machines) == 1 else 0.0  # the first pass only starts them all
        while waiting:
            for machine in list(waiting):
                request = FilesRequest(id=self._job.info.id, other_files=other_files, wait_s=wait_s)
                try:
                    reply = self._cluster.request(machine, request, FilesReply)
                    if reply.done_bytes != waiting[machine][0]:
                        waiting[machine] = reply.done_bytes, time.monotonic()
                    is_ready = bool(reply.content) or reply.is_empty
                    if not is_ready and time.monotonic() < waiting[machine][1] + STALL_TIMEOUT_S:
                        self._display.activity(machine.name, "Reading", reply.done_bytes, reply.total_bytes)
                        continue
                    problem = "" if is_ready else f"It has made no progress for {STALL_TIMEOUT_S:g} s."
                except FrogError as error:
                    problem = str(Absence.of(error))
                del waiting[machine]
                self._display.activity(machine.name, "")
                if problem:
                    self._display.say(
                        f"Cannot fetch the files of {machine.name}: {problem} To try again, run `{command}`."
                    )
                    continue
                replies[machine] = reply
                if reply.omitted:
                    self._display.say(f"warning: {machine.name}: {reply.omitted}")
            wait_s = POLL_S
        return replies

    def _fetch(
        self,
        client: StoreClient,
        store: Store,
        digest: str,
        sources: list[Machine],
        use: Callable[[], None],
        max_bytes: float,
    ) -> None:
        def check(size: int) -> None:
            if size > max_bytes:  # although the worker has announced less
                raise ConfigError(f"They exceed {format_bytes(MAX_OTHER_BYTES)}.")

        def progress(done: int, total: int) -> None:
            check(total)
            self._display.progress(f"Fetching the files of {sources[0].name}", done, total)

        def check_and_use(manifest: ContentManifest) -> None:
            check(manifest.size)
            use()

        fetch = partial(
            client.fetch,
            digest,
            sources=[machine.peer for machine in sources],
            audience=[machine.peer for machine in self._job.statuses],
            name=f"output of {self._job.full_name}",
            progress=progress,
        )
        try:
            with self._cluster.watch_offline(sources) as all_offline:
                use_content(store, digest, partial(fetch, cancel=all_offline), check_and_use)
        except FetchCanceled:
            raise PeerUnreachable("It is offline. The data that has arrived is kept.") from None
        finally:
            progress(0, 0)


def is_running(status: JobStatus) -> bool:
    return status.state in (JobState.RUNNING, JobState.STOPPING)


def fetch_previous_other_files(
    records: Records, connect: Callable[[], Cluster], root: Path, display: Display
) -> None:
    """Fetch the other files of the earlier launches from ``root``, because a script may resume from them."""
    record = records.root(root)
    if record is None or not record.awaited:
        return
    cluster = connect()
    answers = Survey(cluster, cluster.machines).of_connected()
    jobs = [job for job in list_jobs(answers) if launch_id(job.info) in record.awaited]
    unsettled = set()
    for job in reversed(jobs):
        is_stored = job.has_ended
        has_files = any(status.other_files for status in job.statuses.values())
        if is_stored and has_files and not has_returned(records, root, job):
            display.say(f"Job {job.full_name} has ended, and wrote files that this job may need.")
            is_stored = Fetch(cluster, job, display).return_other_files()
        if not is_stored or job.unended:
            unsettled.add(launch_id(job.info))
    may_be_hidden = any(isinstance(answer, Absence) and answer.is_unreachable for answer in answers.values())
    seen = {launch_id(job.info) for job in jobs} if may_be_hidden else set(record.awaited)
    records.settle_other_files(root, seen - unsettled)


def fetch_previous_results(
    records: Records, connect: Callable[[], Cluster], awaited: AwaitedRecord, name: str, display: Display
) -> None:
    """Fetch the ``awaited`` results of the output directory ``name`` before a launch, or say why not."""
    later = f"To fetch them later, run `frogzmq logs -f {quote_job(awaited.job)} --output DIR`."
    if records.was_deleted(awaited.id, awaited.job):
        records.abandon(awaited.id)
        display.say(
            f"{name} was deleted, so this job starts without the results of job {awaited.job}. They remain "
            f"on its workers. {later}"
        )
        return
    cluster = connect()
    workers = [machine for machine in cluster.machines if machine.peer in awaited.workers]
    answers = Survey(cluster, workers).of_connected()
    job = next((job for job in list_jobs(answers) if job.job_id == awaited.id), None)
    silent = [
        machine
        for machine, answer in answers.items()
        if isinstance(answer, Absence)
        and (machine.peer in awaited.expected or (answer.is_unreachable and not job))
    ]
    if job is not None and not job.has_ended:
        problem = "it has not ended"
    elif job is not None and job.results is not Results.NONE:
        display.say(f"Fetching the results of job {job.full_name} into {name} first.")
        if Fetch(cluster, job, display).results(None, silent):
            return
        problem = "they could not be fetched"
    elif silent:
        problem = f"{join_names(machine.name for machine in silent)} cannot be reached"
    else:
        records.settle(awaited.id)
        if job is not None:  # it has no results
            return
        problem, later = "no worker has them any more", "Another machine may have fetched them."
    display.say(
        f"warning: {name} lacks the results of the previous job {awaited.job}, because {problem}. This job "
        f"starts without them. {later}"
    )


def warn_about_unfetched(
    cluster: Cluster, answers: Answers, contents: Contents, awaited_id: str, display: Display
) -> None:
    """Name this machine's other unfetched results that seem to belong into the output directory."""
    if not contents.output:
        return
    names = []
    for job in list_jobs(answers):
        if job.results is not Results.UNFETCHED or job.job_id == awaited_id:
            continue
        launch = cluster.records.launch(job.job_id)
        if launch is None or launch.is_abandoned or not overlap(launch.output, contents.output):
            continue
        if Path(launch.root) == contents.root or not os.path.isdir(launch.root):  # it may have been renamed
            names.append(job.full_name)
    if names:
        display.say(
            f"warning: This job starts without the unfetched results of {join_names(names)}. To fetch them, "
            f"run `frogzmq logs {quote_job(names[0])} --output DIR`."
        )
