"""The messages about the state and the end of a job or a sweep. This module does no I/O."""

from __future__ import annotations

import re
import sys
from collections.abc import Collection

from frogzmq.base.platform.shell import quote
from frogzmq.base.text import format_duration, list_some
from frogzmq.fabric.client.launches import combine_reports, explain_refusal
from frogzmq.fabric.wire.launch import JobState, JobStatus, Results, exit_text
from frogzmq.fabric.wire.metrics import EVALUATION_LOSSES, LOSS
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.commands import EXIT_INTERRUPTED
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Sweep
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.outcome import Ending, possible_leaders
from frogzmq.fleet.remote.launcher.placement import as_sentence
from frogzmq.fleet.remote.launcher.sweeps import NUMBER
from frogzmq.fleet.remote.names import join_names, quote_job


def describe(status: JobStatus) -> str:
    """Describe a job's state on one machine, as in ``Failed with exit code 1.``"""
    code = (
        f" with exit code {status.exit_code}" if status.state is JobState.FAILED and status.exit_code else ""
    )
    return f"{status.state.capitalize()}{code}. {as_sentence(_detail_of(status))}".rstrip()


def _detail_of(status: JobStatus) -> str:
    """Return the status's detail, unless it only repeats the exit code."""
    return "" if status.detail == exit_text(status.exit_code) else status.detail


def describe_state(job: Job) -> list[str]:
    """Return the current state, followed by a line for each machine."""
    lines = [f"Job {job.full_name}: {job.label}. {job.reason}".rstrip()]
    for machine, status in job.last_seen.items():
        when = "" if machine in job.known else "When last seen: "
        lines.append(f"  {machine.name}: {when}{describe(status)}")
    return lines


def summarize(subject: str, job: Job, ending: Ending) -> list[str]:
    """Return the outcome, followed by a line for each machine about which there is more to say."""
    machines = sorted({*job.last_seen, *job.unended, *job.declined}, key=lambda machine: machine.name)
    as_expected = [machine for machine in machines if _has_ended_as_expected(job.known.get(machine), ending)]
    headline = f"{subject} {ending.value}"
    if as_expected:
        headline += f" on {join_names(machine.name for machine in as_expected)}"
    headline += "." if ending is Ending.UNKNOWN else _describe_progress(job.furthest)
    reasons = [_detail_of(job.known[machine]) for machine in as_expected] if machines else [job.reason]
    sentences = (sentence for reason in reasons for sentence in re.split(r"(?<=\.) ", as_sentence(reason)))
    headline = " ".join(filter(None, [headline, *dict.fromkeys(sentences)]))
    others = [machine for machine in machines if machine not in as_expected]
    width = max((len(machine.name) for machine in others), default=0)
    return [headline, *(f"  {machine.name:<{width}}  {_describe_end(job, machine)}" for machine in others)]


def _has_ended_as_expected(status: JobStatus | None, ending: Ending) -> bool:
    expected = {Ending.FINISHED: JobState.FINISHED, Ending.STOPPED: JobState.STOPPED}
    if status is None or status.state is not expected.get(ending):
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


def _describe_end(job: Job, machine: Machine) -> str:
    if machine in job.declined:
        return f"not started  {job.declined[machine]}"
    status, absence = job.last_seen.get(machine), job.absent.get(machine, "")
    if status is None:
        return f"unknown      {absence}"
    if not status.state.is_final:
        return f"unknown      Its last state was: {describe(status)} {absence}".rstrip()
    code = "no exit code" if status.exit_code is None else f"exit code {status.exit_code}"
    return f"{status.state:<11}  {code:<13}  {_detail_of(status) or status.error}".rstrip()


def closing_warnings(job: Job, silent: Collection[Machine] = ()) -> list[str]:
    """Return why a job's results may not be what was launched. ``silent`` machines may have run it."""
    warnings = []
    line = f"Line {job.info.sweep.line}: " if job.info.sweep else ""
    if problem := _leader_problem(job, silent):
        warnings.append(
            f"warning: {line}{problem}. Files that only the leader writes, such as the model, may be "
            "missing, damaged or from an earlier run."
        )
    report = combine_reports(status.training for status in job.last_seen.values() if status.training)
    if report is not None and report.refusal is not None:
        warnings.append(line + explain_refusal(report.refusal, sys.argv[1:]))
    if report is not None and report.advice:
        warnings.append(line + printable(report.advice))
    if job.was_repeated and not silent:
        names = join_names(sorted(machine.name for machine in job.last_seen))
        warnings.append(
            f"warning: {line}{names} each ran the script without a team or a process group. Unless it "
            "divides its work by RANK, they repeated one job. To run it on one free worker, launch it with "
            "--queue and without --nnodes."
        )
    return warnings


def _leader_problem(job: Job, silent: Collection[Machine]) -> str:
    """Say why the leader may not have run the end of the script, although another member has."""
    finished = {machine: status for machine, status in job.known.items() if status.state is JobState.FINISHED}
    if not finished or any(machine.peer in job.leaders for machine in finished):
        return ""
    if job.leaders:
        leaders = {machine for machine in (*job.absent, *job.last_seen) if machine.peer in job.leaders}
        problem = "its script did not end well" if leaders & job.known.keys() else "cannot be reached"
        names = join_names(sorted(machine.name for machine in leaders)) or "Another machine"
        return f"{names} led the team when its training ended, but {problem}"
    if others := sorted(machine.name for machine in possible_leaders(job, silent)):
        return f"No member has reached the end of its loop, and {join_names(others)} did not finish"
    return ""


def summarize_sweep(sweep: Sweep, *, is_own: bool, was_followed: bool) -> list[str]:
    """Return the states of the lines, followed by what the user can do next."""
    name = quote_job(sweep.full_name)
    lines = [str(sweep), f"  To compare the lines, run `frogzmq jobs {name}`."]
    if failed := [number for number, job in sweep.lines.items() if job.label == JobState.FAILED]:
        first = quote_job(sweep.lines[failed[0]].full_name)
        lines.append(
            f"  Failed lines: {list_some(failed)}. To see the output of one, run `frogzmq logs {first}`."
        )
        if is_own:
            lines.append("  To run them again, repeat `frogzmq run` with `--rerun failed` before the script.")
    if unfetched := [number for number, job in sweep.lines.items() if job.results is Results.UNFETCHED]:
        elsewhere = f"`frogzmq logs {name} --output {quote(f'DIR/{NUMBER}')}`"
        command = f"`frogzmq logs -f {name}`" if is_own and not was_followed else elsewhere
        are_reachable = all(sweep.lines[number].statuses for number in unfetched)
        when = "" if are_reachable else " once their workers answer"
        lines.append(
            f"  Lines with unfetched results: {list_some(unfetched)}. To fetch them{when}, run {command}."
        )
    if was_followed and (unended := [job for job in sweep.lines.values() if not job.has_ended]):
        lines.append(f"  To follow the rest, run `frogzmq logs -f {name}`. {explain_delay(unended)}".rstrip())
        if is_own and any(job.is_unknown and not job.mismatched for job in unended):
            lines.append("  To run the unknown lines again, pass `--rerun unknown`.")
    return lines


def explain_delay(jobs: list[Job]) -> str:
    """Explain why the first job that waits does so, and likewise the first one whose state is unknown."""
    firsts = {job.is_unknown: job for job in reversed(jobs) if job.reason}
    return " ".join(
        f"Line {job.info.sweep.line}: {job.reason}" if job.info.sweep else job.reason
        for job in firsts.values()
    )


def fetch_command(job: Job | Sweep, me: str) -> str:
    name = quote_job(job.full_name)
    return f"frogzmq logs -f {name}" if job.info.launcher == me else f"frogzmq logs {name} --output DIR"
