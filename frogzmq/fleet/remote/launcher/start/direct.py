"""Starts a job at once, on workers that are free."""

from __future__ import annotations

import time

from frogzmq.base.text import format_bytes, plural
from frogzmq.fabric.wire.launch import JobSpec, JobState
from frogzmq.fleet.remote.launcher.cluster import REQUEST_TIMEOUT_S, Answers, Cluster, Survey
from frogzmq.fleet.remote.launcher.contents import Contents
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.idle_workers import gpu_warnings
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.launcher.placement import Demand, Placement, is_available, place
from frogzmq.fleet.remote.launcher.recording import Recorder
from frogzmq.fleet.remote.launcher.relaying import relay_warning
from frogzmq.fleet.remote.launcher.session.conclusion import Conclusion, Destinations, follow
from frogzmq.fleet.remote.launcher.session.session import Session
from frogzmq.fleet.remote.launcher.session.watch import DirectLaunch, Watch
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions

ELASTIC_SURVEY_S = 2.0  # A slower machine joins an elastic job a moment later.
MAX_SURVEY_AGE_S = 10.0  # If reading the files takes longer, the workers are asked again.


class DirectStart:
    """The ``Start`` of a job that is not queued."""

    def __init__(
        self, cluster: Cluster, machines: list[Machine], options: LaunchOptions, contents: Contents
    ) -> None:
        self._cluster = cluster
        self._options = options
        self._contents = contents
        self._demand = options.demand(contents)
        self.answers = _survey(cluster, machines, self._demand)
        self._surveyed_at = time.monotonic()
        self._placement = self._place()

    def _place(self) -> Placement:
        demand = self._options.guard_variables(self._demand, self._cluster, self.answers)
        return place(self.answers, demand, self._cluster.calls.me.name)

    def assign(self, job_id: str) -> tuple[dict[str, object], list[Machine]]:
        """Choose and reserve the machines. If another launch takes one first, choose again."""
        cluster, demand = self._cluster, self._demand
        refusals: Answers = {}
        while True:
            if refusals or time.monotonic() > self._surveyed_at + MAX_SURVEY_AGE_S:
                self.answers = _survey(cluster, list(self.answers), demand) | refusals
            placement = self._placement = self._place()
            refusal = cluster.reserve(placement.accepting, job_id, demand.gpus, demand.gpu_memory_bytes)
            if not refusal:
                break
            refusals |= refusal
        fields: dict[str, object] = {
            "workers": [machine.peer for machine in placement.addressed],
            "unwilling": [machine.peer for machine in placement.unwilling],
            "min_nodes": placement.min_nodes,
            "max_nodes": placement.max_nodes,
        }
        return fields, placement.accepting

    def run(self, specs: list[JobSpec], size: int, display: Display) -> int:
        [spec] = specs
        cluster, placement, options = self._cluster, self._placement, self._options
        relaying = relay_warning(self.answers, placement.accepting, cluster.calls.me.peer)
        notes = [*placement.notes, *gpu_warnings(self.answers, placement.accepting), relaying]
        notes.append(_describe_kind(self._contents, self._demand, placement, options))
        for note in filter(None, notes):
            display.say(note)
        names = ", ".join(machine.name for machine in placement.accepting)
        display.say(f"Starting job {spec.full_name} on {names}, with {format_bytes(size)} of files.")
        info = spec.status(cluster.calls.me.peer, cluster.calls.me.name, JobState.PREPARING)
        launch = DirectLaunch(spec, placement.accepting, spec.elastic and options.is_all and not spec.env)
        session = Session(Watch(cluster, info, self.answers, launch=launch), display)
        with session.interrupts.catching():
            return _detach(session, bool(relaying)) if options.detach else follow(session, Destinations())


def _detach(session: Session, is_relay: bool) -> int:
    """Wait until the job no longer needs this machine, or has ended."""
    display = session.display
    for [job] in session.polls():
        if not session.is_done and session.supervisors[job.id].is_independent:
            Recorder(session.cluster, display.say).record([job])
            runs_here = any(machine.is_local for machine in job.last_seen)
            offline = "" if runs_here or is_relay else ", so this machine can go offline"
            display.say(f"The workers have all files{offline}.")
            session.show_detached()
            return 0
    display.result(job.full_name)
    code = Conclusion(session, Destinations(), with_logs=False).finish([job])
    display.say(f"To see its output, run `frogzmq logs {session.watch.name}`.")
    return code


def _survey(cluster: Cluster, machines: list[Machine], demand: Demand) -> Answers:
    def is_enough(answers: Answers) -> bool:
        if demand.is_named and not demand.is_elastic:
            return Absence(Cause.OFFLINE) not in answers.values()
        needed = demand.nnodes[0] if demand.nnodes and not demand.is_elastic else 1
        return sum(is_available(answer, demand) for answer in answers.values()) >= needed

    survey = Survey(cluster, machines)
    may_join_later = demand.is_elastic and not demand.is_named and not demand.has_variables
    survey.of_connected(ELASTIC_SURVEY_S if may_join_later else REQUEST_TIMEOUT_S)
    return survey.until(is_enough)


def _describe_kind(contents: Contents, demand: Demand, placement: Placement, options: LaunchOptions) -> str:
    """Say whether the job is elastic, unless the user's options have decided that."""
    if demand.nnodes or options.hooks:
        return ""
    if demand.is_elastic:
        return f"The job is elastic, because {contents.elastic_api}. For a fixed size, pass --nnodes N."
    count = plural(placement.min_nodes, "machine")
    return (
        f"The job has a fixed size of {count}, because no Team was found in the script. For an elastic job, "
        "pass --nnodes MIN:MAX, or --team for an unedited program."
    )
