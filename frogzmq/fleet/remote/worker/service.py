"""The worker's jobs, and its answers to requests. Every access check is in this module."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from itertools import chain, islice
from pathlib import Path
from typing import TypeVar

from frogzmq import __version__
from frogzmq.base.files import disk_of, explain_os_errors
from frogzmq.base.platform import files
from frogzmq.base.platform.memory import total_memory
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError, FrogError, WireError
from frogzmq.fabric.client.job_metrics import read_metrics
from frogzmq.fabric.keys.keys import KeyPair, peer_id_of
from frogzmq.fabric.runtime.upgrade import upgrade_command
from frogzmq.fabric.wire import launch, limits
from frogzmq.fabric.wire.launch import (
    JobSpec,
    JobState,
    JobStatus,
    Results,
    SealedInstruction,
    StopInstruction,
)
from frogzmq.fabric.wire.messages.base import WireModel
from frogzmq.fleet.remote.channel import BODY_BYTES
from frogzmq.fleet.remote.names import join_names, quote_job
from frogzmq.fleet.remote.sealing import open_instruction
from frogzmq.fleet.remote.slots import count_gpus, lacks_memory
from frogzmq.fleet.remote.worker import lifecycle
from frogzmq.fleet.remote.worker.admission import RefusalLimiter, Reservation
from frogzmq.fleet.remote.worker.discovery import can_be_joined
from frogzmq.fleet.remote.worker.health import MACHINE
from frogzmq.fleet.remote.worker.job import Job, JobContext
from frogzmq.fleet.remote.worker.lifecycle import Origin
from frogzmq.fleet.remote.worker.lock import is_upgrading
from frogzmq.fleet.remote.worker.occupancy import Occupancy
from frogzmq.fleet.remote.worker.queue.entries import Entry
from frogzmq.fleet.remote.worker.records import JobRecord, new_job_dir
from frogzmq.fleet.remote.worker.settings import DRAINING_TEXT, Policy
from frogzmq.fleet.remote.worker.storage import Storage
from frogzmq.fleet.remote.worker.validation import check_spec

ModelT = TypeVar("ModelT", bound=WireModel)

PREVIOUS_JOB_WAIT_S = 5.0  # how long a launch waits for a job that is stopping, or for another reservation
PROGRESS_INTERVAL_S = 0.25
RECENT_JOBS = 32  # that a worker mentions to another one without being asked for them
MAX_ASSIGNMENTS = limits.DEVICES  # in one reply


class Worker:
    """Runs one job, or several that share its devices, and keeps queued jobs. Thread-safe.

    Attributes:
        name: This machine's name.
        is_exiting: Makes the worker unavailable, like a pause.
        is_outdated: Whether another build of frogzmq has been installed, which makes the worker drain.
        names: The names of the other machines.
        new_pollers: The machines that have polled it since its own last poll. Use it with the lock.
    """

    def __init__(self, directory: Path, keys: KeyPair, policy: Policy, context: JobContext) -> None:
        self.keys = keys
        self.name = ""
        self.is_exiting = False
        self.is_outdated = False
        self.policy = policy
        self.context = context
        self.names: Mapping[PeerId, str] = {}
        self.port = 0
        self.direct_links: dict[PeerId, bool] = {}
        self.new_pollers: set[PeerId] = set()
        self._changed = context.changed
        self._directory = directory
        self.storage = Storage(directory, context)
        self._jobs = self.storage.jobs
        self.occupancy = Occupancy(self._jobs, context.resources)
        self._past = self.storage.past
        self._queue = self.storage.queue
        self._allowed: set[str] | None = None  # when the queue was last checked for revoked launchers
        self._reservation = Reservation()
        self._refusals = RefusalLimiter()
        with self._changed:
            for job in self._jobs.values():
                job.begin()
            self._queue.begin(self.peer)

    @property
    def peer(self) -> PeerId:
        return peer_id_of(self.keys.public)

    @property
    def active(self) -> list[Job]:
        """The jobs that have not ended. Hold the lock to use them."""
        return self.occupancy.active

    def unavailable(self) -> str:
        if self.is_exiting:
            return "The worker was stopped."
        return self.policy.settings.unavailable(datetime.now())

    def draining(self) -> str:
        """Return why the worker is draining, or an empty string. Hold the lock to call this."""
        if is_upgrading(self._directory):
            return "The worker is draining for an upgrade, and takes no new jobs until that has ended."
        if self.is_outdated:
            resources = self.context.resources
            return (
                "The worker is draining, because its installation of frogzmq has changed. To restart it once "
                f"its jobs have ended, run `{upgrade_command(resources.runtime_dir, resources.env)}` on "
                f"{self.name}."
            )
        return DRAINING_TEXT if self.policy.settings.draining else ""

    def tick(self) -> None:
        """Apply the settings and the passage of time to the jobs."""
        with self._changed:
            try:
                self.policy.refresh()
            except ConfigError as error:
                self.context.announce("warning", str(error))
            for job in self.active:
                if reason := self._revocation(job.record):
                    job.post(lifecycle.Stop(reason, lifecycle.LEAVE_GRACE_S))
                job.post(lifecycle.Tick(self.unavailable()))
            is_checked = not self.name or self._allowed == self.policy.settings.allowed.keys()
            if not is_checked and self._queue.end_waiting(JobState.STOPPED, self._revocation):
                self._allowed = set(self.policy.settings.allowed)

    def _revocation(self, job: JobRecord | Entry) -> str:
        if self.policy.allows(job.order.sender):
            return ""
        return f"{job.launcher_name} is no longer allowed to run jobs on {self.name}."

    # ------------------------------------------------------------------------------------- requests
    def handle(self, sender: str, request: launch.WorkerRequest) -> WireModel:
        """Answer an authenticated request from the owner of the public key ``sender``."""
        with self._changed:
            self.tick()  # a command that has just changed the settings expects them to be in effect
            if isinstance(request, launch.PollRequest):
                self.new_pollers.add(peer_id_of(sender))
                return self.answer_poll(peer_id_of(sender), request)
            self._require_allowed(sender, request.type)
        if isinstance(request, launch.CleanRequest):
            if sender != self.keys.public:
                raise ConfigError(f"Only the owner of {self.name} can run `frogzmq worker clean` there.")
            self.storage.clean(request.discard)
            return launch.Done()
        if isinstance(request, launch.StatusRequest):
            return self._status(peer_id_of(sender), request)
        needs_space = isinstance(request, launch.LaunchRequest | launch.QueueRequest)
        no_space = self.storage.no_space(self.name) if needs_space else ""
        return self._handle_for_job(sender, request, no_space)

    def _handle_for_job(self, sender: str, request: launch.WorkerRequest, no_space: str) -> WireModel:
        with self._changed:
            match request:
                case launch.ReserveRequest():
                    self._reserve(sender, request)
                case launch.LaunchRequest():
                    return self._launch(request.order, no_space)
                case launch.JobStopRequest():
                    stop, sealed = self._open_stop(request.order)
                    self.stop(stop, sealed)
                    return self._find(stop.id).status()
                case launch.QueueRequest():
                    self._stop_queued(list(map(self._open_stop, request.stops)), request.forward_to)
                    self._enqueue(request.launches, no_space)
                case launch.MetricsRequest():
                    return read_metrics(self._find(request.id).directory)
                case launch.RecordedRequest():
                    self._mark_recorded(sender, request)
                case launch.LogRequest():
                    return self._read_log(sender, request)
                case launch.FilesRequest():
                    return self._export(request)
                case launch.FetchedRequest():
                    self._mark_fetched(sender, request)
            return launch.Done()

    def _status(self, viewer: PeerId, request: launch.StatusRequest) -> launch.WorkerStatus:
        no_space, cached_bytes = self.storage.no_space(self.name), self.storage.cached_bytes()
        store, free_bytes = self.context.resources.store, disk_of(self.storage.jobs_dir).free
        with self._changed:
            entries = self._queue.entries.items()
            specs = {job_id: entry.spec for job_id, entry in entries if not entry.progress.is_recorded}
            specs |= {job_id: job.record.spec for job_id, job in self._jobs.items()}
            keys = [(spec.created_at, spec.id) for spec in specs.values() if _is_selected(spec, request.only)]
            ids = [key[1] for key in sorted(keys, reverse=True) if not request.before or key < request.before]
            describe = self._queue.describer(viewer, self._name_of_peer)
            rows = _fit(
                self._jobs[job_id].status(viewer) if job_id in self._jobs else describe(job_id)
                for job_id in ids
            )
            return launch.WorkerStatus(
                name=self.name,
                unavailable=self.unavailable(),
                draining=self.draining(),
                no_space=no_space,
                max_content_bytes=store.max_bytes + cached_bytes,  # what is cached need not fit
                jobs=[row for row in rows if row.id in self._jobs],
                queue=[row for row in rows if row.id not in self._jobs],
                has_more=len(rows) < len(ids),
                version=__version__,
                devices=self.occupancy.devices(),
                memory_bytes=total_memory(),
                free_disk_bytes=free_bytes,
                capacity_bytes=free_bytes + cached_bytes + self.storage.stored_bytes(),
                is_set_aside=MACHINE in self.occupancy.set_aside(),
                health=self.occupancy.describe_health(),
                polled_by=self._queue.polled_by(),
                gpu_problem=self.context.resources.accelerators.problem,
                port=self.port,
                direct_links=self.direct_links,
            )

    def _require_allowed(self, key: str, action: str) -> None:
        if self.policy.allows(key):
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
            self.context.announce("refused", text)

    def _name_of(self, key: str) -> str:
        peer = peer_id_of(key)
        if key == self.keys.public:
            return self.name
        return self.names.get(peer) or self.policy.settings.allowed.get(key) or peer

    def _name_of_peer(self, peer: PeerId) -> str:
        return self.name if peer == self.peer else self.names.get(peer, peer)

    def _find(self, job_id: str) -> Job:
        if job_id not in self._jobs:
            raise ConfigError(f"The worker on {self.name} has no job {job_id[:6]}.")
        return self._jobs[job_id]

    def fits(self, gpus: int) -> bool:
        """Return whether a job that no launcher has announced could start now. Hold the lock to call this."""
        is_free = self.occupancy.allocate(gpus, self.active) is not None
        return is_free and not self.is_exiting and not self._reservation.other_holder("")

    def memory_shortage(self, gpus: int, min_bytes: int | None) -> str:
        """Return why the free GPUs lack memory for a job with --gpus or --gpu-memory, or an empty string."""
        if not gpus and not min_bytes:
            return ""
        devices = self.occupancy.devices() or []
        filled = [index for index, device in enumerate(devices) if lacks_memory(device, min_bytes)]
        if devices and self.occupancy.allocate(gpus, self.active, filled) is not None:
            return ""
        return (
            f"{self.name} has too few GPUs with enough free memory; see `frogzmq jobs`. To wait for them, "
            "pass --queue. If the job needs less memory, say how much with --gpu-memory."
        )

    def _wait_for_turn(self, job_id: str, gpus: int) -> None:
        """Wait briefly while another job is about to end or about to be launched."""

        def is_decided() -> bool:
            if gpus and self.context.resources.devices() is None:
                return False
            if self.occupancy.allocate(gpus, self.active) is None:
                continuing = [job for job in self.active if job.lifecycle.outcome is None]
                return self.occupancy.allocate(gpus, continuing) is None
            return not self._reservation.other_holder(job_id)

        self._changed.wait_for(lambda: job_id in self._jobs or is_decided(), PREVIOUS_JOB_WAIT_S)

    def _refuse_if_draining(self, job_id: str) -> None:
        """Refuse a launch, unless it has a reservation: its other machines may have started already."""
        if not self._reservation.is_for(job_id) and (reason := self.draining()):
            raise ConfigError(f"{reason} To wait for {self.name}, pass --queue.")

    def _reserve(self, sender: str, request: launch.ReserveRequest) -> None:
        if request.cancel:
            self._reservation.release(request.id)
            self._changed.notify_all()
        else:
            self._wait_for_turn(request.id, request.gpus)
            self._refuse_if_draining(request.id)
            self._require_devices(request.id, request.gpus)
            if shortage := self.memory_shortage(request.gpus, request.gpu_memory_bytes):
                raise ConfigError(shortage)
            self._reservation.take(request.id, self._name_of(sender))

    def _launch(self, sealed: SealedInstruction, no_space: str) -> JobStatus:
        self._require_allowed(sealed.sender, "launch")
        spec = open_instruction(self.keys, sealed, JobSpec)
        if spec.keeper is not None:
            raise ConfigError(f"Job {spec.full_name} is queued, so only its keeper can start it.")
        self._wait_for_turn(spec.id, spec.gpus)
        self._require_allowed(sealed.sender, "launch")
        job = self._jobs.get(spec.id)
        if job is None:
            self._refuse_if_draining(spec.id)
            return self.accept(spec, sealed, Origin.LAUNCHER, no_space).status(peer_id_of(sealed.sender))
        record = job.record
        if sealed.sender != record.order.sender:
            raise ConfigError(
                f"Only {record.launcher_name} can change job {job.name}, because it launched it."
            )
        record.order = sealed.emptied() if record.outcome else sealed
        record.spec = record.spec.model_copy(update={"workers": spec.workers, "unwilling": spec.unwilling})
        job.save()
        return job.status(peer_id_of(sealed.sender))

    def accept(self, spec: JobSpec, sealed: SealedInstruction, origin: Origin, no_space: str) -> Job:
        """Start a job from an allowed launcher, or raise ``ConfigError``. Hold the lock to call this."""
        name = self._name_of(sealed.sender)
        directory = new_job_dir(self.storage.jobs_dir, spec.id)
        record = JobRecord(spec=spec, order=sealed, launcher_name=name, accepted_at=time.time())
        earlier = self._jobs.get(spec.attempt.resumes or "") if spec.attempt else None
        if earlier is not None and earlier.record.spec.job_id == spec.job_id and earlier.has_ended:
            record.resumes = earlier.directory.name if earlier.record.starts else earlier.record.resumes
        record.follows = self.storage.find_predecessor(spec, sealed.sender)
        try:
            record.devices = self._check_acceptable(spec)
            if no_space:
                raise ConfigError(no_space)
            with explain_os_errors(f"Cannot create {directory}", directory):
                files.make_private_dir(directory)
            record.save(directory)
        except FrogError as error:
            self._log_refusal(sealed.sender, spec.id, f"Refused job {spec.full_name} from {name}. {error}")
            raise
        job = self._jobs[spec.id] = Job(directory, record, origin, self.context)
        self.occupancy.add(job)
        job.begin()
        self._reservation.release(spec.id)
        self._changed.notify_all()
        route = " Another worker passed it on." if origin is Origin.OTHER_WORKER else ""
        self.context.announce(
            "launch",
            f"Job {spec.full_name} from {name} ({peer_id_of(sealed.sender)}) runs {spec.script}.{route}",
        )
        job.post(lifecycle.Tick(self.unavailable()))
        return job

    def _check_new(self, spec: JobSpec) -> None:
        check_spec(spec)
        if self.peer not in spec.workers:
            raise ConfigError(f"{self.name} is not among the machines of job {spec.full_name}.")
        if spec.id in self._past:
            raise ConfigError(f"Job {spec.full_name} has already ended on {self.name}.")

    def _check_acceptable(self, spec: JobSpec) -> list[int]:
        """Return the job's devices."""
        self._check_new(spec)
        devices = self._require_devices(spec.id, spec.gpus)
        if (reason := self.unavailable()) and not spec.elastic:
            raise ConfigError(
                f"{reason} Until then, {self.name} accepts only elastic jobs (--nnodes MIN:MAX)."
            )
        if spec.keeper is None and (shortage := self.memory_shortage(spec.gpus, spec.gpu_memory_bytes)):
            raise ConfigError(shortage)
        return self.occupancy.best_devices(spec) or devices

    def _require_devices(self, job_id: str, gpus: int) -> list[int]:
        """Return the devices that a job would get, or raise ``ConfigError`` if the worker is not free."""
        present = self.context.resources.devices() if gpus else []
        if present is None:
            raise ConfigError(f"{self.name} is still counting its GPUs. Try again, or pass --queue.")
        if gpus > len(present):
            raise ConfigError(f"{self.name} has {count_gpus(len(present))}, but --gpus asks for {gpus}.")
        devices = self.occupancy.allocate(gpus, self.active)
        if devices is None:
            job = self.active[0]
            raise ConfigError(
                f"{self.name} is busy: job {job.name} from {job.record.launcher_name} is "
                f"{job.lifecycle.state} there. To wait for it, pass --queue. To end it, run "
                f"`frogzmq stop {quote_job(job.name)}`."
            )
        if launcher := self._reservation.other_holder(job_id):
            raise ConfigError(f"{launcher} is launching a job on {self.name}. To wait for it, pass --queue.")
        if self.is_exiting:
            raise ConfigError(f"The worker on {self.name} is exiting.")
        return devices

    def _export(self, request: launch.FilesRequest) -> launch.FilesReply:
        job = self._find(request.id)
        if not job.has_ended and not job.record.starts:
            return launch.FilesReply(is_live=True, is_empty=True)
        if job.has_ended and not job.can_export(other_files=request.other_files):
            raise ConfigError(f"The worker on {self.name} has no such files of job {job.name}.")
        return job.export(request.wait_s, other_files=request.other_files)

    def _mark_fetched(self, sender: str, request: launch.FetchedRequest) -> None:
        """Record a fetch. A queued job's results stay until its launcher, which may be offline, has them."""
        job = self._find(request.id)
        if job.record.spec.keeper is not None and sender != job.record.order.sender:
            return
        if request.other_files:
            job.record.are_other_files_fetched |= request.is_complete and job.has_ended
            job.save()
        elif job.results.must_be_kept:
            job.record.fetched = Results.FETCHED if request.is_complete else Results.PARTLY_FETCHED
            job.save()
            if request.is_complete and job.record.spec.sync_output:
                self.context.in_background(job.workspace.synced.release, lambda error: None)

    def _mark_recorded(self, sender: str, request: launch.RecordedRequest) -> None:
        """Release the logs of jobs, and the files of superseded attempts. Only their launcher may do that."""
        for job in filter(None, map(self._jobs.get, request.ids)):
            record = job.record
            is_superseded = request.are_superseded and record.spec.attempt is not None
            if job.has_ended and record.order.sender == sender and (record.awaits_record or is_superseded):
                record.is_recorded = True
                if is_superseded:
                    record.is_superseded, record.other_files = True, ""
                job.save()
        entries = filter(None, map(self._queue.entries.get, request.ids))
        self._queue.on_recorded({entry.spec.id for entry in entries if entry.order.sender == sender})

    def _enqueue(self, launches: list[SealedInstruction], no_space: str) -> None:
        new = []
        for sealed in launches:
            self._require_allowed(sealed.sender, "launch")
            spec = open_instruction(self.keys, sealed, JobSpec)
            if self.peer not in spec.keepers:
                raise ConfigError(f"{self.name} is not the keeper of job {spec.full_name}.")
            if spec.id not in self._queue.entries and spec.id not in self._jobs:
                self._check_new(spec)
                new.append((spec, sealed))
        if not new:
            return
        if no_space:
            raise ConfigError(no_space)
        self._queue.add(new, self._name_of)
        names = join_names(spec.full_name for spec, _ in new)
        self.context.announce("queued", f"{self._name_of(new[0][1].sender)} has queued {names} here.")
        self.context.ask_workers()

    def _open_stop(self, sealed: SealedInstruction) -> tuple[StopInstruction, SealedInstruction]:
        self._require_allowed(sealed.sender, "stop")
        return open_instruction(self.keys, sealed, StopInstruction), sealed

    def _stop_queued(
        self, stops: list[tuple[StopInstruction, SealedInstruction]], forward_to: list[PeerId]
    ) -> None:
        """Stop jobs that this worker keeps or runs, and keep them from starting here later."""
        self._past.add(*(stop.id for stop, _ in stops if stop.id not in self._jobs))  # in one write
        for stop, sealed in stops:
            self.stop(stop, sealed)
        self._queue.stop({stop.id: (self._stop_reason(stop, sealed), sealed) for stop, sealed in stops})
        for keeper in forward_to:
            self._queue.forwarded_stops.add(keeper, {stop.id: sealed for stop, sealed in stops})

    def _store_updates(self, peer: PeerId, request: launch.PollRequest) -> bool:
        """Apply what a poll passes on to this keeper. Return whether there was any, and it is stored."""
        stops = []
        for sealed in request.stops:
            with suppress(ConfigError, WireError):
                stops.append(self._open_stop(sealed))
        try:
            if stops:
                self._stop_queued(stops, [])
            self._queue.merge(peer, request.progress)
        except ConfigError:
            return False
        return bool(request.stops or request.progress)

    def _stop_reason(self, stop: StopInstruction, sealed: SealedInstruction) -> str:
        name = self._name_of(sealed.sender)
        if stop.reason:
            return f"{name} ended it, because {stop.reason}."
        return f"`frogzmq stop` was run on {name}."

    def stop(self, stop: StopInstruction, sealed: SealedInstruction) -> None:
        """Execute an instruction from an allowed machine. Hold the lock to call this."""
        if stop.id in self._jobs:
            jobs = [self._jobs[stop.id]]
        else:  # attempts have their own ids
            jobs = [job for job in self.active if job.record.spec.job_id == stop.id]
        for job in jobs:
            if job.record.stop is None or (stop.force and job.record.stop != sealed and not job.has_ended):
                job.record.stop = sealed
                job.save()
            grace_s = 0.0 if stop.force else lifecycle.STOP_GRACE_S
            job.post(lifecycle.Stop(self._stop_reason(stop, sealed), grace_s, self._name_of(sealed.sender)))
        if stop.id not in self._jobs:
            self._past.add(stop.id)

    def _read_log(self, sender: str, request: launch.LogRequest) -> launch.LogReply:
        job = self._find(request.id)
        before = job.activity
        deadline = time.monotonic() + request.wait_s
        while not job.has_ended and job.log.size <= request.offset and job.activity == before:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0 or self.is_exiting:
                break
            self._changed.wait(min(remaining_s, PROGRESS_INTERVAL_S))
        self._require_allowed(sender, request.type)
        offset, data = job.log.read(request.offset, limits.LOG_BYTES)
        status = job.status(peer_id_of(sender))
        times = job.log.times(offset, offset + len(data))
        reply = launch.LogReply(
            offset=offset, data=b"", size=job.log.size, times=times, now=time.time(), status=status
        )
        if len(data) * 4 // 3 + len(reply.model_dump_json().encode()) > BODY_BYTES:
            data = data[: limits.LOG_BYTES // 2]
        return reply.model_copy(update={"data": data})

    def answer_poll(self, peer: PeerId, request: launch.PollRequest) -> launch.PollReply:
        """Answer a worker's poll with the jobs that list it. Only their recipients can read instructions."""
        known = [job_id for job_id in request.known if job_id in self._jobs]
        others = (job_id for job_id in reversed(self._jobs) if job_id not in known)
        jobs = (self._jobs[job_id] for job_id in chain(known, others))
        listing = (job for job in jobs if peer in job.record.spec.workers)
        rows = []
        for job in islice(listing, len(known) + RECENT_JOBS):
            record, job_id = job.record, job.record.spec.id
            is_joinable = can_be_joined(record.spec) and job.lifecycle.outcome is None and job_id not in known
            stop = record.stop if is_joinable or job_id in known else None
            sealed = record.order if is_joinable else None
            state = job.lifecycle.state
            training = record.training if state is JobState.FINISHED else None
            rows.append(launch.KnownJob(id=job_id, state=state, launch=sealed, stop=stop, training=training))
        past = [job_id for job_id in request.known if job_id in self._past and job_id not in self._jobs]
        if past and self._past.save():  # otherwise the job could still start after a crash
            rows[len(known) : len(known)] = [
                launch.KnownJob(id=job_id, state=JobState.STOPPED) for job_id in past
            ]
        is_stored = self._store_updates(peer, request)
        offers, assignments = self._queue.answer(peer, request)
        fitted = _fit(chain(islice(assignments, MAX_ASSIGNMENTS), offers[:1], rows, offers[1:]))
        return launch.PollReply(
            jobs=[row for row in fitted if isinstance(row, launch.KnownJob)],
            offers=[row for row in fitted if isinstance(row, launch.QueueOffer)],
            assignments=[row for row in fitted if isinstance(row, launch.Assignment)],
            is_stored=is_stored,
            turns=self._queue.fair_share.times,
            working=self.occupancy.working(),
        )


def _is_selected(spec: JobSpec, only: str | None) -> bool:
    return only in (None, spec.id, spec.job_id) or (spec.sweep is not None and only == spec.sweep.id)


def _fit(rows: Iterable[ModelT]) -> list[ModelT]:
    """Return the first rows that fit into a reply."""
    kept: list[ModelT] = []
    remaining = BODY_BYTES - 12 * limits.TEXT_CHARS
    for row in islice(rows, limits.LISTED_JOBS):
        remaining -= len(row.model_dump_json().encode()) + 1
        if remaining < 0:
            break
        kept.append(row)
    return kept
