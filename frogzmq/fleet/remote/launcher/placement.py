"""Chooses the machines of a job from the workers' answers. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from frogzmq.base.platform.shell import quote
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobState, JobStatus, WorkerStatus
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.names import quote_job
from frogzmq.fleet.remote.slots import allocate, count_gpus

Answers: TypeAlias = Mapping[Machine, WorkerStatus | Absence]


class Sizes(NamedTuple):
    """The bytes that a launch ships."""

    largest_part: int = 0  #: The working directory, an output, a shared path or a model.
    largest_job: int = 0  #: All parts that one job needs.
    total: int = 0  #: The parts of all its jobs.


class Demand(NamedTuple):
    """The machines that the user has asked for."""

    is_elastic: bool
    is_named: bool  #: Whether the machines were named, instead of ``all``.
    nnodes: tuple[int, int] | None = None
    sizes: Sizes = Sizes()
    gpus: int = 0  #: On each machine. With 0, the job needs the whole machine.
    gpu_memory_bytes: int | None = None
    has_variables: bool = False
    left_out: Collection[Machine] = ()  #: Absent machines that must not get the values of ``--env``.


class Placement(NamedTuple):
    addressed: list[Machine]  #: The machines that may run the job.
    accepting: list[Machine]  #: Those whose workers can take the instruction now, including paused ones.
    min_nodes: int
    max_nodes: int
    notes: list[str]
    unwilling: Sequence[Machine] = ()  #: The addressed machines that have no worker or would refuse the job.


class QueuePlacement(NamedTuple):
    keeper: Machine
    addressed: list[Machine]  #: The machines that may claim the jobs.
    notes: list[str]
    backup: Machine | None = None  #: The second keeper, if the jobs have retries.


def is_available(answer: WorkerStatus | Absence, demand: Demand) -> bool:
    answer = _check_refusal(answer, demand)
    return isinstance(answer, WorkerStatus) and not answer.unavailable and not _blocking_job(answer, demand)


def _check_refusal(answer: WorkerStatus | Absence, demand: Demand) -> WorkerStatus | Absence:
    """Turn the status of a worker that is draining, or lacks space or GPUs for the job, into a refusal."""
    if isinstance(answer, Absence):
        return answer
    problem = answer.draining or answer.no_space or _too_small(answer, demand)
    return Absence(Cause.REFUSED, problem) if problem else answer


def _too_small(status: WorkerStatus, demand: Demand) -> str:
    """Return why a worker could not run the job even if it were free, or an empty string."""
    if status.max_content_bytes is not None and demand.sizes.largest_part > status.max_content_bytes:
        return (
            f"The job ships a directory of {format_bytes(demand.sizes.largest_part)}, which exceeds the "
            "limit of its store. Raise the peer's `store_bytes` setting there, or share the data in parts."
        )
    if problem := _exceeds_disk(status, demand.sizes.largest_job):
        return problem
    if status.devices is not None and demand.gpus > len(status.devices):
        return f"It has {count_gpus(len(status.devices))}, but --gpus asks for {demand.gpus}."
    if status.devices is not None and (needed := demand.gpu_memory_bytes):
        count = sum((device.memory_bytes or needed) >= needed for device in status.devices)
        if count < (demand.gpus or len(status.devices) or 1):
            text = f"It has {count_gpus(count)} with the {format_bytes(needed)} that --gpu-memory asks for."
            return f"{text} To use only those, pass --gpus {count}." if count else text
    return ""


def _exceeds_disk(status: WorkerStatus, size: int) -> str:
    """The worker's homes, caches and store count as space, because it can reuse or evict what they hold."""
    if status.capacity_bytes is None or size <= status.capacity_bytes:
        return ""
    return (
        f"The launch ships {format_bytes(size)}, but its disk has space for at most "
        f"{format_bytes(status.capacity_bytes)}. Free some space there, or ship less."
    )


def place(answers: Answers, demand: Demand, own_name: str) -> Placement:
    """Choose the machines. ``own_name`` is how their owners would allow this machine.

    Raises:
        ConfigError: A named machine cannot take part, or there are too few machines.
    """
    answers = {machine: _check_refusal(answer, demand) for machine, answer in answers.items()}
    unavailable = {machine: answer for machine, answer in answers.items() if not is_available(answer, demand)}
    reasons = _reasons(unavailable, demand, own_name)
    available = [machine for machine in answers if machine not in reasons]
    paused = [machine for machine in reasons if _accepts_elastic_job(answers[machine], demand)]
    may_join = [*paused, *_offline(answers, demand)] if demand.is_elastic else []
    unable = {machine: reason for machine, reason in reasons.items() if machine not in may_join}
    if demand.is_named and unable:
        raise ConfigError(f"The job was not started.{_lines(unable)}")
    if not available and not (demand.is_elastic and paused):
        is_alone = len(answers) == 1 and not demand.is_named
        hint = "\nTo add a machine, pair it with `frogzmq invite`." if is_alone else ""
        raise ConfigError(f"No worker can run the job.{_lines(reasons)}{hint}")
    notes = _notes(answers, reasons, may_join, "can join later")
    if demand.is_elastic:
        addressed = _address([*available, *may_join, *reasons], demand.left_out)
        # With `all`, machines that are paired later need a slot too.
        low, high = demand.nnodes or (1, len(addressed) if demand.is_named else limits.JOB_WORKERS)
        if low > len(addressed):
            raise ConfigError(f"--nnodes asks for at least {low} machines, but --on has {len(addressed)}.")
        if low > len(available):
            notes.append(f"Training waits until {low} of the machines can run it; {len(available)} can now.")
        accepting = [machine for machine in addressed if _accepts_elastic_job(answers[machine], demand)]
        unwilling = [machine for machine in addressed if machine in reasons and machine not in may_join]
        return Placement(addressed, accepting, low, high, notes, unwilling)
    most = min(len(available), limits.JOB_WORKERS)
    count = demand.nnodes[0] if demand.nnodes else most
    if count > most:
        raise ConfigError(
            f"--nnodes asks for {count} machines, but only {most} can run the job now.{_lines(reasons)}"
        )
    notes += [f"{machine} does not take part: The job needs only {count}." for machine in available[count:]]
    return Placement(available[:count], available[:count], count, count, notes)


def place_in_queue(answers: Answers, demand: Demand, own_name: str, jobs: int) -> QueuePlacement:
    """Choose the keeper and the machines for a number of ``jobs``. Workers may be busy, paused or offline.

    Raises:
        ConfigError: A named machine cannot take part, there are too few machines, or none can be the keeper.
    """
    workers = {machine: answer for machine, answer in answers.items() if isinstance(answer, WorkerStatus)}
    absent = {machine: answer for machine, answer in answers.items() if isinstance(answer, Absence)}
    too_small = {machine: text for machine, answer in workers.items() if (text := _too_small(answer, demand))}
    reasons = _reasons(absent, demand, own_name) | too_small
    offline = _offline(absent, demand)
    unable = {machine: text for machine, text in reasons.items() if machine not in offline}
    needed = demand.nnodes[0] if demand.nnodes else 1
    if demand.is_named and unable:
        raise ConfigError(f"Nothing was queued.{_lines(unable)}")
    if (count := min(len(answers) - len(unable), limits.JOB_WORKERS)) < needed:
        problem = f"--nnodes asks for {needed} machines, but only {count}" if count else "No worker"
        raise ConfigError(f"{problem} can run the job.{_lines(unable)}")
    full = {
        machine: text
        for machine, status in workers.items()
        if (text := _lacks_space(status, jobs) or _exceeds_disk(status, demand.sizes.total))
    }
    keepers = [machine for machine in workers if machine not in full and machine not in too_small]
    if not keepers:
        raise ConfigError(f"A queue needs a worker that stores it, but none can.{_lines(reasons | full)}")
    keeper, *backups = sorted(
        keepers, key=lambda machine: (machine.is_local, bool(workers[machine].draining), machine.name)
    )
    addressed = _address([keeper, *backups[:1], *workers, *offline, *absent], [*too_small, *demand.left_out])
    notes = _notes(answers, reasons, offline, "can take jobs later")
    for machine, status in workers.items():
        takes_jobs = machine not in too_small and not status.unavailable and not status.draining
        if machine.is_local and machine != keeper and takes_jobs:
            notes.append(f"{machine} may take jobs too. If it will go offline, pause its worker first.")
    return QueuePlacement(keeper, addressed, notes, next(iter(backups), None))


def _lacks_space(keeper: WorkerStatus, jobs: int) -> str:
    waiting = sum(entry.state is JobState.QUEUED for entry in keeper.queue)
    if not keeper.no_space and waiting + jobs > limits.QUEUED_JOBS:
        return f"Its queue has {waiting:,} jobs, and the limit is {limits.QUEUED_JOBS:,}."
    return keeper.no_space


def _accepts_elastic_job(answer: WorkerStatus | Absence, demand: Demand) -> bool:
    return isinstance(answer, WorkerStatus) and _blocking_job(answer, demand) is None


def _blocking_job(status: WorkerStatus, demand: Demand) -> JobStatus | None:
    """Return a job that leaves no room for the new one. A worker waits briefly for one that is stopping."""
    active = [job for job in status.jobs if not job.state.is_final and job.state is not JobState.STOPPING]
    total = limits.DEVICES if status.devices is None else len(status.devices)
    is_free = allocate(demand.gpus, total, [job.devices for job in active]) is not None
    return None if is_free else next(iter(active), None)


def _offline(answers: Answers, demand: Demand) -> list[Machine]:
    """Return the machines that may take part once they are back."""
    absent = [(machine, answer) for machine, answer in answers.items() if isinstance(answer, Absence)]
    return [machine for machine, answer in absent if answer.is_unreachable and machine not in demand.left_out]


def _address(machines: list[Machine], excluded: Collection[Machine]) -> list[Machine]:
    return [machine for machine in dict.fromkeys(machines) if machine not in excluded][: limits.JOB_WORKERS]


def _notes(answers: Answers, reasons: Mapping[Machine, str], later: list[Machine], outlook: str) -> list[str]:
    """Explain why machines are left out, except for this one if it only launches."""
    return [
        f"{machine} {outlook if machine in later else 'does not take part'}: {reason}"
        for machine, reason in reasons.items()
        if not (machine.is_local and answers[machine] == Absence(Cause.NO_WORKER))
    ]


def _reasons(answers: Answers, demand: Demand, own_name: str) -> dict[Machine, str]:
    reasons = {machine: _reason(answer, demand, own_name) for machine, answer in answers.items()}
    for machine in demand.left_out:
        reasons[machine] += (
            " It is not known to run a worker that allows this machine, so it gets neither the job nor the "
            f"values of --env. To let it take part later, pass --on {quote(f'all,{machine.name}')}."
        )
    return reasons


def _reason(answer: WorkerStatus | Absence, demand: Demand, own_name: str) -> str:
    if isinstance(answer, WorkerStatus):
        job = _blocking_job(answer, demand)
        if job is None:
            return as_sentence(answer.unavailable)
        return (
            f"It is busy with job {job.full_name} from {job.launcher_name}. To wait for it, pass --queue. To "
            f"end it, run `frogzmq stop {quote_job(job.full_name)}`."
        )
    if answer.cause is Cause.NO_WORKER:
        return f"{answer} Start one with `frogzmq worker --allow {quote(own_name)}`."
    return str(answer)


def as_sentence(text: str) -> str:
    return text if not text or text[-1] in ".!?" else f"{text}."


def _lines(reasons: Mapping[Machine, str]) -> str:
    return "".join(f"\n  {machine}: {reason}" for machine, reason in reasons.items())
