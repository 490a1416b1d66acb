"""Finds a job or a sweep that has been launched, shows its output and fetches its files."""

from __future__ import annotations

from frogzmq.errors import ConfigError
from frogzmq.fleet.remote.launcher.cluster import HISTORY_WAIT_S, Answers, Cluster, Survey
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Sweep, explain_missing, find_job, list_jobs, silent_machines
from frogzmq.fleet.remote.launcher.session.conclusion import Conclusion, Destinations, follow
from frogzmq.fleet.remote.launcher.session.logs import Selection
from frogzmq.fleet.remote.launcher.session.session import Session
from frogzmq.fleet.remote.launcher.session.watch import Watch


def look_up(cluster: Cluster, name: str) -> tuple[Job | Sweep, Answers]:
    """Return what the user calls ``name``, and the workers' answers. Raises ``ConfigError``."""
    me = cluster.calls.me.peer
    runs = cluster.history.runs()
    survey = Survey(cluster, cluster.machines)
    job = find_job(list_jobs(survey.of_connected(), runs), name, me)

    def is_reported(answers: Answers) -> bool:
        return find_job(list_jobs(answers), name, me) is not None

    answers = survey.until(is_reported) if job is None else survey.until(is_reported, HISTORY_WAIT_S)
    job = find_job(list_jobs(answers, runs), name, me)
    if job is None:
        raise ConfigError(explain_missing(name, answers))
    return job, answers


def attach(
    cluster: Cluster,
    job: Job | Sweep,
    answers: Answers,
    destinations: Destinations,
    display: Display,
    *,
    until_end: bool,
    selection: Selection | None = None,
) -> int:
    """Show a job or a sweep, and return the command's exit code."""
    watch = Watch(cluster, job.info, answers, is_sweep=isinstance(job, Sweep))
    if isinstance(job, Sweep):
        session = Session(watch, display, job.lines)
        jobs = session.jobs
    else:
        session, jobs = Session(watch, display), [job]
        for machine, absence in silent_machines(job).items():
            if machine not in job.remembered:
                display.say(f"Any output of {machine.name} is missing: {absence}")
        if job.is_attempt and not job.parts:  # it was named by its own id, and may not be the one that counts
            until_end = False
    if selection:
        session.logs.select(jobs, selection)
    if not until_end:
        return Conclusion(session, destinations, was_followed=False).finish(jobs)
    display.say(f"Following {watch.kind} {watch.name}. Ctrl-C leaves it running.")
    try:
        return follow(session, destinations)
    except KeyboardInterrupt:
        if not (session.supervisors and session.is_done):
            display.flush()
            display.say(f"Detached. To stop the {watch.kind}, run `frogzmq stop {watch.name}`.")
        raise
