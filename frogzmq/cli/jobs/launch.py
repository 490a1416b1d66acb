"""``frogzmq run --on``: starts a job on the workers of other machines."""

from __future__ import annotations

import math
import os
import secrets
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.cli.jobs.connect import find_machines, open_cluster
from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.fetching import fetch_previous_results, warn_about_unfetched
from frogzmq.cli.jobs.session import Destinations, JobSession
from frogzmq.cli.options import DEFAULT_MAX_RESTARTS
from frogzmq.client.store import StoreClient
from frogzmq.config import as_range, environment, locate_runtime_dir, state_dir
from frogzmq.errors import ConfigError
from frogzmq.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.remote.launcher.contents import (
    CommandLine,
    Contents,
    Surroundings,
    check_contents,
    output_directory,
)
from frogzmq.remote.launcher.follower import Follower
from frogzmq.remote.launcher.listing import NAME_CHARS, launch_name
from frogzmq.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.remote.launcher.placement import Demand, Placement, is_available, place
from frogzmq.remote.launcher.records import AwaitedRecord, ProjectRecord, Records
from frogzmq.remote.launcher.shipping import Shipment, add_contents
from frogzmq.remote.launcher.supervisor import Supervisor
from frogzmq.remote.names import quote_job
from frogzmq.remote.sealing import seal_order
from frogzmq.remote.worker.validation import check_spec
from frogzmq.store.disk import Store
from frogzmq.text import format_bytes
from frogzmq.wire.launch import JobSpec

ALL = "all"
ELASTIC_SURVEY_S = 2.0  # A slower machine joins an elastic job a moment later.
MAX_SURVEY_AGE_S = 10.0  # If reading the files takes longer, the workers are asked again.
EXIT_BROKEN_PIPE = 141  # as if by SIGPIPE, because the job's outcome is unknown


class LaunchOptions(NamedTuple):
    """The options of ``frogzmq run --on`` that do not concern files. Empty values select the default."""

    on: str
    name: str = ""
    nnodes: str | None = None
    nproc: int = 0
    timeout_s: float = 1800.0
    detach: bool = False
    runtime: Path | None = None
    max_restarts: int | None = None

    @property
    def is_all(self) -> bool:
        return ALL in (name.strip() for name in self.on.split(","))


def launch(command: CommandLine, options: LaunchOptions) -> int:
    """Start the job, follow it unless it is detached, and return the command's exit code."""
    try:
        return _launch(command, options)
    except BrokenPipeError:
        sys.stdout = None  # prevents a failing flush at interpreter exit
        with suppress(OSError):
            print(
                "frogzmq run: The output was closed. The job continues; see `frogzmq jobs`.", file=sys.stderr
            )
        return EXIT_BROKEN_PIPE


def _launch(command: CommandLine, options: LaunchOptions) -> int:
    if options.name != launch_name(options.name):
        raise ConfigError(f"--job: With --on, a name has at most {NAME_CHARS} printable ASCII characters.")
    if not math.isfinite(options.timeout_s):
        raise ConfigError("--timeout: With --on, give a finite number of seconds.")
    nnodes = None if options.nnodes is None else as_range(options.nnodes, "--nnodes")
    records = Records(state_dir(locate_runtime_dir(explicit=options.runtime)[0]))
    with JobDisplay("run") as display, Store.of_peer(options.runtime) as store, ExitStack() as holds:
        awaited_id = _catch_up(command, options, records, display)
        here = Surroundings(Path.cwd(), environment(), store, records.result_directories())
        contents = check_contents(command, here, display.say)
        is_elastic = bool(contents.elastic_api) if options.nnodes is None else ":" in options.nnodes
        demand = Demand(is_elastic, not options.is_all, nnodes, contents.largest_bytes)
        spec = _draft_spec(command, contents, options, is_elastic)
        with open_cluster(options.runtime, persistent=True) as cluster:
            seal_order(cluster.keys, [], spec)  # fails if it is too large
            machines = find_machines(cluster, options.on) if demand.is_named else cluster.machines
            answers = _survey(cluster, machines, demand)
            _place(cluster, answers, demand)  # fails before the files are read
            warn_about_unfetched(cluster, answers, contents, awaited_id, display)
            chosen_at = time.monotonic()
            if contents.output:
                records.save_launch(spec.id, contents.root, contents.output, contents.output_files)
            shipment = add_contents(store, contents, holds, display.progress)
            spec = _with_content(cluster, spec, shipment)
            records.pin(store, spec.id, spec.digests)
            try:
                if time.monotonic() > chosen_at + MAX_SURVEY_AGE_S:
                    answers = _survey(cluster, machines, demand)
                placement = _reserve(cluster, spec.id, answers, demand)
            except ConfigError:
                records.unpin(store, spec.id)
                raise
            for note in filter(None, [contents.ignored, *placement.notes]):
                display.say(note)
            spec = _record(spec, contents, placement, records)
            display.say(_describe_kind(contents, demand, placement))
            if options.max_restarts and not is_elastic:
                display.say(
                    "warning: --max-restarts has no effect, because only elastic jobs restart members."
                )
            names = ", ".join(machine.name for machine in placement.accepting)
            size = format_bytes(shipment.size)
            display.say(f"Starting job {spec.full_name} on {names}, with {size} of files.")
            return _run(cluster, spec, placement, options, display)


def _catch_up(command: CommandLine, options: LaunchOptions, records: Records, display: JobDisplay) -> str:
    """Fetch the output directory's previous results, so that the script can resume. Return their job's id."""
    root = Path.cwd().resolve()
    output = "" if command.output is None else output_directory(root, command.output)
    awaited = records.awaited(root / output) if output else None
    if awaited is None:
        return ""
    with open_cluster(options.runtime, persistent=True) as cluster:
        fetch_previous_results(cluster, awaited, output, display)
    return awaited.id


def _draft_spec(
    command: CommandLine, contents: Contents, options: LaunchOptions, is_elastic: bool
) -> JobSpec:
    """Return the order without its content and machines, so that it can be checked early."""
    spec = JobSpec(
        id=secrets.token_hex(16),
        name=options.name or launch_name(Path(command.script).name),
        created_at=time.time(),
        project="0" * 64,
        script=contents.script,
        module=command.module,
        arguments=list(command.arguments),
        env=contents.env,
        output=contents.output,
        local_environment=contents.local_environment,
        elastic=is_elastic,
        min_nodes=1,
        max_nodes=1,
        nproc=options.nproc,
        max_restarts=DEFAULT_MAX_RESTARTS if options.max_restarts is None else options.max_restarts,
        timeout_s=float(options.timeout_s),
        workers=[],
    )
    check_spec(spec)
    return spec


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


def _reserve(cluster: Cluster, job_id: str, answers: Answers, demand: Demand) -> Placement:
    """Choose and reserve the machines. If another launch takes one first, choose again."""
    refusals: Answers = {}
    while refusal := cluster.reserve((placement := _place(cluster, answers, demand)).accepting, job_id):
        refusals |= refusal
        answers = _survey(cluster, list(answers), demand) | refusals
    return placement


def _place(cluster: Cluster, answers: Answers, demand: Demand) -> Placement:
    return place(answers, demand, next(each.name for each in cluster.machines if each.is_local))


def _with_content(cluster: Cluster, spec: JobSpec, shipment: Shipment) -> JobSpec:
    """Have the peer serve the content, and return the order that names it."""
    with StoreClient(cluster.calls.directory) as client:
        client.refresh()
    project = {"project": shipment.project.content, "project_attributes": shipment.project.attributes}
    spec = spec.model_copy(update={**project, "shares": shipment.shares, "models": shipment.models})
    check_spec(spec)
    return spec


def _record(spec: JobSpec, contents: Contents, placement: Placement, records: Records) -> JobSpec:
    """Record the launch, and return the order with its machines."""
    workers = [machine.peer for machine in placement.addressed]
    unwilling = [machine.peer for machine in placement.unwilling]
    limits = {"min_nodes": placement.min_nodes, "max_nodes": placement.max_nodes}
    apart = [share.name for share in contents.shares] + [contents.output] * bool(contents.output)
    root = os.fspath(contents.root)
    records.save_project(
        spec.id, ProjectRecord(root=root, search_path=contents.search_path, shipped_apart=apart)
    )
    if contents.output:
        expected = [machine.peer for machine in placement.accepting]
        awaited = AwaitedRecord(id=spec.id, job=spec.full_name, workers=[*workers], expected=[*expected])
        records.save_awaited(contents.root / contents.output, awaited)
    return spec.model_copy(update={"workers": workers, "unwilling": unwilling, **limits})


def _describe_kind(contents: Contents, demand: Demand, placement: Placement) -> str:
    count = f"{placement.min_nodes} machine{'s' * (placement.min_nodes != 1)}"
    if demand.is_elastic:
        if demand.nnodes:
            return f"The job is elastic, with {placement.min_nodes} to {placement.max_nodes} machines."
        return f"The job is elastic, because {contents.elastic_api}. For a fixed size, pass --nnodes N."
    if demand.nnodes:
        return f"The job has a fixed size of {count}."
    return (
        f"The job has a fixed size of {count}, because no Team was found in the script. For an elastic job, "
        "pass --nnodes MIN:MAX."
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
        with session.stopping_on_interrupt():
            follower.start(add_new_machines=spec.elastic and options.is_all)
            session.watch(until_independent=options.detach)
    if options.detach:
        print(spec.full_name, flush=True)
    if supervisor.is_done:
        code = session.conclude(Destinations())
        if options.detach:
            display.say(f"To see its output, run `frogzmq logs {name}`.")
        return code
    runs_here = any(each.machine.is_local for each in supervisor.participants)
    display.say(f"The workers have all files{'' if runs_here else ', so this machine can go offline'}.")
    display.line(f"  Follow it{' and fetch its results' * bool(spec.output)}: frogzmq logs -f {name}")
    display.line(f"  Stop it: frogzmq stop {name}")
    return 0
