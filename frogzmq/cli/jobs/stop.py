"""``frogzmq stop``: stops a job on workers, or asks the members of a team to write a checkpoint and stop."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path

from frogzmq.cli.jobs.rows import jobs_of
from frogzmq.client.client import Client
from frogzmq.commands import EXIT_CHECK_FAILED
from frogzmq.errors import ConfigError
from frogzmq.remote.launcher.cluster import Answers, Survey
from frogzmq.remote.launcher.connect import open_cluster
from frogzmq.remote.launcher.job import Job
from frogzmq.remote.launcher.listing import (
    Run,
    Sweep,
    explain_missing,
    find_job,
    list_jobs,
    mismatches,
    refusals,
    require_same_protocol,
    silent_machines,
)
from frogzmq.remote.launcher.teams import TeamNotFound, TeamStopper, find_team
from frogzmq.wire.launch import JobState
from frogzmq.wire.reports import printable

WORKER_SURVEY_S = 1.0  # Slower workers are awaited only if no team has the name.


def stop(
    directory: Path | None, name: str, timeout_s: float, *, force: bool = False, yes: bool = False
) -> int:
    """Stop the job that the user calls ``name``, and return the command's exit code.

    A job on workers takes precedence over a team. If no peer is running, a temporary one is started.

    Raises:
        ConfigError: There is no such job, or this machine may not stop it.
        DeadlineExceeded: Some members of a team are still in the job after ``timeout_s``.
    """
    with open_cluster(directory) as cluster:
        me = cluster.calls.me.peer
        survey = Survey(cluster, cluster.machines)
        runs = cluster.history.runs()
        find = partial(_find_on_workers, name, me, runs)
        find_reported = partial(_find_on_workers, name, me, [])  # a team comes before the history
        job = find_reported(survey.of_connected(WORKER_SURVEY_S, wait_for_links=False))
        if job is None or not job.is_active:
            try:
                if force:
                    raise TeamNotFound("--force applies only to jobs that were started with --on.")
                with closing(Client(directory)) as client:
                    team = find_team(client, name, lambda: find_reported(survey.answers()))
                    return 0 if TeamStopper(client, team, _print).run(timeout_s) else EXIT_CHECK_FAILED
            except ConfigError as error:
                answers = survey.of_connected()
                job = find(answers)
                if not isinstance(error, TeamNotFound) and (job is None or not job.is_active):
                    raise
                if job is None:
                    raise ConfigError(_explain_not_found(name, answers, error, force=force)) from None
        job = find(survey.of_connected()) or job
        latest = find_job(list_jobs(survey.answers(), runs), name, me) or job
        require_reached = partial(
            require_same_protocol, f"{latest.full_name} may still run.", jobs_of(latest)
        )
        if not job.is_active and not _may_run_offline(job):
            require_reached()
            if isinstance(job, Sweep):
                _print(f"{job} All its lines have already ended.")
            else:
                _print(f"Job {job.full_name} has already ended ({job.label}).")
            return 0
        from frogzmq.cli.jobs.manage import confirm_owner, stop_job, stop_queued

        confirm_owner(job, me, "Kill it" if force else "Stop it", yes=yes)
        if isinstance(job, Sweep) or job.info.keeper:
            code = stop_queued(cluster, job, force=force, timeout_s=timeout_s)
        else:
            code = stop_job(cluster, job, force=force, timeout_s=timeout_s)
        require_reached()
        return code


def _find_on_workers(name: str, me: str, history: list[Run], answers: Answers) -> Job | Sweep | None:
    """Find a job. In the history, only queued jobs count, as others can be stopped only where they run."""
    queued = [run for run in history if run.info.keeper]
    return find_job(list_jobs(answers, queued), name, me, must_be_unique=True) if name else None


def _may_run_offline(job: Job | Sweep) -> bool:
    """Return whether a job that has ended on the reachable machines may continue on another one."""
    if isinstance(job, Sweep):
        return any(map(_may_run_offline, job.jobs))
    if job.info.keeper:
        return job.is_unknown and bool(job.entry or silent_machines(job) or job.absent_keeper)
    offline = {machine.peer for machine, absence in job.absent.items() if absence.is_unreachable}
    return job.info.elastic and job.state is not JobState.FINISHED and bool(offline & job.workers)


def _explain_not_found(name: str, answers: Answers, team_error: ConfigError, *, force: bool) -> str:
    """Combine the results of both searches. A refusal comes first, because it may be hiding the job."""
    if refusals(answers):
        otherwise = "" if force else f"\nIf the job was started without --on: {team_error}"
        return explain_missing(name, answers) + otherwise
    if list_jobs(answers):
        return f"{team_error} {explain_missing(name, answers)}"
    return f"{team_error}{mismatches(answers)}"


def _print(text: str) -> None:
    print(printable(text), flush=True)
