"""Turns the lines of a sweep into the arguments of its jobs. This module does no I/O."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Sweep

NUMBER = "{n}"
RERUN_STATES = (JobState.FAILED, JobState.STOPPED, JobState.QUEUED, "unknown")

Lines: TypeAlias = Mapping[int, Sequence[str]]  # the arguments in the file, by line number


class Line(NamedTuple):
    """What differs between the jobs of a sweep."""

    arguments: list[str]
    output: str
    env: dict[str, str]


def line_output(common: str, number: int | str) -> str:
    """Return the local path of an output that all lines have in common: ``runs/3``, or ``model-3.pt``."""
    stem, suffix = posixpath.splitext(common)
    return f"{stem}-{number}{suffix}" if suffix[1:2].isalpha() else f"{common}/{number}"


def expand(lines: Lines, common: Sequence[str], output: str, env: Mapping[str, str]) -> dict[int, Line]:
    """Append each line's arguments to the ``common`` ones, and insert its number everywhere."""

    def line(number: int) -> Line:
        text = str(number)
        arguments = [word.replace(NUMBER, text) for word in (*common, *lines[number])]
        variables = {name: value.replace(NUMBER, text) for name, value in env.items()}
        return Line(arguments, output.replace(NUMBER, text), variables)

    return {number: line(number) for number in lines}


def select_reruns(choice: str, sweep: Sweep, lines: Collection[int]) -> list[int]:
    """Return the numbers that ``--rerun`` selects. A range covers only the file's ``lines`` of arguments."""
    numbers: set[int] = set()
    words = [word.strip() for word in choice.split(",")]
    for word in words:
        if word in RERUN_STATES:
            numbers |= {number for number, job in sweep.lines.items() if job.label == word}
        elif re.fullmatch(r"[0-9]{1,9}", word):
            numbers.add(int(word))
        elif bounds := re.fullmatch(r"([0-9]{1,9}) *- *([0-9]{1,9})", word):
            covered = {number for number in lines if int(bounds[1]) <= number <= int(bounds[2])}
            if not covered:
                raise ConfigError(
                    f"--rerun {choice}: The range {word} has no line of arguments. Write the lower number "
                    f"first. The file's last line is {max(lines)}."
                )
            numbers |= covered
        else:
            raise ConfigError(
                f"--rerun {choice}: Give {', '.join(RERUN_STATES)}, line numbers or ranges, separated by "
                "commas, as in --rerun failed or --rerun 3,7-9."
            )
    for number, job in sweep.lines.items():
        can_move = job.state is JobState.QUEUED and (JobState.QUEUED in words or job.absent_keeper)
        if number in numbers and job.is_active and not can_move:
            raise ConfigError(f"--rerun: Line {number} has not ended. {job.stop_advice}")
    return sorted(numbers)


def require_in_place(numbers: Collection[int], lines: Lines, before: Lines, file: str) -> None:
    """Refuse lines that have moved, as they would use each other's results. Edits and additions are fine."""
    advice = "Keep each line at its place, because its number identifies it, and add new lines at the end."
    places = {tuple(arguments): number for number, arguments in before.items()}
    for number, arguments in lines.items():
        if arguments != before.get(number, arguments) and (old := places.get(tuple(arguments))):
            raise ConfigError(f"--rerun: Line {number} of {file} was line {old} when it ran. {advice}")
    if missing := [number for number in numbers if number not in lines]:
        raise ConfigError(f"--rerun: Line {missing[0]} of {file} has no arguments. {advice}")


def refuse_other_runs(conflicts: Mapping[int, Job], outputs: Mapping[int, str]) -> None:
    """Refuse lines whose local ``outputs`` are those of the given jobs, from which they could resume."""
    for number, job in conflicts.items():
        if job.is_active:
            problem = f"which has not ended. {job.stop_advice} Or"
        else:
            problem = (
                "which had other arguments. The script could resume that run. If it has a team, pass --new "
                "or --resume. Otherwise move the directory away, or"
            )
        others = list_some([other for other in conflicts if other != number])
        also = f" The same applies to these lines: {others}." if others else ""
        raise ConfigError(
            f"Line {number} would write to {outputs[number]}, which is for the results of job "
            f"{job.full_name}, {problem} choose another --output.{also} Nothing was queued."
        )
