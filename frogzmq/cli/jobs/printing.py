"""Prints the logs of jobs, from their workers or else from this machine's history."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.session import show_log
from frogzmq.errors import FrogError
from frogzmq.remote.launcher.cluster import Cluster
from frogzmq.remote.launcher.follower import read_log
from frogzmq.remote.launcher.job import Job, attempt_number
from frogzmq.remote.launcher.machines import Machine
from frogzmq.remote.launcher.placement import as_sentence
from frogzmq.remote.launcher.supervisor import describe
from frogzmq.remote.names import ATTEMPT_ID_CHARS
from frogzmq.wire import limits

Part = tuple[int, bytes, int]  # where the data begins, the data, and the size of the log


class LogPrinter:
    """Remembers what it has printed, so that it can be called again for new output."""

    def __init__(self, cluster: Cluster, display: JobDisplay) -> None:
        self._cluster = cluster
        self._display = display
        self._history = cluster.history
        self._offsets: dict[tuple[str, Machine], int] = {}
        self._reported: set[str] = set()

    def print(self, job: Job, machine: Machine, prefix: str = "") -> str:
        """Print what a machine has logged so far. Return why a part may be missing, or an empty string."""
        copy = partial(self._copy, (job.id, machine), prefix + machine.name)
        if machine not in job.statuses:
            if (job.id, machine) not in self._offsets and self._history.is_log_deleted(job.info, machine):
                self._display.say(
                    f"The log of job {job.full_name} on {machine.name} was deleted from this machine's "
                    "history to make room for newer logs. `frogzmq jobs` still shows its outcome."
                )
            log = self._history.log(job.info, machine)
            copy(lambda offset: (*log.read(offset, limits.LOG_BYTES), log.size))
            absence = job.absent.get(machine, "Its worker has deleted the job.")
            return str(absence) if job.remembered[machine].awaits_record else ""

        def read(offset: int) -> Part:
            reply = read_log(self._cluster, machine, job.id, offset)
            return reply.offset, reply.data, reply.size

        try:
            copy(read)
        except FrogError as error:
            return str(error)
        return ""

    def report_attempts(self, job: Job, prefix: str = "") -> None:
        """Say once how each attempt that does not count has ended."""
        for attempt in job.other_attempts:
            if attempt.has_ended and attempt.id not in self._reported:
                self._reported.add(attempt.id)
                for machine, status in attempt.known.items():
                    if (attempt.id, machine) in self._offsets:
                        self.print(attempt, machine, prefix)
                        self._display.end_output(prefix + machine.name)
                    subject = f"{prefix}attempt {attempt_number(status)}".capitalize()
                    outcome = f"{describe(status)} {as_sentence(status.error)}".rstrip()
                    command = f"frogzmq logs {attempt.id[:ATTEMPT_ID_CHARS]}"
                    self._display.say(f"{subject} on {machine.name}: {outcome} See `{command}`.")

    def _copy(self, key: tuple[str, Machine], source: str, read: Callable[[int], Part]) -> None:
        offset = self._offsets.get(key, 0)
        end = None  # a script may write faster than this reads
        while end is None or offset < end:
            start, data, size = read(offset)
            show_log(self._display, source, data, max(start - offset, 0))
            offset = self._offsets[key] = max(start + len(data), offset)
            if not data:
                return
            if end is None:
                end = size
