"""Decides when a job has ended, which workers must be stopped, and what to tell the user.

This module does no I/O. Reports go in, and ``Supervisor.tick`` returns the effects.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, TypeAlias

from frogzmq.commands import EXIT_CHECK_FAILED, EXIT_ERROR, EXIT_INTERRUPTED
from frogzmq.platform.signals import exit_status
from frogzmq.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.remote.launcher.placement import as_sentence
from frogzmq.wire.launch import JobState, JobStatus, exit_text

FINISH_GRACE_S = 300.0  # for the other machines of an elastic job, after it has finished on one
LAUNCH_WINDOW_S = 15.0  # A very short elastic job still runs on machines that are slightly slower to start.
FAILURE_GRACE_S = 20.0  # for the other machines of a fixed job, which normally notice a failure themselves
STOP_TIMEOUT_S = 600.0  # for a checkpoint and for storing the output
ABSENCE_GRACE_S = 15.0  # for a machine that is absent and cannot change the outcome
ABSENCE_TIMEOUT_S = 600.0  # for absent machines on which the job may still be running
REMINDER_INTERVAL_S = 600.0


class Notice(NamedTuple):
    """Effect: tell the user."""

    text: str


class Stop(NamedTuple):
    """Effect: stop the job on these machines, and on no others."""

    machines: tuple[Machine, ...]
    reason: str
    force: bool = False


Effect: TypeAlias = Notice | Stop


class Outcome(Enum):
    FINISHED = "finished"
    FAILED = "failed"
    STOPPED = "was stopped"
    UNKNOWN = "may still be running"


@dataclass
class Participant:
    """What is known about the job on one machine."""

    machine: Machine
    is_expected: bool = False  #: Its worker should have the job.
    is_offered: bool = False  #: This command sends it the instruction.
    status: JobStatus | None = None
    is_complete: bool = False  #: The status is final, and the whole log has been received.
    absence: Absence | None = None
    absent_since: float = math.inf
    may_have_run: bool = False
    was_stopped: bool = False  #: By this supervisor.

    @property
    def state(self) -> JobState | None:
        return None if self.status is None else self.status.state

    @property
    def takes_part(self) -> bool:
        lacks_job = self.absence is not None and self.absence.cause is Cause.NO_JOB
        return self.status is not None or self.is_offered or (self.is_expected and not lacks_job)

    @property
    def has_declined(self) -> bool:
        """Whether the machine should have accepted the instruction, but did not."""
        return self.is_offered and self.status is None and self.absence is not None

    @property
    def has_ended(self) -> bool:
        return self.has_declined or (self.state is not None and self.state.is_final)

    @property
    def can_print(self) -> bool:
        return self.absence is None and not self.has_ended and self.state is not JobState.PAUSED

    @property
    def has_failed(self) -> bool:
        return self.has_declined or self.state is JobState.FAILED


class Supervisor:
    """Follows one job on all machines that it addresses.

    Args:
        expected: The machines whose workers have the job, or are about to receive it.
        launched_at: The current time if the job is being launched, so that its whole history will be seen.
    """

    def __init__(
        self,
        machines: Iterable[Machine],
        expected: Collection[Machine],
        *,
        is_elastic: bool,
        launched_at: float = -math.inf,
    ) -> None:
        is_new = launched_at > -math.inf
        self._launched_at = launched_at
        self._all = {machine: Participant(machine, may_have_run=not is_new) for machine in machines}
        for machine in self._all.keys() & expected:
            self._all[machine].is_expected = True
            self._all[machine].is_offered = is_new
        self._is_elastic = is_elastic
        self._effects: list[Effect] = []
        self._decided_at = math.inf  # when the job finished or, if it is fixed, ended on one machine
        self._stop_deadline = math.inf
        self._remind_at = 0.0
        self._absence_deadline = math.inf
        self._has_reconnected = False  # to any machine, since the last tick
        # The outage may have been this machine's, so others get time to follow.
        self._reconnected_at = -math.inf
        self.was_stop_requested = False
        self.is_done = False

    @property
    def participants(self) -> list[Participant]:
        """The machines that have or should have the job."""
        return [worker for worker in self._all.values() if worker.takes_part]

    @property
    def accepts_machines(self) -> bool:
        """Whether a machine that does not have the instruction yet should still receive it."""
        return self._decided_at == math.inf and not self.was_stop_requested

    @property
    def is_independent(self) -> bool:
        """Whether the job is alive, and no reachable worker still needs this machine's files."""
        present = [worker for worker in self.participants if worker.absence is None]
        if not all(worker.status and (worker.status.has_files or worker.has_ended) for worker in present):
            return False
        # If a machine of a fixed job fails to prepare, only this supervisor can stop the others.
        if not self._is_elastic and any(worker.state is not JobState.RUNNING for worker in self.participants):
            return False
        is_alive = any(not worker.has_ended and not worker.was_stopped for worker in present)
        return is_alive and not self.was_stop_requested

    def is_unreachable(self, machine: Machine) -> bool:
        """Return whether a machine has neither reported the job, nor said that it does not have it."""
        worker = self._all.get(machine, Participant(machine))
        return worker.status is None and (worker.absence is None or worker.absence.is_unreachable)

    # ------------------------------------------------------------------------ reports
    def on_status(self, machine: Machine, status: JobStatus, *, is_complete: bool) -> None:
        worker = self._all.setdefault(machine, Participant(machine))
        previous = worker.status
        if worker.may_have_run and worker.absence is not None and worker.absence.is_unreachable:
            self._has_reconnected = True
        if previous is not None and worker.absence is not None:
            self._notice(f"{machine.name} is reachable again.")
        elif previous is None and not worker.is_expected and not status.state.is_final:
            self._notice(f"{machine.name} has joined the job.")
        known = JobState.PREPARING if worker.is_offered and previous is None else worker.state
        if status.state is not known and self._is_worth_a_notice(worker, status.state):
            self._notice(f"{machine.name}: {describe(status)}")
        worker.status = status
        worker.is_complete = is_complete
        worker.absence = None
        worker.absent_since = math.inf
        worker.may_have_run |= status.state in (JobState.RUNNING, JobState.STOPPING)

    def _is_worth_a_notice(self, worker: Participant, state: JobState) -> bool:
        """Return whether the user should learn of a machine's new state before the job's summary."""
        if state is JobState.RUNNING:
            return not worker.is_offered or worker.state not in (None, JobState.PREPARING)
        if state.is_final:
            others = [other for other in self.participants if other is not worker and not other.has_ended]
            others_continue = any(other.state is not JobState.STOPPING for other in others)
            return others_continue and state is not JobState.FINISHED and not worker.was_stopped
        return state is not JobState.STOPPING  # every job stops briefly to store its output

    def on_absence(self, machine: Machine, absence: Absence, now: float) -> None:
        worker = self._all.setdefault(machine, Participant(machine))
        if worker.absence is None or worker.absence.cause is not absence.cause:
            if worker.status is not None and absence.cause is Cause.REFUSED:
                self._notice(
                    f"{machine.name} has withdrawn this machine's permission. That stops the jobs that this "
                    f"machine has launched there, and their results remain on {machine.name}."
                )
            elif worker.status is not None:
                can_rejoin = self._is_elastic and absence.cause is Cause.NO_WORKER and not worker.has_ended
                remedy = " To let it rejoin, run `frogzmq worker` there." if can_rejoin else ""
                self._notice(f"Lost contact with {machine.name}: {absence}{remedy}")
            elif worker.is_offered:
                self._notice(f"{machine.name} has not accepted the job: {absence}")
        worker.absence = absence
        worker.absent_since = min(worker.absent_since, now)

    def request_stop(
        self, now: float, *, force: bool, reason: str = "", timeout_s: float = STOP_TIMEOUT_S
    ) -> None:
        """Stop the job everywhere, including on the machines that are absent now."""
        self.was_stop_requested = True
        self._stop_deadline = min(self._stop_deadline, now + timeout_s)
        for worker in self._all.values():
            worker.was_stopped |= not worker.has_ended
        self._effects.append(Stop(tuple(self._all), reason, force))

    # ---------------------------------------------------------------------- decisions
    def tick(self, now: float) -> list[Effect]:
        """Return the effects since the last call, and update ``is_done``."""
        if self._has_reconnected:
            self._has_reconnected, self._reconnected_at = False, now
        if not self.was_stop_requested:
            if self._is_elastic:
                self._supervise_elastic(now)
            else:
                self._supervise_fixed(now)
        self._check_end(now)
        effects, self._effects = self._effects, []
        return effects

    def _supervise_elastic(self, now: float) -> None:
        remaining = [worker for worker in self.participants if not worker.has_ended]
        if self._any(JobState.FINISHED):
            self._decided_at = min(self._decided_at, now)
            idle = [JobState.PAUSED]
            if now >= self._launched_at + LAUNCH_WINDOW_S:
                idle.append(JobState.PREPARING)
            self._stop([worker for worker in remaining if worker.state in idle], "the job has finished", now)
            if now >= self._decided_at + FINISH_GRACE_S:
                self._stop(remaining, f"the job finished elsewhere {FINISH_GRACE_S / 60:g} minutes ago", now)
        elif self._any(JobState.FAILED) and all(
            worker.state is JobState.PAUSED and not worker.may_have_run for worker in remaining
        ):
            self._decided_at = min(self._decided_at, now)
            self._stop(remaining, "the job has failed on every machine that started it", now)

    def _supervise_fixed(self, now: float) -> None:
        ended = [worker for worker in self.participants if worker.has_ended]
        if ended:
            self._decided_at = min(self._decided_at, now)
        cause = next((worker for worker in ended if worker.state is not JobState.FINISHED), None)
        if cause is None:
            return
        has_started = cause.status is not None and cause.status.exit_code is not None
        is_overdue = not has_started or now >= self._decided_at + FAILURE_GRACE_S
        # A machine that has not confirmed the instruction may have received it anyway.
        others = [worker for worker in self.participants if worker.state is None or not worker.state.is_final]
        if not is_overdue:
            others = [worker for worker in others if worker.state in (JobState.PREPARING, JobState.PAUSED)]
        self._stop(others, f"the job cannot run without {cause.machine.name}", now)

    def _stop(self, participants: list[Participant], reason: str, now: float) -> None:
        new = [worker for worker in participants if not worker.was_stopped]
        if not new:
            return
        for worker in new:
            worker.was_stopped = True
        if names := ", ".join(worker.machine.name for worker in new if not worker.has_declined):
            self._notice(f"Stopping {names}, because {reason}.")
        self._effects.append(Stop(tuple(worker.machine for worker in new), reason))
        self._stop_deadline = now + FINISH_GRACE_S + STOP_TIMEOUT_S

    def _check_end(self, now: float) -> None:
        waiting = [worker for worker in self.participants if not (worker.is_complete or worker.has_declined)]
        if now < self._reconnected_at + ABSENCE_GRACE_S:  # a machine may have joined during the outage
            for worker in self._all.values():
                is_offline = worker.absence is not None and worker.absence.cause is Cause.OFFLINE
                if is_offline and not worker.takes_part:
                    waiting.append(worker)
        names = ", ".join(worker.machine.name for worker in waiting)
        present = [worker for worker in waiting if worker.absence is None]
        if not waiting:
            self.is_done = True
        elif now >= self._stop_deadline:
            self._notice(f"The job has not stopped in time on {names}. The request stays in effect.")
            self.is_done = True
        elif not present:
            self._wait_for_absent(waiting, names, now)
        elif any(worker.state is not JobState.PAUSED or worker.was_stopped for worker in present):
            self._remind_at = 0.0
        elif now >= self._remind_at:
            self._remind_at = now + REMINDER_INTERVAL_S
            paused = ", ".join(worker.machine.name for worker in present)
            self._notice(
                f"The job is not running anywhere. It continues when a paused worker resumes: {paused}."
            )
        if present:
            self._absence_deadline = math.inf

    def _wait_for_absent(self, absent: list[Participant], names: str, now: float) -> None:
        causes = {worker.absence.cause for worker in absent if worker.absence}
        may_return = Cause.OFFLINE in causes or Cause.NO_WORKER in causes
        # Once the job was stopped from another terminal, an absent machine would stop too when it returns.
        may_continue = self.accepts_machines and not self._any(JobState.STOPPED)
        timeout_s = ABSENCE_TIMEOUT_S if may_return and may_continue else ABSENCE_GRACE_S
        deadline = max(self._reconnected_at, *(worker.absent_since for worker in absent)) + timeout_s
        if now >= deadline:
            self.is_done = True
        elif deadline != self._absence_deadline:
            self._absence_deadline = deadline
            self._notice(f"Waiting up to {math.ceil(deadline - now)} s for {names} to be reachable again.")

    def _any(self, state: JobState) -> bool:
        return any(worker.state is state for worker in self._all.values())

    def _notice(self, text: str) -> None:
        self._effects.append(Notice(text))

    # ------------------------------------------------------------------------- result
    @property
    def outcome(self) -> Outcome:
        participants = self.participants
        finished = [worker.state is JobState.FINISHED for worker in participants]
        if any(finished) and (self._is_elastic or all(finished)):
            return Outcome.FINISHED
        has_failure = any(worker.has_failed for worker in participants)
        if has_failure and not self._is_elastic and not self.was_stop_requested:
            return Outcome.FAILED
        if not participants or not all(worker.has_ended for worker in participants):
            return Outcome.UNKNOWN
        if any(worker.state is JobState.STOPPED and not worker.was_stopped for worker in participants):
            return Outcome.STOPPED
        return Outcome.FAILED if has_failure and not self.was_stop_requested else Outcome.STOPPED

    @property
    def exit_code(self) -> int:
        outcome = self.outcome
        if outcome is Outcome.FAILED:
            failures = [worker.status for worker in self.participants if worker.status and worker.has_failed]
            codes = [exit_status(status.exit_code) for status in failures if status.exit_code]
            # The machines that only noticed another one's failure exit with 1.
            return next((code for code in codes if code != EXIT_CHECK_FAILED), EXIT_CHECK_FAILED)
        return {Outcome.FINISHED: 0, Outcome.STOPPED: EXIT_INTERRUPTED, Outcome.UNKNOWN: EXIT_ERROR}[outcome]


def describe(status: JobStatus) -> str:
    """Describe a job's state on one machine, as in ``Failed with exit code 1.``"""
    code = (
        f" with exit code {status.exit_code}" if status.state is JobState.FAILED and status.exit_code else ""
    )
    return f"{status.state.capitalize()}{code}. {as_sentence(detail_of(status))}".rstrip()


def detail_of(status: JobStatus) -> str:
    """Return the status's detail, unless it only repeats the exit code."""
    return "" if status.detail == exit_text(status.exit_code) else status.detail
