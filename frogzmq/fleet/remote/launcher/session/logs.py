"""Shows the logs of jobs, from their workers or else from this machine's history."""

from __future__ import annotations

import time
from collections import Counter
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple, TypeAlias

from frogzmq.base.text import format_bytes
from frogzmq.errors import FrogError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobState, LogReply, LogRequest
from frogzmq.fleet.remote.concurrency import in_background
from frogzmq.fleet.remote.launcher.cluster import Cluster
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.job import Job, attempt_number
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.placement import as_sentence
from frogzmq.fleet.remote.launcher.session.summary import describe
from frogzmq.fleet.remote.names import ATTEMPT_ID_CHARS

LONG_POLL_S = 10.0
BATCH_INTERVAL_S = 0.05  # limits the requests for a script that prints many short lines
MAX_LIVE_LOGS = limits.CALLS_PER_CALLER // 4  # of one machine. Further ones wait until one of these ends.

LogId: TypeAlias = tuple[str, Machine]


class _LiveLog(NamedTuple):
    job: Job
    request: Future[LogReply]


class LogReader:
    """Shows each part of a log once. It waits for new output in the background, so no machine delays another.

    Args:
        is_sweep: Whether output is labeled with its line's number too.
    """

    def __init__(self, cluster: Cluster, display: Display, *, is_sweep: bool = False) -> None:
        self._cluster = cluster
        self._display = display
        self._is_sweep = is_sweep
        self._offsets: dict[LogId, int] = {}
        self._live: dict[LogId, _LiveLog] = {}
        self._complete: set[LogId] = set()
        self._reported: set[str] = set()  # the ids of attempts

    @property
    def pending(self) -> list[Future[LogReply]]:
        return [log.request for log in self._live.values()]

    def source(self, job: Job, machine: Machine) -> str:
        """Return the label of a machine's output."""
        return self._prefix(job) + machine.name

    def follow(self, jobs: list[Job]) -> None:
        """Show the logs that have ended, and request new output of the others, for ``receive``."""
        live = {}
        counts: Counter[Machine] = Counter()
        for job in jobs:
            self._introduce(job)
            for machine, status in job.known.items():
                if status.state.is_final:
                    self._show_rest(job, machine)
                elif counts[machine] < MAX_LIVE_LOGS:
                    counts[machine] += 1
                    log = self._live.get((job.id, machine))
                    live[job.id, machine] = _LiveLog(job, log.request) if log else self._request(job, machine)
        self._live = live

    def receive(self) -> bool:
        """Show the output that has arrived. Return whether a machine's state has changed."""
        has_changed = False
        for (_, machine), (job, request) in list(self._live.items()):
            if not request.done():
                continue
            del self._live[job.id, machine]
            try:
                reply = request.result()
            except FrogError:  # the next poll reports the cause, or follows the log again
                continue
            offset = self._show(job, machine, reply.offset, reply.data)
            has_changed |= reply.status.state is not job.statuses[machine].state
            if not reply.status.state.is_final:
                delay_s = BATCH_INTERVAL_S if offset >= reply.size else 0.0
                self._live[job.id, machine] = self._request(job, machine, delay_s)
        return has_changed

    def show_all(self, job: Job) -> bool:
        """Show the rest of what a job has logged so far. Return whether all of it could be read."""
        self._introduce(job)
        is_complete = True
        for machine in sorted(job.last_seen, key=lambda machine: machine.name):
            if problem := self._show_rest(job, machine):
                source = self.source(job, machine)
                self._display.say(f"Cannot read the rest of the output of {source}: {problem}")
                is_complete = False
        return is_complete

    def _prefix(self, job: Job) -> str:
        return f"line {job.info.sweep.line}, " if self._is_sweep and job.info.sweep else ""

    def _introduce(self, job: Job) -> None:
        """Say once how each attempt that does not count has ended, and prepare for the current one."""
        for attempt in job.other_attempts:
            if attempt.has_ended and attempt.id not in self._reported:
                self._reported.add(attempt.id)
                for machine, status in attempt.known.items():
                    if (attempt.id, machine) in self._offsets:
                        self._show_rest(attempt, machine)
                    subject = f"{self._prefix(job)}attempt {attempt_number(status)}".capitalize()
                    outcome = f"{describe(status)} {as_sentence(status.error)}".rstrip()
                    command = f"frogzmq logs {attempt.id[:ATTEMPT_ID_CHARS]}"
                    self._display.say(f"{subject} on {machine.name}: {outcome} See `{command}`.")
        self._display.align(self.source(job, machine) for machine in job.last_seen)
        self._display.expect(
            self.source(job, machine)
            for machine, status in job.statuses.items()
            if status.state is not JobState.PAUSED and (job.id, machine) not in self._complete
        )

    def _request(self, job: Job, machine: Machine, delay_s: float = 0.0) -> _LiveLog:
        offset = self._offsets.setdefault((job.id, machine), 0)
        request = LogRequest(id=job.id, offset=offset, wait_s=LONG_POLL_S)
        return _LiveLog(job, in_background(partial(self._await_output, machine, request, delay_s)))

    def _await_output(self, machine: Machine, request: LogRequest, delay_s: float) -> LogReply:
        time.sleep(delay_s)
        return self._cluster.attempt(machine, request, LogReply, request.wait_s)

    def _show_rest(self, job: Job, machine: Machine) -> str:
        """Show a log up to its current end. Return why a part may be missing, or an empty string."""
        if (job.id, machine) in self._complete:
            return ""
        try:
            start, data, end = self._read(job, machine)  # a script may write faster than this reads
            while self._show(job, machine, start, data) < end and data:
                start, data, _ = self._read(job, machine)
        except FrogError as error:
            return str(error)
        finally:
            self._display.end_output(self.source(job, machine))
        if machine not in job.statuses and job.remembered[machine].awaits_record:
            return str(job.absent.get(machine, "Its worker has deleted the job."))
        self._complete.add((job.id, machine))
        return ""

    def _read(self, job: Job, machine: Machine) -> tuple[int, bytes, int]:
        """Return where the next data begins, that data, and the size of the log."""
        offset, history = self._offsets.get((job.id, machine), 0), self._cluster.history
        if machine in job.statuses:
            reply = self._cluster.request(machine, LogRequest(id=job.id, offset=offset), LogReply)
            return reply.offset, reply.data, reply.size
        if (job.id, machine) not in self._offsets and history.is_log_deleted(job.info, machine):
            self._display.say(
                f"The log of job {job.full_name} on {machine.name} was deleted from this machine's "
                "history to make room for newer logs. `frogzmq jobs` still shows its outcome."
            )
        log = history.log(job.info, machine)
        return (*log.read(offset, limits.LOG_BYTES), log.size)

    def _show(self, job: Job, machine: Machine, start: int, data: bytes) -> int:
        """Show the next part of a log, and return where it ends."""
        offset, source = self._offsets.get((job.id, machine), 0), self.source(job, machine)
        if start > offset:
            self._display.end_output(source)
            self._display.say(
                f"{format_bytes(start - offset)} of the output of {source} is missing here. It was "
                "discarded, because the log had reached its size limit or the disk was full."
            )
        if data:
            self._display.output(source, data)
        self._offsets[job.id, machine] = max(start + len(data), offset)
        return self._offsets[job.id, machine]
