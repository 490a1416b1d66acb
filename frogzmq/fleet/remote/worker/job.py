"""Drives one job: passes events to its ``Lifecycle``, executes the effects, and reports the state."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from frogzmq.base.files import Disk, describe_os_error, disk_of
from frogzmq.base.types import PeerId
from frogzmq.errors import FrogError
from frogzmq.fabric.client.job_metrics import read_metrics
from frogzmq.fabric.client.launches import read_report
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.store import space
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import FilesReply, JobState, JobStatus, Results
from frogzmq.fabric.wire.runs import TrainingReport
from frogzmq.fleet.local import failure_cause
from frogzmq.fleet.local.processes import KILL_REPORT
from frogzmq.fleet.remote.snapshots import Snapshot
from frogzmq.fleet.remote.worker import lifecycle, spare_space
from frogzmq.fleet.remote.worker.discovery import SizeMonitor
from frogzmq.fleet.remote.worker.exports import Export
from frogzmq.fleet.remote.worker.lifecycle import Effect, Lifecycle, Origin, Outcome, Phase
from frogzmq.fleet.remote.worker.log import JobLog
from frogzmq.fleet.remote.worker.processes import (
    Installation,
    JobProcesses,
    is_in_team,
    kill_job_processes,
    stop_team,
)
from frogzmq.fleet.remote.worker.records import JobRecord, visible_arguments
from frogzmq.fleet.remote.worker.workspace import Resources, Workspace
from frogzmq.integrations.programs.cooperation import ALONE_FILE

logger = logging.getLogger(__name__)

SUSPEND_TIMEOUT_S = 5.0
MAX_EXPORTED = 16  # digests in a record
_DETAILS = {
    Phase.CHECKING: "Asking the other workers whether the job is still running.",
    Phase.LEAVING: "Leaving the team for a pause.",
}


def _start_thread(function: Callable[[], None]) -> None:
    threading.Thread(target=function, name="frogzmq-job", daemon=True).start()


@dataclass
class JobContext:
    """The parts of the worker that jobs use.

    Attributes:
        changed: The worker's lock, which is notified when a status or a log changes.
        call_soon: Runs a function in the main thread, with the lock held.
        announce: Prints an event, and adds it to the event log.
        ask_workers: Polls the other workers at once.
        spawn: Runs a function that blocks in a new thread.
        evict: Frees some disk space, or returns False. The worker's ``Storage`` sets it.
    """

    resources: Resources
    changed: threading.Condition
    call_soon: Callable[[Callable[[], None]], None]
    announce: Callable[[str, str], None]
    ask_workers: Callable[[], None]
    spawn: Callable[[Callable[[], None]], None] = _start_thread
    evict: Callable[[], bool] = lambda: False

    def in_background(self, work: Callable[[], None], completion: Callable[[str], None]) -> None:
        """Call ``work`` in a thread, and then ``completion`` with the error's text or an empty string."""

        def run() -> None:
            directory = self.resources.directory
            problem = ""
            try:
                work()
            except FrogError as error:
                problem = str(error)
            except OSError as error:
                path = Path(error.filename) if isinstance(error.filename, str) else directory
                problem = f"Cannot access {path}: {describe_os_error(error, directory)}."
            except Exception as error:
                logger.exception("An internal error occurred in a job.")
                problem = f"Internal error in the worker: {error!r}"
            completion(problem)

        self.spawn(run)


class Job:
    """A job on this worker. Hold the worker's lock to use it."""

    def __init__(self, directory: Path, record: JobRecord, origin: Origin, context: JobContext) -> None:
        self.record = record
        self.directory = directory
        self.log = JobLog(directory, self._notify)
        self.workspace = Workspace(directory, record.spec, context.resources, self.log.note, self._report)
        self._context = context
        self._progress = ("", 0, 0)
        self._installation: Installation | None = None
        self._processes: JobProcesses | None = None
        self._log_start = 0  # where the output of the latest start begins
        self._is_preparing = False
        self._is_suspended = False
        self._is_saved = True
        self._is_disk_full = False
        self._exports: dict[tuple[bool, bool], Export] = {}  # by ``other_files`` and ``is_live``
        self.size_monitor = SizeMonitor()
        self._origin = origin
        self.lifecycle = Lifecycle(
            origin, elastic=record.spec.elastic, now=time.monotonic(), time_limit_s=record.spec.time_limit_s
        )
        self.lifecycle.exit_code = record.exit_code
        if record.outcome is not None and record.ended_at is not None:
            self.lifecycle = Lifecycle.ended(Outcome(record.outcome, record.reason), record.exit_code)

    def begin(self) -> None:
        """Prepare the job, or finish ending it if its outcome was decided before a restart."""
        if self.has_ended:
            if self.record.spec.env:  # an earlier release has written the record
                self.record.forget_variables()
                self.save()
            return
        if self._origin is Origin.RESTART:
            self._context.call_soon(self._recover)
        record = self.record
        outcome = None if record.outcome is None else Outcome(record.outcome, record.reason)
        self._schedule(self.lifecycle.begin(outcome))

    @property
    def name(self) -> str:
        return self.record.spec.full_name

    @property
    def has_ended(self) -> bool:
        return self.lifecycle.phase is Phase.ENDED

    @property
    def results(self) -> Results:
        has_results = self.has_ended and self.record.starts > 0 and self.workspace.outputs.has_results
        return self.record.fetched if has_results and not self.record.is_superseded else Results.NONE

    @property
    def training(self) -> TrainingReport | None:
        return self.record.training if self.has_ended else read_report(self.directory)

    @property
    def activity(self) -> object:
        """A value that changes whenever a launcher that follows the job has something new to show."""
        return self.lifecycle.phase, self.lifecycle.unavailable, self._progress, self.workspace.has_files

    def status(self, viewer: PeerId | None = None) -> JobStatus:
        """Describe the job to the machine ``viewer``."""
        record = self.record
        detail, done, total = _DETAILS.get(self.lifecycle.phase, ""), 0, 0
        if self.lifecycle.phase is Phase.PREPARING:
            detail, done, total = self._progress
        elif self.lifecycle.phase is Phase.HELD:
            detail = self.lifecycle.unavailable
        elif self.lifecycle.outcome is not None:
            detail = self.lifecycle.outcome.reason
        metrics = record.metrics if self.has_ended else read_metrics(self.directory)
        duration_s = None
        if record.started_at is not None:
            duration_s = max((record.ended_at or time.time()) - record.started_at, 0.0)
        # A job's files are deleted before its record, and a launcher may ask in between.
        was_fetched = record.fetched is Results.FETCHED and not record.is_superseded
        return record.spec.status(
            peer_id_of(record.order.sender),
            record.launcher_name,
            self.lifecycle.state,
            detail=limits.clip(detail.encode(errors="replace").decode()),
            exit_code=self.lifecycle.exit_code,
            ended_ago_s=None if record.ended_at is None else max(time.time() - record.ended_at, 0.0),
            has_files=self.workspace.has_files,
            done_bytes=done,
            total_bytes=total,
            results=Results.FETCHED if was_fetched else self.results,
            other_files=record.other_files,
            other_bytes=record.other_bytes,
            ran_alone=record.ran_alone,
            devices=record.devices,
            arguments=visible_arguments(record.spec, record.order, viewer),
            duration_s=duration_s,
            step=metrics.step,
            metrics=metrics.latest,
            best=metrics.best,
            run_id=metrics.team.run_id if metrics.team else "",
            error=record.error,
            is_superseded=record.is_superseded,
            awaits_record=record.awaits_record,
            training=self.training,
        )

    def post(self, event: lifecycle.Event) -> None:
        """Handle an event. Any thread may call this, and it takes the lock."""
        with self._context.changed:
            if isinstance(event, lifecycle.PreparationEnded):
                self._is_preparing = False
                self._context.changed.notify_all()
            if self._is_suspended:
                return
            previous = self.lifecycle.phase
            self._schedule(self.lifecycle.handle(event, time.monotonic()))
            if self.lifecycle.phase is not previous:
                self._on_transition()
                self._context.changed.notify_all()

    def suspend_preparation(self) -> None:
        """End the downloads and installers because the worker exits. The job continues after a restart."""
        self._is_suspended = True
        self.workspace.cancel.set()
        self._context.changed.wait_for(lambda: not self._is_preparing, SUSPEND_TIMEOUT_S)

    def save(self) -> str:
        """Write the record. If that fails, return the error, and let ``maintain`` try again."""
        try:
            self.record.save(self.directory)
        except FrogError as error:
            if self._is_saved:
                self._context.announce("warning", str(error))
            self._is_saved = False
            return str(error)
        self._is_saved = True
        return ""

    def maintain(self, over_quota: Disk | None = None) -> None:
        """Report a full disk or quota, and write what could not be written while it was full."""
        if not self.has_ended:
            self._watch_disk(over_quota)
        self.log.flush()
        if not self._is_saved:
            self.save()

    def _watch_disk(self, over_quota: Disk | None = None) -> None:
        disk = over_quota or disk_of(self.directory)
        if disk.full and not self._is_disk_full:
            text = f"Job {self.name} cannot write files, because {disk}."
            self.log.note(f"Warning: {text}")
            self._context.announce("warning", text)
        self._is_disk_full = disk.full

    def can_export(self, *, other_files: bool) -> bool:
        """Return whether a job that has ended may still have these files."""
        record = self.record
        if other_files:
            return bool(record.other_files)
        return self.results is not Results.NONE or (
            record.fetched is Results.FETCHED and bool(record.results)
        )

    def export(self, wait_s: float, *, other_files: bool) -> FilesReply:
        """Start adding the files to the store, unless that is in progress, and wait for it."""
        key = other_files, not self.has_ended
        export = self._exports.get(key)
        if export is None or export.is_expired:
            export = self._exports[key] = Export(self._context.changed)
            self._context.in_background(partial(self._add_to_store, export, *key), export.finish)
        return export.wait(wait_s)

    def _add_to_store(self, export: Export, other_files: bool, is_live: bool) -> None:
        outputs, are_results = self.workspace.outputs, not other_files and not is_live
        if are_results and self.record.results and not outputs.has_results:
            export.reply = outputs.export_copy(self.record.results)
            return
        add = partial(outputs.export, export.report, other_files=other_files, is_live=is_live)
        reply = add() if is_live else spare_space.using(self._context.resources.directory, add)
        if are_results:
            point = self.workspace.synced.export(is_interrupted=self.record.is_interrupted)
            reply = reply.model_copy(update={"synchronized": point})
        self._context.resources.refresh_peer()
        with self._context.changed:
            export.reply = reply
            if are_results:
                self.record.results = Snapshot(reply.content, reply.attributes)
            digests = [*self.record.exported, *Snapshot(reply.content, reply.attributes).digests]
            self.record.exported = list(dict.fromkeys(digests))[-MAX_EXPORTED:]
            self._is_saved = False

    def _recover(self) -> None:
        kill_job_processes(self.directory)
        self.log.note("The worker was restarted.")

    def _on_transition(self) -> None:
        record = self.record
        if self.lifecycle.phase is Phase.LEAVING:
            self.log.note(f"Leaving the team. {self.lifecycle.unavailable}")
        elif self.lifecycle.phase is Phase.HELD:
            self._context.announce("paused", f"Job {self.name} is paused. {self.lifecycle.unavailable}")
        if self.lifecycle.outcome is None:
            return
        if self.lifecycle.has_timed_out and not record.has_timed_out:
            self.log.note(f"Stopping the job. {self.lifecycle.outcome.reason}")
        if record.outcome is None and self.lifecycle.exit_code:  # the script has failed by itself
            record.error = failure_cause.find_cause(self._log_tail())
            self.workspace.explain_failure()
        record.outcome, record.reason = self.lifecycle.outcome
        record.exit_code = self.lifecycle.exit_code
        record.is_interrupted |= self.lifecycle.is_interrupted
        record.has_timed_out |= self.lifecycle.has_timed_out
        record.forget_variables()
        if self.has_ended:
            record.ended_at = time.time()
            record.metrics = read_metrics(self.directory).model_copy(update={"curves": {}})
            record.training = read_report(self.directory)
            record.ran_alone = record.starts > 0 and os.path.exists(self.directory / ALONE_FILE)
            self._context.ask_workers()  # for the next queued job
            reason = record.reason
            if record.outcome is JobState.FAILED and not record.starts:
                # All known hosts can read events, and an installer's error may quote a variable's value.
                reason = "It did not start. `frogzmq worker status` shows why."
            self._context.announce("ended", f"Job {self.name} has {record.outcome}. {reason}".strip())
        self.save()

    def _log_tail(self) -> bytes:
        limit = failure_cause.TAIL_BYTES
        offset, data = self.log.read(max(self.log.size - limit, self._log_start), limit)
        return data + self.log.read(offset + len(data), limit)[1]  # a read ends with its segment

    def _schedule(self, effects: list[Effect]) -> None:
        for effect in effects:
            self._context.call_soon(partial(self._execute, effect))

    def _execute(self, effect: Effect) -> None:
        match effect:
            case Effect.PREPARE:
                self._is_preparing = True
                self._context.in_background(
                    self._prepare, lambda error: self.post(lifecycle.PreparationEnded(error))
                )
            case Effect.CANCEL_PREPARATION:
                self.workspace.cancel.set()
            case Effect.ASK_WORKERS:
                self._context.ask_workers()
            case Effect.START:
                self._start()
            case Effect.FIND_TEAM:
                self._context.spawn(self._find_team)
            case Effect.STOP_TEAM:
                self._context.spawn(self._stop_team)
            case Effect.TERMINATE if self._processes is not None:
                self._processes.terminate()
            case Effect.KILL if self._processes is not None:
                self._processes.kill()
            case Effect.COLLECT:
                self._watch_disk()
                kills = KILL_REPORT.findall(self._log_tail().decode(errors="replace"))[:1]
                self._context.in_background(
                    self._collect, lambda error: self.post(lifecycle.Collected(" ".join([*kills, error])))
                )

    def _find_team(self) -> None:
        if is_in_team(self._context.resources.runtime_dir, self.directory):
            self.post(replace(self.lifecycle.shortage, is_waiting=True))

    def _stop_team(self) -> None:
        if not stop_team(self._context.resources.runtime_dir, self.directory, self.lifecycle.stop_requester):
            self.post(lifecycle.NoTeam())

    def _prepare(self) -> None:
        prepare = partial(self.workspace.prepare, self.record)
        self._installation = space.retry(self.directory, prepare, self._context.evict)

    def _collect(self) -> None:
        record = self.record
        record.other_files, record.other_bytes = self.workspace.collect(has_run=record.starts > 0)

    def _start(self) -> None:
        assert self._installation is not None
        if self.lifecycle.outcome is not None:  # it was stopped after this start had been scheduled
            self.post(lifecycle.Exited(None))
            return
        record = self.record
        is_restart = record.starts > 0
        if is_restart:
            self.log.note("Starting the job again.")
            self._context.announce("resumed", f"Job {self.name} is running again.")
        self._log_start = self.log.size
        record.starts += 1
        record.started_at = record.started_at or time.time()
        problem = self.save()
        if problem and not is_restart:  # after a crash, its output would not count as results
            record.starts, record.started_at = 0, None
            self.post(lifecycle.Exited(None, problem))
            return
        try:
            self._processes = JobProcesses(
                self.directory,
                record.spec,
                self._installation,
                is_restart=is_restart or bool(record.resumes),
                on_output=self.log.append,
                on_exit=lambda code: self._context.call_soon(partial(self.post, lifecycle.Exited(code))),
            )
        except (OSError, ValueError) as error:
            self.post(lifecycle.Exited(None, f"Cannot start {self._installation.python}: {error}"))

    def _report(self, text: str, done_bytes: int, total_bytes: int) -> None:
        self._progress = (text, done_bytes, total_bytes)

    def _notify(self) -> None:
        with self._context.changed:
            self._context.changed.notify_all()
