"""Lists, follows and stops the jobs that run on workers."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Collection
from contextlib import closing
from pathlib import Path
from typing import Any

from frogzmq.cli.formatting import Columns, format_duration, table
from frogzmq.cli.jobs.connect import open_cluster
from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.fetching import Fetch
from frogzmq.cli.jobs.session import Destinations, JobSession, explain_omissions, release, show_log
from frogzmq.commands import EXIT_CHECK_FAILED, EXIT_ERROR, console
from frogzmq.errors import ConfigError, FrogError
from frogzmq.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.remote.launcher.follower import Follower, read_log
from frogzmq.remote.launcher.listing import Job, explain_missing, find_job, list_jobs, mismatches, refusals
from frogzmq.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.remote.launcher.supervisor import Supervisor, describe
from frogzmq.remote.names import quote_job
from frogzmq.wire.launch import JobState, Results, WorkerStatus
from frogzmq.wire.reports import printable


def show_jobs(runtime: Path | None, *, as_json: bool) -> None:
    with open_cluster(runtime) as cluster:
        survey = Survey(cluster, cluster.machines)
        survey.of_connected()
        answers = survey.until(
            lambda answers: any(isinstance(each, WorkerStatus) for each in answers.values())
        )
    has_worker = any(isinstance(answer, WorkerStatus) for answer in answers.values())
    if not has_worker and refusals(answers):
        raise ConfigError(
            f"No worker shows its jobs to this machine.{refusals(answers)}{mismatches(answers)}"
        )
    rows = [_job_row(job, answers) for job in list_jobs(answers)]
    workers = [_worker_row(machine, answer) for machine, answer in answers.items()]
    if as_json:
        print(json.dumps({"jobs": rows, "workers": workers}, indent=2))
        return
    columns: Columns = {
        "job": lambda row: printable(row["name"]),
        "state": lambda row: row["state"],
        "results": lambda row: "-" if row["results"] == Results.NONE else row["results"],
        "started": lambda row: f"{format_duration(max(1.0, time.time() - row['created_at']))} ago",
        "launched by": lambda row: printable(row["launcher"]),
        "machines": lambda row: ", ".join(map(_machine_cell, row["machines"])),
    }
    if rows:
        console().print(table(columns, rows, len(rows)))
    elif has_worker:
        print("The workers have no jobs. Start one with `frogzmq run --on all SCRIPT`.")
    elif mismatches(answers):
        print("No worker is reachable.")
    else:
        print("No worker was found. Start one on each machine with `frogzmq worker --allow NAME`.")
    if unfetched := [row["name"] for row in rows if row["results"] == Results.UNFETCHED]:
        command = f"frogzmq logs -f {quote_job(unfetched[0])}"
        print(f"The workers keep unfetched results. To fetch the newest, run `{command}`.", file=sys.stderr)
    for row in workers:
        if row["state"] not in ("available", Cause.NO_WORKER.value):
            print(printable(f"{row['name']}: {row['detail']}"), file=sys.stderr)


def _job_row(job: Job, answers: Answers) -> dict[str, Any]:
    machines = [
        {"name": machine.name, "peer": machine.peer}
        | status.model_dump(include={"state", "detail", "exit_code", "results", "other_files"})
        for machine, status in job.statuses.items()
    ]
    machines += [
        {
            "name": machine.name,
            "peer": machine.peer,
            "state": "unknown",
            "detail": str(absence),
            "exit_code": None,
            "results": "unknown",
            "other_files": "",
        }
        for machine, absence in _silent_machines(job, answers).items()
        if not job.info.elastic or absence.cause is Cause.REFUSED
    ]
    may_run_elsewhere = (
        job.state is JobState.PAUSED and job.info.elastic and len(machines) > len(job.statuses)
    )
    return {
        "name": job.full_name,
        "id": job.info.id,
        "state": "unknown" if may_run_elsewhere else job.state.value,
        "elastic": job.info.elastic,
        "created_at": job.info.created_at,
        "launcher": job.info.launcher_name,
        "output": job.info.output,
        "results": job.results.value,
        "machines": machines,
    }


def _worker_row(machine: Machine, answer: WorkerStatus | Absence) -> dict[str, str]:
    if isinstance(answer, Absence):
        state, detail = answer.cause.value, str(answer)
    elif answer.no_space and not answer.unavailable:
        state, detail = "no space", answer.no_space
    else:
        state, detail = "paused" if answer.unavailable else "available", answer.unavailable
    return {"name": machine.name, "peer": machine.peer, "state": state, "detail": detail}


def _machine_cell(row: dict[str, Any]) -> str:
    code = f", exit code {row['exit_code']}" if row["state"] == JobState.FAILED and row["exit_code"] else ""
    return f"{row['name']} ({row['state']}{code})"


def show_logs(runtime: Path | None, name: str, destinations: Destinations, *, follow: bool, yes: bool) -> int:
    """Print a job's output, and return the command's exit code."""
    with JobDisplay("logs") as display, open_cluster(runtime) as cluster:
        me = cluster.calls.me.peer
        survey = Survey(cluster, cluster.machines)
        survey.of_connected()
        answers = survey.until(lambda answers: find_job(list_jobs(answers), name, me))
        job = find_job(list_jobs(answers), name, me)
        if job is None:
            raise ConfigError(explain_missing(name, answers))
        destinations = _check_destinations(job, destinations, follow)
        confirm_owner(job, me, "Fetch its files" * any(destinations), yes=yes)
        silent = _silent_machines(job, answers)
        for machine, absence in silent.items():
            display.say(f"Any output of {machine.name} is missing: {absence}")
        if follow:
            return _follow(cluster, job, destinations, display, silent)
        is_complete = _print_logs(cluster, job, display)
        fetch = Fetch(cluster, job, display)
        if destinations.results is not None:
            is_complete &= fetch.results(destinations.results, silent)
        elif job.results is Results.UNFETCHED:
            display.say(f"To fetch its results, run `{_fetch_command(job, me)}`.")
        if destinations.other_files is None:
            fetch.list_other_files()
        else:
            is_complete &= fetch.other_files(destinations.other_files)
        explain_omissions(cluster, job, display)
        return 0 if is_complete else EXIT_ERROR


def confirm_owner(job: Job, me: str, action: str, *, yes: bool) -> None:
    """Name the owner of another machine's job. On a terminal, ask before the ``action``, if there is one."""
    if job.info.launcher == me:
        return
    text = printable(f"Job {job.full_name} belongs to {job.info.launcher_name}, which launched it.")
    if yes or not action or not (sys.stdin and sys.stdin.isatty()):
        print(text, file=sys.stderr, flush=True)
        return
    print(f"{text} {action}? [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise ConfigError("Nothing was done. `frogzmq jobs` shows the full name of each job.")


def _fetch_command(job: Job, me: str) -> str:
    name = quote_job(job.full_name)
    return f"frogzmq logs -f {name}" if job.info.launcher == me else f"frogzmq logs {name} --output DIR"


def _silent_machines(job: Job, answers: Answers) -> dict[Machine, Absence]:
    """Return the machines that may have the job, but have not said so."""
    return {
        machine: answer
        for machine, answer in answers.items()
        if isinstance(answer, Absence) and machine.peer in job.workers
        if answer.cause is not Cause.NO_WORKER or not job.info.elastic
    }


def _check_destinations(job: Job, destinations: Destinations, follow: bool) -> Destinations:
    for option, path in zip(("--output", "--other-files"), destinations, strict=True):
        if path is not None and path.exists() and not path.is_dir():
            raise ConfigError(f"{option} {path}: This is not a directory.")
    if any(destinations) and not follow and job.is_active and job.state is not JobState.FINISHED:
        raise ConfigError(f"Job {job.full_name} has not ended yet. Add -f to wait for its results.")
    results, others = (path and path.absolute() for path in destinations)
    # Without an output directory, whatever the job wrote is what the user wants.
    return Destinations(results, others) if job.info.output else Destinations(None, others or results)


def _print_logs(cluster: Cluster, job: Job, display: JobDisplay) -> bool:
    """Print what each machine has logged so far. Return whether all of them could be read."""
    display.align(machine.name for machine in job.statuses)
    is_complete = True
    for machine, status in job.statuses.items():
        offset = 0
        size = None  # a script may write faster than this reads
        try:
            while size is None or offset < size:
                reply = read_log(cluster, machine, status.id, offset)
                show_log(display, machine.name, reply.data, reply.offset - offset)
                offset = reply.offset + len(reply.data)
                size = (reply.size if size is None else size) if reply.data else offset
        except FrogError as error:
            display.say(f"Cannot read the rest of the output of {machine.name}: {error}")
            is_complete = False
        display.end_output(machine.name)
    display.say(f"Job {job.full_name}: {job.state}.")
    for machine, status in job.statuses.items():
        display.line(f"  {machine.name}: {describe(status)}")
    return is_complete


def _attach(cluster: Cluster, job: Job, *, with_logs: bool) -> tuple[Follower, Supervisor]:
    machines = [machine for machine in cluster.machines if machine.peer in job.workers]
    supervisor = Supervisor(
        machines, job.statuses if job.info.elastic else machines, is_elastic=job.info.elastic
    )
    return Follower(cluster, job.info.id, machines, with_logs=with_logs), supervisor


def _follow(
    cluster: Cluster, job: Job, destinations: Destinations, display: JobDisplay, silent: Collection[Machine]
) -> int:
    name = quote_job(job.full_name)
    follower, supervisor = _attach(cluster, job, with_logs=True)
    with closing(follower):
        session = JobSession(cluster, name, follower, supervisor, display)
        display.say(f"Following job {name}. Ctrl-C leaves it running.")
        follower.start()
        try:
            session.watch()
        except KeyboardInterrupt:
            display.flush()
            display.say(f"Detached. To stop the job, run `frogzmq stop {name}`.")
            raise
    return session.conclude(destinations, silent)


def stop_job(cluster: Cluster, job: Job, answers: Answers, *, force: bool, timeout_s: float) -> int:
    """Stop a job on all its workers, wait until it has ended, and return the command's exit code."""
    name = quote_job(job.full_name)
    follower, supervisor = _attach(cluster, job, with_logs=False)
    with JobDisplay("stop") as display, closing(follower):
        session = JobSession(cluster, name, follower, supervisor, display)
        display.say(
            f"Killing job {name}." if force else f"Stopping job {name}. A Team saves a checkpoint first."
        )
        supervisor.request_stop(time.monotonic(), force=force, timeout_s=timeout_s)
        follower.start()
        session.watch()
        session.summarize()
        reached = {each.machine for each in supervisor.participants if each.status is not None}
        for machine, absence in _silent_machines(job, answers).items():
            if absence.cause is Cause.OFFLINE and machine not in reached:
                display.say(f"{machine.name} is offline. It receives the order from the other workers later.")
        remaining = [each for each in supervisor.participants if not each.has_ended]
        if not remaining:
            release(cluster, job.info.id)
        if job.info.output:
            display.say(f"To fetch its results, run `{_fetch_command(job, cluster.calls.me.peer)}`.")
    if any(each.absence is None for each in remaining):
        return EXIT_ERROR
    had_ended = {machine for machine, status in job.statuses.items() if status.state.is_final}
    has_failed = any(each.has_failed and each.machine not in had_ended for each in supervisor.participants)
    return EXIT_CHECK_FAILED if remaining or has_failed else 0
