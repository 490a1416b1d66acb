"""Finds the workers that reach each other only through this machine. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import combinations

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire.launch import WorkerStatus
from frogzmq.fleet.remote.launcher.machines import Absence, Machine
from frogzmq.fleet.remote.names import join_names


def relay_warning(
    answers: Mapping[Machine, WorkerStatus | Absence], machines: Collection[Machine], me: PeerId
) -> str:
    """Return a warning if some of the ``machines`` have no relay but this one, or else an empty string."""
    workers = {
        machine: answer
        for machine, answer in answers.items()
        if isinstance(answer, WorkerStatus) and machine in machines and not machine.is_local
    }
    neighbors = {
        machine: {peer for peer, is_direct in status.direct_links.items() if is_direct} - {me}
        for machine, status in workers.items()
    }
    separated: set[Machine] = set()
    for first, second in combinations(workers, 2):
        views = {workers[first].direct_links.get(second.peer), workers[second].direct_links.get(first.peer)}
        if views == {False} and not neighbors[first] & neighbors[second]:
            separated |= {first, second}
    if not separated:
        return ""
    names = join_names(sorted(machine.name for machine in separated))
    ports = join_names(sorted(f"{workers[machine].port} on {machine.name}" for machine in separated))
    return (
        f"warning: This machine is the only relay between the workers {names}. Keep it online while "
        f"they train together or share a queue. To let them reach each other, open TCP port {ports}. "
        "They notice that within a few minutes."
    )
