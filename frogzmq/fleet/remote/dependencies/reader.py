"""Finds and reads the files that declare a job's dependencies.

uv resolves and installs them. They are read here only for what uv cannot do: to tell without an index that a
worker has everything, to keep the worker's torch, and to turn local paths into shipped files.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit
from urllib.request import url2pathname

from packaging.markers import Marker
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from frogzmq.base.files import MAX_NESTING, decode, read_limited, read_toml
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import LocalEnvironment
from frogzmq.fleet.remote.dependencies import projects, syntax
from frogzmq.fleet.remote.dependencies.requirements import TORCH_COMPANIONS, Dependency, Requirements
from frogzmq.fleet.remote.dependencies.syntax import is_remote, pyproject, strings, table, tables

# The settings that select packages. Those that say where and how to install are the worker's.
UV_SETTINGS = (
    *("index", "index-url", "extra-index-url", "find-links", "no-index", "index-strategy"),
    *("allow-insecure-host", "keyring-provider", "resolution", "prerelease", "dependency-metadata"),
    *("exclude-newer", "exclude-newer-package", "config-settings", "config-settings-package"),
    *("extra-build-dependencies", "extra-build-variables"),
)
_CONDA_BUILD_DIR = re.compile(r"_\d{9,}/work(/|$)|/(croot|conda-bld|feedstock_root)/")
_PREINSTALLED = ("frogzmq", "torch", *TORCH_COMPANIONS)


def search_path(root: Path, script: Path | None) -> list[Path]:
    """Return the directories in which files are looked up: the script's, and its parents up to ``root``."""
    parents = [] if script is None else Path(os.path.normpath(root / script)).parents
    return [path for path in parents if path.is_relative_to(root)] or [root]


def read(root: Path, script: Path | None, local: LocalEnvironment | None = None) -> Requirements:
    """Read the dependencies of ``script`` (absolute or relative to ``root``), or of the project in ``root``.

    The first source that exists is used: inline script metadata, ``requirements.txt``, ``pyproject.toml``.

    Raises:
        ConfigError: If a declaration is invalid, or refers to a path that is missing or outside ``root``.
    """
    if script is not None and script.is_relative_to(root):
        script = script.relative_to(root)
    root = root.resolve()  # but not the script, which may be behind a symlink
    reader = _Reader(root, search_path(root, script), local or LocalEnvironment())
    if script is None or not reader.read_script(Path(os.path.normpath(root / script))):
        reader.read_directories()
    reader.add_unlisted_editables()
    return reader.result


class _Reader:
    """Reads the files of one job, and collects their requirements in ``result``."""

    def __init__(self, root: Path, directories: list[Path], local: LocalEnvironment) -> None:
        self.result = Requirements()
        self._root = root
        self._directories = directories
        self._local = local
        self._installed = {root / project.directory: project for project in local.editables}
        self._local_projects = {projects.name_of(path): path for path in reversed(directories)}
        self._local_projects |= {project.name: path for path, project in self._installed.items()}
        self._seen: set[object] = set()  # files and extras may include each other
        self._depth = 0

    @contextmanager
    def _reporting(self, place: str) -> Iterator[None]:
        """Name ``place`` in errors. Each included file, project or extra nests one more of these blocks."""
        self._depth += 1
        try:
            if self._depth > MAX_NESTING:
                raise RecursionError
            yield
        except RecursionError:  # also from the parentheses of a marker
            raise ConfigError(f"{place}: Requirements are nested deeper than {MAX_NESTING} levels.") from None
        except (ValueError, TypeError, NotImplementedError) as error:
            raise ConfigError(f"{place}: {str(error).rstrip('.')}.") from None
        finally:
            self._depth -= 1

    def _relative(self, path: Path) -> str:
        return path.relative_to(self._root).as_posix()

    def _first_visit(self, *key: object) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new

    def read_script(self, script: Path) -> bool:
        """Read inline script metadata. Returns whether the script has any."""
        if not script.is_relative_to(self._root):
            return False
        with self._reporting(f"Invalid inline metadata in {self._relative(script)}"):
            metadata = syntax.script_metadata(script)
            if metadata is None:
                return False
            self.result.source = self._relative(script)
            self.result.python &= SpecifierSet(str(metadata.get("requires-python", "")))
            self._add_settings(table(metadata, "tool", "uv"), script.parent)
            self._read_settings(self._directories, with_limits=False)
            for line in strings(metadata, "dependencies"):
                for item in self._with_sources(syntax.parse_requirement(line), [(script.parent, metadata)]):
                    self._add(item, script.parent)
        return True

    def read_directories(self) -> None:
        for index, directory in enumerate(self._directories):
            # The launching machine's file system may ignore case, while a worker's does not.
            if (directory / "requirements.txt").is_file() and "requirements.txt" in os.listdir(directory):
                self.result.source = self._relative(directory / "requirements.txt")
                self._read_settings(self._directories[index:])
                self._read_file(directory / "requirements.txt")
                if (directory / "src").is_dir() and (directory / "pyproject.toml").is_file():
                    self._import_unlisted(directory)
                return
        for index, directory in enumerate(self._directories):
            if "project" in pyproject(directory):
                self.result.source = self._relative(directory / "pyproject.toml")
                with self._reporting(self.result.source):
                    workspace = self._workspace(directory)
                self._read_settings([workspace] if workspace else self._directories[index:])
                self._read_project(Dependency("", location=directory, is_editable=True))
                return

    # --------------------------------------------------------------------------------------- pip's files
    def _read_file(self, path: Path, *, constraints: bool = False) -> None:
        if not self._first_visit(path, constraints):
            return
        self.result.files.append(path)
        with self._reporting(self._relative(path)):
            text = decode(read_limited(path, "requirements"))
        for number, line in syntax.logical_lines(text):
            with self._reporting(f"{self._relative(path)}, line {number}"):
                for option, value in syntax.parse_line(line):
                    self._read_option(option, value, path.parent, constraints)

    def _read_option(self, option: str, value: str, base: Path, constraints: bool) -> None:
        if option in ("--requirement", "--constraint"):
            if is_remote(value):
                raise ValueError(f"{option} must name a local file. Download it into the project")
            self._read_file(self._path(value, base), constraints=constraints or option == "--constraint")
        elif option == "--find-links" and not is_remote(value):
            self.result.local_indexes.append(self._path(value, base, self._root))
            self.result.options.append(f"{option}={self.result.local_indexes[-1].as_uri()}")
        elif option and option != "--editable":
            self.result.options.append(f"{option}={value}" if value else option)
        else:
            item = syntax.parse_location(value) if option else syntax.parse_requirement(value)
            if constraints and not option:
                self.result.constraints.append(self._locate(item, base))
            elif item.name in self._local_projects and item.name not in ("", "frogzmq"):
                self._read_project(item._replace(location=self._local_projects[item.name], is_editable=True))
            elif str(item) != "pkg-resources==0.0.0":  # in Debian's virtual environments, but in no index
                for sourced in self._with_sources(item, self._index_sources):
                    self._add(sourced._replace(is_editable=bool(option)), base)

    @cached_property
    def _index_sources(self) -> list[tuple[Path, dict[str, Any]]]:
        """The indexes in ``[tool.uv.sources]``. ``uv export`` omits them from requirements files."""
        file = self.result.settings_file
        if file is None:
            return []
        uv = table(pyproject(file.parent), "tool", "uv")
        sources = table(uv, "sources")
        uv["sources"] = {key: [item for item in tables(sources, key) if "index" in item] for key in sources}
        return [(file.parent, {"tool": {"uv": uv}})]

    # ---------------------------------------------------------------------------------------- uv's files
    def _read_settings(self, directories: list[Path], *, with_limits: bool = True) -> None:
        """Read the nearest settings. As for uv, ``uv.toml`` hides those in ``pyproject.toml`` beside it."""
        for directory in directories:
            has_file = (directory / "uv.toml").is_file()
            path = directory / ("uv.toml" if has_file else "pyproject.toml")
            with self._reporting(self._relative(path)):
                try:
                    own = table(pyproject(directory), "tool", "uv")
                except ConfigError:  # uv skips it too
                    continue
                if not own and not has_file:
                    continue
                settings = read_toml(path, "settings for uv") if has_file else own
                if self.result.source.endswith("requirements.txt"):
                    settings |= table(settings, "pip")
                limits = {key: value for key, value in (own | settings).items() if key not in UV_SETTINGS}
                chosen = {key: value for key, value in settings.items() if key in UV_SETTINGS}
                self.result.settings_file = path
                self._add_settings(chosen | (limits if with_limits else {}), directory)
                return

    def _add_settings(self, uv: dict[str, Any], base: Path) -> None:
        """Add settings for uv. Those that were added earlier take precedence."""
        result, settings = self.result, {key: uv[key] for key in UV_SETTINGS if key in uv}
        if "index-url" in settings:
            settings["index-url"] = self._index_url(str(uv["index-url"]), base)
        for key in settings.keys() & {"extra-index-url", "find-links"}:
            settings[key] = [self._index_url(url, base) for url in strings(uv, key)]
        for index in tables(uv, "index"):
            self._add_index(index, base)
        result.settings = settings | result.settings
        for line in strings(uv, "constraint-dependencies"):
            result.constraints.append(self._locate(syntax.parse_requirement(line), base))
        for line in strings(uv, "override-dependencies"):
            item = self._locate(syntax.parse_requirement(line), base)
            with_sources = self._with_sources(item, [(base, {"tool": {"uv": uv}})])
            result.overrides += [override for override in with_sources if not override.directory]
        excluded = [name for name in uv.get("exclude-dependencies", []) if isinstance(name, str)]
        result.overrides += [syntax.parse_requirement(f"{name}; os_name == 'none'") for name in excluded]

    def _add_index(self, index: dict[str, Any], base: Path) -> None:
        indexes = self.result.settings.setdefault("index", [])
        if "url" not in index:
            raise ValueError("An entry of [[tool.uv.index]] has no url")
        if "name" not in index or all(index["name"] != other.get("name") for other in indexes):
            indexes.append(index | {"url": self._index_url(str(index["url"]), base)})

    def _index_url(self, text: str, base: Path) -> str:
        if is_remote(text) or (_is_absolute(text) and not self._inside_root(text)):
            return text  # the workers may have this path, for example on a shared file system
        self.result.local_indexes.append(self._path(text, base))
        return self.result.local_indexes[-1].as_uri()

    def _workspace(self, directory: Path) -> Path | None:
        """Return the root of the uv workspace to which a project belongs."""
        for path in search_path(self._root, directory / "pyproject.toml"):
            if directory in projects.workspace_members(path, pyproject(path)):
                return path
        return None

    def _with_sources(
        self, item: Dependency, documents: list[tuple[Path, dict[str, Any]]], extra: str = ""
    ) -> Iterator[Dependency]:
        """Yield ``item`` with each of its entries in the first ``[tool.uv.sources]`` that has any."""
        for base, document in documents:
            sources = {canonicalize_name(k): v for k, v in table(document, "tool", "uv", "sources").items()}
            choices = [] if item.location else tables(sources, item.name)  # type: ignore[arg-type]
            for source in choices:
                if "group" in source or canonicalize_name(str(source.get("extra", extra))) != extra:
                    continue
                markers = (Marker(str(source["marker"])),) if "marker" in source else ()
                sourced = self._from_source(item, source, base, documents)
                yield sourced._replace(markers=item.markers + markers)
                if not markers:
                    return
                item = item._replace(unless=item.unless + markers)
            if choices:
                break
        yield item

    def _from_source(
        self, item: Dependency, source: dict[str, Any], base: Path, documents: list[tuple[Path, Any]]
    ) -> Dependency:
        if "path" in source:
            path = self._path(str(source["path"]), base)
            return item._replace(location=path, is_editable=bool(source.get("editable")))
        for directory, document in documents:
            if "workspace" in source:
                for member in projects.workspace_members(directory, document):
                    if projects.name_of(member) == item.name:
                        return item._replace(location=member, is_editable=True)
            for index in tables(table(document, "tool", "uv"), "index"):
                if "index" in source and index.get("name") == source["index"]:
                    self._add_index(index | {"explicit": True, "default": False}, directory)
        if "workspace" in source:
            raise ValueError(
                f"{item.name} is not in a workspace inside the working directory. Run the command in the "
                "workspace's root"
            )
        return item._replace(source={k: v for k, v in source.items() if k not in ("marker", "extra")})

    # ------------------------------------------------------------------------------------ local projects
    def _read_project(self, project: Dependency) -> None:
        """Add the dependencies of a source directory, and either import it in place or have it built."""
        directory = Path(project.location)
        document = pyproject(directory)
        with self._reporting(self._relative(directory / "pyproject.toml")):
            name = projects.name_of(directory) if "project" in document else project.name
            project = project._replace(name=name, specifier=SpecifierSet(), hashes=())
            if document:
                self.result.files.append(directory / "pyproject.toml")
            if projects.needs_build(directory, document):
                is_editable = project.is_editable and projects.can_be_editable(document)
                self.result.dependencies.append(project._replace(is_editable=is_editable))
                return
            self.result.python &= SpecifierSet(str(table(document, "project").get("requires-python", "")))
            if name != "frogzmq" and self._first_visit(directory):  # the worker's own frogzmq is used
                described = projects.describe(directory, self._root, document)
                self.result.editables.append(self._installed.get(directory, described))
            for extra in ("", *sorted(map(canonicalize_name, project.extras))):
                if self._first_visit(directory, extra, str(project.markers)):
                    self._read_extra(project, extra, document)

    def _read_extra(self, project: Dependency, extra: str, document: dict[str, Any]) -> None:
        """Add the dependencies of one extra, or the main dependencies if ``extra`` is empty."""
        directory = Path(project.location)
        declared = table(document, "project")
        if extra:
            declared = {canonicalize_name(k): v for k, v in table(declared, "optional-dependencies").items()}
            if extra not in declared:
                raise ValueError(f"There is no extra named {extra!r}")
        documents = [(directory, document)]
        if workspace := self._workspace(directory):
            documents.append((workspace, pyproject(workspace)))
        for line in strings(declared, extra or "dependencies"):
            for item in self._with_sources(syntax.parse_requirement(line), documents, extra):
                location = directory if item.name == project.name else item.location
                markers, unless = project.markers + item.markers, project.unless + item.unless
                self._add(item._replace(location=location, markers=markers, unless=unless), directory)

    def _is_listed(self, directory: Path) -> bool:
        is_built = any(item.location == directory for item in self.result.dependencies)
        editable = [self._root / project.directory for project in self.result.editables]
        return is_built or directory in editable

    def _import_unlisted(self, directory: Path) -> None:
        """Make a ``src`` layout importable, although the requirements do not list its project."""
        if self._is_listed(directory) or directory in self._installed:
            return
        try:
            document = pyproject(directory)
        except ConfigError:
            document = {}
        described = projects.describe(directory, self._root, document)
        paths = [*described.paths, self._relative(directory / "src")]
        self.result.editables.append(described.model_copy(update={"paths": list(dict.fromkeys(paths))}))

    def add_unlisted_editables(self) -> None:
        unlisted = [project for path, project in self._installed.items() if not self._is_listed(path)]
        self.result.editables += unlisted

    # --------------------------------------------------------------------------------------- local paths
    def _add(self, item: Dependency, base: Path) -> None:
        item = self._locate(item, base)
        if item.directory:
            self._read_project(item)
        else:
            self.result.dependencies.append(item._replace(is_editable=False))

    def _locate(self, item: Dependency, base: Path) -> Dependency:
        """Resolve the location. ``pip freeze`` also records paths that only tell a package's origin."""
        text = item.location
        if isinstance(text, Path) or not text:
            return item
        name = item.name or self._local.names.get(as_url_path(text), "")
        self.result.local_references.add(item.name or as_url_path(text))
        if name == "frogzmq" and (is_remote(text) or _is_absolute(text)):
            return item._replace(name=name, location="")
        if is_remote(text):
            return item
        if not self._inside_root(text):
            if name in self._local.versions or (name and _CONDA_BUILD_DIR.search(text)):
                version = self._local.versions.get(name)
                specifier = SpecifierSet(f"=={version}" if version else "")
                return item._replace(name=name, location="", specifier=specifier, is_from_conda=True)
            if name in _PREINSTALLED and _is_absolute(text):
                return item._replace(name=name, location="", hashes=())
        return item._replace(location=self._path(text, base, self._root))

    def _inside_root(self, text: str) -> str:
        """Make an absolute path or URL relative to the launch's working directory, or return ""."""
        path, root = as_url_path(text), as_url_path(self._local.root)
        if not root or not f"{path}/".startswith(f"{root}/"):
            return ""
        self.result.local_references.add(self._local.root)
        return f".{path[len(root) :]}"

    def _path(self, text: str, *bases: Path) -> Path:
        """Resolve a path or file URL against the first of ``bases`` in which it exists."""
        written = url2pathname(urlsplit(text).path) if text.startswith("file:") else text
        if inside := self._inside_root(text):
            written, bases = inside, (self._root,)
        candidates = [Path(os.path.normpath(base / written)) for base in bases]
        path = next((path for path in candidates if os.path.exists(path)), candidates[0])
        if os.path.isabs(written) or not path.is_relative_to(self._root):
            raise ValueError(
                f"The workers do not have {text}. Use a relative path inside the working directory, or "
                "remove the line if the job does not need it"
            )
        if not os.path.exists(path):
            raise ValueError(f"{text} does not exist, or was not shipped because .gitignore excludes it")
        return path


def as_url_path(text: str) -> str:
    """Return one spelling for a file URL and its path, which may be those of another operating system."""
    path = unquote(urlsplit(text).path) if text.startswith("file:") else text.replace("\\", "/")
    return re.sub(r"^/?([a-zA-Z]):/", lambda drive: f"/{drive[1].upper()}:/", path).rstrip("/")


def _is_absolute(text: str) -> bool:
    return as_url_path(text).startswith("/")
