"""The steps of a launch, which are the same whether its jobs start at once or are queued."""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Iterable
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Protocol

from blake3 import blake3

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.config import locate_runtime_dir, state_dir
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fleet.commands import DEFAULT_MAX_RESTARTS
from frogzmq.fleet.remote.launcher.cluster import Answers, Cluster
from frogzmq.fleet.remote.launcher.connect import find_machines, open_cluster
from frogzmq.fleet.remote.launcher.contents import CommandLine, Contents, check_contents, output_path
from frogzmq.fleet.remote.launcher.destination import job_versions
from frogzmq.fleet.remote.launcher.differences import is_log
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.fetching import (
    fetch_previous_other_files,
    fetch_previous_results,
    warn_about_unfetched,
)
from frogzmq.fleet.remote.launcher.listing import launch_name, list_jobs
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.preflight import check_options
from frogzmq.fleet.remote.launcher.recording import Recorder
from frogzmq.fleet.remote.launcher.records import AwaitedRecord, ProjectRecord, Records
from frogzmq.fleet.remote.launcher.shipping import add_contents
from frogzmq.fleet.remote.launcher.start.direct import DirectStart
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions
from frogzmq.fleet.remote.launcher.start.queueing import QueuedStart, survey_for_queue
from frogzmq.fleet.remote.launcher.start.sweep_plan import SweepPlan
from frogzmq.fleet.remote.launcher.stored_runs import mark_returned_files, refuse_edited_run
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.sealing import seal_instruction
from frogzmq.fleet.remote.worker.validation import check_spec


class Start(Protocol):
    """How jobs get to their workers. Creating one raises ``ConfigError`` if the workers cannot take them."""

    answers: Answers

    def assign(self, job_id: str) -> tuple[dict[str, object], list[Machine]]:
        """Return the fields of the ``JobSpec`` that name machines, and the machines that will report it."""

    def run(self, specs: list[JobSpec], size: int, display: Display) -> int:
        """Send the jobs, follow them unless they are detached, and return the command's exit code."""


def launch_jobs(command: CommandLine, options: LaunchOptions, display: Display) -> int:
    """Check, ship and start a job or a sweep, and return the command's exit code."""
    check_options(command.arguments, display.say)
    plan = None if options.sweep is None else SweepPlan(command, options, display)
    records = Records(state_dir(locate_runtime_dir()[0]))
    root = Path.cwd().resolve()
    with Store.of_peer() as store, ExitStack() as stack:

        @cache
        def connect() -> Cluster:  # as late as possible, so that a mistake in the command starts no peer
            needed = "all" if options.is_all else options.on
            return stack.enter_context(open_cluster(persistent=True, needed=needed))

        answers: Answers = {}
        awaited_id = ""
        if plan:
            answers = survey_for_queue(connect(), _machines(connect(), options))
            if not plan.prepare(connect(), answers):
                return 0
            command = plan.command
        elif command.output is not None:  # the script may need the previous results to resume
            output = output_path(root, command.output)
            if awaited := records.awaited(root / output):
                fetch_previous_results(records, connect, awaited, output, display)
                awaited_id = awaited.id

        fetch_previous_other_files(records, connect, root, display)
        contents = check_contents(command, root, store, display.say, plan.outputs if plan else None)
        draft = draft_spec(command, contents, options)
        if options.max_restarts and not draft.elastic:
            display.say("warning: --max-restarts has no effect, because only elastic jobs restart members.")
        specs = plan.specs(draft) if plan else [draft]
        cluster = connect()
        _check_sizes(cluster, specs)
        machines = _machines(cluster, options)
        start: Start
        if options.is_queued:
            answers = answers or survey_for_queue(cluster, machines)
            start = QueuedStart(cluster, machines, options, contents, answers, plan)
        else:
            start = DirectStart(cluster, machines, options, contents)

        if not plan:  # a plan has dealt with the earlier jobs of its lines
            warn_about_unfetched(cluster, start.answers, contents, awaited_id, display)
            Recorder(cluster, display.say).record(list_jobs(start.answers))  # before this job displaces one
        specs = add_contents(store, contents, specs, stack, display.progress)
        specs = _check_stored_runs(records, specs, contents, options)
        _check_sizes(cluster, specs)  # again, because the digests take space too
        for spec in specs:
            _record_output(records, spec, contents, display)
        specs = _complete(cluster, store, specs, contents, start)
        code = start.run(specs, contents.sizes.total, display)
        cluster.history.prune()
        return code


def _machines(cluster: Cluster, options: LaunchOptions) -> list[Machine]:
    return cluster.machines if options.is_all else find_machines(cluster, options.on)


def draft_spec(command: CommandLine, contents: Contents, options: LaunchOptions) -> JobSpec:
    """Return the job without its content and machines, so that it can be checked early."""
    demand = options.demand(contents)
    min_nodes, max_nodes = demand.nnodes or (1, 1)
    can_synchronize = bool(contents.outputs) and not (demand.is_elastic or options.has_team(contents))
    spec = JobSpec(
        id=secrets.token_hex(16),
        name=options.name or launch_name(Path(command.script).name),
        created_at=time.time(),
        project_id=blake3(os.fsencode(contents.root)).hexdigest(16),
        project="0" * 64,
        script=contents.script,
        module=command.module,
        arguments=list(command.arguments),
        env=contents.env,
        output=contents.output,
        local_environment=contents.local_environment,
        elastic=demand.is_elastic,
        min_nodes=min_nodes,
        max_nodes=max_nodes,
        nproc=options.nproc,
        max_restarts=DEFAULT_MAX_RESTARTS if options.max_restarts is None else options.max_restarts,
        timeout_s=float(options.timeout_s),
        workers=[],
        gpus=options.gpus,
        gpu_memory_bytes=options.gpu_memory_bytes,
        retries=options.retries,
        time_limit_s=options.time_limit_s,
        keeps_log=True,
        hooks=options.hooks.encode() if options.hooks else "",
        choice=options.choice,
        sync_output=can_synchronize if options.sync_output is None else options.sync_output,
        is_sync_optional=can_synchronize and options.sync_output is None,
    )
    check_spec(spec)
    if options.sync_output:
        _check_sync_output(spec, contents, options.has_team(contents))
    if options.hooks and options.hooks.mode == "team" and not options.hooks.checkpoint:
        _require_directories(contents, "--team keeps its checkpoint there")
    return spec


def _require_directories(contents: Contents, reason: str) -> None:
    for output in contents.outputs.values():
        if (contents.root / output.local).is_file():
            raise ConfigError(f"--output must name a directory, because {reason}. {output.local} is a file.")


def _check_sync_output(spec: JobSpec, contents: Contents, has_team: bool) -> None:
    if has_team or spec.elastic:
        raise ConfigError(
            "--sync-output needs a job of a fixed size without a team, such as DDP or FSDP. A team's members "
            "get its state from each other, and need no shared disk. Leave out --sync-output."
        )
    if not contents.outputs:
        raise ConfigError("--sync-output needs --output DIR, which is the directory that it synchronizes.")
    _require_directories(contents, "--sync-output synchronizes one")
    if spec.retries:
        raise ConfigError(
            "--sync-output cannot be combined with --retries, because a retry's machines could start from "
            "different checkpoints. Leave out --retries, and launch the job again if it fails."
        )


def _check_stored_runs(
    records: Records, specs: list[JobSpec], contents: Contents, options: LaunchOptions
) -> list[JobSpec]:
    """Refuse to continue an edited run, and return the jobs with the files that earlier ones wrote."""
    if options.has_team(contents) or specs[0].elastic:
        names = {spec.name for spec in specs}
        written = mark_returned_files(contents.root, records.returned(contents.root), names)
        specs = [spec.model_copy(update={"written_files": written}) for spec in specs]
    elif options.sync_output is not False:
        returned = _returned_files(records, contents)
        specs = [spec.model_copy(update={"returned_files": returned}) for spec in specs]
    if options.is_queued or options.detach:  # otherwise the script's own, exact answer arrives soon
        for spec in specs:
            output = contents.output_of(spec)
            refuse_edited_run(contents.root, spec, output.local, output.paths())
    return specs


def _returned_files(records: Records, contents: Contents) -> list[str]:
    """Return the largest shipped files that jobs have returned, except for logs, which ranks may share."""
    returned = records.returned(contents.root)
    entries = [source.entry for source in contents.project.sources if source.entry.path in returned]
    paths = [entry.path for entry in sorted(entries, key=lambda entry: -entry.size) if not is_log(entry.path)]
    return [path for path in paths if len(path) <= limits.NAME_CHARS][: limits.RECIPE_ENTRIES]


def _check_sizes(cluster: Cluster, specs: list[JobSpec]) -> None:
    for spec in specs:
        try:
            seal_instruction(cluster.keys, [], spec)
        except ConfigError as error:
            raise ConfigError(f"Line {spec.sweep.line}: {error}" if spec.sweep else str(error)) from None


def _record_output(records: Records, spec: JobSpec, contents: Contents, display: Display) -> None:
    """Remember the files that a job starts with. Warn about those whose newer versions were held back."""
    if not spec.output:
        return
    output = contents.output_of(spec)
    snapshot = spec.shipped_output.digest + spec.shipped_output.attributes if spec.shipped_output else ""
    records.save_launch(spec.id, contents.root, output.local, output.paths(), snapshot)
    delivery = records.delivery(contents.root / output.local)
    if not delivery.outdated or not (launch := records.launch(spec.id)):
        return
    if older := [path for path, file in launch.shipped.items() if file.digest == delivery.outdated.get(path)]:
        display.say(
            f"warning: This launch ships the older versions of {join_names(older)}. The newer ones may be "
            f"parts of an incomplete checkpoint, and are in {job_versions(output.local, delivery.job)}."
        )


def _complete(
    cluster: Cluster, store: Store, specs: list[JobSpec], contents: Contents, start: Start
) -> list[JobSpec]:
    """Have the peer serve the content, record the launch, and return the jobs with their machines."""
    with StoreClient(cluster.calls.directory) as client:
        client.refresh()
    first = specs[0]
    check_spec(first)
    launch_id = (first.sweep or first).id
    machines, expected = start.assign(launch_id)
    cluster.records.pin(store, launch_id, {digest for spec in specs for digest in spec.digests})
    if first.is_sync_optional and machines.get("max_nodes", first.max_nodes) == 1:
        machines |= {"sync_output": False, "is_sync_optional": False}  # its ranks have one disk
    specs = [spec.model_copy(update=machines) for spec in specs]
    _record_launch(cluster.records, specs[0], contents, expected)
    return specs


def _record_launch(records: Records, spec: JobSpec, contents: Contents, expected: Iterable[Machine]) -> None:
    """Remember where a job or a sweep came from, and that the ``expected`` machines will have results."""
    apart = [*(share.name for share in contents.shares), *contents.output_paths]
    project = ProjectRecord(root=str(contents.root), shipped_apart=apart, ignored=contents.ignored_paths)
    records.save_project((spec.sweep or spec).id, project)
    if contents.output:
        peers: list[str] = [machine.peer for machine in expected]
        awaited = AwaitedRecord(id=spec.id, job=spec.full_name, workers=spec.workers, expected=peers)
        records.save_awaited(contents.root / contents.output, awaited)
