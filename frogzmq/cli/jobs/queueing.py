"""``frogzmq run --on`` with ``--queue`` or ``--sweep``: hands jobs to a keeper."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.drafts import LaunchOptions, catch_up, draft_spec, record_launch, with_content
from frogzmq.cli.jobs.fetching import latest_jobs, warn_about_unfetched
from frogzmq.cli.jobs.manage import follow_queued
from frogzmq.cli.jobs.session import Destinations
from frogzmq.cli.jobs.sweep_plan import SweepPlan
from frogzmq.cli.jobs.sweeps import SweepSession
from frogzmq.cli.jobs.watching import Watch
from frogzmq.commands import EXIT_ERROR
from frogzmq.config import environment
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError, PeerUnreachable
from frogzmq.remote.launcher import preflight
from frogzmq.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.remote.launcher.connect import find_machines, open_cluster
from frogzmq.remote.launcher.contents import CommandLine, Contents, LocalContext, check_contents
from frogzmq.remote.launcher.history import RunRecord, launch_id
from frogzmq.remote.launcher.job import Job
from frogzmq.remote.launcher.listing import list_jobs
from frogzmq.remote.launcher.machines import Machine
from frogzmq.remote.launcher.placement import QueuePlacement, place_in_queue
from frogzmq.remote.launcher.provenance import record_outputs
from frogzmq.remote.launcher.records import Records
from frogzmq.remote.launcher.shipping import add_contents
from frogzmq.remote.launcher.stopping import in_batches
from frogzmq.remote.launcher.sweeps import NUMBER
from frogzmq.remote.sealing import seal_instruction
from frogzmq.remote.worker.validation import check_spec
from frogzmq.store.disk import Store
from frogzmq.text import format_bytes, plural
from frogzmq.wire.launch import (
    Done,
    JobSpec,
    JobState,
    JobStatus,
    QueueRequest,
    SealedInstruction,
    WorkerStatus,
)

SEND_ATTEMPTS = 3  # A keeper ignores the instructions that it already has.


def queue(command: CommandLine, options: LaunchOptions, records: Records) -> int:
    """Queue the jobs, follow them unless they are detached, and return the command's exit code."""
    nnodes = options.size or (1, 1)
    plan = None if options.sweep is None else SweepPlan(command, options)
    if not plan and NUMBER in (command.output or ""):
        raise ConfigError(
            f"--output {command.output}: {NUMBER} stands for a line's number, so it needs --sweep FILE."
        )
    merges = options.sweep is None  # a sweep's lines are separate jobs
    with (
        JobDisplay("run", merges=merges) as display,
        Store.of_peer(options.runtime) as store,
        ExitStack() as stack,
    ):
        awaited_id = "" if plan else catch_up(command, options, records, display)
        cluster = stack.enter_context(open_cluster(options.runtime, persistent=True))
        machines = cluster.machines if options.is_all else find_machines(cluster, options.on)
        answers = _survey(cluster, machines)
        if plan and not plan.prepare(cluster, answers, records, display):
            return 0
        here = LocalContext(Path.cwd(), environment(), store, records.result_directories())
        command = plan.command if plan else command
        contents = check_contents(command, here, display.say, plan.outputs if plan else None)
        is_elastic = options.is_elastic(
            by_default=bool(contents.elastic_api) or ":" in (options.nnodes or "")
        )
        spec = draft_spec(command, contents, options, is_elastic)
        spec = spec.model_copy(update={"min_nodes": nnodes[0], "max_nodes": nnodes[1]})
        check_spec(spec)
        _check_sizes(cluster, plan.specs(spec) if plan else [spec])
        demand = options.demand(contents, is_elastic)
        earlier = list_jobs(answers, cluster.history.runs()) if contents.output_files else []
        if contents.output_files.get(contents.output):
            _warn_about_resuming(earlier, records, contents, spec, display)
        answers = {machine: answers[machine] for machine in machines}
        placement = place_in_queue(answers, demand, cluster.calls.me.name, len(plan.lines) if plan else 1)
        warn_about_unfetched(cluster, answers, contents, awaited_id, display)
        shipment = add_contents(store, contents, stack, display.progress)
        workers = [machine.peer for machine in placement.addressed]
        peers = {"workers": workers, "keeper": placement.keeper.peer}
        backup = placement.backup.peer if placement.backup and options.retries else None
        fields = {"id": plan.id if plan else spec.id, "backup": backup}
        spec = with_content(cluster, spec, shipment).model_copy(update=fields | peers)
        specs = plan.specs(spec) if plan else [spec]
        record_launch(records, spec, contents, [placement.keeper])
        record_outputs(records, contents, specs, earlier, display.say)
        records.pin(store, spec.id, spec.digests)
        for note in filter(None, [contents.ignored, *placement.notes]):
            display.say(note)
        display.say(_describe(specs, shipment.size))
        preflight.check_processes(specs[0], answers, display.say)
        watch = Watch(cluster, _info(cluster, specs[0]), display, is_sweep=plan is not None)
        return _submit(watch, specs, placement, plan, detach=options.detach)


def _warn_about_resuming(
    jobs: list[Job], records: Records, contents: Contents, spec: JobSpec, display: JobDisplay
) -> None:
    earlier = latest_jobs(records, jobs, contents.root, [spec.output]).get(spec.output)
    if earlier and earlier.info.arguments != spec.arguments:
        display.say(
            f"warning: {spec.output} is shipped with the results of job {earlier.full_name}, which had other "
            "arguments. The script may resume from them. Give each experiment its own --output."
        )


def _check_sizes(cluster: Cluster, specs: list[JobSpec]) -> None:
    for spec in specs:
        try:
            seal_instruction(cluster.keys, [], spec)
        except ConfigError as error:
            raise ConfigError(f"Line {spec.sweep.line}: {error}" if spec.sweep else str(error)) from None


def _survey(cluster: Cluster, machines: list[Machine]) -> Answers:
    """Ask all machines, because the lines of an earlier sweep may be on any of them."""
    survey = Survey(cluster, dict.fromkeys([*machines, *cluster.machines]))
    survey.of_connected()
    return survey.until(lambda answers: any(isinstance(answers[named], WorkerStatus) for named in machines))


def _info(cluster: Cluster, spec: JobSpec) -> JobStatus:
    me = cluster.calls.me
    return spec.status(me.peer, me.name, JobState.QUEUED, workers=[], arguments=spec.arguments)


def _describe(specs: Sequence[JobSpec], size: int) -> str:
    spec = specs[0]
    count = plural(len(specs), "line")
    subject = f"{count} of sweep {spec.sweep.full_name}" if spec.sweep else f"job {spec.full_name}"
    workers = plural(spec.max_nodes, "free worker")
    if spec.min_nodes < spec.max_nodes:
        workers = f"{spec.min_nodes} to {workers}"
    if spec.retries:
        kind = f"is retried up to {plural(spec.retries, 'time')} after a failure or an interruption"
    elif spec.elastic:
        kind = "is elastic, and continues after a pause"
    else:
        kind = "fails if its worker is paused or restarted, unless you pass --retries"
    job = "Each job" if spec.sweep else "It"
    return f"Queueing {subject}, with {format_bytes(size)} of files. {job} runs on {workers}. It {kind}."


def _submit(
    watch: Watch, specs: Sequence[JobSpec], placement: QueuePlacement, plan: SweepPlan | None, *, detach: bool
) -> int:
    cluster, display, keeper = watch.cluster, watch.display, placement.keeper
    keys = [machine.key for machine in placement.addressed]
    infos = [_info(cluster, spec) for spec in specs]
    with watch.interrupts.catching():
        launches = [seal_instruction(cluster.keys, keys, spec) for spec in specs]
        if plan:
            plan.stop_replaced(cluster)
        with watch.cluster.history.edit(launch_id(infos[0])) as launch:
            launch.runs |= {info.id: RunRecord(info=info) for info in infos}
            if plan:
                plan.describe_in(launch)
        _send(watch, keeper, launches, infos)
        job_ids = {spec.id for spec in specs}
        is_stored = _await_files(watch, keeper, job_ids)
        if is_stored:
            if specs[0].retries:
                display.say(_set_up_backup(watch, placement, launches, job_ids))
            offline = "so it must stay online" if keeper.is_local else "so this machine can go offline"
            display.say(f"{keeper} keeps the queue and has all files, {offline}.")
        if detach and not watch.is_stopping:
            print((infos[0].sweep or infos[0]).full_name, flush=True)
            display.line("  See what runs and what waits: frogzmq jobs")
            fetch = " and fetch its results" if specs[0].output else ""
            display.line(f"  Follow it{fetch}: frogzmq logs -f {watch.name}")
            display.line(f"  Stop it: frogzmq stop {watch.name}")
            return 0 if is_stored else EXIT_ERROR
        if plan:
            return SweepSession(watch, Destinations(), plan.lines).run(follow=True)
        return follow_queued(watch, Destinations())


def _send(watch: Watch, keeper: Machine, launches: list[SealedInstruction], infos: list[JobStatus]) -> None:
    sent = 0
    try:
        for batch in in_batches(launches):
            _send_batch(watch.cluster, keeper, batch)
            sent += len(batch)
    except FrogError as error:
        # If the keeper has received some of these after all, its report replaces this.
        failed = {"state": JobState.FAILED, "detail": f"{keeper.name} did not confirm it."}
        with watch.cluster.history.edit(launch_id(infos[0])) as launch:
            launch.runs |= {info.id: RunRecord(info=info.model_copy(update=failed)) for info in infos[sent:]}
        partly = f" It has the first {sent:,} lines. To queue the others, add --rerun failed." if sent else ""
        raise ConfigError(f"Cannot queue on {keeper.name}: {error}{partly}") from None


def _send_batch(cluster: Cluster, keeper: Machine, launches: list[SealedInstruction]) -> None:
    for _ in range(SEND_ATTEMPTS - 1):
        with suppress(PeerUnreachable, DeadlineExceeded):
            cluster.attempt(keeper, QueueRequest(launches=launches), Done)
            return
    cluster.attempt(keeper, QueueRequest(launches=launches), Done)


def _set_up_backup(
    watch: Watch, placement: QueuePlacement, launches: list[SealedInstruction], job_ids: set[str]
) -> str:
    """Give the second keeper the jobs, wait until it has their files, and return a message for the user."""
    backup = placement.backup
    consequence = f"so the queue waits whenever {placement.keeper.name} is off."
    if backup is None:
        return f"No other worker can keep a copy, {consequence}"
    try:
        for batch in in_batches(launches):
            _send_batch(watch.cluster, backup, batch)
        for jobs in watch.polls():
            entries = [job.entries.get(backup) for job in jobs if job.job_id in job_ids and not job.has_ended]
            lacking = [entry for entry in entries if entry is None or not entry.has_files]
            if not lacking:
                return (
                    f"{backup} keeps a copy of the queue, and takes over if {placement.keeper.name} is off."
                )
            if (entry := lacking[0]) is None or watch.is_stopping:
                break
            watch.display.activity(backup.name, "Downloading the files", entry.done_bytes, entry.total_bytes)
    except FrogError as error:
        return f"warning: {backup.name} cannot keep a copy, {consequence} {error}"
    finally:
        watch.display.activity(backup.name, "")
    return f"warning: {backup.name} has not stored a copy of the files, {consequence}"


def _await_files(watch: Watch, keeper: Machine, job_ids: set[str]) -> bool:
    """Return whether the keeper has the files. Ctrl-C ends the wait."""
    try:
        for jobs in watch.polls():
            own = [job for job in jobs if job.job_id in job_ids]
            if watch.is_stopping:
                return False
            if failed := next((job for job in own if not job.known and job.state is JobState.FAILED), None):
                raise ConfigError(f"Job {failed.full_name} was not queued on {keeper.name}. {failed.reason}")
            waiting = [job for job in own if not job.known and not (job.entry and job.entry.has_files)]
            if not waiting:
                return True
            info = waiting[0].info
            watch.explain("" if waiting[0].entry else waiting[0].reason)
            watch.display.activity(keeper.name, "Downloading the files", info.done_bytes, info.total_bytes)
    finally:
        watch.display.activity(keeper.name, "")
    watch.display.say(f"warning: {keeper.name} has not received all files. Keep this machine online.")
    return False
