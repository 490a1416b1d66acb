"""Finds the machines on which a launcher or scheduler has started the other members."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass

from frogzmq.backend.lone_ranks import launcher_environment
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.snapshot import PeerSnapshot
from frogzmq.fabric.keys.enrollment import is_enrolling
from frogzmq.fabric.runtime.schedulers import SlurmTask, is_ray_worker, slurm_task
from frogzmq.fabric.wire.messages.pairing import AdmitMachines, Enroll
from frogzmq.fabric.wire.team import RankRecord
from frogzmq.team.launch.names import TeamName
from frogzmq.team.launch.slurm import enrollment_of_job
from frogzmq.team.launch.store import LauncherStore
from frogzmq.team.protocol.events import LogFunction
from frogzmq.team.protocol.requirements import AnnouncedMachines

STORE_TIMEOUT_S = 300.0  # for the other ranks to start their teams, which follows loading a model
_ENROLL_ADVICE = (
    "enroll them with `frogzmq invite --reusable`, FROGZMQ_INVITATION_FILE and FROGZMQ_ENROLL_HOSTS"
)


@dataclass(frozen=True)
class Meeting:
    """How a member meets the others: the team's name, the requests to its peer, and whom it expects."""

    name: str
    requests: Sequence[AdmitMachines | Enroll]
    announced: AnnouncedMachines


class Launch:
    """The launch of one ``Team``. Its machines are looked up once, also if its loop is continued."""

    def __init__(self, name: TeamName, timeout_s: float) -> None:
        self.name = name
        self._timeout_s = min(STORE_TIMEOUT_S, timeout_s)
        self._meeting: Meeting | None = None

    def meet(self, client: Client, log: LogFunction) -> Meeting:
        """Return how to meet the other members. With a launcher's store, this waits for them to start."""
        if self._meeting is None:
            self._meeting = self._arrange(client, log)
        return self._meeting

    def _arrange(self, client: Client, log: LogFunction) -> Meeting:
        env, name = launcher_environment(), self.name
        store, task = LauncherStore.detect(env), slurm_task(env)
        requests = []
        if task is not None and not is_enrolling(env):
            if name.is_chosen or (task.nodes > 1 and store is None):
                requests = _enroll_in_slurm_job(task, name, log)
        elif is_ray_worker(env) and store is None and not is_enrolling(env):
            _warn_about_ray_nodes(client, log)
        if store is not None:
            records = store.exchange(client.welcome.who, name, self._timeout_s, log)
            return _meeting_of(records, name, requests)
        if task is None or is_ray_worker(env):  # a Ray cluster's Slurm job says nothing about its tasks
            return Meeting(name.text, requests, AnnouncedMachines())
        advice = "If the tasks have different arguments, give the team a name with job=NAME. "
        if is_enrolling(env):
            advice += "Check that all nodes have the same invitation, and can find and reach each other."
        else:
            advice += f"If the nodes do not share a home directory, {_ENROLL_ADVICE}."
        return Meeting(name.text, requests, AnnouncedMachines(task.nodes, advice))


def _meeting_of(records: list[RankRecord], name: TeamName, requests: list[Enroll]) -> Meeting:
    # All ranks with a default name take the first one's, because their arguments may differ.
    first = next((record.team for record in records if not record.is_chosen), "")
    team = name.text if name.is_chosen else first
    teammates = [record for record in records if (record.team if record.is_chosen else first) == team]
    machines = list({record.who.peer: record.who for record in teammates}.values())
    advice = "Check that no firewall between the nodes blocks their peers, which `frogzmq peers` lists."
    return Meeting(
        team, [*requests, AdmitMachines(machines=machines)], AnnouncedMachines(len(machines), advice)
    )


def _enroll_in_slurm_job(task: SlurmTask, name: TeamName, log: LogFunction) -> list[Enroll]:
    try:
        return [enrollment_of_job(task, name)]
    except ConfigError as error:
        log(f"Warning: The Slurm job's other tasks cannot find this one. {error} Instead, {_ENROLL_ADVICE}.")
        return []


def _warn_about_ray_nodes(client: Client, log: LogFunction) -> None:
    # Plain Ray tasks have no store, and nothing says how many of them belong to the team.
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized() or PeerSnapshot.parse(client.peek()).listener.allowed_keys:
        return
    nodes = sum(bool(node["Alive"]) for node in ray.nodes())
    if nodes > 1:
        log(
            f"Warning: The Ray cluster has {nodes} nodes, but this one is not paired with any, so members on "
            f"other nodes train separately. To let them join, {_ENROLL_ADVICE}."
        )
