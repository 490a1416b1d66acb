"""Warns before a launch about what will differ on the workers, and lists what is left out."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path, PurePosixPath

from frogzmq.base.platform.shell import quote
from frogzmq.base.text import format_bytes, list_some
from frogzmq.fabric.store.scanning import Scan
from frogzmq.fabric.wire.launch import JobSpec, WorkerStatus
from frogzmq.fleet.remote.accelerators import selects_devices
from frogzmq.fleet.remote.launcher.machines import Absence, Machine
from frogzmq.fleet.remote.launcher.paths import Shipped, relative_to
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.project import Selection

LARGE_PROJECT_BYTES = 100 << 20
LARGE_PROJECT_FILES = 20_000
MAX_IGNORED = 8  # that are named

# Scripts often have their own --output, --env or --gpus.
LAUNCH_OPTIONS = {
    "--detach",
    "--new",
    "--share",
    "--queue",
    "--sweep",
    "--rerun",
    "--retries",
    "--time-limit",
    "--gpu-memory",
}
Report = Callable[[str], None]

_CLUTTER = re.compile(  # of editors and development tools
    r"\.(DS_Store|idea|vscode|ipynb_checkpoints|coverage|tox|nox|\w+_cache)|.+(\.(egg-info|py[co]|sw[op])|~)"
)


def check_options(arguments: Sequence[str], report: Report) -> None:
    for option in sorted({argument.partition("=")[0] for argument in arguments} & LAUNCH_OPTIONS):
        report(
            f"warning: {option} follows the script, so it is passed to the script. If it is meant for "
            "`frogzmq run`, put it before the script."
        )


def check_arguments(arguments: Sequence[str], shipped: Shipped, report: Report) -> None:
    for value in dict.fromkeys(argument.partition("=")[2] or argument for argument in arguments):
        if problem := _path_problem(value, shipped):
            report(f"warning: The argument {value} {problem}")


def check_variables(
    named: Mapping[str, str], env: Mapping[str, str], shipped: Shipped, report: Report
) -> None:
    for name, value in named.items():  # only paths into the project are quoted, because values may be secret
        for part in value.split(os.pathsep):
            if os.path.isabs(part) and relative_to(shipped.root, part) is not None:
                report(f"warning: In --env {name}, {part} {_path_problem(part, shipped)}")
    entries = env.get("PYTHONPATH", "").split(os.pathsep)
    inside = [path for entry in entries if entry and (path := relative_to(shipped.root, entry))]
    if inside and "PYTHONPATH" not in named:
        setting = quote(f"PYTHONPATH={os.pathsep.join(inside)}")
        report(f"warning: PYTHONPATH is not sent. If the script's imports depend on it, add --env {setting}.")


def check_processes(spec: JobSpec, answers: Mapping[Machine, WorkerStatus | Absence], report: Report) -> None:
    """Say if a queued job runs as several processes, although the user has not given their number."""
    if spec.nproc or spec.gpus == 1 or any(map(selects_devices, spec.env)):
        return
    counts = [
        f"{spec.gpus or len(answer.devices)} on {machine.name}"
        for machine, answer in answers.items()
        if machine.peer in spec.workers and isinstance(answer, WorkerStatus)
        if answer.devices and len(answer.devices) >= max(spec.gpus, 2)
    ]
    if counts:
        subject = "Each line" if spec.sweep else "The job"
        report(
            f"{subject} runs as several processes, one per GPU: {join_names(counts)}. For one process with "
            "one GPU, pass --gpus 1. For one process with all those GPUs, pass --nproc-per-node 1."
        )


def _path_problem(value: str, shipped: Shipped) -> str:
    """Return the rest of a sentence about ``value``, if it is a path that a worker will not have."""
    if not value or "\0" in value:
        return ""
    path = Path(os.path.normpath(shipped.root / value))
    exists = os.path.isfile(path) or os.path.isdir(path)  # not a device such as /dev/null
    if not exists and not os.path.isabs(value):
        return ""
    relative = relative_to(shipped.root, value)
    if relative is None:
        if not exists:
            return ""
        for name, shared in shipped.shares.items():
            if path.is_relative_to(shared):
                there = quote(str(PurePosixPath(name, *path.relative_to(shared).parts)))
                return f"is a path on this machine. Pass {there} instead, unless workers have it."
        advice = f"Add --share {quote(value)} and pass {quote(path.name)} instead"
        return f"is a path on this machine. {advice}, unless workers have it."
    if os.path.isabs(value) and (not exists or shipped.covers(relative)):
        advice = f"Pass {quote(relative)} instead"
        if not exists and not shipped.output_with(relative):
            advice += f", and add --output {quote(relative)} if the script writes there"
        return f"is a path on this machine, and the job runs elsewhere. {advice}."
    if shipped.covers(relative):
        return ""
    name = quote(relative)
    advice = f"If the script reads it, add --share {name}. If it writes there, add --output {name}."
    if os.path.isabs(value):
        advice += f" Pass {name} instead."
    return f"names a path that is not shipped. {advice}"


def report_left_out(root: Path, selection: Selection, withheld: Iterable[str], report: Report) -> None:
    """List what is not shipped, because a script may use it if it exists, and silently differ without it."""
    if names := join_names(selection.skipped_links):
        report(
            f"warning: These symbolic links are not shipped, because their targets are not: {names}. Use "
            "--share for those that the script needs."
        )
    ignored = [path for path in selection.ignored if not _CLUTTER.fullmatch(path.rpartition("/")[2])]
    if ignored:
        ignored.sort(key=lambda path: path.count("/"))
        shown = [f"{path}/" if os.path.isdir(root / path) else path for path in ignored]
        names = list_some(shown, MAX_IGNORED)
        report(f"These ignored paths are not shipped: {names}. Use --share for any that the script reads.")
    if paths := [*selection.credentials, *sorted(withheld)]:
        report(
            f"These files look like credentials, and are not shipped: {list_some(paths)}. If the job needs "
            f"one, name it, as in --share {quote(paths[0])}, or pass its variables with --env NAME."
        )


def largest_entries(found: Scan, *, by_count: bool = False) -> str:
    """Name the three largest files and directories at the top of a directory."""
    amounts: Counter[str] = Counter()
    for entry, _, _ in found.sources:
        if not entry.is_directory:
            amounts["".join(entry.path.partition("/")[:2])] += 1 if by_count else entry.size
    return ", ".join(
        f"{name} ({f'{amount:,} files' if by_count else format_bytes(amount)})"
        for name, amount in amounts.most_common(3)
        if amount > 1
    )


def check_size(project: Scan, report: Report) -> None:
    """Warn about a large project."""
    size, count = project.size, sum(not source.entry.is_directory for source in project.sources)
    if size > LARGE_PROJECT_BYTES or count > LARGE_PROJECT_FILES:
        largest = largest_entries(project, by_count=size <= LARGE_PROJECT_BYTES) or "single files"
        report(
            f"warning: The working directory has {count:,} files with {format_bytes(size)}, which are "
            f"copied for every launch. The largest entries are {largest}. Pass data with --share, which "
            "avoids the copies, and add anything that the job does not need to .gitignore."
        )
