"""Fetches a job's results or its other files from its workers, and says how to get what is missing."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path

from frogzmq.errors import FrogError, PeerUnreachable
from frogzmq.fabric.client.downloads import use_content
from frogzmq.fabric.client.store import FetchCanceled, StoreClient
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.launch import Done, FetchedRequest, FilesReply, FilesRequest, Results
from frogzmq.fleet.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.fleet.remote.launcher.contents import Contents
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.history import launch_id
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import list_jobs
from frogzmq.fleet.remote.launcher.machines import Absence, Machine
from frogzmq.fleet.remote.launcher.paths import overlap
from frogzmq.fleet.remote.launcher.records import AwaitedRecord, DeliveryKind, Records
from frogzmq.fleet.remote.launcher.results import Delivery, Offer
from frogzmq.fleet.remote.names import join_names, quote, quote_job
from frogzmq.fleet.remote.snapshots import Snapshot

POLL_S = 1.0
STALL_TIMEOUT_S = 600.0  # for a worker that makes no progress in reading the files


class Fetch:
    """Fetches the files of ``job``, from the machines on which it has ended. See also ``Delivery``."""

    def __init__(self, cluster: Cluster, job: Job, display: Display, *, is_requested: bool = True) -> None:
        self._is_requested = is_requested
        self._cluster = cluster
        self._job = job
        self._display = display
        self._name = quote_job(job.full_name)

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
        if not machines:
            say(f"No machine has results to send for {job.info.output}.")
        command = f"frogzmq logs -f {self._name}" + (f" --output {quote(output)}" if output else "")
        received, is_stored = self._deliver(machines, directory, "output", command, again=output is not None)
        for machine, is_complete in received.items():
            with suppress(FrogError):  # the worker then keeps the results
                request = FetchedRequest(id=job.info.id, is_complete=is_complete)
                self._cluster.request(machine, request, Done)
                results = Results.FETCHED if is_complete else Results.PARTLY_FETCHED
                job.statuses[machine] = job.statuses[machine].model_copy(update={"results": results})
        if absent := [machine.name for machine in dict.fromkeys([*job.unended, *silent])]:
            say(
                f"warning: The results may be incomplete, because {join_names(absent)} "
                f"has not reported the end of the job. To fetch the rest later, run `{command}`."
            )
        elif len(received) == len(machines):
            self._cluster.records.settle(job.job_id)
        return is_stored

    def other_files(self, directory: Path | None) -> bool:
        """Store what the job wrote elsewhere in ``directory``, or only list it. Return False on a failure."""
        if directory is None:
            self._list_other_files()
            return True
        machines = [machine for machine, status in self._job.statuses.items() if status.other_files]
        if not machines:
            self._display.say(
                f"No reachable worker has other files of job {self._job.full_name}. The job wrote none, or "
                "they were deleted to make room for newer jobs."
            )
            return False
        command = f"frogzmq logs {self._name} --other-files {quote(directory)}"
        received, is_stored = self._deliver(machines, directory, "others", command, again=True)
        for machine, is_complete in received.items():
            with suppress(FrogError):  # the worker then keeps the files
                request = FetchedRequest(id=self._job.id, is_complete=is_complete, other_files=True)
                self._cluster.request(machine, request, Done)
        return is_stored

    def _list_other_files(self) -> None:
        statuses = {machine: status for machine, status in self._job.statuses.items() if status.other_files}
        if not statuses:
            return
        output = self._job.info.output
        what = f"files outside {output}" if output else "files, and it has no --output"
        self._display.say(f"The job wrote {what}. They remain on the workers for now:")
        for machine, status in statuses.items():
            self._display.line(f"  {machine.name}: {status.other_files}")
        self._display.line(f"  To fetch them, run `frogzmq logs {self._name} --other-files DIR`.")

    def _deliver(
        self, machines: list[Machine], directory: Path, kind: DeliveryKind, command: str, *, again: bool
    ) -> tuple[dict[Machine, bool], bool]:
        """Return ``Delivery.received``, and whether the files of all ``machines`` were stored."""
        if not machines:
            return {}, True
        runtime = self._cluster.calls.directory
        delivery = Delivery(
            self._job,
            directory,
            self._cluster.records,
            self._display.say,
            kind,
            is_requested=self._is_requested,
        )
        try:
            replies = self._request(machines, command, other_files=kind == "others")
            if not replies:
                return {}, False
            offers = [
                Offer(machine, Snapshot(reply.content, reply.attributes), reply.synchronized)
                for machine, reply in replies.items()
            ]
            with Store.of_peer(runtime) as store, StoreClient(runtime) as client:
                is_stored = delivery.run(store, offers, partial(self._fetch, client, store), again=again)
        except KeyboardInterrupt:
            with suppress(OSError):
                self._display.say(f"Interrupted. To fetch the files later, run `{command}`.")
            raise
        received = {
            machine: whole and not replies[machine].omitted for machine, whole in delivery.received.items()
        }
        return received, is_stored and len(replies) == len(machines)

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
                    if not reply.content and time.monotonic() < waiting[machine][1] + STALL_TIMEOUT_S:
                        self._display.activity(machine.name, "Reading", reply.done_bytes, reply.total_bytes)
                        continue
                    problem = "" if reply.content else f"It has made no progress for {STALL_TIMEOUT_S:g} s."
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
        self, client: StoreClient, store: Store, digest: str, sources: list[Machine], use: Callable[[], None]
    ) -> None:
        progress = partial(self._display.progress, f"Fetching the files of {sources[0].name}")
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
                use_content(store, digest, partial(fetch, cancel=all_offline), lambda manifest: use())
        except FetchCanceled:
            raise PeerUnreachable("It is offline. The data that has arrived is kept.") from None
        finally:
            progress(0, 0)


def fetch_previous_results(cluster: Cluster, awaited: AwaitedRecord, name: str, display: Display) -> None:
    """Fetch the ``awaited`` results of the output directory ``name`` before a launch, or warn."""
    workers = [machine for machine in cluster.machines if machine.peer in awaited.workers]
    answers = Survey(cluster, workers).of_connected()
    job = next((job for job in list_jobs(answers) if job.job_id == awaited.id), None)
    silent = [
        machine
        for machine, answer in answers.items()
        if isinstance(answer, Absence)
        and (machine.peer in awaited.expected or (answer.is_unreachable and not job))
    ]
    later = f"To fetch them later, run `frogzmq logs -f {quote_job(awaited.job)} --output DIR`."
    if job is not None and not job.has_ended:
        problem = "it has not ended"
    elif job is not None and job.results is not Results.NONE:
        display.say(f"Fetching the results of job {job.full_name} into {name} first.")
        if Fetch(cluster, job, display, is_requested=False).results(None, silent):
            return
        problem = "they could not be fetched"
    elif silent:
        problem = f"{join_names(machine.name for machine in silent)} cannot be reached"
    else:
        cluster.records.settle(awaited.id)
        if job is not None:  # it has no results
            return
        problem, later = "no worker has them any more", "Another machine may have fetched them."
    display.say(
        f"warning: {name} lacks the results of the previous job {awaited.job}, because {problem}. This job "
        f"starts without them. {later}"
    )


def leave_deleted_results(records: Records, awaited: AwaitedRecord, name: str, display: Display) -> None:
    """Stop awaiting the results of an output directory that the user has deleted, and say where they are."""
    records.abandon(awaited.id)
    display.say(
        f"{name} was deleted, so this job starts without the results of job {awaited.job}. They remain on "
        f"its workers. To fetch them, run `frogzmq logs -f {quote_job(awaited.job)} --output DIR`."
    )


def warn_about_unfetched(
    cluster: Cluster, answers: Answers, contents: Contents, awaited_id: str, display: Display
) -> None:
    """Name this machine's other unfetched results that seem to belong into the output directory."""
    if not contents.output:
        return
    names = []
    for job in list_jobs(answers):
        info = job.info
        is_open = job.results is Results.UNFETCHED and info.job_id != awaited_id
        if is_open and info.launcher == cluster.calls.me.peer and overlap(info.output, contents.output):
            if (launch := cluster.records.launch(job.job_id)) and launch.is_abandoned:
                continue
            project = cluster.records.project(launch_id(info))  # its directory may have been renamed
            if project and (Path(project.root) == contents.root or not os.path.isdir(project.root)):
                names.append(job.full_name)
    if names:
        display.say(
            f"warning: This job starts without the unfetched results of {join_names(names)}. To fetch them, "
            f"run `frogzmq logs {quote_job(names[0])} --output DIR`."
        )


def latest_jobs(records: Records, jobs: list[Job], root: Path, outputs: Collection[str]) -> dict[str, Job]:
    """Return the latest of the ``jobs`` that was launched into each of the ``outputs`` in ``root``."""
    wanted, found = set(outputs), {}
    for job in jobs:
        output = job.info.output if job.known or not job.has_ended else ""  # otherwise it has never run
        if output in wanted and (launch := records.launch(job.job_id)) and Path(launch.root) == root:
            found[output] = job
            wanted.remove(output)
    return found
