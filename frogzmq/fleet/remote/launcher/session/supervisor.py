"""Decides how long to wait for a job, which workers must be stopped, and what to tell the user.

This module does no I/O. The job's state after each poll goes in, and effects come out.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple, TypeAlias

from frogzmq.fabric.wire.launch import JobState, JobStatus
from frogzmq.fleet.remote.launcher.job import Job, attempt_number, has_started
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.launcher.session.summary import describe
from frogzmq.fleet.remote.names import join_names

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


Effect: TypeAlias = Notice | Stop


class Supervisor:
    """Supervises one job, or one attempt of it, on all its machines.

    Args:
        launched_at: When this command has sent the job to its workers, if it has.

    Attributes:
        awaited: The machines that have not reported the end of the job.
        is_done: Whether the job has ended, or has been out of reach for too long.
    """

    def __init__(self, launched_at: float = -math.inf) -> None:
        self.awaited: list[Machine] = []
        self.is_done = False
        self._launched_at = launched_at
        self._job = Job({})
        self._effects: list[Effect] = []
        self._states: dict[Machine, JobState] = {}  # the latest that each machine has reported
        self._absences: dict[Machine, tuple[Cause, float]] = {}  # why it reports none, and since when
        self._stopped: set[Machine] = set()
        self._is_stopping = False  # at the user's request
        self._announcement = ""
        self._decided_at = math.inf  # when the job finished or, if it is fixed, ended on one machine
        self._stop_deadline = math.inf
        self._remind_at = 0.0
        self._absence_deadline = math.inf
        # The outage may have been this machine's, so others get time to reconnect too.
        self._reconnected_at = -math.inf

    @property
    def is_decided(self) -> bool:
        """Whether it is too late for further machines to join."""
        return self._decided_at < math.inf or self._is_stopping

    @property
    def is_independent(self) -> bool:
        """Whether the job is alive, and no reachable worker still needs this machine's files."""
        job = self._job
        active = {machine: status for machine, status in job.statuses.items() if not status.state.is_final}
        if self._is_stopping or not all(status.has_files for status in active.values()):
            return False
        if job.info.elastic:
            return bool(active.keys() - self._stopped)
        # If a machine of a fixed job fails to prepare, only this supervisor can stop the others.
        return not self.is_decided and all(state is JobState.RUNNING for state in self._states.values())

    def update(self, job: Job, now: float, stop_deadline: float = math.inf) -> list[Effect]:
        """Return the effects of a poll. ``stop_deadline`` is finite once the user has stopped the job."""
        self._job, self._effects = job, []
        self._is_stopping = stop_deadline < math.inf
        self._observe(now)
        if not self._is_stopping:
            if job.info.elastic:
                self._supervise_elastic(now)
            else:
                self._supervise_fixed(now)
        self.awaited = self._find_awaited(now)
        self.is_done = self._check_end(now, min(stop_deadline, self._stop_deadline))
        return self._effects

    # ------------------------------------------------------------------------ reports
    def _observe(self, now: float) -> None:
        job = self._job
        if self._states and not job.info.keeper:
            for machine in job.unended:
                if machine in job.statuses and machine not in self._states:
                    self._notice(f"{machine.name} has joined the job.")
        for machine, status in job.statuses.items():
            self._on_status(machine, status, now)
        deleted = dict.fromkeys(job.remembered, Absence(Cause.NO_JOB))
        absences = {**deleted, **job.absent, **job.declined}
        previous, self._absences = self._absences, {}
        for machine, absence in absences.items():
            cause, since = previous.get(machine, (None, now))
            self._absences[machine] = absence.cause, since
            if absence.cause is not cause:
                self._report_absence(machine, absence)
        if job.info.keeper and job.statuses and job.state is JobState.RUNNING and not self._is_stopping:
            self._announce_start()

    def _announce_start(self) -> None:
        """Say where a queued job runs, and repeat that when further machines have joined it."""
        info = self._job.info
        subject = f"Attempt {attempt_number(info)} of {info.retries + 1}" if info.retries else "The job"
        if info.sweep:
            subject = f"Line {info.sweep.line}"
        text = f"{subject} is running on {_names(self._states)}."
        if text != self._announcement:
            self._announcement = text
            self._effects.append(Notice(text))

    def _on_status(self, machine: Machine, status: JobStatus, now: float) -> None:
        previous = self._states.get(machine, JobState.PREPARING)
        if machine in self._states and machine in self._absences and not previous.is_final:
            self._notice(f"{machine.name} is reachable again.")
            if self._absences[machine][0] is Cause.OFFLINE:
                self._reconnected_at = now
        if status.state is not previous and self._is_worth_a_notice(machine, previous, status.state):
            self._notice(f"{machine.name}: {describe(status)}")
        self._states[machine] = status.state

    def _is_worth_a_notice(self, machine: Machine, previous: JobState, state: JobState) -> bool:
        """Return whether the user should learn of a machine's new state before the job's summary."""
        if state is JobState.RUNNING:
            return previous is not JobState.PREPARING
        if state.is_final:
            others_continue = bool(self._machines_in(JobState.PREPARING, JobState.RUNNING, JobState.PAUSED))
            was_stopped = self._is_stopping or machine in self._stopped
            return others_continue and state is not JobState.FINISHED and not was_stopped
        return state is not JobState.STOPPING  # every job stops briefly to store its output

    def _report_absence(self, machine: Machine, absence: Absence) -> None:
        if machine in self._job.declined:
            self._notice(f"{machine.name} has not accepted the job: {absence}")
        if machine not in self._states or self._states[machine].is_final:
            return
        if absence.cause is Cause.REFUSED:
            self._notice(
                f"{machine.name} has withdrawn this machine's permission. That stops the jobs that this "
                f"machine has launched there, and their results remain on {machine.name}."
            )
        else:
            can_rejoin = self._job.info.elastic and absence.cause is Cause.NO_WORKER
            remedy = " To let it rejoin, run `frogzmq worker` there." if can_rejoin else ""
            self._notice(f"Lost contact with {machine.name}: {absence}{remedy}")

    # ---------------------------------------------------------------------- decisions
    def _supervise_elastic(self, now: float) -> None:
        remaining, paused = self._job.unended, self._machines_in(JobState.PAUSED)
        failed = {machine.peer for machine in self._machines_in(JobState.FAILED)}
        if self._job.has_reached_end:
            self._decided_at = min(self._decided_at, now)
            is_late = now >= self._launched_at + LAUNCH_WINDOW_S
            idle = self._machines_in(JobState.PAUSED, JobState.PREPARING) if is_late else paused
            self._stop(idle, "the job has finished", now)
            if now >= self._decided_at + FINISH_GRACE_S:
                others = [machine for machine in remaining if machine.peer not in self._job.leaders]
                self._stop(others, f"the job finished elsewhere {FINISH_GRACE_S / 60:g} minutes ago", now)
        elif self._job.leaders and self._job.leaders <= failed and not self._machines_in(JobState.RUNNING):
            # A member that still runs could continue with the script's next loop.
            self._decided_at = min(self._decided_at, now)
            idle = self._machines_in(JobState.PAUSED, JobState.PREPARING)
            self._stop(idle, "the team's leader has failed after its training loop", now)
        elif failed and all(
            machine in paused and machine in self._states and not has_started(self._job.last_seen[machine])
            for machine in remaining
        ):
            self._decided_at = min(self._decided_at, now)
            self._stop(remaining, "the job has failed on every machine that started it", now)

    def _supervise_fixed(self, now: float) -> None:
        job = self._job
        causes = [*job.declined, *self._machines_in(JobState.FAILED, JobState.STOPPED)]
        if causes or self._machines_in(JobState.FINISHED):
            self._decided_at = min(self._decided_at, now)
        if not causes:
            return
        has_exited = causes[0] in job.known and job.known[causes[0]].exit_code is not None
        if has_exited and now < self._decided_at + FAILURE_GRACE_S:
            others = self._machines_in(JobState.PREPARING, JobState.PAUSED)
        else:  # a machine that has not confirmed the instruction may have received it anyway
            others = [*job.unended, *job.declined]
        self._stop(others, f"the job cannot run without {causes[0].name}", now)

    def _stop(self, machines: list[Machine], reason: str, now: float) -> None:
        new = [machine for machine in machines if machine not in self._stopped]
        if not new or self._job.info.retries:  # a stop would prevent the retries, so the keeper ends attempts
            return
        self._stopped.update(new)
        if names := _names(machine for machine in new if machine in self._states):
            self._notice(f"Stopping {names}, because {reason}.")
        self._effects.append(Stop(tuple(new), reason))
        self._stop_deadline = now + FINISH_GRACE_S + STOP_TIMEOUT_S

    def _find_awaited(self, now: float) -> list[Machine]:
        job = self._job
        if not job.last_seen:  # it waits for a worker, or has never started
            if job.has_ended or job.declined:
                return []
            peers = job.workers if job.entry else {*job.workers, *job.info.keepers}
            return [machine for machine in job.absent if machine.peer in peers]
        awaited = job.unended
        if job.info.elastic and self.is_decided and job.known:  # do not wait for machines that left long ago
            awaited = [machine for machine in awaited if machine in self._states]
        if now < self._reconnected_at + ABSENCE_GRACE_S:  # a machine may have joined during the outage
            unseen = [machine for machine in job.absent if machine not in (*job.last_seen, *awaited)]
            offline = [machine for machine in unseen if job.absent[machine].cause is Cause.OFFLINE]
            awaited += [machine for machine in offline if machine.peer in job.workers]
        return awaited

    def _check_end(self, now: float, stop_deadline: float) -> bool:
        job, awaited = self._job, self.awaited
        if not awaited and (job.last_seen or job.has_ended or job.declined):
            return True
        has_leader = any(machine.peer in job.leaders for machine in awaited if machine in job.statuses)
        if now >= stop_deadline and (self._is_stopping or not has_leader):  # it may be uploading the model
            if awaited and not self.is_done:
                self._notice(f"The job has not stopped in time on {_names(awaited)}.")
            return True
        present = [machine for machine in awaited if machine in job.statuses]
        if not present and (awaited or job.is_unknown):
            return self._wait_for_absent(now)
        self._absence_deadline = math.inf
        paused = set(self._machines_in(JobState.PAUSED)) - self._stopped
        if not present or self._is_stopping or not paused.issuperset(present):
            self._remind_at = 0.0
        elif now >= self._remind_at:
            self._remind_at = now + REMINDER_INTERVAL_S
            names = _names(present)
            self._notice(
                f"The job is not running anywhere. It continues when a paused worker resumes: {names}."
            )
        return False

    def _wait_for_absent(self, now: float) -> bool:
        """Return whether to give up on a job that no machine reports as active."""
        if not self.awaited:  # its keeper may know of a worker that took it just after the poll
            self._absence_deadline = min(self._absence_deadline, now + ABSENCE_GRACE_S)
            return now >= self._absence_deadline
        absences = [self._absences[machine] for machine in self.awaited]
        causes = {cause for cause, _ in absences}
        if causes <= {Cause.OTHER_PROTOCOL, Cause.NO_JOB} and not self._job.entries:
            return True
        may_return = Cause.OFFLINE in causes or Cause.NO_WORKER in causes
        # Once the job was stopped from another terminal, an absent machine would stop too when it returns.
        may_continue = not self.is_decided and not self._machines_in(JobState.STOPPED)
        timeout_s = ABSENCE_TIMEOUT_S if may_return and may_continue else ABSENCE_GRACE_S
        deadline = max(self._reconnected_at, *(since for _, since in absences)) + timeout_s
        if now < deadline and deadline != self._absence_deadline and self._job.last_seen:
            self._absence_deadline = deadline
            names = _names(self.awaited)
            self._notice(f"Waiting up to {math.ceil(deadline - now)} s for {names} to be reachable again.")
        return now >= deadline

    def _machines_in(self, *states: JobState) -> list[Machine]:
        return [machine for machine, status in self._job.last_seen.items() if status.state in states]

    def _notice(self, text: str) -> None:
        sweep = self._job.info.sweep
        self._effects.append(Notice(f"Line {sweep.line}: {text}" if sweep else text))


def _names(machines: Iterable[Machine]) -> str:
    return join_names(sorted(machine.name for machine in machines))
