"""A cache of Python environments for jobs, each on top of the worker's own environment.

An entry is a directory named ``KEY-RANDOM``. It is complete once it contains ``ready.json``, whose
modification time records its last use. Every installation has its own directory, so it is not disturbed by a
concurrent one, or by the uv process of a worker that was killed.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import platform
import re
import shutil
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from blake3 import blake3
from packaging.specifiers import SpecifierSet

from frogzmq.errors import ConfigError, DeadlineExceeded
from frogzmq.files import describe_os_error, read_json, write_atomic
from frogzmq.platform import files
from frogzmq.remote import installer, requirements
from frogzmq.remote.installed import TORCH_COMPANIONS, Installed, Package, pins_torch
from frogzmq.remote.installer import Canceled
from frogzmq.remote.project import select_files
from frogzmq.remote.requirements import Dependency, Requirements

__all__ = ["Canceled", "hold", "prepare", "variables"]

FORMAT = 1
INSTALL_TIMEOUT_S = 3600.0
LOCK_TIMEOUT_S = 60.0
MAX_ENTRIES = 16
MAX_BYTES = 10 << 30
MIN_IDLE_S = 600.0  # an entry is not evicted sooner after its use, so the caller has time to hold it
_READY = "ready.json"
_HOLDS = "holds"
_TORCH_LIBRARY = re.compile(
    r"triton|cuda-toolkit|nvidia-(cublas|cuda-(cupti|nvrtc|runtime)|cudnn|cufft|cufile|curand|cusolver|cusparse"
    r"|cusparselt|nccl|nvjitlink|nvshmem|nvtx)(-cu\d+)?"
)
_ENTRY_PATTERN = f"{'[0-9a-f]' * 16}-*"


def prepare(
    root: Path,
    script: Path | None,
    cache_dir: Path,
    env: Mapping[str, str],
    log: Callable[[str], None],
    cancel: threading.Event,
    *,
    base: Installed | None = None,
    timeout_s: float = INSTALL_TIMEOUT_S,
) -> Path:
    """Return a Python interpreter that has the dependencies of a project, installing them if necessary.

    The job needs the result of ``variables``, and runs inside ``hold``. If this process's environment has
    everything, the result is this process's interpreter.

    Args:
        root: The job's working directory.
        script: The script, absolute or relative to ``root``, or None if the job runs a module.
        cache_dir: The directory for environments.
        env: The environment variables for uv.
        log: Receives progress messages and warnings.
        cancel: Stops the installation when it is set.
        base: The packages to build on. The default is this process's.
        timeout_s: The time limit for the installation.

    Raises:
        ConfigError: If the requirements are invalid or cannot be installed.
        DeadlineExceeded: If the installation takes too long.
        Canceled: If ``cancel`` was set.
    """
    root, cache_dir = root.resolve(), cache_dir.absolute()
    wanted = _for_this_machine(requirements.read(root, script))
    if not wanted.dependencies and not wanted.import_paths:
        return Path(sys.executable)
    base = base or Installed.of_this_process()
    try:
        key = _cache_key(root, wanted, base)
        files.make_private_dir(cache_dir)
        with ExitStack() as stack:
            with _locked(cache_dir):
                if python := _reuse(cache_dir, key, log):
                    return python
                entry = cache_dir / f"{key}-{os.urandom(4).hex()}"
                stack.enter_context(_hold_entry(entry))
            stack.callback(_evict, cache_dir)
            stack.callback(_remove_unless_ready, entry)
            _build(root, installer.Installation(entry, base, wanted, env, cancel, timeout_s), log)
            return _use(entry, log)
    except OSError as error:
        raise ConfigError(
            f"Cannot create the job's environment in {cache_dir}: {describe_os_error(error, cache_dir)}."
        ) from None


def variables(python: Path, root: Path, env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that activate the environment of ``python`` for a job in ``root``."""
    path = [os.fspath(python.parent), sysconfig.get_path("scripts"), env.get("PATH") or os.defpath]
    return {
        "PATH": os.pathsep.join(dict.fromkeys(path)),
        installer.PROJECT_VARIABLE: os.fspath(root.absolute()),
    }


@contextmanager
def hold(python: Path) -> Iterator[None]:
    """Keep the environment of an interpreter from ``prepare`` from being evicted."""
    entry = python.parent.parent
    with ExitStack() as stack:
        if (entry / _HOLDS).is_dir() and python != Path(sys.executable):
            with _locked(entry.parent):
                stack.enter_context(_hold_entry(entry))
        yield


# ------------------------------------------------------------------------------------------- building
def _for_this_machine(wanted: Requirements) -> Requirements:
    version = platform.python_version().rstrip("+")
    if not wanted.python.contains(version, prereleases=True):
        raise ConfigError(
            f"{wanted.source} requires Python {wanted.python}, but the worker runs Python {version}. Change "
            "requires-python, or start the worker in an environment with a matching Python."
        )
    return dataclasses.replace(
        wanted,
        dependencies=[item for item in wanted.dependencies if item.applies()],
        constraints=[item for item in wanted.constraints if item.applies()],
    )


def _build(root: Path, installation: installer.Installation, log: Callable[[str], None]) -> None:
    entry, base, wanted = installation.directory, installation.base, installation.requirements
    warnings = _mismatches(wanted.source, [*wanted.dependencies, *wanted.constraints], base)
    dependencies = _fit_to_torch(wanted.dependencies, base)
    dependencies = _without_protected(dependencies, base)
    constraints = [item for item in wanted.constraints if item.name not in base.protected]
    must_install = not base.satisfies(dependencies, constraints)
    has_interpreter = must_install or bool(wanted.import_paths)
    if has_interpreter:
        installer.create(entry)
    if must_install:
        log(f"Installing the dependencies in {wanted.source}.")
        remaining = dataclasses.replace(wanted, dependencies=dependencies, constraints=constraints)
        added = dataclasses.replace(installation, requirements=remaining).run()
        log(f"Installed {', '.join(map(_describe, added)) or 'nothing'}.")
        for package in added:
            warnings += _mismatches(_describe(package), package.dependencies(), base)
            warnings += _other_build(package, base)
    if has_interpreter:
        installer.link_to_base(
            entry, base, [path.relative_to(root).as_posix() for path in wanted.import_paths]
        )
    size = sum(os.lstat(Path(parent, name)).st_size for parent, _, names in os.walk(entry) for name in names)
    record = {"format": FORMAT, "has_interpreter": has_interpreter, "size": size, "warnings": warnings}
    write_atomic(entry / _READY, json.dumps(record), "description of the environment")


def _describe(package: Package) -> str:
    return f"{package.name} {package.version}"


def _fit_to_torch(dependencies: Sequence[Dependency], base: Installed) -> list[Dependency]:
    """Undo the pins that belong to the author's torch, such as those in the output of ``pip freeze``.

    Its CUDA libraries would shadow the worker's, and its torchvision would not load with another torch.
    """
    torch, named = base.get("torch"), [item for item in dependencies if item.name == "torch"]
    if torch is None or not named:
        return list(dependencies)
    kept = [item for item in dependencies if not (item.is_pinned and _TORCH_LIBRARY.fullmatch(item.name))]
    if all(map(torch.satisfies, named)):
        return kept
    return [
        item._replace(specifier=SpecifierSet(), hashes=()) if item.name in TORCH_COMPANIONS else item
        for item in kept
    ]


def _other_build(package: Package, base: Installed) -> list[str]:
    """Warn if a compiled extension of torch may be for another accelerator, as the +cu128 label tells."""
    torch = base.get("torch")
    if not (torch and torch.version and package.version and pins_torch(package)):
        return []
    if torch.version.local == package.version.local:
        return []
    return [
        f"Warning: {_describe(package)} may not be built for the worker's {_describe(torch)}. If it fails to "
        f"load, install {package.name} in the worker's environment, from the same index as torch."
    ]


def _without_protected(dependencies: Sequence[Dependency], base: Installed) -> list[Dependency]:
    """Replace each protected package with the dependencies of its requested extras."""
    result, pending = [], list(dependencies)
    seen: set[tuple[str, str]] = set()
    while pending:
        item = pending.pop(0)
        if item.name not in base.protected:
            result.append(item)
            continue
        for extra in sorted(item.extras):
            if (item.name, extra) not in seen:
                seen.add((item.name, extra))
                pending += base.protected[item.name].dependencies(extra)
    return result


def _mismatches(origin: str, dependencies: Sequence[Dependency], base: Installed) -> list[str]:
    return [
        f"Warning: {origin} requires {item}, but the job uses the worker's own {_describe(package)}."
        for item in dependencies
        if (package := base.protected.get(item.name)) and not package.satisfies(item)
    ]


def _cache_key(root: Path, wanted: Requirements, base: Installed) -> str:
    """A digest of everything that determines the environment, apart from the path of ``root``."""
    parts: list[object] = [FORMAT, base.fingerprint(), wanted.source, wanted.options]
    parts += [
        [[str(item).replace(root.as_uri(), ""), item.hashes] for item in items]
        for items in (wanted.dependencies, wanted.constraints)
    ]
    parts.append([path.relative_to(root).as_posix() for path in wanted.import_paths])
    inputs: list[Path] = []
    for path in wanted.find_links:
        archives = (file for file in path.glob("*") if file.suffix in (".whl", ".gz", ".zip"))
        inputs += sorted(archives) if path.is_dir() else [path]
    for item in wanted.dependencies:
        if isinstance(source := item.location, Path):
            inputs += [source / file for file in select_files(source)] if source.is_dir() else [source]
    parts += [[path.relative_to(root).as_posix(), _digest_file(path)] for path in inputs if path.is_file()]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


def _digest_file(path: Path) -> str:
    hasher = blake3()
    with path.open("rb") as file:
        while block := file.read(1 << 20):
            hasher.update(block)
    return hasher.hexdigest()


# ------------------------------------------------------------------------------------------ the cache
@dataclasses.dataclass(frozen=True)
class _Record:
    """The content of ``ready.json``."""

    has_interpreter: bool  # False if the worker's own environment has everything
    size: int
    warnings: list[str]
    used_at: float


def _read_record(entry: Path) -> _Record | None:
    """Return None if the entry is incomplete or damaged."""
    with suppress(ConfigError, OSError, KeyError, TypeError, ValueError):
        data = read_json(entry / _READY, "description of the environment")
        is_intact = not data["has_interpreter"] or installer.interpreter(entry).exists()
        if data["format"] == FORMAT and is_intact:
            used_at = (entry / _READY).stat().st_mtime
            return _Record(data["has_interpreter"], int(data["size"]), list(data["warnings"]), used_at)
    return None


def _reuse(cache_dir: Path, key: str, log: Callable[[str], None]) -> Path | None:
    entry = next(filter(_read_record, sorted(cache_dir.glob(f"{key}-*"))), None)
    return None if entry is None else _use(entry, log)


def _use(entry: Path, log: Callable[[str], None]) -> Path:
    record = _read_record(entry)
    if record is None:
        raise ConfigError(f"The environment {entry} was removed while it was in use. Start the job again.")
    os.utime(entry / _READY)
    for warning in record.warnings:
        log(warning)
    return installer.interpreter(entry) if record.has_interpreter else Path(sys.executable)


@contextmanager
def _locked(cache_dir: Path) -> Iterator[None]:
    """Exclude other threads and processes from choosing, holding or evicting entries."""
    fd = files.open_file(cache_dir / "lock", os.O_RDWR | os.O_CREAT)
    try:
        if not files.lock(fd, LOCK_TIMEOUT_S):
            raise DeadlineExceeded(
                f"Another worker has locked {cache_dir} for {LOCK_TIMEOUT_S:g} s. Stop it."
            )
        yield
    finally:
        os.close(fd)


@contextmanager
def _hold_entry(entry: Path) -> Iterator[None]:
    """Hold an entry with a locked file. The lock ends with this process. Enter this with the cache locked."""
    path = entry / _HOLDS / os.urandom(8).hex()
    path.parent.mkdir(parents=True, exist_ok=True)
    fd = files.open_file(path, os.O_RDWR | os.O_CREAT)
    try:
        files.lock(fd, LOCK_TIMEOUT_S)
        yield
    finally:
        os.close(fd)
        with suppress(OSError):
            path.unlink()


def _is_held(entry: Path) -> bool:
    for path in (entry / _HOLDS).glob("*"):
        with suppress(FileNotFoundError):
            fd = files.open_file(path, os.O_RDWR)
            try:
                if not files.lock(fd, 0):
                    return True
            finally:
                os.close(fd)
    return False


def _remove_unless_ready(entry: Path) -> None:
    if not (entry / _READY).exists():
        shutil.rmtree(entry, ignore_errors=True)


def _evict(cache_dir: Path) -> None:
    """Remove abandoned installations, and the least recently used entries beyond the limits."""
    with _locked(cache_dir):
        records = {entry: _read_record(entry) for entry in cache_dir.glob(_ENTRY_PATTERN)}
        victims = [entry for entry, record in records.items() if record is None]
        complete = [(record, entry) for entry, record in records.items() if record is not None]
        total = 0
        for count, (record, entry) in enumerate(sorted(complete, key=lambda item: -item[0].used_at), 1):
            total += record.size
            if (count > MAX_ENTRIES or total > MAX_BYTES) and time.time() - record.used_at >= MIN_IDLE_S:
                victims.append(entry)
        victims = [entry for entry in victims if not _is_held(entry)]
        for entry in victims:
            files.remove(entry / _READY)
    for entry in victims:
        shutil.rmtree(entry, ignore_errors=True)
