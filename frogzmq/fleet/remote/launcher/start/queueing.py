"""Hands a job or a sweep to a keeper, which starts it when workers are free."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from frogzmq.base.text import format_bytes, plural
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError, PeerUnreachable
from frogzmq.fabric.wire.launch import (
    Done,
    JobSpec,
    JobState,
    JobStatus,
    QueueRequest,
    SealedInstruction,
    WorkerStatus,
)
from frogzmq.fleet.commands import EXIT_ERROR
from frogzmq.fleet.remote.launcher import preflight
from frogzmq.fleet.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.fleet.remote.launcher.contents import Contents
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.history import RunRecord, launch_id
from frogzmq.fleet.remote.launcher.idle_workers import gpu_warnings
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.placement import QueuePlacement, place_in_queue
from frogzmq.fleet.remote.launcher.relaying import relay_warning
from frogzmq.fleet.remote.launcher.session.conclusion import Destinations, follow
from frogzmq.fleet.remote.launcher.session.session import Session
from frogzmq.fleet.remote.launcher.session.watch import Watch
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions
from frogzmq.fleet.remote.launcher.start.sweep_plan import SweepPlan
from frogzmq.fleet.remote.launcher.stopping import in_batches
from frogzmq.fleet.remote.sealing import seal_instruction

SEND_ATTEMPTS = 3  # A keeper ignores the instructions that it already has.


class QueuedStart:
    """The ``Start`` of a queued job or a sweep. The ``answers`` come from ``survey_for_queue``."""

    def __init__(
        self,
        cluster: Cluster,
        machines: list[Machine],
        options: LaunchOptions,
        contents: Contents,
        answers: Answers,
        plan: SweepPlan | None,
    ) -> None:
        self.answers = answers
        self._cluster = cluster
        self._options = options
        self._plan = plan
        named = {machine: answers[machine] for machine in machines}
        count = len(plan.lines) if plan else 1
        demand = options.guard_variables(options.demand(contents), cluster, named)
        self._placement = place_in_queue(named, demand, cluster.calls.me.name, count)

    def assign(self, job_id: str) -> tuple[dict[str, object], list[Machine]]:
        keeper, backup = self._placement.keeper, self._placement.backup
        fields: dict[str, object] = {
            "workers": [machine.peer for machine in self._placement.addressed],
            "keeper": keeper.peer,
            "backup": backup.peer if backup and self._options.retries else None,
        }
        return fields, [keeper]

    def run(self, specs: list[JobSpec], size: int, display: Display) -> int:
        cluster, placement, plan = self._cluster, self._placement, self._plan
        keeper = placement.keeper
        relaying = relay_warning(self.answers, placement.addressed, cluster.calls.me.peer)
        notes = [*placement.notes, *gpu_warnings(self.answers, placement.addressed), relaying]
        for note in filter(None, [*notes, _describe(specs, size)]):
            display.say(note)
        preflight.check_processes(specs[0], self.answers, display.say)
        keys = [machine.key for machine in placement.addressed]
        launches = [seal_instruction(cluster.keys, keys, spec) for spec in specs]
        me = cluster.calls.me.peer, cluster.calls.me.name
        infos = [spec.status(*me, JobState.QUEUED, workers=[], arguments=spec.arguments) for spec in specs]
        watch = Watch(cluster, infos[0], self.answers, is_sweep=plan is not None)
        session = Session(watch, display, plan.lines if plan else None)
        with session.interrupts.catching():
            if plan:
                plan.stop_replaced(cluster)
            with cluster.history.edit(watch.id) as launch:
                launch.runs |= {info.id: RunRecord(info=info) for info in infos}
                if plan:
                    plan.describe_in(launch)
            _send(cluster, keeper, launches, infos)
            is_stored = _await_files(session, keeper)
            if is_stored:
                if self._options.retries:
                    display.say(_set_up_backup(session, placement, launches))
                offline = "so it must stay online" if keeper.is_local else "so this machine can go offline"
                if relaying and not keeper.is_local:
                    offline = "but this machine must stay online as a relay"
                display.say(f"{keeper} keeps the queue and has all files, {offline}.")
            if self._options.detach and not session.stopper:
                session.show_detached()
                return 0 if is_stored else EXIT_ERROR
            return follow(session, Destinations())


def survey_for_queue(cluster: Cluster, machines: list[Machine]) -> Answers:
    """Ask all machines, because the lines of an earlier sweep may be on any of them."""
    survey = Survey(cluster, dict.fromkeys([*machines, *cluster.machines]))
    survey.of_connected()
    return survey.until(lambda answers: any(isinstance(answers[named], WorkerStatus) for named in machines))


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


def _send(
    cluster: Cluster, keeper: Machine, launches: list[SealedInstruction], infos: list[JobStatus]
) -> None:
    sent = 0
    try:
        for batch in in_batches(launches):
            _send_batch(cluster, keeper, batch)
            sent += len(batch)
    except FrogError as error:
        # If the keeper has received some of these after all, its report replaces this.
        failed = {"state": JobState.FAILED, "detail": f"{keeper.name} did not confirm it."}
        with cluster.history.edit(launch_id(infos[0])) as launch:
            launch.runs |= {info.id: RunRecord(info=info.model_copy(update=failed)) for info in infos[sent:]}
        partly = f" It has the first {sent:,} lines. To queue the others, add --rerun failed." if sent else ""
        raise ConfigError(f"Cannot queue on {keeper.name}: {error}{partly}") from None


def _send_batch(cluster: Cluster, keeper: Machine, launches: list[SealedInstruction]) -> None:
    for _ in range(SEND_ATTEMPTS - 1):
        with suppress(PeerUnreachable, DeadlineExceeded):
            cluster.attempt(keeper, QueueRequest(launches=launches), Done)
            return
    cluster.attempt(keeper, QueueRequest(launches=launches), Done)


def _set_up_backup(session: Session, placement: QueuePlacement, launches: list[SealedInstruction]) -> str:
    """Give the second keeper the jobs, wait until it has their files, and return a message for the user."""
    backup = placement.backup
    consequence = f"so the queue waits whenever {placement.keeper.name} is off."
    if backup is None:
        return f"No other worker can keep a copy, {consequence}"
    try:
        for batch in in_batches(launches):
            _send_batch(session.cluster, backup, batch)
        for jobs in session.polls():
            entries = [job.entries.get(backup) for job in jobs if not job.has_ended]
            lacking = [entry for entry in entries if entry is None or not entry.has_files]
            if not lacking:
                return (
                    f"{backup} keeps a copy of the queue, and takes over if {placement.keeper.name} is off."
                )
            if (entry := lacking[0]) is None or session.stopper:
                break
            session.display.activity(
                backup.name, "Downloading the files", entry.done_bytes, entry.total_bytes
            )
    except FrogError as error:
        return f"warning: {backup.name} cannot keep a copy, {consequence} {error}"
    finally:
        session.display.activity(backup.name, "")
    return f"warning: {backup.name} has not stored a copy of the files, {consequence}"


def _await_files(session: Session, keeper: Machine) -> bool:
    """Return whether the keeper has the files. Ctrl-C ends the wait."""
    try:
        for jobs in session.polls():
            if session.stopper:
                return False
            if failed := next((job for job in jobs if not job.known and job.state is JobState.FAILED), None):
                raise ConfigError(f"Job {failed.full_name} was not queued on {keeper.name}. {failed.reason}")
            waiting = [job for job in jobs if not job.known and not (job.entry and job.entry.has_files)]
            if not waiting:
                return True
            info = waiting[0].info
            session.explain("" if waiting[0].entry else waiting[0].reason)
            session.display.activity(keeper.name, "Downloading the files", info.done_bytes, info.total_bytes)
    finally:
        session.display.activity(keeper.name, "")
    session.display.say(f"warning: {keeper.name} has not received all files. Keep this machine online.")
    return False
