"""Checks the paths and variables of a ``JobSpec`` before anything is written."""

from __future__ import annotations

import itertools
import re
import unicodedata
from pathlib import Path

from frogzmq.errors import ConfigError
from frogzmq.fabric.store import listing
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fleet.remote.accelerators import selects_devices
from frogzmq.integrations.programs.hooks import Hooks

RESERVED_VARIABLES = frozenset(
    {
        "FROGZMQ_CONFIG",
        "FROGZMQ_GPU_INDICES",
        "FROGZMQ_HOOKS",
        "FROGZMQ_JOB_OUTPUT",
        "FROGZMQ_LAUNCH",
        "FROGZMQ_NNODES",
        "FROGZMQ_PLATFORM",
        "FROGZMQ_QUEUED_JOB",
        "FROGZMQ_RESTARTED",
        "FROGZMQ_RUNTIME_DIR",
        "FROGZMQ_STARTS",
        "FROGZMQ_STORE",
        "FROGZMQ_SWEEP_LINE",
        "FROGZMQ_SYNC_OUTPUT",
        "FROGZMQ_WORKER_JOB",
        "HOME",
        "LOCALAPPDATA",
        "USERPROFILE",
        "XDG_RUNTIME_DIR",
        "XDG_STATE_HOME",
    }
)
"""They select the peer, its key and its store, or the worker sets them."""

_MODULE = re.compile(r"\w[\w.-]*")


def check_spec(spec: JobSpec) -> None:
    """Raise ``ConfigError`` if the job is invalid or would use a path outside its working directory."""
    if not spec.module:
        _check_path("script", spec.script)
    elif not _MODULE.fullmatch(spec.script):
        raise ConfigError(f"{spec.script[:200]!r} is not the name of a Python module.")
    if not 1 <= spec.min_nodes <= spec.max_nodes:
        raise ConfigError(f"{spec.min_nodes}:{spec.max_nodes} is not a valid range of machines.")
    if spec.retries and spec.min_nodes < spec.max_nodes:
        raise ConfigError(
            "--retries cannot be combined with a range in --nnodes, because such a job replaces its lost "
            "machines by itself. Give one number, or leave out --retries."
        )
    if spec.hooks:
        Hooks.decode(spec.hooks)
    _check_directories(spec)
    _check_variables(spec)


def _check_directories(spec: JobSpec) -> None:
    if spec.output:
        _check_path("output directory", spec.output)
    if spec.shipped_output and (not spec.output or spec.shipped_output.name != spec.output):
        raise ConfigError("The job's shipped output does not belong to its output directory.")
    for path in spec.returned_files:
        if listing.path_problem(path):
            raise ConfigError(f"The returned file {path[:200]!r} must be inside the working directory.")
    for share in spec.shares:
        _check_path("shared path", share.name)
    for model in spec.models:
        _check_path("model name", model.name)
    names = [unicodedata.normalize("NFC", share.name).casefold() + "/" for share in spec.shares]
    for outer, inner in itertools.pairwise(sorted(names)):
        if inner.startswith(outer):
            raise ConfigError(f"The shared paths {outer!r} and {inner!r} overlap. Share only the first.")
    if any(f"{spec.output}/".startswith(f"{share.name}/") for share in spec.shares):
        raise ConfigError(f"The output directory {spec.output!r} is inside a shared path.")


def _check_variables(spec: JobSpec) -> None:
    for name in spec.env:
        if not name or "=" in name or "\0" in name:
            raise ConfigError(f"{name!r} is not a valid name for an environment variable.")
        if name.upper() in RESERVED_VARIABLES:
            raise ConfigError(f"A job cannot set {name}, because frogzmq needs the worker's own value.")
        if spec.gpus and selects_devices(name):
            raise ConfigError(
                f"--gpus cannot be combined with --env {name}, because the worker chooses the job's GPUs. "
                "Remove one of the two options."
            )
    if any("\0" in text for text in (*spec.arguments, *spec.env.values())):
        raise ConfigError("The job's arguments and environment variables must not contain NUL characters.")


def _check_path(what: str, path: str) -> None:
    # Windows ignores trailing dots and spaces, so a component that has nothing else can mean "..".
    has_special_part = any(not part.strip(". ") for part in path.split("/"))
    if has_special_part or "\\" in path or "\0" in path or ":" in path:
        raise ConfigError(
            f"The {what} {path[:200]!r} must be a relative path inside the working directory, without '..', "
            "backslashes or colons."
        )


def resolve_inside(root: Path, relative: str) -> Path:
    """Resolve a path below ``root``. Raises ``ConfigError`` if a symbolic link leads out of ``root``."""
    try:
        path = (root / relative).resolve()
    except RuntimeError:
        raise ConfigError(f"{relative!r} is a loop of symbolic links.") from None
    if not path.is_relative_to(root.resolve()):
        raise ConfigError(f"{relative!r} leads out of the job's working directory through a symbolic link.")
    return path
