"""Decides how a job has ended, and which exit code reports that. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum
from typing import NamedTuple

from frogzmq.base.platform.signals import exit_status
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.commands import EXIT_CHECK_FAILED, EXIT_ERROR, EXIT_INTERRUPTED
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.machines import Machine


class Ending(Enum):
    """How a job has ended, in the words that follow its name."""

    FINISHED = "finished"
    FAILED = "failed"
    STOPPED = "was stopped"
    UNKNOWN = "may still be running"


class Outcome(NamedTuple):
    ending: Ending
    exit_code: int


def outcome_of(job: Job, *, was_stop_requested: bool = False, silent: Collection[Machine] = ()) -> Outcome:
    """Judge a job. If this command has stopped it, processes that failed meanwhile count as stopped.

    ``silent`` machines may have run it, but cannot be asked.
    """
    states = {status.state for status in job.known.values()}
    if job.info.elastic and job.has_reached_end:
        ends = job.final_states
        if JobState.FINISHED in ends:
            return _after_exit_with_0(job, silent)
        if ends == {JobState.FAILED} and not was_stop_requested:
            return _failure(job)
    has_failure = JobState.FAILED in states or bool(job.declined)
    if has_failure and not job.info.elastic and not was_stop_requested:
        return _failure(job)
    was_never_accepted = bool(job.declined) and not job.last_seen
    if job.unended or not (job.has_ended or was_never_accepted):
        return Outcome(Ending.UNKNOWN, EXIT_ERROR)
    if job.state is JobState.FINISHED and not has_failure:
        return _after_exit_with_0(job, silent)
    if job.state is JobState.STOPPED or was_stop_requested:
        return Outcome(Ending.STOPPED, EXIT_INTERRUPTED)
    return _failure(job)


def _after_exit_with_0(job: Job, silent: Collection[Machine]) -> Outcome:
    """Judge a job whose script has exited with 0. Usually only the leader saves the model."""
    if job.was_paused:
        return Outcome(Ending.STOPPED, EXIT_INTERRUPTED)
    others = possible_leaders(job, silent)
    has_lost_leader = job.leaders and not any(machine.peer in job.leaders for machine in job.known)
    if has_lost_leader or any(machine not in job.known or machine in job.unended for machine in others):
        return Outcome(Ending.UNKNOWN, EXIT_ERROR)
    if any(job.known[machine].state is JobState.FAILED for machine in others):
        return _failure(job)
    return Outcome(Ending.STOPPED, EXIT_INTERRUPTED) if others else Outcome(Ending.FINISHED, 0)


def possible_leaders(job: Job, silent: Collection[Machine]) -> set[Machine]:
    """Return the machines that did not finish, and may have led a team that has left its loop early.

    Such a team reports no leader, as after a ``break``. A member that ended at an earlier step was not it.
    """
    finished = {machine: status for machine, status in job.known.items() if status.state is JobState.FINISHED}
    steps = [
        status.training.step for status in finished.values() if status.training and status.training.is_open
    ]
    if job.leaders or not finished or len(steps) < len(finished):
        return set()
    machines = {*silent, *job.unended}
    for machine, status in job.last_seen.items():
        if status.training and max(status.training.step, status.step or 0) >= max(steps):
            machines.add(machine)
    return machines - finished.keys()


def _failure(job: Job) -> Outcome:
    """Prefer another exit code to 1, with which machines exit that only noticed the failure.

    A worker that is paused or stopped ends its processes with 130, but that code means "stopped" here.
    """
    for machine in sorted(job.deciding, key=lambda machine: machine.name):
        status = job.known[machine]
        code = exit_status(status.exit_code or 0)
        if status.state is JobState.FAILED and code not in (0, EXIT_CHECK_FAILED, EXIT_INTERRUPTED):
            return Outcome(Ending.FAILED, code)
    return Outcome(Ending.FAILED, EXIT_CHECK_FAILED)


def sweep_exit_code(outcomes: Collection[Outcome]) -> int:
    """Combine the outcomes of a sweep's lines."""
    endings = {outcome.ending for outcome in outcomes}
    if Ending.UNKNOWN in endings:
        return EXIT_ERROR
    if Ending.FAILED in endings:
        return EXIT_CHECK_FAILED
    return EXIT_INTERRUPTED if Ending.STOPPED in endings else 0
