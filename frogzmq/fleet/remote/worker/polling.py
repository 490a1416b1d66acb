"""What a worker asks the other workers in each poll, and what it does with their replies."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import islice

from frogzmq.base.types import PeerId
from frogzmq.errors import FrogError
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.wire import launch, limits
from frogzmq.fleet.remote.sealing import InstructionT
from frogzmq.fleet.remote.worker import discovery, lifecycle
from frogzmq.fleet.remote.worker.health import MACHINE
from frogzmq.fleet.remote.worker.job import Job
from frogzmq.fleet.remote.worker.lifecycle import Origin
from frogzmq.fleet.remote.worker.queue.claims import Answer, Candidate, Claims, assigned_spec
from frogzmq.fleet.remote.worker.service import Worker


class Poller:
    """Builds the requests of each poll, and acts on the replies.

    One thread calls ``begin``, sends each machine its ``request``, and passes the replies to ``end``.
    """

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._storage = worker.storage
        self._queue = worker.storage.queue
        self._claims = Claims(self._queue.fair_share)
        self._request = launch.PollRequest()
        self._keeper_requests: dict[PeerId, launch.PollRequest] = {}
        self._no_space = ""
        self._joining: launch.JobSpec | None = None  # an elastic job that comes before the queued ones

    def begin(self, names: Mapping[PeerId, str]) -> set[PeerId]:
        """Return the machines that must be asked: the jobs' other workers, and the keepers."""
        worker = self._worker
        if self._no_space or self._claims.first:
            self._no_space = self._storage.no_space(worker.name)
        with worker.context.changed:
            worker.names = names
            specs = [job.record.spec for job in worker.active]
            self._request = launch.PollRequest(
                known=[spec.id for spec in specs] or list(islice(reversed(self._storage.jobs), 1)),
                capacity=self._capacity(),
                can_keep=self._queue.can_write,
            )
            self._claims.begin_poll(self._fits, time.monotonic())
            self._keeper_requests = self._requests_to_keepers()
            if self._joining:
                specs.append(self._joining)
            return {*self._keeper_requests, *(peer for spec in specs for peer in spec.workers)}

    def request(self, peer: PeerId) -> launch.PollRequest:
        return self._keeper_requests.get(peer, self._request)

    def _requests_to_keepers(self) -> dict[PeerId, launch.PollRequest]:
        progress = self._queue.replication.take()
        stops = self._queue.forwarded_stops.next_parts()
        requests = {}
        for keeper in {*self._claims.keepers, *progress, *stops}:
            fields = {
                "claim": self._claims.claim_for(keeper),
                "receipts": self._current_statuses(keeper),
                "progress": progress.get(keeper, {}),
                "stops": stops.get(keeper, []),
            }
            requests[keeper] = self._request.model_copy(update=fields)
        return requests

    def _current_statuses(self, keeper: PeerId) -> dict[str, launch.AssignmentStatus]:
        """Update the statuses, so that a keeper learns of an attempt's end before it assigns the next job."""
        statuses = dict(self._claims.statuses_for(keeper))
        for job_id in statuses:
            job = self._storage.jobs.get(job_id)
            if job is not None and job.record.spec.attempt and job.has_ended:
                statuses[job_id] = self._final_status(job)
        return statuses

    def _final_status(self, job: Job) -> launch.AssignmentStatus:
        """Return how an attempt has ended."""
        record = job.record
        if record.outcome is launch.JobState.FINISHED:
            leader = record.training.leader if record.training and record.spec.elastic else None
            if leader in (None, self._worker.peer):
                return launch.AssignmentStatus.FINISHED
            # The leader decides. If it fails or is lost, the next attempt can use this one's final state.
            return launch.AssignmentStatus.INTERRUPTED
        if record.stop is not None or record.has_timed_out:
            return launch.AssignmentStatus.STOPPED
        if record.training is not None and record.training.refusal is not None:
            return launch.AssignmentStatus.REFUSED
        if record.outcome is launch.JobState.FAILED and not record.is_interrupted:
            return launch.AssignmentStatus.FAILED
        # After a reboot, wait until this worker can claim the next attempt, because it has the output.
        is_starting = self._worker.context.resources.devices() is None
        if is_starting or self._worker.is_exiting:
            return launch.AssignmentStatus.TAKEN
        return launch.AssignmentStatus.INTERRUPTED

    def _capacity(self) -> launch.Capacity:
        worker, occupancy = self._worker, self._worker.occupancy
        devices = occupancy.devices()
        obstacles = {
            "is paused": worker.unavailable(),
            "has no space": self._no_space,
            "is starting": devices is None,
        }
        return launch.Capacity(
            launchers=[worker.peer, *map(peer_id_of, worker.policy.settings.allowed)][: limits.HOSTS],
            devices=devices or [],
            unavailable=next((text for text, cause in obstacles.items() if cause), ""),
            is_set_aside=MACHINE in occupancy.set_aside(),
            is_busy=occupancy.is_busy(),
            is_draining=bool(worker.draining()),
        )

    def _fits(self, spec: launch.JobSpec) -> bool:
        worker = self._worker
        is_available = not (worker.unavailable() or worker.draining() or self._no_space or self._joining)
        return is_available and worker.fits(spec.gpus) and worker.occupancy.best_devices(spec) is not None

    def end(
        self, replies: Mapping[PeerId, launch.PollReply], asked_at: float, slow: Collection[PeerId] = ()
    ) -> None:
        """Act on the replies to a request that was sent after ``asked_at``.

        ``slow`` machines are connected but have not replied, as when a download saturates their link.
        """
        worker = self._worker
        worker.tick()  # so that it takes no job after a pause or a denial
        with worker.context.changed:
            for peer, reply in replies.items():
                self._learn(peer, reply)
            own = worker.answer_poll(worker.peer, self.request(worker.peer))  # it may be a keeper too
        answers = {**replies, worker.peer: own}
        has_assignment = any(row.launch for reply in answers.values() for row in reply.assignments)
        if has_assignment or any(row.launch for reply in replies.values() for row in reply.jobs):
            self._no_space = self._storage.no_space(worker.name)
        reports = {peer: {row.id: row for row in reply.jobs} for peer, reply in replies.items()}
        # A machine without a worker is represented by an empty reply.
        alive = {peer for peer, reply in answers.items() if reply.working is not None} | set(slow)
        with worker.context.changed:
            for reply in replies.values():
                for row in reply.jobs:
                    self._pass_stop(row.id, row.stop)
            for job in worker.active:
                self._report(job, reports, alive, asked_at)
            for keeper, reply in answers.items():
                self._claims.on_answer(keeper, self._follow(keeper, reply))
            self._join(reports)
            if self._claims.has_changed(self._fits):
                worker.context.ask_workers()

    def _learn(self, peer: PeerId, reply: launch.PollReply) -> None:
        """Handle the parts of a reply that concern no job of this worker."""
        self._queue.fair_share.merge(reply.turns)
        if reply.working is not None:
            self._worker.occupancy.health.on_report(peer, reply.working, time.monotonic())
        if reply.is_stored:
            has_more = self._queue.replication.on_stored(peer)
            if stops := self.request(peer).stops:
                self._queue.forwarded_stops.remove(peer, stops)
            if has_more or stops:
                self._worker.context.ask_workers()

    def _verify(
        self, job_id: str, sealed: launch.SealedInstruction | None, kind: type[InstructionT]
    ) -> InstructionT | None:
        return discovery.verify(self._worker.keys, self._worker.policy.allows, job_id, sealed, kind)

    def _is_new(self, job_id: str) -> bool:
        return job_id not in self._storage.jobs and job_id not in self._storage.past

    def _pass_stop(self, job_id: str, sealed: launch.SealedInstruction | None) -> bool:
        """Execute an instruction to stop, and return whether it is valid."""
        stop = self._verify(job_id, sealed, launch.StopInstruction)
        if stop is not None and sealed is not None:
            self._worker.stop(stop, sealed)
        return stop is not None

    def _report(self, job: Job, reports: discovery.Replies, alive: set[PeerId], asked_at: float) -> None:
        spec, me, names = job.record.spec, self._worker.peer, self._worker.names
        states = discovery.states_of(spec, reports)
        shortage = job.size_monitor.shortage(spec, states, me, names)
        if shortage := shortage or job.size_monitor.overdue(spec, reports, me, names, asked_at):
            job.post(lifecycle.TooFewMachines(shortage))
        elif loss := job.size_monitor.loss(spec, alive, names, asked_at):
            job.post(lifecycle.TooFewMachines(loss, is_loss=True))
        if spec.elastic and (finisher := discovery.finished_without(spec, reports, me, job.training)):
            reason = lifecycle.finished_elsewhere(names.get(finisher, finisher))
            job.post(lifecycle.Stop(reason, lifecycle.STOP_GRACE_S))
        named = {names.get(peer, peer): state for peer, state in states.items()}
        job.post(lifecycle.Reports(named, asked_at, is_complete={*reports, me} >= set(spec.workers)))

    def _join(self, reports: discovery.Replies) -> None:
        """Join a running elastic job, unless a queued job is older. A claim is withdrawn first."""
        worker, queued = self._worker, self._claims.first
        self._joining = None
        for spec, sealed in discovery.joinable_jobs(worker.keys, worker.policy.allows, reports):
            is_next = not (queued and queued.offer.queued_at < spec.created_at)
            if is_next and self._is_new(spec.id) and worker.fits(spec.gpus) and not worker.draining():
                if spec.keeper and worker.occupancy.best_devices(spec) is None:
                    continue
                if worker.memory_shortage(spec.gpus, spec.gpu_memory_bytes):
                    continue
                self._joining = spec
                if self._claims.is_bound:
                    return
                with suppress(FrogError):  # it is in the event log
                    worker.accept(spec, sealed, Origin.OTHER_WORKER, self._no_space)
                    self._joining = None

    def _follow(self, keeper: PeerId, reply: launch.PollReply) -> Answer:
        statuses = {row.id: self._take(keeper, row) for row in reply.assignments}
        return Answer(
            time.monotonic(),
            [job for offer in reply.offers if (job := self._candidate(keeper, offer))],
            {job_id: status for job_id, status in statuses.items() if status},
            has_assignment=any(not status and self._is_new(job_id) for job_id, status in statuses.items()),
        )

    def _candidate(self, keeper: PeerId, offer: launch.QueueOffer) -> Candidate | None:
        spec = self._verify(offer.id, offer.launch, launch.JobSpec)
        if spec is None or keeper not in spec.keepers or not self._could_run(spec):
            return None
        return Candidate(offer, spec, peer_id_of(offer.launch.sender), keeper)

    def _could_run(self, spec: launch.JobSpec) -> bool:
        devices = self._worker.context.resources.devices()
        return self._worker.peer in spec.workers and (devices is None or spec.gpus <= len(devices))

    def _take(self, keeper: PeerId, row: launch.Assignment) -> launch.AssignmentStatus | None:
        """Start or stop an assigned job. Return None while this worker still needs its keeper."""
        worker = self._worker
        job_id = row.attempt.job if row.attempt else row.id
        is_stopped = self._pass_stop(job_id, row.stop)
        if (job := self._storage.jobs.get(row.id)) is not None:
            if job.record.spec.attempt is None and (is_stopped or job.has_ended):
                return launch.AssignmentStatus.STOPPED
            if job.has_ended:
                return self._final_status(job)
            may_cancel = job.record.spec.attempt and keeper in job.record.spec.keepers
            if row.cancel and may_cancel and job.lifecycle.outcome is None:
                job.post(lifecycle.Stop(row.cancel, lifecycle.STOP_GRACE_S))
            return launch.AssignmentStatus.TAKEN if job.workspace.has_files or job.record.starts else None
        if row.attempt and job_id in self._storage.past:
            return launch.AssignmentStatus.STOPPED
        spec = self._verify(job_id, row.launch, launch.JobSpec)
        if spec is not None:
            spec = assigned_spec(spec, keeper, row, worker.peer)
        if not spec or not row.launch or not self._is_new(row.id) or not self._could_run(spec):
            return launch.AssignmentStatus.DROPPED
        if worker.fits(spec.gpus):
            with suppress(FrogError):  # it is in the event log, and the keeper repeats the assignment
                worker.accept(spec, row.launch, Origin.LAUNCHER, self._no_space)
        return None
