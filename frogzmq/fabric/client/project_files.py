"""Finds the code and the data files of a script, and tells whether they have changed since a checkpoint.

A file has the digest that this process saw first, because that is the version that it uses. Files that a run
has written are left out.
"""

from __future__ import annotations

import os
import sys
import sysconfig
import time
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from frogzmq.base.platform.processes import written_files_of
from frogzmq.base.text import list_some
from frogzmq.fabric.client.recipes import file_digests
from frogzmq.fabric.client.script import digest_words
from frogzmq.fabric.config import xdg_dir
from frogzmq.fabric.wire import limits

CONFIGURATION_SUFFIXES = (".yaml", ".yml", ".toml")
CODE_SUFFIXES = (".py", *CONFIGURATION_SUFFIXES)
DATA_SUFFIXES = (".json", ".jsonl", ".txt", ".csv", ".tsv", ".parquet", ".arrow")
MAX_DATA_FILES = 16
MAX_SEARCHED_DIRECTORIES = 2000
MAX_DIRECTORY_ENTRIES = 1000  # a larger directory holds a dataset
MAX_COMPARED_FILES = 128  # between members, whose setups must fit into a heartbeat
LISTED_CHANGES = 8
_MAX_SEARCHED_BYTES = 1 << 20  # of a file of code, for the names of data files
_LIBRARY_DIRECTORIES = {"site-packages", "dist-packages", "node_modules"}
_INSTALLED = [sysconfig.get_path("stdlib"), sysconfig.get_path("scripts"), str(Path(__file__).parents[2])]
_TRACKER_DIRECTORIES = {"wandb", "mlruns", "lightning_logs", "outputs", "multirun"}
# These replace the digests of files that have changed while the script was starting.
_EDITED = "edited since the start"  # a module, whose loaded version is unknown
EDITED_OR_WRITTEN = "edited or written"  # a configuration, which counts as changed unless it is written again


def is_installed(path: str | Path) -> bool:
    """Return whether a file belongs to Python, to frogzmq or to another installed package."""
    text = os.path.normcase(os.path.normpath(path))  # pathlib is too slow for thousands of modules
    prefixes = (os.path.normcase(directory) + os.sep for directory in _INSTALLED)
    return not _LIBRARY_DIRECTORIES.isdisjoint(text.split(os.sep)) or any(map(text.startswith, prefixes))


def describe_edit(changed: Collection[str], step: int, directory: str) -> str:
    """Return the reason for refusing to continue a run."""
    verb = "has" if len(changed) == 1 else "have"
    text = f"{list_some(changed, LISTED_CHANGES)} {verb} changed since step {step} of the unfinished run"
    return limits.clip(f"Nothing was trained, because {text} in {directory}.", limits.TEXT_CHARS)


def find_root(script: Path | None, directory: Path) -> Path:
    """Return the project of a script that was started in ``directory``."""
    start = directory if script is None or script.is_relative_to(directory) else script.parent
    for parent in (start, *start.parents):
        is_marked = os.path.exists(parent / ".git") or os.path.exists(parent / "pyproject.toml")
        if is_marked and str(parent) != os.path.expanduser("~"):
            return parent
    return start


class Digests:
    """The digests of files, by their paths relative to ``base``, for a process that began at ``since``."""

    def __init__(self, base: Path, since: float) -> None:
        self.base = base
        self._since = since
        self._known: dict[str, list[str]] = {}  # by absolute path; empty for a file that does not count

    def of(self, name: str) -> list[str]:
        """Return the digests that a file can have in a recipe, with the one to record first."""
        path = os.path.realpath(self.base / name)
        if path not in self._known:
            self._known[path] = self._read(name, path)
        return self._known[path]

    def _read(self, name: str, path: str) -> list[str]:
        marker = _marker_of(path)
        if not os.path.isfile(path) or (marker and os.path.exists(marker)):
            return []
        if self.is_fresh(path):  # any other file may have been written by this run
            return [_EDITED] if name.endswith(".py") else []
        return [digest_words([name, digest]) for digest in file_digests(Path(path))]

    def is_fresh(self, path: str | Path) -> bool:
        """Return whether a file has been modified since the process began."""
        with suppress(OSError):
            return self._since <= os.path.getmtime(path) <= time.time()
        return False

    def changed(self, recipe: Mapping[str, str]) -> list[str]:
        """Return the files that differ from a recipe. A missing one rarely matters without another edit."""
        return [name for name, digest in recipe.items() if self.of(name) and digest not in self.of(name)]

    def notice_write(self, path: str) -> None:
        """Remember, also for later runs, that this one writes a file that could count."""
        if self._known.get(path) or path.endswith(CONFIGURATION_SUFFIXES):
            self._known[path] = []
            mark_written(path)


def mark_written(path: str | Path) -> None:
    """Keep a file that a run has written from counting as its code or data, from now on."""
    if marker := _marker_of(os.path.realpath(path)):
        with suppress(OSError):
            marker.parent.mkdir(parents=True, exist_ok=True)
            marker.touch()


def _marker_of(path: str) -> Path | None:
    cache = xdg_dir("XDG_CACHE_HOME", ".cache")
    return cache / "frogzmq" / "written" / digest_words([path]) if cache else None


class ProjectFiles:
    """The files of the project in ``root`` that define what this process trains.

    Args:
        script: None for an installed program.
        named: The paths that the script's arguments may name.
        output: A directory of results, or None.
    """

    def __init__(
        self, root: Path, script: Path | None, named: Sequence[Path], output: Path | None, since: float
    ) -> None:
        self.digests = Digests(script.parent if script else root, since)
        self._root = root
        self._named = named
        self._output = output
        self._modules = [script] if script else []
        self._outside_modules: list[Path] = []  # such as those of `sys.path.append("..")`
        self._seen_modules: set[str] = set()
        self._others: list[Path] = []
        self._edited: set[Path] = set()  # the configuration files whose loaded version is unknown

    def search(self, checkpoint: Path | None) -> None:
        """Find the configuration and data files. Other checkpoints than this one show where results are."""
        found = list(
            _walk(self._root, [self.digests.base, checkpoint or self._root], [self._output, checkpoint])
        )
        suffixes = (*CODE_SUFFIXES, *DATA_SUFFIXES)
        named = [path for path in self._named if path.suffix in suffixes and os.path.isfile(path)]
        configuration = [path for path in found if path.suffix in CONFIGURATION_SUFFIXES]
        text = b"".join(map(_read_start, [*self._imported(), *named, *configuration]))
        inputs = {path for path in self._named if not (checkpoint and checkpoint.is_relative_to(path))}
        data = [
            path
            for path in found
            if path.suffix in DATA_SUFFIXES and (path.parent in inputs or os.fsencode(path.name) in text)
        ]
        self._others = [*named, *configuration, *data[:MAX_DATA_FILES]]
        self._edited = {
            path
            for path in [*named, *configuration]
            if path.suffix in CONFIGURATION_SUFFIXES
            and self.digests.is_fresh(path)
            and (path in named or self._is_input(path, text, found))
        }
        self.recipe()  # reads the files now, before they can be edited
        for path in written_files_of(os.getpid()):  # such as a log that was opened before the loop
            self.digests.notice_write(path)

    def _is_input(self, path: Path, code: bytes, found: list[Path]) -> bool:
        """Return whether a fresh file is not one that a run saves under a new name or in a new directory."""
        neighbors = [other for other in found if other.parent == path.parent]
        return os.fsencode(path.name) in code and not all(map(self.digests.is_fresh, neighbors))

    def _imported(self) -> list[Path]:
        for name in sorted(sys.modules.copy().keys() - self._seen_modules):
            self._seen_modules.add(name)
            file = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
            if isinstance(file, str) and file.endswith(".py") and os.path.isabs(file):
                if name.startswith("torch.") or is_installed(file):  # torch generates modules too
                    continue
                path = Path(os.path.normpath(file))
                if path.is_relative_to(self._root):
                    self._modules.append(path)
                elif not any(part.startswith(".") for part in path.parts):  # a cache is hidden
                    self._outside_modules.append(path)
        return self._modules

    def recipe(self) -> dict[str, str]:
        """Return the digests of the script, of the modules that it has imported so far, and of the rest."""
        recipe = {}
        paths = [*self._imported(), *self._others, *self._outside_modules]
        for path in paths[: limits.RECORDED_FILES - limits.RECIPE_ENTRIES]:
            is_inside = path.is_relative_to(self._root)
            name = Path(os.path.relpath(path, self.digests.base) if is_inside else path).as_posix()
            if not name.isprintable() or len(name) > limits.NAME_CHARS:
                continue
            if digests := self.digests.of(name):
                recipe[name] = digests[0]
            elif path in self._edited:
                recipe[name] = EDITED_OR_WRITTEN
        return recipe

    def describe_code(self) -> dict[str, str]:
        """Return the part of the recipe that members compare."""
        code = [
            (name, digest)
            for name, digest in self.recipe().items()
            if name.endswith(CODE_SUFFIXES) and digest != EDITED_OR_WRITTEN
        ]
        return {name[-limits.RECIPE_NAME_CHARS :]: digest for name, digest in code[:MAX_COMPARED_FILES]}


def _read_start(path: Path) -> bytes:
    with suppress(OSError), path.open("rb") as file:
        return file.read(_MAX_SEARCHED_BYTES) if path.suffix in CODE_SUFFIXES else b""
    return b""


def _walk(root: Path, own: Collection[Path], skipped: Collection[Path | None]) -> Iterator[Path]:
    """Yield the files, outermost first. Leave out hidden ones, libraries, datasets and other runs' results.

    The directories that lead to the ``own`` paths are always searched.
    """
    pending = deque([root])
    for _ in range(MAX_SEARCHED_DIRECTORIES):
        if not pending:
            return
        directory = pending.popleft()
        with suppress(OSError), os.scandir(directory) as scan:
            entries = sorted(islice(scan, MAX_DIRECTORY_ENTRIES), key=lambda entry: entry.name)
            is_own = any(path.is_relative_to(directory) for path in own)
            if not is_own and (len(entries) == MAX_DIRECTORY_ENTRIES or _holds_no_code(entries)):
                continue
            for entry in entries:
                path = Path(entry)
                if entry.name.startswith(".") or path in skipped:
                    continue
                if not entry.is_dir():
                    yield path
                elif entry.name not in _LIBRARY_DIRECTORIES | _TRACKER_DIRECTORIES:
                    pending.append(path)


def _holds_no_code(entries: list[os.DirEntry[str]]) -> bool:
    """Return whether these are the entries of a virtual environment, or of the results of another run."""
    has_checkpoint = any(entry.is_dir() and os.path.isdir(Path(entry, "chunks")) for entry in entries)
    return has_checkpoint or any(entry.name == "pyvenv.cfg" for entry in entries)
