"""The message with which a command announces the end of a job."""

from __future__ import annotations

from frogzmq.commands import EXIT_INTERRUPTED
from frogzmq.remote.launcher.job import Job
from frogzmq.remote.launcher.placement import as_sentence
from frogzmq.remote.launcher.supervisor import Outcome, Participant, Supervisor, describe, detail_of
from frogzmq.remote.names import join_names
from frogzmq.text import format_duration
from frogzmq.wire.launch import JobState, JobStatus
from frogzmq.wire.metrics import EVALUATION_LOSSES, LOSS


def summarize(name: str, job: Job, supervisor: Supervisor) -> list[str]:
    """Return the outcome, followed by a line for each machine about which there is more to say."""
    participants = supervisor.participants
    as_expected = [worker for worker in participants if _has_ended_as_expected(worker, supervisor)]
    headline = f"Job {name} {supervisor.outcome.value}"
    if as_expected:
        headline += f" on {join_names(sorted(worker.machine.name for worker in as_expected))}"
    has_progress = job.statuses and supervisor.outcome is not Outcome.UNKNOWN
    headline += _describe_progress(job.furthest) if has_progress else "."
    reasons = dict.fromkeys(as_sentence(detail_of(worker.status)) for worker in as_expected if worker.status)
    headline = " ".join(filter(None, [headline, *reasons]))
    others = [worker for worker in participants if worker not in as_expected]
    width = max((len(worker.machine.name) for worker in others), default=0)
    return [headline, *(f"  {worker.machine.name:<{width}}  {_describe_end(worker)}" for worker in others)]


def _has_ended_as_expected(participant: Participant, supervisor: Supervisor) -> bool:
    expected = {Outcome.FINISHED: JobState.FINISHED, Outcome.STOPPED: JobState.STOPPED}
    status = participant.status
    if status is None or status.state is not expected.get(supervisor.outcome):
        return False
    return status.exit_code in (None, 0, EXIT_INTERRUPTED)


def _describe_progress(status: JobStatus) -> str:
    """Return the end of the first sentence, and the sentence about the losses."""
    text = f" after {format_duration(status.duration_s)}" if status.duration_s else ""
    text += "." if status.step is None else f", at step {status.step}."
    labels = {LOSS: "loss"} | dict.fromkeys(EVALUATION_LOSSES, "eval loss")
    losses = {labels[name]: float(status.metrics[name]) for name in labels if name in status.metrics}
    listed = ", ".join(f"{label} {value:.4g}" for label, value in losses.items())
    return f"{text} Last {listed}." if listed else text


def _describe_end(participant: Participant) -> str:
    status = participant.status
    if status is None:
        state = "not started" if participant.has_declined else "unknown"
        return f"{state:<11}  {participant.absence or ''}".rstrip()
    if not status.state.is_final:
        return f"unknown      Its last state was: {describe(status)} {participant.absence or ''}".rstrip()
    code = "no exit code" if status.exit_code is None else f"exit code {status.exit_code}"
    return f"{status.state:<11}  {code:<13}  {detail_of(status)}".rstrip()
