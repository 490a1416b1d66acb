"""The steps of ``frogzmq run --on`` that jobs have in common, whether they start at once or are queued."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.fetching import fetch_previous_results
from frogzmq.cli.options import DEFAULT_MAX_RESTARTS
from frogzmq.client.store import StoreClient
from frogzmq.config import as_range
from frogzmq.programs.hooks import Hooks
from frogzmq.remote.launcher.cluster import Cluster
from frogzmq.remote.launcher.connect import open_cluster
from frogzmq.remote.launcher.contents import CommandLine, Contents, output_directory
from frogzmq.remote.launcher.listing import launch_name
from frogzmq.remote.launcher.machines import Machine
from frogzmq.remote.launcher.placement import Demand
from frogzmq.remote.launcher.records import AwaitedRecord, ProjectRecord, Records
from frogzmq.remote.launcher.shipping import Shipment
from frogzmq.remote.worker.validation import check_spec
from frogzmq.wire.launch import JobSpec

ALL = "all"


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
    gpus: int = 0
    queue: bool = False
    sweep: str | None = None
    rerun: str | None = None
    hooks: Hooks | None = None
    retries: int = 0
    time_limit_s: float | None = None
    gpu_memory_bytes: int | None = None

    def is_elastic(self, by_default: bool) -> bool:
        """Return whether the job is elastic. ``--team`` and ``--as-backend`` decide that by themselves."""
        return by_default if self.hooks is None else self.hooks.mode == "team"

    def demand(self, contents: Contents, is_elastic: bool) -> Demand:
        is_named = not self.is_all
        return Demand(
            is_elastic, is_named, self.size, contents.largest_bytes, self.gpus, self.gpu_memory_bytes
        )

    @property
    def is_all(self) -> bool:
        return ALL in (name.strip() for name in self.on.split(","))

    @property
    def size(self) -> tuple[int, int] | None:
        return None if self.nnodes is None else as_range(self.nnodes, "--nnodes")


def catch_up(command: CommandLine, options: LaunchOptions, records: Records, display: JobDisplay) -> str:
    """Fetch the output directory's previous results, so that the script can resume. Return their job's id."""
    root = Path.cwd().resolve()
    output = "" if command.output is None else output_directory(root, command.output)
    awaited = records.awaited(root / output) if output else None
    if awaited is None:
        return ""
    with open_cluster(options.runtime, persistent=True) as cluster:
        fetch_previous_results(cluster, awaited, output, display)
    return awaited.id


def draft_spec(command: CommandLine, contents: Contents, options: LaunchOptions, is_elastic: bool) -> JobSpec:
    """Return the job without its content and machines, so that it can be checked early."""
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
        gpus=options.gpus,
        gpu_memory_bytes=options.gpu_memory_bytes,
        retries=options.retries,
        time_limit_s=options.time_limit_s,
        keeps_log=True,
        hooks=options.hooks.encode() if options.hooks else "",
    )
    check_spec(spec)
    return spec


def with_content(cluster: Cluster, spec: JobSpec, shipment: Shipment) -> JobSpec:
    """Have the peer serve the content, and return the job that names it."""
    with StoreClient(cluster.calls.directory) as client:
        client.refresh()
    project = {"project": shipment.project.content, "project_attributes": shipment.project.attributes}
    spec = spec.model_copy(update={**project, "shares": shipment.shares, "models": shipment.models})
    check_spec(spec)
    return spec


def record_launch(records: Records, spec: JobSpec, contents: Contents, expected: Iterable[Machine]) -> None:
    """Remember where a job or a sweep came from, and that the ``expected`` machines will have results."""
    apart = [share.name for share in contents.shares]
    if contents.output:
        apart.append(contents.output)
    project = ProjectRecord(root=str(contents.root), search_path=contents.search_path, shipped_apart=apart)
    records.save_project(spec.id, project)
    if contents.output:
        peers: list[str] = [machine.peer for machine in expected]
        awaited = AwaitedRecord(id=spec.id, job=spec.full_name, workers=spec.workers, expected=peers)
        records.save_awaited(contents.root / contents.output, awaited)
