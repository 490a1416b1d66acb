"""Recognizes incomplete checkpoints in the formats that we know."""

from __future__ import annotations

import json
import re
import zipfile
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from posixpath import basename, dirname

_MAX_HEADER_BYTES = 100_000_000  # as in safetensors
_ARCHIVE_SUFFIXES = (".pt", ".pth", ".ckpt", ".pt.tar", ".pth.tar", ".npz")
_INSPECTED = (*_ARCHIVE_SUFFIXES, ".bin", ".pkl", ".safetensors", "trainer_state.json")
# The Trainer and Accelerate write these after the model and the optimizer.
_LAST_FILES = {"trainer_state.json", "random_states_0.pkl"}
_STEP_DIRECTORY = re.compile(r"(.*/|)(checkpoint|step|epoch)[-_]?\d+")
_EARLIER_FILE = re.compile(
    r"(.*/|)(checkpoint-\d+/(training_args\.bin|rng_state(_\d+)?\.pth)|random_states_\d+\.pkl"
    r"|checkpoints/checkpoint_\d+/(model\.safetensors|optimizer\.bin))"
)


def without_numbers(path: str) -> str:
    """Return what the paths of a series have in common, such as those of all steps or of all ranks."""
    return re.sub(r"\d+", "0", path)


def find_incomplete(paths: Collection[str], locate: Callable[[str], Path]) -> set[str]:
    """Return the files and directories among the relative ``paths`` and their parents that are cut short.

    ``locate`` returns where a file can be read. It is called only for files that may be checkpoints. If it
    raises ``OSError``, the file counts as whole. The top directory is the empty string.
    """
    incomplete = set()
    directories: dict[str, set[str]] = {}
    for path in paths:
        directories.setdefault(dirname(path), set()).add(basename(path))
        with suppress(OSError):
            if path.endswith(_INSPECTED) and _is_cut_short(locate(path), path):
                incomplete.add(path)
    ended = {directory for directory, names in directories.items() if names & _LAST_FILES}
    series = {without_numbers(directory) for directory in ended if _STEP_DIRECTORY.fullmatch(directory)}
    begun = {dirname(path) for path in paths if _EARLIER_FILE.fullmatch(path)}
    begun |= {directory for directory in directories if without_numbers(directory) in series}
    incomplete |= (begun - ended) | (begun & set(map(dirname, incomplete)))
    for directory in {dirname(path) for path in paths if path.endswith(".distcp")}:
        with suppress(OSError):
            if _lacks_shards(directory, directories[directory], locate):
                incomplete.add(directory)
    return incomplete


def _lacks_shards(directory: str, names: set[str], locate: Callable[[str], Path]) -> bool:
    """Check a directory of ``torch.distributed.checkpoint``, without unpickling its metadata."""
    if ".metadata" not in names:
        return not any(name.endswith(".metadata") for name in names)  # each rank may have its own
    metadata = locate(f"{directory}/.metadata".lstrip("/")).read_bytes()
    return not {name.decode() for name in re.findall(rb"__\d+_\d+\.distcp", metadata)} <= names


def _is_cut_short(file: Path, name: str) -> bool:
    with file.open("rb") as stream:
        start = stream.read(8)
        try:
            if name.endswith(".json"):
                json.loads(start + stream.read())
            elif name.endswith(".safetensors"):
                header = json.loads(stream.read(min(int.from_bytes(start, "little"), _MAX_HEADER_BYTES)))
                ends = [tensor["data_offsets"][1] for key, tensor in header.items() if key != "__metadata__"]
                return stream.tell() + max(ends, default=0) > file.stat().st_size
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            return True
    if not start:
        return name.endswith(_ARCHIVE_SUFFIXES) or basename(name) in _LAST_FILES
    return start.startswith(b"PK\x03\x04") and not zipfile.is_zipfile(file)
