"""What the local launcher is asked to run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from frogzmq.fabric.wire.runs import RunChoice


@dataclass(frozen=True, slots=True)
class LaunchSpec:
    """The job to launch: ``command`` on ``nproc`` ranks on each of ``nnodes`` machines.

    ``node_rank`` is -1 if the machine's position is assigned automatically. ``timeout_s`` bounds the
    rendezvous. ``max_nodes`` is None unless the job is elastic. ``nnodes`` is then the minimum, and
    each process that crashes is restarted up to ``max_restarts`` times while its team is running. With
    ``for_worker``, the output is a worker's log, and the launching machine announces the start and the end.
    ``hooks`` is empty, or the encoded ``Hooks`` of an unedited program. A worker passes ``launch_id``, which
    is the same on all machines, the ``recipe`` of the files that were shipped, ``output`` and ``sweep_line``.
    """

    command: Sequence[str]
    job: str
    nnodes: int
    nproc: int
    node_rank: int
    timeout_s: float
    max_nodes: int | None = None
    max_restarts: int = 0
    for_worker: bool = False
    hooks: str = ""
    choice: str = RunChoice.DEFAULT
    launch_id: str = ""
    recipe: Mapping[str, str] = field(default_factory=dict)
    chosen_name: str = ""  #: The value of a local ``--job``.
    output: str = ""
    sweep_line: int = 0

    @property
    def typed_command(self) -> Sequence[str]:
        """The script or the module, and its arguments."""
        return self.command[2:] if self.command[1] == "-m" else self.command[1:]

    @property
    def has_other_workers(self) -> bool:
        return self.for_worker and (self.max_nodes or self.nnodes) > 1
