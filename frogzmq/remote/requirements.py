"""Reads a project's dependencies.

The first of these sources that exists is used, and the others are ignored:

1. inline script metadata (PEP 723)
2. ``requirements.txt`` beside the script, or in its nearest parent within the working directory
3. the ``[project]`` table of ``pyproject.toml``, found in the same way

Markers are not evaluated here, because the launching machine and the workers may differ.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit
from urllib.request import url2pathname

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from frogzmq.compat import tomllib
from frogzmq.errors import ConfigError
from frogzmq.files import decode, read_toml

_SCRIPT_BLOCK = re.compile(r"^# /// script[ \t]*\n((?:#(?: .*)?\n)*)# ///[ \t]*$", re.MULTILINE)
_OPTION = re.compile(r"(--[\w-]+|-\w)[ \t=]*(.*)")
_HASH = re.compile(r"\s+--hash[=\s]\s*(\S+)")
_URL = re.compile(r"[a-zA-Z][\w+.-]+://|file:|\$\{")
_LOCATION = re.compile(r"(?:([\w.-]+)\s*(?:\[([^\]]*)\])?\s*@\s*)?(.+?)(?:\[([^\]]*)\])?\s*(?:;\s*(.+))?")
_ARCHIVES = (".whl", ".tar.gz", ".zip")
_SHORT_OPTIONS = {"-r": "--requirement", "-c": "--constraint", "-e": "--editable", "-f": "--find-links"}
_INSTALLER_OPTIONS = (
    "-i",
    "--index-url",
    "--extra-index-url",
    "--trusted-host",
    "--no-binary",
    "--only-binary",
)
_NATIVE_BACKENDS = ("maturin", "mesonpy", "scikit_build_core")


class Dependency(NamedTuple):
    """A package from an index, or from ``location`` if that is set."""

    name: str  # normalized; empty if only a build can tell
    specifier: SpecifierSet = SpecifierSet()
    extras: frozenset[str] = frozenset()
    markers: tuple[Marker, ...] = ()  # all must hold
    location: str | Path = ""  # a URL, or an archive or source directory in the working directory
    hashes: tuple[str, ...] = ()

    @classmethod
    def of(cls, requirement: Requirement) -> Dependency:
        markers = (requirement.marker,) if requirement.marker else ()
        name, extras = canonicalize_name(requirement.name), frozenset(requirement.extras)
        return cls(name, requirement.specifier, extras, markers, requirement.url or "")

    @property
    def is_pinned(self) -> bool:
        return any(clause.operator in ("==", "===") for clause in self.specifier)

    def applies(self, extra: str = "") -> bool:
        """Whether the markers hold on this machine."""
        return all(marker.evaluate({"extra": extra}) for marker in self.markers)

    def __str__(self) -> str:
        extras = f"[{','.join(sorted(self.extras))}]" if self.extras else ""
        if not self.location:
            return f"{self.name}{extras}{self.specifier}"
        url = self.location.as_uri() if isinstance(self.location, Path) else self.location
        return f"{self.name}{extras} @ {url}" if self.name else f"{url}{extras}"


@dataclass
class Requirements:
    """What a project needs. All paths are absolute and inside the working directory."""

    source: str = ""  # the file that declares them, relative to the working directory; empty if none does
    python: SpecifierSet = field(default_factory=SpecifierSet)
    dependencies: list[Dependency] = field(default_factory=list)
    constraints: list[Dependency] = field(default_factory=list)
    options: list[str] = field(default_factory=list)  # arguments for the installer
    find_links: list[Path] = field(default_factory=list)
    import_paths: list[Path] = field(default_factory=list)  # pure Python projects are imported in place
    files: list[Path] = field(default_factory=list)  # the files that were read

    def local_paths(self) -> list[Path]:
        """The files and directories that an installation needs, and that therefore have to be shipped."""
        packages = [item.location for item in self.dependencies if isinstance(item.location, Path)]
        return [*self.files, *self.find_links, *packages]


def read(root: Path, script: Path | None) -> Requirements:
    """Read the dependencies of ``script`` (absolute or relative to ``root``), or of the project in ``root``.

    Raises:
        ConfigError: If a declaration is invalid, or refers to a path that is missing or outside ``root``.
    """
    if script is not None and script.is_relative_to(root):
        script = script.relative_to(root)
    root = root.resolve()
    reader = _Reader(root)
    directories = [root]
    if script is not None:
        script = Path(os.path.normpath(root / script))  # not resolved: on a worker, shares are symlinks
        if script.is_relative_to(root):
            if reader.read_script(script):
                return reader.result
            directories = [path for path in script.parents if path.is_relative_to(root)]
    for directory in directories:
        if (directory / "requirements.txt").is_file():
            reader.result.source = reader.relative(directory / "requirements.txt")
            reader.read_file(directory / "requirements.txt")
            if (directory / "src").is_dir() and (directory / "pyproject.toml").is_file():
                reader.import_in_place(directory)
            return reader.result
    for directory in directories:
        if "project" in _pyproject(directory):
            reader.result.source = reader.relative(directory / "pyproject.toml")
            reader.read_project(Dependency("", location=directory))
            break
    return reader.result


def _pyproject(directory: Path) -> dict[str, Any]:
    path = directory / "pyproject.toml"
    return read_toml(path, "project's metadata") if path.is_file() else {}


def _table(document: Any, *keys: str) -> dict[str, Any]:
    for key in keys:
        document = document.get(key, {})
        if not isinstance(document, dict):
            raise ValueError(f"{'.'.join(keys)} must be a table")
    return dict(document)


def _strings(value: object, name: str) -> list[str]:
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise ValueError(f'{name} must be a list of strings, such as ["numpy>=2"]')
    return value


def _logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the numbered lines of a requirements file, joined at backslashes and without comments."""
    joined = ""
    for number, line in enumerate([*text.split("\n"), ""], 1):
        joined += re.sub(r"(^|\s)#.*", "", line).rstrip()
        if joined.endswith("\\"):
            joined = joined[:-1]
        elif joined:
            yield number, joined.strip()
            joined = ""


def _invalid(where: str, error: ValueError) -> ConfigError:
    return ConfigError(f"{where}: {str(error).rstrip('.')}.")


class _Reader:
    """Collects ``result``. Private methods raise ``ValueError``, and public ones add the file and line."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.result = Requirements()
        self._seen: set[object] = set()  # files and extras may include each other

    def relative(self, path: Path) -> str:
        return path.relative_to(self.root).as_posix()

    def _first_visit(self, *key: object) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new

    def read_script(self, script: Path) -> bool:
        """Read inline script metadata. Returns whether the script has any."""
        try:
            text = script.read_bytes().decode("utf-8-sig", "replace").replace("\r\n", "\n")
        except OSError:  # the launcher reports a missing script
            return False
        if not re.search(r"^# /// script[ \t]*$", text, re.MULTILINE):
            return False
        self.result.source = self.relative(script)
        try:
            blocks = _SCRIPT_BLOCK.findall(text)
            if len(blocks) != 1:
                raise ValueError("there must be one block of comment lines from '# /// script' to '# ///'")
            metadata = tomllib.loads(re.sub(r"(?m)^# ?", "", blocks[0]))
            self.result.python &= SpecifierSet(str(metadata.get("requires-python", "")))
            declared = _strings(metadata.get("dependencies", []), "dependencies")
            for dependency in self._with_sources(declared, metadata, script.parent):
                self._add(dependency)
        except ValueError as error:
            raise _invalid(f"Invalid inline metadata in {self.relative(script)}", error) from None
        return True

    def read_file(self, path: Path, *, constraints: bool = False) -> None:
        """Read a file in pip's requirements format."""
        if not self._first_visit(path, constraints):
            return
        self.result.files.append(path)
        try:
            text = decode(path.read_bytes())
        except OSError as error:
            raise ConfigError(f"Cannot read {self.relative(path)}: {error.strerror}.") from None
        except ValueError as error:
            raise _invalid(self.relative(path), error) from None
        for number, line in _logical_lines(text):
            try:
                if option := _OPTION.fullmatch(line):
                    self._read_option(_SHORT_OPTIONS.get(option[1], option[1]), option[2], path, constraints)
                elif constraints:
                    self.result.constraints.append(self._parse(line, path.parent))
                else:
                    self._add(self._parse(line, path.parent))
            except ValueError as error:
                raise _invalid(f"{self.relative(path)}, line {number}", error) from None

    def _read_option(self, name: str, value: str, file: Path, constraints: bool) -> None:
        if name in ("--no-index", "--pre"):
            self.result.options.append("--prerelease=allow" if name == "--pre" else name)
        elif name in ("--prefer-binary", "--require-hashes"):
            pass  # hashes are verified if they are given
        elif name not in (*_SHORT_OPTIONS.values(), *_INSTALLER_OPTIONS):
            raise ValueError(f"The option {name} is not supported. Remove it")
        elif not value:
            raise ValueError(f"{name} needs a value")
        else:
            self._read_value(name, shlex.split(value)[0] if value[0] in "\"'" else value, file, constraints)

    def _read_value(self, name: str, value: str, file: Path, constraints: bool) -> None:
        if name == "--editable":
            self._add(self._parse_location(value, file.parent))
        elif name in ("--requirement", "--constraint"):
            if _is_remote(value):
                raise ValueError(f"{name} must name a local file. Download {value} into the project")
            self.read_file(self._path(value, file.parent), constraints=constraints or name == "--constraint")
        elif name == "--find-links" and not _is_remote(value):
            self.result.find_links.append(self._path(value, file.parent, self.root))
        else:
            self.result.options.append(f"{'--index-url' if name == '-i' else name}={value}")

    def read_project(self, project: Dependency) -> None:
        """Add the dependencies of a source directory, and either import it in place or have it built."""
        directory = Path(project.location)
        document = _pyproject(directory)
        try:
            table = _table(document, "project")
            name = canonicalize_name(str(table.get("name", "")))
            if document:
                self.result.files.append(directory / "pyproject.toml")
            if _needs_build(directory, document):
                self.result.dependencies.append(project._replace(name=name or project.name))
                return
            self.result.python &= SpecifierSet(str(table.get("requires-python", "")))
            if name != "frogzmq":  # the worker's own is used
                self.import_in_place(directory)
            for extra in ("", *sorted(project.extras)):
                if self._first_visit(directory, extra, str(project.markers)):
                    self._read_extra(project._replace(name=name), extra, document)
        except ValueError as error:
            raise _invalid(self.relative(directory / "pyproject.toml"), error) from None

    def import_in_place(self, project: Path) -> None:
        source = project / "src" if (project / "src").is_dir() else project
        if source not in self.result.import_paths:
            self.result.import_paths.append(source)

    def _read_extra(self, project: Dependency, extra: str, document: dict[str, Any]) -> None:
        """Add the dependencies of one extra, or the main dependencies if ``extra`` is empty."""
        directory = Path(project.location)
        declared = _table(document, "project").get("dependencies", [])
        if extra:
            extras = _table(document, "project", "optional-dependencies")
            declared = {canonicalize_name(key): value for key, value in extras.items()}.get(
                canonicalize_name(extra)
            )
            if declared is None:
                raise ValueError(f"There is no extra named {extra!r}")
        for item in self._with_sources(_strings(declared, extra or "dependencies"), document, directory):
            location = directory if item.name == project.name else item.location
            self._add(item._replace(location=location, markers=(*project.markers, *item.markers)))

    def _with_sources(
        self, lines: Iterable[str], document: dict[str, Any], base: Path
    ) -> Iterator[Dependency]:
        """Apply ``[tool.uv.sources]``. Otherwise an unrelated package of that name could be installed."""
        sources = {canonicalize_name(k): v for k, v in _table(document, "tool", "uv", "sources").items()}
        for line in lines:
            dependency = self._parse(line, base)
            choices = sources.get(canonicalize_name(dependency.name))
            if choices is None or (dependency.name.startswith("torch") and "index" in str(choices)):
                yield dependency  # the worker's owner chooses the build of torch
                continue
            for source in choices if isinstance(choices, list) else [choices]:
                location = self._source_location(dependency.name, source, document, base)
                markers = (Marker(str(source["marker"])),) if "marker" in source else ()
                yield dependency._replace(location=location, markers=(*dependency.markers, *markers))

    def _source_location(self, name: str, source: object, document: dict[str, Any], base: Path) -> str | Path:
        match source:
            case {"path": str(path)}:
                return self._path(path, base)
            case {"url": str(url)}:
                return url
            case {"git": str(url), **rest}:
                revision = rest.get("rev") or rest.get("tag") or rest.get("branch")
                fragment = f"#subdirectory={rest['subdirectory']}" if "subdirectory" in rest else ""
                return f"git+{url.removeprefix('git+')}{f'@{revision}' if revision else ''}{fragment}"
            case {"index": str(index)}:
                indexes = _table(document, "tool", "uv").get("index")
                for entry in indexes if isinstance(indexes, list) else []:
                    if isinstance(entry, dict) and entry.get("name") == index and "url" in entry:
                        self.result.options.append(f"--extra-index-url={entry['url']}")
                        return ""
        raise ValueError(
            f"The source of {name} in [tool.uv.sources] is not supported. Use path, git, url or index"
        )

    def _add(self, dependency: Dependency) -> None:
        if isinstance(dependency.location, Path) and dependency.location.is_dir():
            self.read_project(dependency)
        else:
            self.result.dependencies.append(dependency)

    def _parse(self, line: str, base: Path) -> Dependency:
        hashes, line = tuple(_HASH.findall(line)), _HASH.sub("", line)
        head = line.partition(";")[0].strip()
        if head.startswith(".") or re.search(r"[/\\@]", head) or head.partition("[")[0].endswith(_ARCHIVES):
            return self._parse_location(line, base)._replace(hashes=hashes)
        try:
            return Dependency.of(Requirement(line))._replace(hashes=hashes)
        except ValueError as error:
            reason = str(error).partition("\n")[0]
            raise ValueError(f"{line!r} is not a valid requirement, such as numpy>=2: {reason}") from None

    def _parse_location(self, line: str, base: Path) -> Dependency:
        match = _LOCATION.fullmatch(line)
        if match is None:
            raise ValueError(f"{line!r} is not a path or a URL")
        name, target = match[1] or "", match[3]
        location = target if _is_remote(target) else self._path(target, base, self.root)
        if not name and (egg := re.search(r"[#&]egg=([\w.-]+)", target)):
            name = egg[1]
        if not name and (archive := re.search(r"([^/\\]+?)-\d[^/\\]*\.(whl|tar\.gz)(#.*)?$", target)):
            name = archive[1] if archive[2] == "whl" or isinstance(location, Path) else ""
        extras = frozenset(re.findall(r"[\w.-]+", match[2] or match[4] or ""))
        markers = (Marker(match[5]),) if match[5] else ()
        return Dependency(canonicalize_name(name), SpecifierSet(), extras, markers, location)

    def _path(self, text: str, *bases: Path) -> Path:
        """Resolve a path or file URL against the first of ``bases`` in which it exists."""
        written = url2pathname(urlsplit(text).path) if text.startswith("file:") else text
        candidates = [Path(os.path.normpath(base / written)) for base in bases]
        path = next((path for path in candidates if os.path.exists(path)), candidates[0])
        if os.path.isabs(written) or not path.is_relative_to(self.root):
            raise ValueError(
                f"The workers do not have {text}. Use a relative path inside the working directory"
            )
        if not os.path.exists(path):
            raise ValueError(f"{text} does not exist, or was not shipped because .gitignore excludes it")
        return path


def _is_remote(location: str) -> bool:
    return bool(_URL.match(location)) and not location.startswith("file:")


def _needs_build(directory: Path, document: dict[str, Any]) -> bool:
    """Whether a project may have compiled code, or has dependencies that only its build backend knows."""
    if "project" not in document or (directory / "setup.py").is_file():
        if not document and not (directory / "setup.py").is_file():
            raise ValueError("The file does not exist, so the directory is not an installable project")
        return True
    dynamic = _strings(_table(document, "project").get("dynamic", []), "dynamic")
    backend = str(_table(document, "build-system").get("build-backend", ""))
    return "dependencies" in dynamic or backend.startswith(_NATIVE_BACKENDS)
