"""The options of a launch, and the rules in which direct and queued jobs differ."""

from __future__ import annotations

from typing import NamedTuple

from frogzmq.fabric.config import as_range
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.remote.launcher.cluster import Answers, Cluster
from frogzmq.fleet.remote.launcher.connect import find_machines
from frogzmq.fleet.remote.launcher.contents import Contents
from frogzmq.fleet.remote.launcher.machines import Absence
from frogzmq.fleet.remote.launcher.placement import Demand
from frogzmq.integrations.programs.hooks import Hooks

ALL = "all"


class LaunchOptions(NamedTuple):
    """The options of ``frogzmq run --on`` that do not concern files. Empty values select the default."""

    on: str
    name: str = ""
    nnodes: str | None = None
    nproc: int = 0
    timeout_s: float = 1800.0
    detach: bool = False
    max_restarts: int | None = None
    gpus: int = 0
    queue: bool = False
    sweep: str | None = None
    rerun: str | None = None
    hooks: Hooks | None = None
    retries: int = 0
    time_limit_s: float | None = None
    gpu_memory_bytes: int | None = None
    choice: RunChoice = RunChoice.DEFAULT
    sync_output: bool | None = None

    def demand(self, contents: Contents) -> Demand:
        """Return the machines that the job needs. Without ``--nnodes``, a queued job gets one."""
        size = (self.size or (1, 1)) if self.is_queued else self.size
        elastic, named, has_env = self._is_elastic(contents), not self.is_all, bool(contents.env)
        return Demand(elastic, named, size, contents.sizes, self.gpus, self.gpu_memory_bytes, has_env)

    def guard_variables(self, demand: Demand, cluster: Cluster, answers: Answers) -> Demand:
        """Return the demand, with the absent machines that must not be able to read ``--env`` and join."""
        if not (demand.has_variables and self.is_all and (demand.is_elastic or self.is_queued)):
            return demand
        names = ",".join({name.strip() for name in self.on.split(",")} - {ALL, ""})
        named = find_machines(cluster, names) if names else []
        absent = [machine for machine in answers if isinstance(answers[machine], Absence)]
        others = [machine for machine in absent if not machine.is_local and machine not in named]
        return demand._replace(left_out=[machine for machine in others if not cluster.is_allowed_by(machine)])

    def _is_elastic(self, contents: Contents) -> bool:
        if self.hooks is not None:
            return self.hooks.mode == "team"
        if self.nnodes is None:
            return bool(contents.elastic_api)
        # `--nnodes N` makes a direct job fixed. A queued team stays elastic, so that it survives a pause.
        return ":" in self.nnodes or (self.is_queued and bool(contents.elastic_api))

    def has_team(self, contents: Contents) -> bool:
        return self.hooks.mode == "team" if self.hooks else bool(contents.elastic_api)

    @property
    def is_queued(self) -> bool:
        return self.queue or self.sweep is not None

    @property
    def is_all(self) -> bool:
        return ALL in (name.strip() for name in self.on.split(","))

    @property
    def size(self) -> tuple[int, int] | None:
        return None if self.nnodes is None else as_range(self.nnodes, "--nnodes")
