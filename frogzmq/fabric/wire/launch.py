"""The messages of remote launch. They travel encrypted from process to process (see ``remote.channel``).

A *worker* runs jobs for the machines that its owner has allowed. A *launcher* is the command that starts,
follows or stops such a job. It encrypts its *instructions* to start and stop a job for all of the job's
workers, so that they can pass them on to each other but cannot forge them. A queued job's *keeper* is the
worker that stores the job and its files until other workers have *claimed* it. A job with retries also has a
*backup* keeper, and each of its *attempts* is a job with its own id on the workers.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeAlias

from blake3 import blake3
from pydantic import Field

from frogzmq.base.compat import StrEnum
from frogzmq.base.types import PeerId
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U63, HexDigest, HexId, MaybeDigest, Name, Text, WireModel
from frogzmq.fabric.wire.metrics import MAX_METRICS, CurvePoint, MetricName, MetricValue, TeamSummary
from frogzmq.fabric.wire.outputs import SyncPoint
from frogzmq.fabric.wire.runs import Recipe, RunChoice, TrainingReport

JobId = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]  #: Random. Users see its first six digits.
LaunchName = Annotated[str, Field(pattern=r"^[ -~]{1,48}$")]
PublicKey = Annotated[str, Field(min_length=40, max_length=40)]  #: In Z85.
RelativePath = Annotated[str, Field(max_length=limits.PATH_CHARS)]
"""A POSIX path relative to the job's working directory. The worker checks that it stays inside."""
UnixTime = Annotated[float, Field(ge=0, le=1e11)]
ProcessCount = Annotated[int, Field(ge=0, le=4096)]
DeviceCount = Annotated[int, Field(ge=0, le=limits.DEVICES)]
RetryCount = Annotated[int, Field(ge=0, le=limits.RETRIES)]
JobIds = Annotated[list[JobId], Field(max_length=limits.LISTED_JOBS)]
LatestMetrics = Annotated[dict[MetricName, MetricValue], Field(max_length=MAX_METRICS)]


class Share(WireModel):
    """Content that a job needs besides its working directory."""

    name: RelativePath  #: Where it appears in the working directory, or the name of a Hugging Face model.
    digest: HexDigest
    attributes: MaybeDigest = ""  #: Its modification times, modes and links (see ``remote.snapshots``).


class EditableProject(WireModel):
    """A project in the working directory that is imported in place, as after ``pip install -e``."""

    name: Annotated[str, Field(pattern=r"^[a-z0-9-]{0,256}$")]  #: Normalized. Empty if it has no metadata.
    version: Annotated[str, Field(pattern=r"^[a-z0-9.+!]{1,256}$")] = "0"
    directory: RelativePath
    paths: list[RelativePath] = Field(default=[])  #: Entries of ``sys.path``.
    modules: dict[str, RelativePath] = Field(default={})  #: Locations of modules, without ``.py``.
    entry_points: str = ""  #: The content of ``entry_points.txt``.


class LocalEnvironment(WireModel):
    """Facts about the launching machine's Python environment that the project's files do not contain."""

    root: str = ""  #: The URL of the working directory, if the requirements use absolute paths into it.
    editables: list[EditableProject] = Field(default=[])
    names: dict[str, Name] = Field(default={})  #: The packages at paths that the requirements do not name.
    versions: dict[Name, Name] = Field(default={})  #: Of the conda packages in the requirements.
    frameworks: dict[Name, Name] = Field(default={})
    """Their version specifiers, for a worker that lacks the first one, whose command the job runs."""


class SweepLine(WireModel):
    """A job's place in a sweep."""

    id: JobId  #: The sweep's id. A line that is run again keeps it.
    name: LaunchName  #: The sweep's name.
    line: U63  #: The line's number in the file, from 1.

    @property
    def full_name(self) -> str:
        return f"{self.name}-{self.id[:6]}"


class Attempt(WireModel):
    """One run of a queued job that has retries."""

    job: JobId
    number: Annotated[int, Field(ge=1, le=limits.RETRIES + 1)]
    keeper: HexId  #: The one that assigned it. During a partition, both keepers can use the same number.
    follows_failure: bool = False  #: Whether an earlier attempt has failed.
    resumes: JobId | None = None  #: An interrupted attempt, whose workers start with its output.

    @property
    def id(self) -> str:
        """Its own id, which starts with the digits that users see, so all attempts have the job's name."""
        return self.job[:6] + blake3(f"{self.job} {self.number} {self.keeper}".encode()).hexdigest(13)


class JobSpec(WireModel):
    """An instruction to run a job."""

    type: Literal["job"] = "job"
    id: JobId
    name: LaunchName
    created_at: UnixTime
    project_id: Annotated[str, Field(pattern=r"^[0-9a-f]{0,32}$")] = ""
    """The same for all of a machine's launches from one directory. They get the same path on a worker."""
    project: HexDigest  #: The working directory, without the shared data and the ``shipped_output``.
    project_attributes: MaybeDigest = ""  #: As in a ``Share``.
    shares: Annotated[list[Share], Field(max_length=limits.SHARES)] = Field(default=[])
    models: Annotated[list[Share], Field(max_length=limits.SHARES)] = Field(default=[])
    script: RelativePath  #: The script, or the name of a module if ``module`` is set.
    module: bool = False
    arguments: list[str] = Field(default=[])
    env: dict[Name, str] = Field(default={})  #: Only the variables that the user has named.
    output: RelativePath = ""  #: The directory or file that is brought back; empty for none.
    shipped_output: Share | None = None  #: What the job starts with at that path.
    local_environment: LocalEnvironment | None = None
    elastic: bool  #: Whether machines can join and leave, as with ``--nnodes MIN:MAX``.
    min_nodes: ProcessCount
    max_nodes: ProcessCount
    nproc: ProcessCount = 0  #: Processes per machine. With 0, one per accelerator, and at least one.
    timeout_s: Annotated[float, Field(gt=0)]  #: For the rendezvous of a job that is not elastic.
    workers: Annotated[list[HexId], Field(max_length=limits.JOB_WORKERS)]  #: Machines that may run the job.
    unwilling: Annotated[list[HexId], Field(max_length=limits.JOB_WORKERS)] = Field(default=[])
    """Those of them that had no worker or would not take the job at its launch. It does not wait for them."""
    max_restarts: ProcessCount = 0  #: For each process of an elastic job.
    gpus: DeviceCount = 0  #: The accelerators that it gets on each worker. With 0, it gets the whole machine.
    keeper: HexId | None = None  #: Set if the job is queued. Only this worker and the backup may assign it.
    sweep: SweepLine | None = None
    keeps_log: bool = False  #: Whether its log stays until a ``RecordedRequest``, like a queued job's.
    hooks: Text = ""  #: For ``--team`` and ``--as-backend``, the mode and its flags as JSON. Otherwise empty.
    retries: RetryCount = 0
    backup: HexId | None = None  #: With retries, the worker that takes over while the keeper is silent.
    attempt: Attempt | None = None  #: Set by a worker, which also replaces ``id`` with that of the attempt.
    time_limit_s: Annotated[float, Field(gt=0)] | None = None
    gpu_memory_bytes: U63 | None = None  #: The free memory that each of its accelerators needs.
    choice: RunChoice = Field(default=RunChoice.DEFAULT, strict=False)
    recipe: Recipe = Field(default={})  #: The digests of its files. Its workers add that of its arguments.
    written_files: Annotated[list[RelativePath], Field(max_length=limits.RECIPE_ENTRIES)] = Field(default=[])
    """Shipped files that earlier launches of this job have written. A team does not count them as inputs."""
    returned_files: Annotated[list[RelativePath], Field(max_length=limits.RECIPE_ENTRIES)] = Field(default=[])
    """Shipped files from earlier jobs, which a machine removes at a barrier if another has changed them."""
    sync_output: bool = False  #: Whether the machines exchange their changes to ``output`` at barriers.
    is_sync_optional: bool = False  #: Whether the job continues if they cannot.

    @property
    def full_name(self) -> str:
        """The name that users see. It is unique to this launch."""
        return f"{self.name}-{self.id[:6]}"

    @property
    def rendezvous_name(self) -> str:
        """The name under which the processes find each other, and not those of another attempt."""
        return f"{self.name}-{self.id[:10]}" if self.attempt else self.full_name

    @property
    def job_id(self) -> str:
        """The id that the launcher has chosen, which is the same in all attempts."""
        return self.attempt.job if self.attempt else self.id

    @property
    def keepers(self) -> list[PeerId]:
        return [peer for peer in (self.keeper, self.backup) if peer]

    @property
    def digests(self) -> list[str]:
        """All content that the job needs."""
        digests = [self.project, self.project_attributes]
        for share in filter(None, (self.shipped_output, *self.shares, *self.models)):
            digests += [share.digest, share.attributes]
        return [digest for digest in digests if digest]

    def status(self, launcher: PeerId, launcher_name: str, state: JobState, **fields: Any) -> JobStatus:
        """Describe the job. The arguments are left out unless they are among the ``fields``."""
        public = (
            "id",
            "name",
            "created_at",
            "elastic",
            "workers",
            "output",
            "keeper",
            "sweep",
            "gpus",
            "script",
            "retries",
            "backup",
            "attempt",
        )
        fields = {name: getattr(self, name) for name in public} | fields
        return JobStatus(launcher=launcher, launcher_name=launcher_name, state=state, **fields)


class StopInstruction(WireModel):
    """An instruction to stop a job."""

    type: Literal["stop"] = "stop"
    id: JobId
    force: bool = False  #: Whether to kill the processes instead of waiting for a checkpoint.
    reason: Text = ""  #: A clause such as "the job has finished". Empty for ``frogzmq stop``.


class SealedInstruction(WireModel):
    """A ``JobSpec`` or ``StopInstruction`` that only its recipients can read."""

    sender: PublicKey
    ciphertext: Annotated[bytes, Field(max_length=limits.INSTRUCTION_BYTES)]
    grants: Annotated[dict[HexId, bytes], Field(max_length=limits.JOB_WORKERS + 1)]
    """For each recipient, the ciphertext's key and digest, encrypted from the sender to that recipient."""

    def emptied(self) -> SealedInstruction:
        """Return a copy that names the sender and the recipients, but has no content."""
        return SealedInstruction(sender=self.sender, ciphertext=b"", grants=dict.fromkeys(self.grants, b""))


class JobState(StrEnum):
    """The state of a job on one worker."""

    QUEUED = "queued"  #: Only a keeper reports this state.
    PREPARING = "preparing"  #: Fetching files and installing dependencies.
    RUNNING = "running"
    PAUSED = "paused"  #: Waiting until the worker is resumed, or for its hours.
    STOPPING = "stopping"
    FINISHED = "finished"  #: All processes exited with code 0, or the one that led its team did.
    FAILED = "failed"
    STOPPED = "stopped"  #: By an instruction or a revocation, or because the job ended elsewhere.

    @property
    def is_final(self) -> bool:
        return self in (JobState.FINISHED, JobState.FAILED, JobState.STOPPED)


class Results(StrEnum):
    """What has become of a job's output directory on one worker."""

    NONE = "none"  #: The job has not ended, or has no such directory.
    UNFETCHED = "unfetched"
    PARTLY_FETCHED = "partly fetched"  #: Some files could not be sent or stored.
    FETCHED = "fetched"

    @property
    def must_be_kept(self) -> bool:
        return self in (Results.UNFETCHED, Results.PARTLY_FETCHED)


def exit_text(code: int | None) -> str:
    """Return the detail of a job that has failed for no other known reason than its exit code."""
    return f"The script exited with code {code}."


class BestModel(WireModel):
    """The evaluation of the model that a job keeps, if that is its best model instead of its last."""

    metric: MetricName  #: The metric that selects the model.
    greater_is_better: bool
    step: U63
    metrics: LatestMetrics  #: The values of that evaluation, including ``metric``.


class JobStatus(WireModel):
    """A job as one worker reports it. A final state is reported only once its log is complete."""

    id: JobId
    name: LaunchName
    launcher: HexId
    launcher_name: Name
    created_at: UnixTime
    elastic: bool
    workers: Annotated[list[HexId], Field(max_length=limits.JOB_WORKERS)]
    state: JobState = Field(strict=False)
    detail: Text = ""  #: What the worker is doing, or why the job has ended.
    exit_code: int | None = None  #: None unless the processes have exited.
    ended_ago_s: float | None = None  #: Time since the job reached a final state.
    has_files: bool = False  #: Whether all of the job's content has arrived.
    done_bytes: U63 = 0  #: Progress of the current download.
    total_bytes: U63 = 0
    output: RelativePath = ""  #: As in the ``JobSpec``.
    results: Results = Field(default=Results.NONE, strict=False)
    other_files: Text = ""  #: A summary of what the job wrote elsewhere, as long as that can be fetched.
    other_bytes: U63 = 0  #: The size of those files.
    ran_alone: bool = False  #: Whether it has ended, and no process there joined a team or a process group.
    keeper: HexId | None = None  #: As in the ``JobSpec``.
    sweep: SweepLine | None = None
    gpus: DeviceCount = 0  #: As in the ``JobSpec``.
    devices: Annotated[list[DeviceCount], Field(max_length=limits.DEVICES)] = Field(default=[])
    """The positions of those accelerators among the worker's."""
    script: RelativePath = ""
    arguments: list[str] | None = None  #: None unless the job addresses the machine that asks.
    duration_s: float | None = None  #: Since its processes first started, until it ended.
    step: U63 | None = None  #: As in the ``JobMetrics``.
    metrics: LatestMetrics = Field(default={})
    awaits_record: bool = False  #: Whether the worker keeps it until a ``RecordedRequest`` arrives.
    best: BestModel | None = None  #: As in the ``JobMetrics``.
    error: Text = ""  #: The exception or signal that made the script fail, if its log shows one.
    retries: RetryCount = 0
    backup: HexId | None = None
    attempt: Attempt | None = None  #: From a keeper, the attempt that decides the job's state.
    is_superseded: bool = False  #: Whether the launcher has the results of another attempt.
    advice: Text = ""  #: Why free workers cannot take a waiting job, and how to change that.
    training: TrainingReport | None = None  #: None unless one of its processes there has joined a team.
    run_id: Name = ""  #: As in the ``TeamSummary`` of its ``JobMetrics``.

    @property
    def job_id(self) -> str:
        """The id that is the same in all attempts."""
        return self.attempt.job if self.attempt else self.id

    @property
    def keepers(self) -> list[PeerId]:
        return [peer for peer in (self.keeper, self.backup) if peer]

    @property
    def full_name(self) -> str:
        return f"{self.name}-{self.id[:6]}"


class JobMetrics(WireModel):
    """What a job's processes on one machine have reported about their training."""

    step: U63 | None = None  #: None if they have reported nothing.
    latest: LatestMetrics = Field(default={})
    best: BestModel | None = None
    team: TeamSummary | None = None
    curves: Annotated[
        dict[MetricName, Annotated[list[CurvePoint], Field(max_length=limits.CURVE_POINTS)]],
        Field(max_length=MAX_METRICS),
    ] = Field(default={})


class StatusRequest(WireModel):
    """Requests the ``WorkerStatus``."""

    type: Literal["status"] = "status"
    before: tuple[UnixTime, JobId] | None = None  #: Lists only the jobs that are older than this one.
    only: JobId | None = None  #: Lists only the job or the sweep that has this id.


class ReserveRequest(WireModel):
    """Keeps a worker free for a job that is about to be launched, for a short time. The reply is ``Done``."""

    type: Literal["reserve"] = "reserve"
    id: JobId
    cancel: bool = False
    gpus: DeviceCount = 0  #: As in the ``JobSpec``.
    gpu_memory_bytes: U63 | None = None


class LaunchRequest(WireModel):
    """Starts a job. The reply is its ``JobStatus``. For a known job, it only replaces the instruction."""

    type: Literal["launch"] = "launch"
    order: SealedInstruction


class JobStopRequest(WireModel):
    """Stops a job. The reply is its ``JobStatus``."""

    type: Literal["stop"] = "stop"
    order: SealedInstruction


class QueueRequest(WireModel):
    """Queues jobs on their keeper, or stops queued jobs on any worker. The reply is ``Done``."""

    type: Literal["queue"] = "queue"
    launches: Annotated[list[SealedInstruction], Field(max_length=limits.LISTED_JOBS)] = Field(default=[])
    stops: Annotated[list[SealedInstruction], Field(max_length=limits.LISTED_JOBS)] = Field(default=[])
    forward_to: Annotated[list[HexId], Field(max_length=2)] = Field(default=[])
    """Keepers that are offline. The receiver gives them the ``stops`` when they are back."""


class MetricsRequest(WireModel):
    """Requests a job's ``JobMetrics``."""

    type: Literal["metrics"] = "metrics"
    id: JobId


class RecordedRequest(WireModel):
    """Reports that the launching machine has stored how these jobs ended. The reply is ``Done``."""

    type: Literal["recorded"] = "recorded"
    ids: JobIds
    are_superseded: bool = False  #: Whether they are attempts whose files are not needed.


class LogRequest(WireModel):
    """Requests a ``LogReply``, which is sent on new output, on a new status, or after ``wait_s``."""

    type: Literal["log"] = "log"
    id: JobId
    offset: U63  #: Bytes since the start of the job's log.
    wait_s: Annotated[float, Field(ge=0, le=60)] = 0.0


class Device(WireModel):
    """An accelerator."""

    name: Name
    memory_bytes: U63 | None = None
    free_bytes: U63 | None = None  #: None if its driver does not report that, or if a job is using it.
    is_set_aside: bool = False  #: Whether it gets no queued jobs for now, because they keep failing on it.


class Capacity(WireModel):
    """Which queued jobs a worker could run, once it is free."""

    launchers: Annotated[list[HexId], Field(max_length=limits.HOSTS)]  #: The machines that it allows.
    devices: Annotated[list[Device], Field(max_length=limits.DEVICES)]
    unavailable: Text = ""  #: Why it takes no job at the moment, as in ``is paused``; empty if it does.
    is_set_aside: bool = False  #: As in a ``Device``, for the whole machine.
    is_busy: bool = False  #: Whether its jobs occupy the whole machine, or all its usable devices.
    is_draining: bool = False  #: Whether it takes no new job. Unlike with ``unavailable``, its jobs continue.


class AssignmentStatus(StrEnum):
    """A worker's answer to an ``Assignment``. A later one in this list replaces an earlier one."""

    TAKEN = "taken"  #: It has the job and its files.
    DROPPED = "dropped"  #: It does not have the job, and will not run it.
    INTERRUPTED = "interrupted"  #: The attempt has ended through no fault of the script, as in a reboot.
    FAILED = "failed"  #: The attempt has failed.
    REFUSED = "refused"  #: The script needs ``--new`` or ``--resume``, so a retry would not help.
    STOPPED = "stopped"  #: The job was stopped, or has ended and has no retries.
    FINISHED = "finished"  #: The attempt has finished.


class AssignmentRecord(WireModel):
    """What a keeper stores about an ``Assignment``."""

    attempt: Attempt | None = None  #: None for a job without retries.
    workers: Annotated[list[HexId], Field(max_length=limits.JOB_WORKERS)]
    receipts: Annotated[
        dict[HexId, Annotated[AssignmentStatus, Field(strict=False)]], Field(max_length=limits.JOB_WORKERS)
    ] = Field(default={})


class QueueProgress(WireModel):
    """What has become of a queued job. Its two keepers send this to each other, and merge it."""

    assignments: list[AssignmentRecord] = Field(default=[])
    outcome: Annotated[JobState, Field(strict=False)] | None = None
    """Set if it was stopped, or if its files could not be stored."""
    reason: Text = ""
    stop: SealedInstruction | None = None
    is_recorded: bool = False  #: Whether its launcher has its outcome and its results.


class PollRequest(WireModel):
    """Requests a ``PollReply``. It is the only request that a machine may send without being allowed."""

    type: Literal["orders"] = "orders"
    known: JobIds = Field(default=[])  #: Jobs whose instruction to run the sender already has.
    capacity: Capacity | None = None
    claim: JobId | None = None  #: The queued job that the sender would start now. It replaces its last claim.
    receipts: Annotated[
        dict[JobId, Annotated[AssignmentStatus, Field(strict=False)]], Field(max_length=limits.LISTED_JOBS)
    ] = Field(default={})
    progress: Annotated[dict[JobId, QueueProgress], Field(max_length=limits.LISTED_JOBS)] = Field(default={})
    """Changes to the jobs that both machines keep."""
    stops: Annotated[list[SealedInstruction], Field(max_length=limits.LISTED_JOBS)] = Field(default=[])
    """Instructions that the receiver has missed while it was offline."""
    can_keep: bool = True  #: False while the sender cannot write its queue, so that a backup takes over.


class FilesRequest(WireModel):
    """Makes a worker add the files of a job that has started to its store. The reply is a ``FilesReply``."""

    type: Literal["files"] = "files"
    id: JobId
    other_files: bool = False  #: What the job wrote outside its output directory, instead of its results.
    wait_s: Annotated[float, Field(ge=0, le=60)] = 0.0


class FetchedRequest(WireModel):
    """Reports that a job's results are stored elsewhere. The reply is ``Done``."""

    type: Literal["fetched"] = "fetched"
    id: JobId
    is_complete: bool  #: Whether no file was skipped, so that the worker may delete them.
    other_files: bool = False  #: As in the ``FilesRequest``.


class CleanRequest(WireModel):
    """Frees disk space. Only the worker's own machine may send it. The reply is ``Done``."""

    type: Literal["clean"] = "clean"
    discard: Annotated[list[JobId], Field(max_length=limits.UNFETCHED_JOBS)] = Field(default=[])
    """Jobs whose results are deleted although they have not been fetched."""


WorkerRequest: TypeAlias = (
    StatusRequest
    | ReserveRequest
    | LaunchRequest
    | JobStopRequest
    | QueueRequest
    | MetricsRequest
    | RecordedRequest
    | LogRequest
    | FilesRequest
    | FetchedRequest
    | CleanRequest
    | PollRequest
)


class Done(WireModel):
    """The reply to a request that has no result."""


class FilesReply(WireModel):
    """A job's files in the worker's store. Without ``content``, the worker is still reading them."""

    content: MaybeDigest = ""
    attributes: MaybeDigest = ""  #: As in a ``Share``.
    done_bytes: U63 = 0
    total_bytes: U63 = 0
    omitted: Text = ""  #: Sentences about files that cannot be sent; empty if there are none.
    synchronized: SyncPoint | None = None
    is_file: bool = False  #: Whether the output is a single file.
    is_empty: bool = (
        False  #: Whether a job that has not ended has no such files yet. There is no content then.
    )
    is_live: bool = False  #: Whether the job was still running, so that these are not its final files.
    unfinished: Annotated[list[RelativePath], Field(max_length=limits.UNFINISHED_FILES)] = Field(default=[])
    """Those of a running job's files that it was writing while they were read."""


class WorkerStatus(WireModel):
    """A worker and its recent jobs, newest first."""

    name: Name
    unavailable: Text = ""  #: Why it runs no jobs at the moment, such as a pause; empty if it does.
    draining: Text = ""  #: Why it finishes its jobs but takes no new ones; empty unless it is draining.
    no_space: Text = ""  #: Why it has no space for a new job, and what is using it; empty if it has.
    max_content_bytes: U63 | None = None  #: Its store cannot receive a larger directory.
    jobs: Annotated[list[JobStatus], Field(max_length=limits.LISTED_JOBS)]
    queue: Annotated[list[JobStatus], Field(max_length=limits.LISTED_JOBS)] = Field(default=[])
    """The other jobs that it keeps. Their ``workers`` are those to which it has assigned them. The state
    ``running`` means only that one of those has taken the job.
    """
    has_more: bool = False  #: Whether there are older jobs than fit into this reply.
    version: Name = ""  #: The release of frogzmq.
    devices: Annotated[list[Device], Field(max_length=limits.DEVICES)] | None = None
    """None until the worker has counted them."""
    memory_bytes: U63 | None = None
    free_disk_bytes: U63 | None = None
    capacity_bytes: U63 | None = None  #: That space, and what its homes, caches and store hold.
    is_set_aside: bool = False  #: As in its ``Capacity``.
    health: Text = ""  #: Why it or its devices are set aside, and for how long; empty if none is.
    polled_by: Annotated[list[HexId], Field(max_length=limits.JOB_WORKERS)] | None = None
    """The workers that ask it for queued jobs. None if it has just started, or if there are too many."""
    gpu_problem: Text = ""  #: Why jobs cannot use its GPUs; empty if they can.
    port: U63 = 0  #: The TCP port of its peer.
    direct_links: Annotated[dict[HexId, bool], Field(max_length=limits.JOB_WORKERS)] = Field(default={})
    """For the machines that its peer has tried to reach: whether they have a link that needs no relay."""


class LogReply(WireModel):
    """A part of a job's output. The log is complete if the state is final and ``data`` ends at ``size``."""

    offset: U63  #: Where ``data`` begins. It exceeds the requested offset if output was discarded.
    data: Annotated[bytes, Field(max_length=limits.LOG_BYTES)]
    size: U63  #: Bytes that have been logged so far.
    times: Annotated[list[tuple[U63, UnixTime]], Field(max_length=limits.LOG_TIMES)] = Field(default=[])
    """Offsets in the log, and when the output from there on was written."""
    now: UnixTime | None = None  #: The worker's clock, by which a reader corrects the ``times``.
    status: JobStatus


class KnownJob(WireModel):
    """What one worker of a job passes on to another."""

    id: JobId
    state: JobState = Field(strict=False)
    launch: SealedInstruction | None = None  #: None if the receiver has it, or if the job cannot be joined.
    stop: SealedInstruction | None = None
    training: TrainingReport | None = None  #: As in the ``JobStatus``, once the job has finished there.


class QueueOffer(WireModel):
    """An owner's next job on a keeper that the receiver could run."""

    id: JobId
    queued_at: UnixTime  #: By the keeper's clock.
    launch: SealedInstruction
    can_resume: bool = False  #: If so, it continues its interrupted turn before any other job.
    has_failed_everywhere: bool = False  #: If so, it comes after its owner's other jobs.
    has_lost_results: bool = False  #: If so, it comes after all other jobs.


class Assignment(WireModel):
    """A keeper's choice of workers. It is repeated until the receiver sends its last ``AssignmentStatus``."""

    id: JobId  #: That of the ``attempt``, if there is one.
    workers: Annotated[list[HexId], Field(max_length=limits.JOB_WORKERS)]
    launch: SealedInstruction | None = None  #: None if the receiver has it, or if the job was stopped.
    stop: SealedInstruction | None = None
    attempt: Attempt | None = None
    cancel: Text = ""  #: Why the attempt has to end; empty unless it has to.


class PollReply(WireModel):
    """The recent jobs that list the requesting machine among their workers."""

    jobs: Annotated[list[KnownJob], Field(max_length=limits.LISTED_JOBS)]
    offers: Annotated[list[QueueOffer], Field(max_length=limits.QUEUE_OWNERS)] = Field(default=[])
    assignments: Annotated[list[Assignment], Field(max_length=limits.LISTED_JOBS)] = Field(default=[])
    is_stored: bool = False  #: Whether the request had ``progress`` or ``stops``, and they are stored.
    turns: Annotated[dict[HexId, U63], Field(max_length=limits.QUEUE_OWNERS)] = Field(default={})
    """For each launching machine, the logical time at which one of its jobs was last assigned."""
    working: Annotated[list[Name], Field(max_length=limits.DEVICES)] | None = None
    """Hashes of the programs that run, or have run, without failing on this worker."""
