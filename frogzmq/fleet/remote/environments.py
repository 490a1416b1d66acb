"""A cache of Python environments for jobs, each on top of the worker's own environment.

An entry is a directory named ``KEY-RANDOM``. It is complete once it contains ``ready.json``, whose
modification time records its last use. Every installation has its own directory, so it is not disturbed by
the uv process of a worker that was killed. Jobs with the same key take turns, so only the first one installs.
Only the process that has the worker's lock (``worker.lock.exclusive``) may use a cache.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import shutil
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Literal

from blake3 import blake3
from pydantic import BaseModel

from frogzmq.base.files import explain_os_errors, file_version
from frogzmq.base.platform import files
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import LocalEnvironment
from frogzmq.fleet.local.scripts import find_command
from frogzmq.fleet.remote.concurrency import KeyLocks
from frogzmq.fleet.remote.dependencies import installer, reader
from frogzmq.fleet.remote.dependencies.adaptation import adapt, for_this_machine, warnings_about
from frogzmq.fleet.remote.dependencies.commands import how_to_add
from frogzmq.fleet.remote.dependencies.frameworks import with_frameworks
from frogzmq.fleet.remote.dependencies.installed import Installed
from frogzmq.fleet.remote.dependencies.installer import Canceled
from frogzmq.fleet.remote.dependencies.projects import requirement_fields
from frogzmq.fleet.remote.dependencies.requirements import Requirements
from frogzmq.fleet.remote.dependencies.startup import PROJECT_VARIABLE
from frogzmq.fleet.remote.project import select_files

__all__ = ["Canceled", "clean", "prepare", "require_command", "shrink", "variables"]

INSTALL_TIMEOUT_S = 3600.0
MAX_ENTRIES = 16
MAX_BYTES = 10 << 30
MIN_IDLE_S = 600.0  # an entry is not evicted sooner after its use, because the next job may need it
_READY = "ready.json"
_BUILD_INPUTS = ("pyproject.toml", "setup.py", "setup.cfg", "*requirements*.*", "requirements/*", "VERSION*")
_INDEX_FILES = ("*.whl", "*.gz", "*.zip", "*/index.html", "*/*.whl")
_ENTRY_PATTERN = f"{'[0-9a-f]' * 16}-*"
_key_locks = KeyLocks()
_lock = threading.Lock()  # keeps an entry from being deleted between being chosen and being held
_held: list[str] = []  # an entry's name, once for each job that uses it


def prepare(  # noqa: PLR0913  the options are keyword-only
    root: Path,
    script: Path | None,
    cache_dir: Path,
    env: Mapping[str, str],
    log: Callable[[str], None],
    cancel: threading.Event,
    *,
    local: LocalEnvironment | None = None,
    data: Sequence[str] = (),
    base: Installed | None = None,
    holds: ExitStack | None = None,
) -> Path:
    """Return a Python interpreter that has the dependencies of a project, installing them if necessary.

    The job needs the result of ``variables``. If this process's environment has everything, the result is
    this process's interpreter.

    Args:
        root: The job's working directory.
        script: The script, absolute or relative to ``root``, or None if the job runs a module or a command.
        cache_dir: The directory for environments.
        env: The environment variables for uv.
        log: Receives progress messages and warnings.
        cancel: Stops the installation when it is set.
        local: What ``check_dependencies`` found on the launching machine.
        data: Paths relative to ``root`` that builds do not need, such as shared data and the output.
        base: The packages to build on. The default is this process's.
        holds: The environment is not evicted until this stack is closed.

    Raises:
        ConfigError: If the requirements are invalid or cannot be installed.
        DeadlineExceeded: If the installation takes too long.
        Canceled: If ``cancel`` was set.
    """
    root, cache_dir = root.resolve(), cache_dir.absolute()
    wanted = for_this_machine(reader.read(root, script, local))
    if local and local.frameworks:
        wanted = with_frameworks(wanted, local.frameworks, base or Installed.of_this_process())
    if not wanted.dependencies and not wanted.editables:
        return Path(sys.executable)
    base, sources = base or Installed.of_this_process(), _Sources(root, [root / name for name in data])
    with explain_os_errors(f"Cannot create the job's environment in {cache_dir}", cache_dir):
        key = _cache_key(root, wanted, base)
        files.make_private_dir(cache_dir)
        with _key_locks.hold((cache_dir, key), partial(_check_canceled, cancel)), ExitStack() as stack:
            with _lock:
                ready = _find_ready(cache_dir, key, sources)
                entry = ready or cache_dir / f"{key}-{os.urandom(4).hex()}"
                _held.append(entry.name)
                (holds or stack).callback(_held.remove, entry.name)
            if ready:
                return _use(entry, log)
            entry.mkdir()
            stack.callback(_evict, cache_dir)
            stack.callback(_remove_unless_ready, entry)
            env = {**_versions_without_git(local or LocalEnvironment()), **env}
            job = installer.Installation(
                entry, root, base, env, sources.files, log, cancel, INSTALL_TIMEOUT_S
            )
            _build(job, wanted, sources)
            return _use(entry, log)


def variables(python: Path, root: Path, env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that activate the environment of ``python`` for a job in ``root``."""
    path = [os.fspath(python.parent), sysconfig.get_path("scripts"), env.get("PATH") or os.defpath]
    return {
        "PATH": os.pathsep.join(dict.fromkeys(path)),
        PROJECT_VARIABLE: os.fspath(root.absolute()),
    }


def require_command(command: str, python: Path, root: Path, local: LocalEnvironment | None) -> None:
    """Raise ``ConfigError`` if the environment that ``prepare`` has returned lacks a console script."""
    if find_command(command) is None and shutil.which(command, path=python.parent) is None:
        remedy = how_to_add("its package", reader.read(root, None, local))
        raise ConfigError(
            f"{command} is neither a shipped file nor a command of this worker or of the job's dependencies. "
            f"Check the name, or {remedy}."
        )


def clean(cache_dir: Path) -> None:
    """Delete every environment that is not held."""
    _delete(cache_dir.glob(_ENTRY_PATTERN))


def shrink(cache_dir: Path) -> bool:
    """Delete the older half of the environments that are not held. Return whether any is gone."""
    unused = [entry for entry in cache_dir.glob(_ENTRY_PATTERN) if entry.name not in _held]
    unused.sort(key=_used_at)
    return _delete(unused[: max(len(unused) // 2, 1)])


# ------------------------------------------------------------------------------------------- building
@dataclasses.dataclass
class _Sources:
    """The source directories in a job's working directory."""

    root: Path
    data: list[Path]
    _digests: dict[str, str] = dataclasses.field(default_factory=dict)

    def files(self, directory: Path) -> list[str]:
        return select_files(directory, [path for path in self.data if directory in path.parents])

    def digest(self, name: str) -> str:
        if name not in self._digests:
            directory = self.root / name
            paths = [directory / file for file in self.files(directory)] if directory.is_dir() else []
            self._digests[name] = _digest_files(self.root, paths)
        return self._digests[name]


def _check_canceled(cancel: threading.Event) -> None:
    if cancel.is_set():
        raise Canceled("The job was stopped.")


def _versions_without_git(local: LocalEnvironment) -> dict[str, str]:
    """Give setuptools-scm the launching machine's versions, because ``.git`` is not shipped."""
    return {
        f"SETUPTOOLS_SCM_PRETEND_VERSION_FOR_{item.name.upper().replace('-', '_')}": item.version
        for item in local.editables
    }


def _build(installation: installer.Installation, wanted: Requirements, sources: _Sources) -> None:
    entry, base = installation.directory, installation.base
    wanted, warnings = adapt(wanted, base)
    must_resolve = not base.satisfies(wanted, {item.name for item in wanted.editables if item.name})
    has_interpreter = must_resolve or bool(wanted.editables)
    if has_interpreter:
        for package in installation.run(wanted, must_resolve):
            warnings += warnings_about(package, base)
    tree = os.walk(files.extended_path(entry))  # uv installs files whatever the length of their paths
    size = sum(os.lstat(Path(parent, name)).st_size for parent, _, names in tree for name in names)
    record = _Record(
        has_interpreter=has_interpreter,
        size=size,
        warnings=warnings + installation.warnings,
        sources={name: sources.digest(name) for name in installation.copied_sources},
    )
    _RECORD.write(entry / _READY, record)


def _cache_key(root: Path, wanted: Requirements, base: Installed) -> str:
    """Hash what determines the environment, apart from ``root`` and the code in source directories."""
    parts: list[object] = [
        _RECORD.version,
        base.fingerprint(),
        wanted.source,
        wanted.options,
        wanted.settings,
    ]
    for items in (wanted.dependencies, wanted.constraints, wanted.overrides):
        rows = [
            [item.applies(), str(item), item.hashes, item.source, item.is_editable, item.is_from_conda]
            for item in items
        ]
        parts.append(rows)
    parts += [[item.model_dump(), requirement_fields(root / item.directory)] for item in wanted.editables]
    inputs: list[Path] = []
    for path in wanted.local_indexes:
        inputs += [path, *sorted(file for pattern in _INDEX_FILES for file in path.glob(pattern))]
    for item in wanted.dependencies:
        if isinstance(source := item.location, Path):
            inputs += [source, *sorted(file for pattern in _BUILD_INPUTS for file in source.glob(pattern))]
    text = json.dumps([*parts, _digest_files(root, inputs)], default=str).replace(root.as_uri(), "")
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _digest_files(root: Path, paths: Sequence[Path]) -> str:
    parts = [
        [path.relative_to(root).as_posix(), blake3().update_mmap(path).hexdigest()]
        for path in filter(Path.is_file, paths)
    ]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


# ------------------------------------------------------------------------------------------ the cache
class _Record(BaseModel, defer_build=True):
    """The content of ``ready.json``."""

    format: Literal[2] = 2
    has_interpreter: bool  # False if the worker's own environment has everything
    size: int
    warnings: list[str]
    sources: dict[str, str]  # the digests of the directories whose code was copied into the environment


_RECORD = StoredFormat(
    _Record, "description of an environment", version=2, remedy="It is built again.", uses_python_json=True
)


def _read_record(entry: Path) -> _Record | None:
    """Return None if the entry is incomplete or damaged."""
    record = _RECORD.read_or_report(entry / _READY)
    if record and record.has_interpreter and not os.path.exists(installer.interpreter(entry)):
        return None
    return record


def _used_at(entry: Path) -> float:
    version = file_version(entry / _READY)
    return version[1] / 1e9 if version else 0.0


def _find_ready(cache_dir: Path, key: str, sources: _Sources) -> Path | None:
    for entry in sorted(cache_dir.glob(f"{key}-*")):
        record = _read_record(entry)
        if record and all(sources.digest(name) == digest for name, digest in record.sources.items()):
            return entry
    return None


def _use(entry: Path, log: Callable[[str], None]) -> Path:
    record = _read_record(entry)
    if record is None:
        raise ConfigError(f"The environment {entry} was removed while it was in use. Start the job again.")
    os.utime(entry / _READY)
    for warning in record.warnings:
        log(warning)
    return installer.interpreter(entry) if record.has_interpreter else Path(sys.executable)


def _remove_unless_ready(entry: Path) -> None:
    if not (entry / _READY).exists():
        files.remove_tree(entry)


def _evict(cache_dir: Path) -> None:
    """Remove abandoned installations, and the least recently used entries beyond the limits."""
    victims, count, total = [], 0, 0
    for entry in sorted(cache_dir.glob(_ENTRY_PATTERN), key=_used_at, reverse=True):
        record = _read_record(entry)
        if record is None:
            victims.append(entry)
            continue
        count += 1
        total += record.size
        if (count > MAX_ENTRIES or total > MAX_BYTES) and time.time() - _used_at(entry) >= MIN_IDLE_S:
            victims.append(entry)
    _delete(victims)


def _delete(entries: Iterable[Path]) -> bool:
    """Delete the entries that are not held. Return whether any is gone."""
    with _lock:
        victims = [entry for entry in entries if entry.name not in _held]
        for entry in victims:
            files.remove(entry / _READY)
    for entry in victims:
        files.remove_tree(entry)
    return any(not entry.exists() for entry in victims)
