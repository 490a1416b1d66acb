"""Explains a failure by a missing directory, or by a file that was not shipped or is on another worker."""

from __future__ import annotations

import glob
import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path, PurePosixPath

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import Results
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.paths import overlap, relative_to
from frogzmq.fleet.remote.launcher.records import ProjectRecord
from frogzmq.fleet.remote.project import explain_exclusion

MAX_EXPLANATIONS = 3
MAX_CANDIDATES = 200
MAX_CHILDREN = 50  # of a directory, to tell whether all of its content was left out

_ERROR = re.compile(r"Error|Exception|No such file|not found|not exist|[Cc]annot find|No module named")
_MISSING_FILE = re.compile(r"FileNotFoundError|[Nn]o (?:such )?file|not exist|[Cc]an(?:not|'t) find")
_MODULE = re.compile(r"No module named '?([\w.]+)|cannot import name '(\w+)' from '([\w.]+)'")
_QUOTED = re.compile(r"""'([^']+)'|"([^"]+)\"|`([^`]+)`""")
_JOB_DIRECTORY = re.compile(r".*/(?:jobs/[0-9a-f]{12,32}|homes/[^/]+)/work/")
_NO_DIRECTORY = re.compile(r"Parent directory (.+) does not exist|non-existent directory: '(.+)'")
_FIRST_RANK = re.compile(r"\[ *0\] (?!.*RankLost)")  # That error quotes another rank's.


def explain_failure(project: ProjectRecord, output: str) -> list[str]:
    """Return a message for each path that the errors in a job's ``output`` name, and that was left out."""
    root = Path(project.root)
    explanations: dict[str, str] = {}  # by remedy, because many files of one directory may be named
    for text in islice(dict.fromkeys(_candidates(root, output, project.search_path)), MAX_CANDIDATES):
        with suppress(OSError, ValueError, RuntimeError, ConfigError):
            path = relative_to(root, text)
            if not path or path == "." or any(overlap(path, other) for other in project.shipped_apart):
                continue
            if explanation := _explain(root, path):
                explanations.setdefault(explanation.rpartition(". ")[2], explanation)
    return list(explanations.values())[:MAX_EXPLANATIONS]


def explain_missing_output(project: ProjectRecord, job: Job, output: str) -> list[str]:
    """Return advice if a job's ``output`` reports a missing directory, or a missing file of its results."""
    if match := _NO_DIRECTORY.search(output):
        return [_advise_creating(_in_project(match[1] or match[2]))]
    root, results = Path(project.root), PurePosixPath(job.info.output)
    errors = list(filter(_MISSING_FILE.search, output.splitlines()))
    paths = map(PurePosixPath, _candidates(root, "\n".join(errors), []))
    path = next((path for path in paths if path.is_relative_to(results)), None)
    if path is None or not job.info.output:
        return []
    is_on_workers = path.parent == results and job.results is not Results.NONE
    if not is_on_workers and not os.path.isdir(root / path.parent):
        return [_advise_creating(str(path.parent))]
    has_group = job.has_fixed_ranks and not any(status.ran_alone for status in job.known.values())
    has_first_rank_missed = any(_FIRST_RANK.match(line) and path.name in line for line in errors)
    if not has_group or (has_first_rank_missed and not os.path.exists(root / path)):
        return []
    remedy = "launch the job without --no-sync-output"
    if project.sync_output:
        remedy = "call `torch.distributed.barrier()` on all ranks between saving and loading it"
    return [
        f"A rank did not find {path}. The machines share no disk, so if another rank writes it, {remedy}."
    ]


def _advise_creating(directory: str) -> str:
    return (
        f"The directory {directory} did not exist. If the script saves files there, create it first on every "
        f"rank, as in `os.makedirs({json.dumps(directory, ensure_ascii=False)}, exist_ok=True)`."
    )


def _in_project(path: str) -> str:
    return _JOB_DIRECTORY.sub("", re.sub(r"\\+", "/", path))


def _candidates(root: Path, output: str, search_path: list[str]) -> Iterator[str]:
    """Yield what may be a path in the errors, the last error first."""
    for line in reversed(output.splitlines()):
        if not _ERROR.search(line):
            continue
        if match := _MODULE.search(line):
            module = (match[1] or f"{match[3]}.{match[2]}").replace(".", "/")
            yield from _module_paths(root, module, search_path)
            continue
        words = [word.strip("'\"`()[]:,;").rstrip(".") for word in line.split()]
        words = [word for word in words if "/" in word or "." in word or _MISSING_FILE.search(line)]
        for text in (*("".join(groups) for groups in _QUOTED.findall(line)), *words):
            yield _in_project(text)


def _module_paths(root: Path, module: str, search_path: list[str]) -> Iterator[str]:
    """Yield where a module's code is. Scripts often add a directory such as ``lib`` to ``sys.path``."""
    for directory in (*map(glob.escape, dict.fromkeys(search_path)), "*"):
        for end in (".py", ".*so", ".*pyd"):
            yield from glob.iglob(f"{directory}/{module}{end}", root_dir=root)
        for path in glob.iglob(f"{directory}/{module}", root_dir=root):  # wandb/ is not the package wandb
            if any(any(glob.iglob(code, root_dir=root / path)) for code in ("*.py", "*/*.py")):
                yield path


def _explain(root: Path, path: str) -> str:
    if not (root / path).exists():
        return ""
    explanation = explain_exclusion(root, path)
    if explanation or not (root / path).is_dir():
        return explanation
    with os.scandir(root / path) as entries:  # a rule such as data/* leaves the directory itself
        names = (entry.name for entry in entries if not entry.name.startswith((".", "__pycache__", "README")))
        children = [explain_exclusion(root, f"{path}/{name}", path) for name in islice(names, MAX_CHILDREN)]
    return children[0] if children and all(children) else ""
