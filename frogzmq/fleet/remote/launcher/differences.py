"""Tells the differences between the machines' results that matter from those that every healthy run has.

Tensors and results must agree. What a trainer records about its own process, such as times, paths and
devices, need not. Logs differ too: they get no warning, but every machine's version is kept.
"""

from __future__ import annotations

import json
import posixpath
import re
import zipfile
import zlib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from blake3 import blake3

from frogzmq.fleet.remote.launcher.merging import Choice, Digests, Version
from frogzmq.fleet.remote.names import join_names
from frogzmq.integrations.names import INDEX_PREFIX, TEAM_MARKER, TIMING_SUFFIXES

Staged: TypeAlias = Mapping[tuple[str, str], Path]  # by relative path and digest

WEIGHT_SUFFIXES = (".safetensors", ".pt", ".pth", ".bin", ".ckpt", ".gguf")
MAX_JSON_BYTES = 64 << 20
_TRAINING_ARGUMENTS = "training_args.bin"  # A Transformers Trainer saves it with the model and its card.
_MACHINE_FILES = (_TRAINING_ARGUMENTS, "README.md", "rng_state.pth", "trainer_state.json")
_LIGHTNING_INDEX = re.compile(re.escape(INDEX_PREFIX) + "[0-9a-f]{16}")
_LIGHTNING_KEY = b"pytorch-lightning_version"  # among the first keys of each of its checkpoints
_BLOCK_BYTES = 1 << 20
_CHECKPOINT = re.compile(rf"((.*/|)checkpoint-(\d{{1,18}})/){TEAM_MARKER}")
_LOG = re.compile(
    r"""(^|/)(
        [^/]*\.(log(\.\d+)?|out|err|wandb) | events\.out\.tfevents\.[^/]*
        | ([^/]*[-_.])?(logs?|stdout|stderr)([-_.][^/]*)?\.(txt|csv|jsonl)
        | logs?/[^/]*\.txt | version_\d+/metrics\.csv
    )$""",
    re.VERBOSE,
)
_PEFT_CONFIG = "adapter_config.json"  # Its lists are sets, in an order that differs between processes.


def is_log(path: str) -> bool:
    return bool(_LOG.search(path))


class Comparison:
    """Compares the machines' ``versions`` of the results. Create it before any staged file is moved.

    Args:
        base: The files that the job started with, which are not results.
        differing: The versions of files that lose against another machine's.
    """

    def __init__(
        self, versions: Sequence[Version], base: Digests, differing: Sequence[Choice], staged: Staged
    ) -> None:
        self._base = base
        self._paths = {path for version in versions for path in version.files}
        self._intermediate = _intermediate_checkpoints(self._paths)
        self._complete = [version for version in versions if version.is_finished] or list(versions)
        machines = {version.machine for version in self._complete}
        matter = [choice for choice in differing if not self._is_equivalent(choice, staged)]
        self._routine = {choice.path for choice in differing} - {choice.path for choice in matter}
        results = [choice for choice in matter if not is_log(choice.path)]
        self._disagreeing = [choice for choice in results if choice.machine in machines]
        self._unfinished = [choice for choice in results if choice.machine not in machines]

    def is_routine(self, path: str) -> bool:
        """Return whether any machine's version of a file will do, so that the others need not be kept."""
        return path in self._routine or self._describes_machine(path)

    def describe_agreement(self) -> str:
        """Return a sentence if several machines have saved weights, and all of those are identical."""
        saved = {}
        for machine, _, files, *_ in self._complete:
            if weights := {path: digest for path, digest in files.items() if self._is_weights(path, digest)}:
                saved[machine] = frozenset(weights.items())
        if self._disagreeing or len(saved) < 2 or len(set(saved.values())) > 1:
            return ""
        return f"The weights are identical on {join_names(sorted(saved))}."

    def describe_differences(self, where: str) -> list[str]:
        """Name the versions that were not stored in place, and say ``where`` they are."""
        messages = []
        if self._disagreeing:
            paths, machines = _names(self._disagreeing)
            messages.append(
                f"warning: These files differ between the machines: {paths}. The versions of {machines} are "
                f"in {where}."
            )
        if self._unfinished:
            paths, machines = _names(self._unfinished)
            messages.append(
                f"The job did not finish on {machines}, whose versions of {paths} are in {where}."
            )
        return messages

    def _is_weights(self, path: str, digest: str) -> bool:
        is_result = digest != self._base.get(path)
        return is_result and path.endswith(WEIGHT_SUFFIXES) and not self._describes_machine(path)

    def _describes_machine(self, path: str) -> bool:
        """Return whether each member of a team writes its own version of a file, and any of them will do."""
        directory, name = posixpath.split(path)
        if name in _MACHINE_FILES and posixpath.join(directory, _TRAINING_ARGUMENTS) in self._paths:
            return True
        if _LIGHTNING_INDEX.fullmatch(name):
            return True
        # Until the end, members on different processors round their parameters differently.
        return path.startswith(self._intermediate)

    def _is_equivalent(self, choice: Choice, staged: Staged) -> bool:
        path = choice.path
        if self._describes_machine(path):
            return True
        read = {".json": _json_values, ".ckpt": _lightning_tensors}.get(posixpath.splitext(path)[1])
        if read is None:
            return False
        digests = {choice.digest, *(version.files.get(path) for version in self._complete)}
        files = [staged[path, digest] for digest in digests if digest and digest != self._base.get(path)]
        if len(files) < 2 or any(file.is_symlink() for file in files):
            return False
        try:
            return len(set(map(read, files))) == 1
        except (OSError, EOFError, ValueError, RuntimeError, zipfile.BadZipFile, zlib.error):
            return False


def _intermediate_checkpoints(paths: Collection[str]) -> tuple[str, ...]:
    """Return the ``checkpoint-N/`` of teams, except for a last one that is the only saved model."""
    matches = sorted(filter(None, map(_CHECKPOINT.fullmatch, paths)), key=lambda match: int(match[3]))
    last = {match[2]: match[1] for match in matches if match[2] + _TRAINING_ARGUMENTS not in paths}
    return tuple(match[1] for match in matches if match[1] not in last.values())


def _names(choices: Collection[Choice]) -> tuple[str, str]:
    paths = sorted(
        {choice.path for choice in choices}, key=lambda path: (not path.endswith(WEIGHT_SUFFIXES), path)
    )
    return join_names(paths), join_names(sorted({choice.machine for choice in choices}))


def _lightning_tensors(file: Path) -> str:
    """Return a digest of the tensors in a Lightning checkpoint, without unpickling it or importing torch."""
    digest = blake3()
    with zipfile.ZipFile(file) as archive:
        [pickled] = [name for name in archive.namelist() if name.endswith("/data.pkl")]
        with archive.open(pickled) as stream:
            if _LIGHTNING_KEY not in stream.read(_BLOCK_BYTES):
                raise ValueError("Another program's file can have results outside its tensors.")
        for name in archive.namelist():
            if "/data/" in name:
                with archive.open(name) as stream:
                    while block := stream.read(_BLOCK_BYTES):
                        digest.update(block)
    return digest.hexdigest()


def _json_values(file: Path) -> str:
    """Return the content of a JSON file in a canonical form, without timings."""
    if file.stat().st_size > MAX_JSON_BYTES:
        raise ValueError("The file is too large to compare.")
    return json.dumps(_normalize(json.loads(file.read_bytes()), file.name == _PEFT_CONFIG))


def _normalize(value: Any, has_sets: bool) -> Any:
    if isinstance(value, dict):
        keys = sorted(key for key in value if not key.endswith(TIMING_SUFFIXES))
        return {key: _normalize(value[key], has_sets) for key in keys}
    if not isinstance(value, list):
        return value
    if has_sets and all(isinstance(item, str) for item in value):
        return sorted(value)
    return [_normalize(item, has_sets) for item in value]
