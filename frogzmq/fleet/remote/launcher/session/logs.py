"""Shows the logs of jobs, from their workers or else from this machine's history."""

from __future__ import annotations

import heapq
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import Future
from functools import partial
from operator import itemgetter
from typing import NamedTuple, TypeAlias

from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobState, LogReply, LogRequest
from frogzmq.fleet.remote.concurrency import in_background
from frogzmq.fleet.remote.launcher.cluster import Cluster
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.job import Job, attempt_number
from frogzmq.fleet.remote.launcher.log_parts import LogPart, read_part, request_part
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.placement import as_sentence
from frogzmq.fleet.remote.launcher.session.summary import describe
from frogzmq.fleet.remote.names import ATTEMPT_ID_CHARS

LONG_POLL_S = 10.0
BATCH_INTERVAL_S = 0.05  # limits the requests for a script that prints many short lines
MAX_LIVE_LOGS = limits.CALLS_PER_CALLER // 4  # of one machine. Further ones wait until one of these ends.
END_OFFSET = 1 << 62  # beyond the end of every log
TAIL_BYTES = 32 << 10  # of a log's end, in which its last lines are looked for first

LogId: TypeAlias = tuple[str, Machine]


class Selection(NamedTuple):
    """The output that the user has asked for."""

    machine: str | None = None
    tail: int | None = None  #: How many of the lines that each job has printed so far.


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
        self._followed: set[str] = set()  # the ids of jobs
        self._machine: str | None = None
        self._tails: dict[str, int | None] = {}  # by the id of a job whose output has not been shown yet

    def select(self, jobs: Collection[Job], selection: Selection) -> None:
        """Restrict the output. Raises ``ConfigError`` for a machine that the ``jobs`` cannot have."""
        names = {machine.name for job in jobs for machine in job.last_seen}
        for job in jobs:
            if job.is_active:  # further machines may start it
                is_waiting = job.info.keeper and not job.last_seen
                names |= {
                    other.name for other in self._cluster.machines if is_waiting or other.peer in job.workers
                }
        if selection.machine is not None and selection.machine not in names:
            machines = (
                f"Its machines: {', '.join(sorted(names))}." if names else "It has not started anywhere."
            )
            kind = "sweep" if self._is_sweep else "job"
            raise ConfigError(f"--machine {selection.machine}: This {kind} has no such machine. {machines}")
        self._machine = selection.machine
        self._tails = {job.id: selection.tail for job in jobs}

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
            statuses = {machine: job.known[machine] for machine in self._selected(job.known)}
            running = [machine for machine, status in statuses.items() if not status.state.is_final]
            waiting = running if job.id in self._followed else []  # at first, all have a backlog
            self._followed.add(job.id)
            self._show_rest(job, statuses.keys() - waiting, running)
            for machine in running:
                if counts[machine] < MAX_LIVE_LOGS:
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
        problems = self._show_rest(job, job.last_seen)
        for machine, problem in problems.items():
            self._display.say(f"Cannot read the rest of the output of {self.source(job, machine)}: {problem}")
        return not problems

    def _selected(self, machines: Iterable[Machine]) -> list[Machine]:
        selected = (machine for machine in machines if self._machine in (None, machine.name))
        return sorted(selected, key=lambda machine: machine.name)

    def _prefix(self, job: Job) -> str:
        return f"line {job.info.sweep.line}, " if self._is_sweep and job.info.sweep else ""

    def _introduce(self, job: Job) -> None:
        """Say once how each attempt that does not count has ended, and prepare for the current one."""
        for attempt in job.other_attempts:
            if attempt.has_ended and attempt.id not in self._reported:
                self._reported.add(attempt.id)
                for machine, status in attempt.known.items():
                    if (attempt.id, machine) in self._offsets:
                        self._show_rest(attempt, [machine])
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

    def _show_rest(
        self, job: Job, machines: Iterable[Machine], followed: Collection[Machine] = ()
    ) -> dict[Machine, str]:
        """Show logs up to their current ends, merged by time. Return why parts of them may be missing.

        The ``followed`` logs will continue, so their unfinished lines are not shown yet.
        """
        problems: dict[Machine, str] = {}
        tail = self._tails.pop(job.id, None)

        def pieces(machine: Machine) -> Iterator[tuple[float, int, bytes, Machine]]:
            try:
                if tail is not None:
                    self._skip_to_tail(job, machine, tail)
                for part in self._parts(job, machine, self._offsets.get((job.id, machine), 0)):
                    yield from ((*piece, machine) for piece in part.pieces())
            except FrogError as error:
                problems[machine] = str(error)
            if machine in followed:
                return
            self._display.end_output(self.source(job, machine))
            if machine not in job.statuses and job.remembered[machine].awaits_record:
                problems[machine] = str(job.absent.get(machine, "Its worker has deleted the job."))
            if machine not in problems:
                self._complete.add((job.id, machine))

        logs = [
            pieces(machine) for machine in self._selected(machines) if (job.id, machine) not in self._complete
        ]
        with self._display.only_last(tail):
            for _, start, data, machine in heapq.merge(*logs, key=itemgetter(0)):
                self._show(job, machine, start, data)
        return problems

    def _skip_to_tail(self, job: Job, machine: Machine, lines: int) -> None:
        """Skip most of a log that has more than this many lines."""
        size, window = self._read(job, machine, END_OFFSET).size, TAIL_BYTES
        while window < size:
            if sum(part.data.count(b"\n") for part in self._parts(job, machine, size - window)) > lines:
                self._offsets[job.id, machine] = size - window
                return
            window *= 4

    def _parts(self, job: Job, machine: Machine, offset: int) -> Iterator[LogPart]:
        """Yield a log up to its current end. A script may write faster than this reads."""
        part = self._read(job, machine, offset)
        end = part.size
        yield part
        while part.data and part.end < end:
            part = self._read(job, machine, part.end)
            yield part

    def _read(self, job: Job, machine: Machine, offset: int) -> LogPart:
        history = self._cluster.history
        if machine in job.statuses:
            return request_part(self._cluster, machine, job.id, offset)
        if (job.id, machine) not in self._offsets and history.is_log_deleted(job.info, machine):
            self._offsets[job.id, machine] = 0
            self._display.say(
                f"The log of job {job.full_name} on {machine.name} was deleted from this machine's "
                "history to make room for newer logs. `frogzmq jobs` still shows its outcome."
            )
        return read_part(history.log(job.info, machine), offset)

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
