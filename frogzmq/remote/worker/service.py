"""The worker's jobs, and its answers to requests. Every access check is in this module."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import TypeVar

from frogzmq.errors import ConfigError, FrogError
from frogzmq.files import describe_os_error
from frogzmq.keys.keys import KeyPair, peer_id_of
from frogzmq.platform import files
from frogzmq.remote.names import quote_job
from frogzmq.remote.sealing import open_order
from frogzmq.remote.worker import lifecycle, orders
from frogzmq.remote.worker.admission import RefusalLimiter, Reservation
from frogzmq.remote.worker.job import Job, JobContext
from frogzmq.remote.worker.lifecycle import Origin
from frogzmq.remote.worker.records import JobRecord, new_job_dir
from frogzmq.remote.worker.settings import Policy
from frogzmq.remote.worker.storage import Storage
from frogzmq.remote.worker.validation import check_spec
from frogzmq.types import PeerId
from frogzmq.wire import launch, limits
from frogzmq.wire.launch import JobSpec, JobState, JobStatus, KnownJob, Results, SealedOrder, StopOrder
from frogzmq.wire.messages.base import WireModel

ModelT = TypeVar("ModelT", bound=WireModel)

PREVIOUS_JOB_WAIT_S = 5.0  # how long a launch waits for a job that is stopping, or for another reservation
PROGRESS_INTERVAL_S = 0.25
REPLY_BYTES = limits.CALL_BYTES - 4096  # leaves space for the header and the encryption


class Worker:
    """Runs one job at a time. Thread-safe.

    Attributes:
        name: This machine's name.
        is_exiting: Makes the worker unavailable, like a pause.
    """

    def __init__(self, directory: Path, keys: KeyPair, policy: Policy, context: JobContext) -> None:
        self.keys = keys
        self.name = ""
        self.is_exiting = False
        self._policy = policy
        self._context = context
        self._changed = context.changed
        self.storage = Storage(directory, context)
        self._jobs = self.storage.jobs
        self._past = self.storage.past
        self._reservation = Reservation()
        self._names: Mapping[PeerId, str] = {}
        self._refusals = RefusalLimiter()
        with self._changed:
            for job in self._jobs.values():
                job.begin()

    @property
    def current(self) -> Job | None:
        """The job that has not ended. Hold the lock to use it."""
        return next((job for job in self._jobs.values() if not job.has_ended), None)

    def unavailable(self) -> str:
        if self.is_exiting:
            return "The worker was stopped."
        return self._policy.settings.unavailable(datetime.now())

    def tick(self) -> None:
        """Apply the settings and the passage of time to the jobs."""
        with self._changed:
            try:
                self._policy.refresh()
            except ConfigError as error:
                self._context.announce("warning", str(error))
            for job in self._jobs.values():
                if job.has_ended:
                    continue
                if not self._policy.allows(job.record.order.sender):
                    reason = f"{job.record.launcher_name} is no longer allowed to run jobs on {self.name}."
                    job.post(lifecycle.Stop(reason, lifecycle.LEAVE_GRACE_S))
                job.post(lifecycle.Tick(self.unavailable()))

    # ------------------------------------------------------------------------------------- requests
    def handle(self, sender: str, request: launch.WorkerRequest) -> WireModel:
        """Answer an authenticated request from the owner of the public key ``sender``."""
        with self._changed:
            self.tick()  # a command that has just changed the settings expects them to be in effect
            if isinstance(request, launch.OrdersRequest):
                return self._list_orders(peer_id_of(sender), request)
            self._require_allowed(sender, request.type)
        if isinstance(request, launch.CleanRequest):
            if sender != self.keys.public:
                raise ConfigError(f"Only the owner of {self.name} can run `frogzmq worker clean` there.")
            self.storage.clean(request.discard)
            return launch.Done()
        if isinstance(request, launch.StatusRequest):
            return self._status(request)
        no_space = self.storage.no_space(self.name) if isinstance(request, launch.LaunchRequest) else ""
        return self._handle_for_job(sender, request, no_space)

    def _handle_for_job(self, sender: str, request: launch.WorkerRequest, no_space: str) -> WireModel:
        with self._changed:
            match request:
                case launch.ReserveRequest():
                    self._reserve(sender, request)
                case launch.LaunchRequest():
                    return self._launch(request.order, no_space)
                case launch.JobStopRequest():
                    self._require_allowed(request.order.sender, request.type)
                    order = open_order(self.keys, request.order, StopOrder)
                    self._stop(order, request.order)
                    return self._find(order.id).status()
                case launch.LogRequest():
                    return self._read_log(sender, request)
                case launch.FilesRequest():
                    return self._export(request)
                case launch.FetchedRequest():
                    self._mark_fetched(request)
            return launch.Done()

    def _status(self, request: launch.StatusRequest) -> launch.WorkerStatus:
        no_space, max_bytes = self.storage.no_space(self.name), self.storage.max_content_bytes()
        with self._changed:
            keys = sorted(
                ((job.record.spec.created_at, id_) for id_, job in self._jobs.items()), reverse=True
            )
            ids = [key[1] for key in keys if request.before is None or key < request.before]
            jobs = _fit(self._jobs[job_id].status() for job_id in ids)
            return launch.WorkerStatus(
                name=self.name,
                unavailable=self.unavailable(),
                no_space=no_space,
                max_content_bytes=max_bytes,
                jobs=jobs,
                has_more=len(jobs) < len(ids),
            )

    def _require_allowed(self, key: str, action: str) -> None:
        if self._policy.allows(key):
            return
        name = self._name_of(key)
        peer = peer_id_of(key)
        self._log_refusal(
            key, action, f"Refused a {action} request from {name} ({peer}), which is not allowed."
        )
        raise ConfigError(
            f"{name} is not allowed to use the worker on {self.name}. To allow it, the owner of {self.name} "
            f"must run `frogzmq worker allow {peer}` there."
        )

    def _log_refusal(self, key: str, subject: str, text: str) -> None:
        if self._refusals.should_log(key, subject):
            self._context.announce("refused", text)

    def _name_of(self, key: str) -> str:
        peer = peer_id_of(key)
        if key == self.keys.public:
            return self.name
        return self._names.get(peer) or self._policy.settings.allowed.get(key) or peer

    def _find(self, job_id: str) -> Job:
        if job_id not in self._jobs:
            raise ConfigError(f"The worker on {self.name} has no job {job_id[:6]}.")
        return self._jobs[job_id]

    def _wait_for_turn(self, job_id: str) -> None:
        """Wait briefly while another job is about to end or about to be launched."""

        def is_decided() -> bool:
            if (job := self.current) is not None:
                return job.machine.outcome is None
            return not self._reservation.rival_of(job_id)

        self._changed.wait_for(lambda: job_id in self._jobs or is_decided(), PREVIOUS_JOB_WAIT_S)

    def _reserve(self, sender: str, request: launch.ReserveRequest) -> None:
        if request.cancel:
            self._reservation.release(request.id)
            self._changed.notify_all()
        else:
            self._wait_for_turn(request.id)
            self._check_free(request.id)
            self._reservation.take(request.id, self._name_of(sender))

    def _launch(self, order: SealedOrder, no_space: str) -> JobStatus:
        self._require_allowed(order.sender, "launch")
        spec = open_order(self.keys, order, JobSpec)
        self._wait_for_turn(spec.id)
        self._require_allowed(order.sender, "launch")
        job = self._jobs.get(spec.id)
        if job is None:
            return self._accept(spec, order, Origin.LAUNCHER, no_space).status()
        record = job.record
        if order.sender != record.order.sender:
            raise ConfigError(
                f"Only {record.launcher_name} can change job {job.name}, because it launched it."
            )
        record.order = order
        record.spec = record.spec.model_copy(update={"workers": spec.workers, "unwilling": spec.unwilling})
        job.save()
        return job.status()

    def _accept(self, spec: JobSpec, order: SealedOrder, origin: Origin, no_space: str) -> Job:
        name = self._name_of(order.sender)
        directory = new_job_dir(self.storage.jobs_dir, spec.id)
        record = JobRecord(spec=spec, order=order, launcher_name=name, accepted_at=time.time())
        try:
            self._check_acceptable(spec)
            if no_space:
                raise ConfigError(no_space)
            try:
                files.make_private_dir(directory)
            except OSError as error:
                raise ConfigError(
                    f"Cannot create {directory}: {describe_os_error(error, directory)}."
                ) from None
            record.save(directory)
        except FrogError as error:
            self._log_refusal(order.sender, spec.id, f"Refused job {spec.full_name} from {name}. {error}")
            raise
        job = self._jobs[spec.id] = Job(directory, record, origin, self._context)
        job.begin()
        self._reservation.release(spec.id)
        self._changed.notify_all()
        route = " Another worker passed it on." if origin is Origin.OTHER_WORKER else ""
        self._context.announce(
            "launch",
            f"Job {spec.full_name} from {name} ({peer_id_of(order.sender)}) runs {spec.script}.{route}",
        )
        job.post(lifecycle.Tick(self.unavailable()))
        return job

    def _check_acceptable(self, spec: JobSpec) -> None:
        check_spec(spec)
        if peer_id_of(self.keys.public) not in spec.workers:
            raise ConfigError(f"{self.name} is not among the machines of job {spec.full_name}.")
        if spec.id in self._past:
            raise ConfigError(f"Job {spec.full_name} has already ended on {self.name}.")
        self._check_free(spec.id)
        if (reason := self.unavailable()) and not spec.elastic:
            raise ConfigError(
                f"{reason} Until then, {self.name} accepts only elastic jobs (--nnodes MIN:MAX)."
            )

    def _check_free(self, job_id: str) -> None:
        if (job := self.current) is not None:
            raise ConfigError(
                f"{self.name} runs one job at a time, and job {job.name} from {job.record.launcher_name} is "
                f"{job.machine.state} there. Wait for it to end, or run `frogzmq stop {quote_job(job.name)}`."
            )
        if launcher := self._reservation.rival_of(job_id):
            raise ConfigError(f"{self.name} runs one job at a time, and {launcher} is launching one there.")
        if self.is_exiting:
            raise ConfigError(f"The worker on {self.name} is exiting.")

    def _export(self, request: launch.FilesRequest) -> launch.FilesReply:
        job = self._find(request.id)
        if not (job.record.other_files if request.other_files else job.results is not Results.NONE):
            raise ConfigError(f"The worker on {self.name} has no such files of job {job.name}.")
        return job.export(request.wait_s, other_files=request.other_files)

    def _mark_fetched(self, request: launch.FetchedRequest) -> None:
        job = self._find(request.id)
        if job.results.must_be_kept:
            job.record.fetched = Results.FETCHED if request.is_complete else Results.PARTLY_FETCHED
            job.save()

    def _stop(self, order: StopOrder, sealed: SealedOrder) -> None:
        job = self._jobs.get(order.id)
        if job is None:
            self._past.add(order.id)
            return
        if job.record.stop is None or (order.force and job.record.stop != sealed and not job.has_ended):
            job.record.stop = sealed
            job.save()
        name = self._name_of(sealed.sender)
        reason = (
            f"{name} ended it, because {order.reason}."
            if order.reason
            else f"`frogzmq stop` was run on {name}."
        )
        job.post(lifecycle.Stop(reason, 0.0 if order.force else lifecycle.STOP_GRACE_S, name))

    def _read_log(self, sender: str, request: launch.LogRequest) -> launch.LogReply:
        job = self._find(request.id)
        before = job.status()
        deadline = time.monotonic() + request.wait_s
        while not job.has_ended and job.log.size <= request.offset and job.status() == before:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0 or self.is_exiting:
                break
            self._changed.wait(min(remaining_s, PROGRESS_INTERVAL_S))
        self._require_allowed(sender, request.type)
        offset, data = job.log.read(request.offset, limits.LOG_BYTES)
        return launch.LogReply(offset=offset, data=data, size=job.log.size, status=job.status())

    def _list_orders(self, peer: PeerId, request: launch.OrdersRequest) -> launch.OrdersReply:
        """Describe the jobs that list ``peer``. Their orders are encrypted for their recipients."""
        rows = []
        for job_id, job in reversed(self._jobs.items()):
            record = job.record
            is_known = job_id in request.known
            is_joinable = record.spec.elastic and job.machine.outcome is None and not is_known
            if peer in record.spec.workers and (is_known or is_joinable):
                order = record.order if is_joinable else None
                rows.append(KnownJob(id=job_id, state=job.machine.state, launch=order, stop=record.stop))
            elif peer in record.spec.workers:
                rows.append(KnownJob(id=job_id, state=job.machine.state))
        past = [job_id for job_id in request.known if job_id in self._past and job_id not in self._jobs]
        if past and self._past.save():  # otherwise the job could still start after a crash
            rows += [KnownJob(id=job_id, state=JobState.STOPPED) for job_id in past]
        return launch.OrdersReply(jobs=_fit(sorted(rows, key=lambda row: row.id not in request.known)))

    # ------------------------------------------------------------------------- orders of other workers
    def begin_round(self, names: Mapping[PeerId, str]) -> tuple[launch.OrdersRequest, list[PeerId] | None]:
        """Return the request for other workers, and the machines of the current job, if there is one."""
        with self._changed:
            self._names = names
            job = self.current
            if job is not None:
                return launch.OrdersRequest(known=[job.record.spec.id]), job.record.spec.workers
            return launch.OrdersRequest(known=list(self._jobs)[-1:]), None

    def end_round(self, replies: orders.Replies, asked_at: float) -> None:
        """Act on the replies to a request that was sent after ``asked_at``."""
        has_offers = any(row.launch for jobs in replies.values() for row in jobs.values())
        no_space = self.storage.no_space(self.name) if has_offers else ""
        with self._changed:
            allows = self._policy.allows
            for jobs in replies.values():
                for row in jobs.values():
                    stop = orders.verify(self.keys, allows, row.id, row.stop, StopOrder)
                    if stop is not None and row.stop is not None:
                        self._stop(stop, row.stop)
            if (job := self.current) is not None:
                spec = job.record.spec
                states = orders.states_of(spec, replies)
                named = {self._names.get(peer, peer): state for peer, state in states.items()}
                me = peer_id_of(self.keys.public)
                if shortage := job.attendance.shortage(spec, states, me, self._names):
                    job.post(lifecycle.TooFewMachines(shortage))
                job.post(lifecycle.Reports(named, asked_at, is_complete={*replies, me} >= set(spec.workers)))
                return
            for spec, order in orders.joinable_jobs(self.keys, allows, replies):
                if spec.id not in self._jobs and spec.id not in self._past and self.current is None:
                    try:
                        self._accept(spec, order, Origin.OTHER_WORKER, no_space)
                    except FrogError:  # it is in the event log
                        continue


def _fit(rows: Iterable[ModelT]) -> list[ModelT]:
    """Return the first rows that fit into a reply."""
    kept: list[ModelT] = []
    remaining = REPLY_BYTES - 8 * limits.TEXT_CHARS
    for row in islice(rows, limits.LISTED_JOBS):
        remaining -= len(row.model_dump_json().encode()) + 1
        if remaining < 0:
            break
        kept.append(row)
    return kept
