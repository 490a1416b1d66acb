"""Stops a job on workers, or asks the members of a team to write a checkpoint and stop."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.peer_query import read_snapshot
from frogzmq.fabric.wire.launch import JobState, Results
from frogzmq.fleet.commands import EXIT_CHECK_FAILED, EXIT_ERROR
from frogzmq.fleet.remote.launcher import listing
from frogzmq.fleet.remote.launcher.cluster import Answers, Survey
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.recording import Recorder
from frogzmq.fleet.remote.launcher.session.session import Session
from frogzmq.fleet.remote.launcher.session.summary import fetch_command, summarize
from frogzmq.fleet.remote.launcher.session.watch import Watch
from frogzmq.fleet.remote.launcher.stopping import may_run_offline
from frogzmq.fleet.remote.launcher.teams import TeamNotFound, TeamStopper, find_team, running_matches
from frogzmq.fleet.remote.names import join_names

WORKER_SURVEY_S = 1.0  # Slower workers are awaited only if no team has the name.


def stop(
    name: str,
    display: Display,
    confirm: Callable[[Job | listing.Sweep, str], None],
    *,
    force: bool,
    timeout_s: float,
) -> int:
    """Stop the job that the user calls ``name``, and return the command's exit code.

    If no peer is running, a temporary one is started.

    Args:
        confirm: Is called with a job on workers and this machine's peer id, and raises to cancel.

    Raises:
        ConfigError: No job or several running ones have the name, or this machine may not stop it.
        DeadlineExceeded: Some members of a team are still in the job after ``timeout_s``.
    """
    with open_cluster(needed="all") as cluster:
        me = cluster.calls.me.peer
        survey = Survey(cluster, cluster.machines)
        runs = cluster.history.runs()
        # In the history, only queued jobs count, as others can be stopped only where they run.
        queued = [run for run in runs if run.info.keeper]
        find = partial(_find_on_workers, name, me)
        # Without the history, because a team comes before it.
        job = find(survey.of_connected(WORKER_SURVEY_S, wait_for_links=False), [])
        if job is None or not job.is_active:
            try:
                if force:
                    raise TeamNotFound("--force applies only to jobs that were started with --on.")
                with closing(Client()) as client:
                    team = find_team(client, name, lambda: listing.list_jobs(survey.answers()))
                    return (
                        0 if TeamStopper(client, team, display.result).run(timeout_s) else EXIT_CHECK_FAILED
                    )
            except ConfigError as error:
                answers = survey.of_connected()
                job = find(answers, queued)
                if not isinstance(error, TeamNotFound) and (job is None or not job.is_active):
                    raise
                if job is None:
                    raise ConfigError(_explain_not_found(name, answers, error, force=force)) from None
        answers = survey.of_connected()
        job = find(answers, queued) or job
        snapshot = read_snapshot(cluster.calls.directory)
        listing.require_one(name, running_matches(name, snapshot, listing.list_jobs(answers, queued)))
        latest = listing.find_job(listing.list_jobs(survey.answers(), runs), name, me) or job
        require_reached = partial(
            listing.require_same_protocol, f"{latest.full_name} may still run.", listing.jobs_of(latest)
        )
        jobs = job.jobs if isinstance(job, listing.Sweep) else [job]
        if not job.is_active and not any(map(may_run_offline, jobs)):
            require_reached()
            if isinstance(job, listing.Sweep):
                display.result(f"{job} All its lines have already ended.")
            else:
                display.result(f"Job {job.full_name} has already ended ({job.label}).")
            return 0
        confirm(job, me)
        watch = Watch(cluster, job.info, survey.answers(), is_sweep=isinstance(job, listing.Sweep))
        code = stop_and_wait(Session(watch, display), force=force, timeout_s=timeout_s)
        require_reached()
        return code


def _find_on_workers(
    name: str, me: str, answers: Answers, history: list[listing.Run]
) -> Job | listing.Sweep | None:
    return listing.find_job(listing.list_jobs(answers, history), name, me) if name else None


def _explain_not_found(name: str, answers: Answers, team_error: ConfigError, *, force: bool) -> str:
    """Combine the results of both searches. A refusal comes first, because it may be hiding the job."""
    if listing.refusals(answers):
        otherwise = "" if force else f"\nIf the job was started without --on: {team_error}"
        return listing.explain_missing(name, answers) + otherwise
    if listing.list_jobs(answers):
        return f"{team_error} {listing.explain_missing(name, answers)}"
    return f"{team_error}{listing.mismatches(answers)}"


def stop_and_wait(session: Session, *, force: bool, timeout_s: float) -> int:
    """Stop a job or a sweep, wait until it has ended, and return the command's exit code."""
    watch, say = session.watch, session.display.say
    subject = f"{watch.kind} {watch.name}"
    say(f"Killing {subject}." if force else f"Stopping {subject}. A Team saves a checkpoint first.")
    earlier_failures = _failures(session.jobs)
    stopper = session.stop(force=force, timeout_s=timeout_s)
    for jobs in session.polls():
        remaining = [job for job in jobs if not job.has_ended or session.supervisors[job.id].awaited]
    session.display.flush()
    session.release()
    Recorder(session.cluster, say).record(jobs)
    stopped: Job | listing.Sweep = listing.list_sweeps(jobs)[0] if watch.is_sweep else jobs[0]
    if isinstance(stopped, listing.Sweep):
        say(str(stopped), *dict.fromkeys(f"  {job.reason}" for job in remaining if job.reason))
    else:
        say(*summarize(f"Job {watch.name}", stopped, session.outcome(stopped).ending))
        for machine, absence in listing.silent_machines(stopped).items():
            if absence.is_unreachable and stopped.statuses and machine not in stopped.known:
                say(f"{machine.name} {absence.clause}. The other workers tell it of the stop later.")
    is_delivered = all(job.job_id in stopper.accepted for job in (*session.withdrawn.values(), *remaining))
    if session.withdrawn:
        say(_describe_withdrawal(session.withdrawn.values(), is_delivered=is_delivered))
    elif remaining:
        say("The request stays in effect." if is_delivered else "Run the command again later.")
    if any(job.results is Results.UNFETCHED for job in jobs):
        command = fetch_command(stopped, session.cluster.calls.me.peer)
        say(f"Unless `frogzmq run` is still attached, fetch the results with `{command}`.")
    if not is_delivered or any(job.statuses and job.is_active for job in remaining):
        return EXIT_ERROR
    return EXIT_CHECK_FAILED if remaining or _failures(jobs) - earlier_failures else 0


def _failures(jobs: list[Job]) -> set[tuple[str, Machine]]:
    return {
        (job.id, machine)
        for job in jobs
        for machine, status in job.known.items()
        if status.state is JobState.FAILED
    }


def _describe_withdrawal(jobs: Iterable[Job], *, is_delivered: bool) -> str:
    """Say how the offline keepers of these jobs learn of the stop."""
    keepers = join_names(sorted({job.absent_keeper[0].name for job in jobs if job.absent_keeper}))
    if is_delivered:
        return f"{keepers} does not answer. The other workers tell it of the stop when it is back."
    return (
        f"warning: {keepers} does not answer, and no worker can tell it of the stop. Once it can be "
        "reached, run `frogzmq jobs`, which delivers the stop. Until then, it may run the jobs."
    )
