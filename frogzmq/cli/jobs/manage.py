"""Follows and stops the jobs that run on workers."""

from __future__ import annotations

import sys
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.fetching import Fetch
from frogzmq.cli.jobs.printing import LogPrinter
from frogzmq.cli.jobs.session import Destinations, JobSession, explain_missing_files, release
from frogzmq.cli.jobs.sweeps import SweepSession
from frogzmq.cli.jobs.watching import Watch
from frogzmq.commands import EXIT_CHECK_FAILED, EXIT_ERROR, EXIT_INTERRUPTED
from frogzmq.errors import ConfigError
from frogzmq.platform.signals import exit_status
from frogzmq.remote.launcher.cluster import HISTORY_WAIT_S, Answers, Cluster, Survey
from frogzmq.remote.launcher.connect import open_cluster
from frogzmq.remote.launcher.follower import Follower
from frogzmq.remote.launcher.job import Job, attempt_number
from frogzmq.remote.launcher.listing import (
    Sweep,
    explain_missing,
    find_job,
    list_jobs,
    list_sweeps,
    require_same_protocol,
    silent_machines,
)
from frogzmq.remote.launcher.machines import Machine
from frogzmq.remote.launcher.recording import Recorder
from frogzmq.remote.launcher.supervisor import Supervisor, describe
from frogzmq.remote.names import join_names, quote_job
from frogzmq.wire.launch import JobState, Results
from frogzmq.wire.reports import printable


def show_logs(runtime: Path | None, name: str, destinations: Destinations, *, follow: bool, yes: bool) -> int:
    """Print the output of a job or a sweep, and return the command's exit code."""
    with JobDisplay("logs") as display, open_cluster(runtime) as cluster:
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
        destinations = _check_destinations(job, destinations, follow)
        confirm_owner(job, me, "Fetch its files" if any(destinations) else "", yes=yes)
        if isinstance(job, Job) and job.is_attempt and not job.parts:  # it was named by its own id
            return _show_job(cluster, job, destinations, display, follow=False)
        if isinstance(job, Job) and not (follow and _needs_polling(job)):
            return _show_job(cluster, job, destinations, display, follow=follow)
        watch = Watch(cluster, job.info, display, is_sweep=isinstance(job, Sweep))
        if follow:
            display.say(f"Following {_kind(job)} {watch.name}. Ctrl-C leaves it running.")
        with _detaching(display, watch.name):
            if isinstance(job, Sweep):
                return SweepSession(watch, destinations).run(follow=follow)
            return follow_queued(watch, destinations)


def _needs_polling(job: Job) -> bool:
    """Return whether a job's workers are not known yet, or may change."""
    return bool(job.info.retries or (job.info.keeper and not job.statuses and not job.has_ended))


def _kind(job: Job | Sweep) -> str:
    return "sweep" if isinstance(job, Sweep) else "job"


@contextmanager
def _detaching(display: JobDisplay, name: str) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        display.flush()
        display.say(f"Detached. To stop the job, run `frogzmq stop {name}`.")
        raise


def _show_job(
    cluster: Cluster, job: Job, destinations: Destinations, display: JobDisplay, *, follow: bool
) -> int:
    silent = silent_machines(job)
    for machine, absence in silent.items():
        if machine not in job.remembered:
            display.say(f"Any output of {machine.name} is missing: {absence}")
    if follow and job.statuses:
        name = quote_job(job.full_name)
        display.say(f"Following job {name}. Ctrl-C leaves it running.")
        session = _attach(cluster, job, display, with_logs=True)
        with closing(session.follower), _detaching(display, name):
            _print_logs(cluster, job, display, job.known.keys() - job.statuses.keys())
            session.follower.start()
            session.watch()
        code = session.conclude(destinations, silent)
        if job.mismatched.keys() - session.job.statuses.keys():
            require_same_protocol("Some output or results may be missing.", [job])
        return code
    is_complete = _print_logs(cluster, job, display, job.remembered | job.statuses)
    return _conclude(cluster, job, destinations, display, follow=follow) or (0 if is_complete else EXIT_ERROR)


def _conclude(
    cluster: Cluster, job: Job, destinations: Destinations, display: JobDisplay, *, follow: bool
) -> int:
    """Print a job's state, fetch its files, and return the command's exit code."""
    display.say(f"Job {job.full_name}: {job.label}. {job.reason}".rstrip())
    for machine, status in (job.remembered | job.statuses).items():
        when = "" if machine in job.known else "When last seen: "
        display.line(f"  {machine.name}: {when}{describe(status)}")
    is_complete = _fetch(cluster, job, destinations, display, follow=follow)
    explain_missing_files(cluster, job, display)
    Recorder(cluster, display.say).record_all([job])
    lacks_files = not is_complete or (destinations.results and job.results is Results.UNFETCHED)
    require_same_protocol("Some output or results may be missing.", [job], [job] if lacks_files else [])
    if follow and (code := _exit_code(job)):
        return code
    return 0 if is_complete else EXIT_ERROR


def _fetch(
    cluster: Cluster, job: Job, destinations: Destinations, display: JobDisplay, *, follow: bool
) -> bool:
    """Fetch what the user has asked for, or say how. Return False on a failure."""
    fetch, is_complete = Fetch(cluster, job, display), True
    command = _fetch_command(job, cluster.calls.me.peer)
    if job.statuses and (destinations.results is not None or (follow and job.has_ended)):
        is_complete = fetch.results(destinations.results, silent_machines(job))
    elif job.results is Results.UNFETCHED:
        is_complete = bool(job.statuses) or not (follow or destinations.results)
        when = "" if job.statuses else " once its workers are back"
        display.say(f"To fetch its results{when}, run `{command}`.")
    elif destinations.results is not None:
        is_complete = False
        display.say(f"No reachable worker has results of job {job.full_name}.")
    return fetch.other_files(destinations.other_files) and is_complete


def _exit_code(job: Job) -> int:
    """Return the exit code for a job that cannot be followed."""
    if not job.has_ended:
        return EXIT_ERROR
    if job.state is JobState.FAILED:
        codes = [exit_status(status.exit_code) for status in job.known.values() if status.exit_code]
        return max(codes, default=0) or EXIT_CHECK_FAILED
    return EXIT_INTERRUPTED if job.state is JobState.STOPPED else 0


def follow_queued(watch: Watch, destinations: Destinations) -> int:
    """Wait until a worker has a queued job, and then follow it like any other."""
    cluster, display = watch.cluster, watch.display
    for [job] in watch.polls():
        if job.info.retries:
            return _follow_attempts(watch, destinations)
        if job.statuses or job.has_ended:
            break
        watch.explain(job.reason)
    if not job.statuses:
        return _show_job(cluster, job, destinations, display, follow=True)
    session = _attach(cluster, job, display, with_logs=True)
    session.interrupts = watch.interrupts
    with closing(session.follower):
        session.follower.start()
        session.watch()
    with watch.interrupts.released():
        return session.conclude(destinations, silent_machines(job))


def _follow_attempts(watch: Watch, destinations: Destinations) -> int:
    """Print the output of a job with retries, wherever it runs, and fetch the attempt that counts."""
    cluster, display = watch.cluster, watch.display
    printer = LogPrinter(cluster, display)
    for [job] in watch.polls():
        printer.report_attempts(job)
        watch.explain(job.reason or _describe_attempt(job))
        display.expect(machine.name for machine in job.statuses)
        for machine in job.known:
            printer.print(job, machine)
        if job.has_ended:
            release(cluster, job.job_id)
            break
    display.flush()
    with watch.interrupts.released():
        return _conclude(cluster, job, destinations, display, follow=True)


def _describe_attempt(job: Job) -> str:
    if job.state not in (JobState.PREPARING, JobState.RUNNING, JobState.PAUSED):
        return ""
    where = join_names(machine.name for machine in job.statuses)
    return f"Attempt {attempt_number(job.info)} of {job.info.retries + 1} is {job.state} on {where}."


def confirm_owner(job: Job | Sweep, me: str, action: str, *, yes: bool) -> None:
    """Name the owner of another machine's job. On a terminal, ask before the ``action``, if there is one."""
    if job.info.launcher == me:
        return
    text = printable(
        f"{_kind(job).capitalize()} {job.full_name} belongs to {job.info.launcher_name}, which launched it."
    )
    if yes or not action or not (sys.stdin and sys.stdin.isatty()):
        print(text, file=sys.stderr, flush=True)
        return
    print(f"{text} {action}? [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise ConfigError("Nothing was done. `frogzmq jobs` shows the full name of each job.")


def _fetch_command(job: Job | Sweep, me: str) -> str:
    name = quote_job(job.full_name)
    return f"frogzmq logs -f {name}" if job.info.launcher == me else f"frogzmq logs {name} --output DIR"


def _check_destinations(job: Job | Sweep, destinations: Destinations, follow: bool) -> Destinations:
    for option, path in zip(("--output", "--other-files"), destinations, strict=True):
        if path is not None and path.exists() and not path.is_dir():
            raise ConfigError(f"{option} {path}: This is not a directory.")
    is_running = isinstance(job, Job) and job.is_active and job.state is not JobState.FINISHED
    if any(destinations) and not follow and is_running:
        raise ConfigError(f"Job {job.full_name} has not ended yet. Add -f to wait for its results.")
    results, others = (path.absolute() if path else None for path in destinations)
    # Without an output directory, whatever the job wrote is what the user wants.
    return Destinations(results, others) if job.info.output else Destinations(None, others or results)


def _print_logs(cluster: Cluster, job: Job, display: JobDisplay, machines: Collection[Machine]) -> bool:
    """Print what the ``machines`` have logged so far. Return whether all of it could be read."""
    display.align(machine.name for machine in job.remembered | job.statuses)
    printer = LogPrinter(cluster, display)
    printer.report_attempts(job)
    is_complete = True
    for machine in machines:
        problem = printer.print(job, machine)
        display.end_output(machine.name)
        if problem:
            display.say(f"Cannot read the rest of the output of {machine.name}: {problem}")
            is_complete = False
    return is_complete


def _attach(cluster: Cluster, job: Job, display: JobDisplay, *, with_logs: bool) -> JobSession:
    machines = [machine for machine in cluster.machines if machine.peer in job.workers]
    supervisor = Supervisor(
        machines, job.statuses if job.info.elastic else machines, is_elastic=job.info.elastic
    )
    follower = Follower(cluster, job.id, machines, with_logs=with_logs)
    return JobSession(cluster, quote_job(job.full_name), follower, supervisor, display)


def stop_queued(cluster: Cluster, job: Job | Sweep, *, force: bool, timeout_s: float) -> int:
    """Stop a queued job or a sweep, wait until it has ended, and return the command's exit code."""
    deadline = time.monotonic() + timeout_s
    with JobDisplay("stop") as display:
        watch = Watch(cluster, job.info, display, is_sweep=isinstance(job, Sweep))
        display.say(_describe_stop(job, force=force))
        watch.stop(force=force)
        for jobs in watch.polls():
            remaining = [queued for queued in jobs if not queued.has_ended]
            if not remaining or time.monotonic() >= deadline:
                break
        watch.recorder.record(jobs)
        display.say(
            str(list_sweeps(jobs)[0]) if isinstance(job, Sweep) else f"Job {watch.name}: {jobs[0].label}."
        )
        for reason in dict.fromkeys(queued.reason or "It has not stopped in time." for queued in remaining):
            display.say(reason)
        is_delivered = _report_delivery(watch, remaining)
        if any(queued.results is Results.UNFETCHED for queued in jobs):
            display.say(f"To fetch its results, run `{_fetch_command(job, cluster.calls.me.peer)}`.")
    if not is_delivered or any(queued.statuses for queued in remaining):
        return EXIT_ERROR
    return EXIT_CHECK_FAILED if remaining else 0


def _describe_stop(job: Job | Sweep, *, force: bool) -> str:
    subject = f"{_kind(job)} {quote_job(job.full_name)}"
    return f"Killing {subject}." if force else f"Stopping {subject}. A Team saves a checkpoint first."


def _report_delivery(watch: Watch, remaining: list[Job]) -> bool:
    """Say how offline keepers learn of a stop. Return whether that works without this machine."""
    is_delivered = all(job.job_id in watch.stopper.accepted for job in (*watch.withdrawn, *remaining))
    keepers = join_names(sorted({job.absent_keeper[0].name for job in watch.withdrawn if job.absent_keeper}))
    if keepers and is_delivered:
        watch.display.say(
            f"{keepers} does not answer. The other workers tell it of the stop when it is back."
        )
    elif keepers:
        watch.display.say(
            f"warning: {keepers} does not answer, and no worker can tell it of the stop. Once it can be "
            "reached, run `frogzmq jobs`, which delivers the stop. Until then, it may run the jobs."
        )
    elif remaining:
        watch.display.say("The request stays in effect." if is_delivered else "Run the command again later.")
    return is_delivered


def stop_job(cluster: Cluster, job: Job, *, force: bool, timeout_s: float) -> int:
    """Stop a job on all its workers, wait until it has ended, and return the command's exit code."""
    with JobDisplay("stop") as display, ExitStack() as stack:
        session = _attach(cluster, job, display, with_logs=False)
        follower = stack.enter_context(closing(session.follower))
        supervisor = session.supervisor
        display.say(_describe_stop(job, force=force))
        supervisor.request_stop(time.monotonic(), force=force, timeout_s=timeout_s)
        follower.start()
        session.watch()
        session.summarize()
        reached = {worker.machine for worker in supervisor.participants if worker.status is not None}
        for machine, absence in silent_machines(job).items():
            if absence.is_unreachable and machine not in reached:
                later = "It receives the instruction from the other workers later."
                display.say(f"{machine.name} {absence.clause}. {later}")
        remaining = [worker for worker in supervisor.participants if not worker.has_ended]
        if not remaining:
            release(cluster, job.info.id)
        if job.info.output:
            command = _fetch_command(job, cluster.calls.me.peer)
            display.say(f"Unless `frogzmq run` is still attached, fetch the results with `{command}`.")
    if any(worker.absence is None for worker in remaining):
        return EXIT_ERROR
    had_ended = {machine for machine, status in job.statuses.items() if status.state.is_final}
    failed = {worker.machine for worker in supervisor.participants if worker.has_failed}
    return EXIT_CHECK_FAILED if remaining or failed - had_ended else 0
