"""``frogzmq run --on``: starts a job on the workers of other machines."""

from __future__ import annotations

import math
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path, PurePath

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.drafts import LaunchOptions, catch_up, draft_spec, record_launch, with_content
from frogzmq.cli.jobs.fetching import warn_about_unfetched
from frogzmq.cli.jobs.queueing import queue
from frogzmq.cli.jobs.session import Destinations, JobSession
from frogzmq.config import environment, locate_runtime_dir, state_dir
from frogzmq.errors import ConfigError
from frogzmq.programs.hooks import Hooks
from frogzmq.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.remote.launcher.connect import find_machines, open_cluster
from frogzmq.remote.launcher.contents import CommandLine, Contents, LocalContext, check_contents
from frogzmq.remote.launcher.follower import Follower
from frogzmq.remote.launcher.history import History
from frogzmq.remote.launcher.listing import NAME_CHARS, launch_name, list_jobs
from frogzmq.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.remote.launcher.placement import Demand, Placement, is_available, place
from frogzmq.remote.launcher.provenance import record_outputs
from frogzmq.remote.launcher.recording import Recorder
from frogzmq.remote.launcher.records import Records
from frogzmq.remote.launcher.shipping import add_contents
from frogzmq.remote.launcher.supervisor import Supervisor
from frogzmq.remote.names import quote_job
from frogzmq.remote.sealing import seal_instruction
from frogzmq.store.disk import Store
from frogzmq.text import format_bytes, plural
from frogzmq.wire.launch import JobSpec

ELASTIC_SURVEY_S = 2.0  # A slower machine joins an elastic job a moment later.
MAX_SURVEY_AGE_S = 10.0  # If reading the files takes longer, the workers are asked again.
EXIT_BROKEN_PIPE = 141  # as if by SIGPIPE, because the job's outcome is unknown


def launch(command: CommandLine, options: LaunchOptions) -> int:
    """Start the job, follow it unless it is detached, and return the command's exit code."""
    if options.name != launch_name(options.name):
        raise ConfigError(f"--job: With --on, a name has at most {NAME_CHARS} printable ASCII characters.")
    if not math.isfinite(options.timeout_s):
        raise ConfigError("--timeout: With --on, give a finite number of seconds.")
    if options.rerun is not None and options.sweep is None:
        raise ConfigError("--rerun requires --sweep. Repeat the command that launched the sweep, and add it.")
    is_queued = options.queue or options.sweep is not None
    if options.retries and not is_queued:
        raise ConfigError("--retries applies only to queued jobs. Add --queue or --sweep.")
    _check_team_checkpoint(command, options.hooks)
    state = state_dir(locate_runtime_dir(explicit=options.runtime)[0])
    try:
        start = queue if is_queued else _launch
        code = start(command, options, Records(state))
        History(state).prune()
        return code
    except BrokenPipeError:
        sys.stdout = None  # prevents a failing flush at interpreter exit
        with suppress(OSError):
            print(
                "frogzmq run: The output was closed. The job continues; see `frogzmq jobs`.", file=sys.stderr
            )
        return EXIT_BROKEN_PIPE


def _check_team_checkpoint(command: CommandLine, hooks: Hooks | None) -> None:
    """Check that a team can resume. Each launch has a new directory, so a checkpoint there must come back."""
    if hooks is None or hooks.mode != "team":
        return
    if hooks.checkpoint and not (PurePath(hooks.checkpoint).root or hooks.checkpoint.startswith("~")):
        raise ConfigError(
            f"--checkpoint {hooks.checkpoint}: With --on, this must be an absolute path on the workers. "
            "Leave it out to keep the checkpoint in the directory of --output, which is brought back."
        )
    if not hooks.checkpoint and command.output is None:
        print(
            "frogzmq run: warning: Without --output DIR, the results and the checkpoint are not brought "
            "back, and this command cannot resume.",
            file=sys.stderr,
        )


def _launch(command: CommandLine, options: LaunchOptions, records: Records) -> int:
    has_size = options.size is not None  # raises if --nnodes is invalid
    with (
        JobDisplay("run", merges=True) as display,
        Store.of_peer(options.runtime) as store,
        ExitStack() as holds,
    ):
        awaited_id = catch_up(command, options, records, display)
        here = LocalContext(Path.cwd(), environment(), store, records.result_directories())
        contents = check_contents(command, here, display.say)
        is_range = ":" in (options.nnodes or "")
        is_elastic = options.is_elastic(by_default=is_range if has_size else bool(contents.elastic_api))
        demand = options.demand(contents, is_elastic)
        spec = draft_spec(command, contents, options, is_elastic)
        with open_cluster(options.runtime, persistent=True) as cluster:
            seal_instruction(cluster.keys, [], spec)  # fails if it is too large
            machines = find_machines(cluster, options.on) if demand.is_named else cluster.machines
            answers = _survey(cluster, machines, demand)
            own_name = next(machine.name for machine in cluster.machines if machine.is_local)
            place(answers, demand, own_name)  # fails before the files are read
            warn_about_unfetched(cluster, answers, contents, awaited_id, display)
            chosen_at = time.monotonic()
            Recorder(cluster, display.say).record(list_jobs(answers))  # before this job displaces one
            earlier = list_jobs(answers, cluster.history.runs()) if contents.output_files else []
            record_outputs(records, contents, [spec], earlier, display.say)
            shipment = add_contents(store, contents, holds, display.progress)
            spec = with_content(cluster, spec, shipment)
            records.pin(store, spec.id, spec.digests)
            try:
                if time.monotonic() > chosen_at + MAX_SURVEY_AGE_S:
                    answers = _survey(cluster, machines, demand)
                placement = _reserve(cluster, spec.id, answers, demand, own_name)
            except ConfigError:
                records.unpin(store, spec.id)
                raise
            for note in filter(None, [contents.ignored, *placement.notes]):
                display.say(note)
            spec = _record(spec, contents, placement, records)
            display.say(_describe_kind(contents, demand, placement, options))
            if options.max_restarts and not is_elastic:
                display.say(
                    "warning: --max-restarts has no effect, because only elastic jobs restart members."
                )
            names = ", ".join(machine.name for machine in placement.accepting)
            size = format_bytes(shipment.size)
            display.say(f"Starting job {spec.full_name} on {names}, with {size} of files.")
            return _run(cluster, spec, placement, options, display)


def _survey(cluster: Cluster, machines: list[Machine], demand: Demand) -> Answers:
    def is_enough(answers: Answers) -> bool:
        if demand.is_named and not demand.is_elastic:
            return Absence(Cause.OFFLINE) not in answers.values()
        needed = demand.nnodes[0] if demand.nnodes and not demand.is_elastic else 1
        return sum(is_available(answer, demand) for answer in answers.values()) >= needed

    survey = Survey(cluster, machines)
    if demand.is_elastic and not demand.is_named:
        survey.of_connected(ELASTIC_SURVEY_S)
    else:
        survey.of_connected()
    return survey.until(is_enough)


def _reserve(cluster: Cluster, job_id: str, answers: Answers, demand: Demand, own_name: str) -> Placement:
    """Choose and reserve the machines. If another launch takes one first, choose again."""
    refusals: Answers = {}
    while True:
        placement = place(answers, demand, own_name)
        refusal = cluster.reserve(placement.accepting, job_id, demand.gpus, demand.gpu_memory_bytes)
        if not refusal:
            return placement
        refusals |= refusal
        answers = _survey(cluster, list(answers), demand) | refusals


def _record(spec: JobSpec, contents: Contents, placement: Placement, records: Records) -> JobSpec:
    """Record the launch, and return the job with its machines."""
    workers = [machine.peer for machine in placement.addressed]
    unwilling = [machine.peer for machine in placement.unwilling]
    limits = {"min_nodes": placement.min_nodes, "max_nodes": placement.max_nodes}
    spec = spec.model_copy(update={"workers": workers, "unwilling": unwilling, **limits})
    record_launch(records, spec, contents, placement.accepting)
    return spec


def _describe_kind(contents: Contents, demand: Demand, placement: Placement, options: LaunchOptions) -> str:
    count = plural(placement.min_nodes, "machine")
    if demand.is_elastic:
        if demand.nnodes:
            return f"The job is elastic, with {placement.min_nodes} to {placement.max_nodes} machines."
        if options.hooks:
            return "The job is elastic, because it runs with --team."
        return f"The job is elastic, because {contents.elastic_api}. For a fixed size, pass --nnodes N."
    if demand.nnodes or options.hooks:
        return f"The job has a fixed size of {count}."
    return (
        f"The job has a fixed size of {count}, because no Team was found in the script. For an elastic job, "
        "pass --nnodes MIN:MAX, or --team for an unedited program."
    )


def _run(
    cluster: Cluster, spec: JobSpec, placement: Placement, options: LaunchOptions, display: JobDisplay
) -> int:
    machines = placement.addressed
    supervisor = Supervisor(
        machines, placement.accepting, is_elastic=spec.elastic, launched_at=time.monotonic()
    )
    name = quote_job(spec.full_name)
    with closing(Follower(cluster, spec.id, machines, with_logs=not options.detach)) as follower:
        session = JobSession(cluster, name, follower, supervisor, display)
        follower.offer(spec)
        with session.interrupts.catching():
            follower.start(add_new_machines=spec.elastic and options.is_all)
            session.watch(until_independent=options.detach)
    if options.detach:
        print(spec.full_name, flush=True)
    if supervisor.is_done:
        code = session.conclude(Destinations())
        if options.detach:
            display.say(f"To see its output, run `frogzmq logs {name}`.")
        return code
    Recorder(cluster, display.say).record([session.job])
    runs_here = any(worker.machine.is_local for worker in supervisor.participants)
    display.say(f"The workers have all files{'' if runs_here else ', so this machine can go offline'}.")
    display.line(f"  Follow it{' and fetch its results' if spec.output else ''}: frogzmq logs -f {name}")
    display.line(f"  Stop it: frogzmq stop {name}")
    return 0
