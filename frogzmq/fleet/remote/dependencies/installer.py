"""Installs dependencies with uv into a virtual environment that extends the worker's own.

uv sees only the packages in the environment into which it installs. During the installation, that environment
therefore holds a *placeholder* for each of the worker's packages: its metadata without its files. uv keeps a
placeholder that satisfies the requirements, and replaces the others with real packages.
"""

from __future__ import annotations

import errno
import filecmp
import os
import re
import shutil
import subprocess
import sysconfig
import threading
import time
import venv
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from packaging.specifiers import SpecifierSet
from uv import find_uv_bin

from frogzmq.base.files import DISK_FULL_ERRNOS
from frogzmq.base.platform import processes
from frogzmq.base.platform.files import remove, remove_tree
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError
from frogzmq.fabric.config import auxiliary_environment
from frogzmq.fabric.store import space
from frogzmq.fabric.wire.launch import EditableProject
from frogzmq.fleet.remote.dependencies import editables, pip_settings, startup, uv_command
from frogzmq.fleet.remote.dependencies.installed import Installed, Package
from frogzmq.fleet.remote.dependencies.requirements import Dependency, Requirements
from frogzmq.fleet.remote.dependencies.uv_command import write_lines

POLL_INTERVAL_S = 0.05
KILL_GRACE_S = 2.0
MAX_QUOTED_CHARS = 4000
_PLACEHOLDER_MARK = "FROGZMQ_PLACEHOLDER"
_CODE_SUFFIXES = (".py", ".so", ".pyd", ".dylib", ".dll")


class Canceled(FrogError):
    """The installation was canceled."""


def _scheme_path(directory: Path, name: str) -> Path:
    schemes = sysconfig.get_scheme_names()
    # Python 3.10 has no scheme for virtual environments, and distributions patch its default scheme.
    fallback = "nt" if sysconfig.get_config_var("EXE") == ".exe" else "posix_prefix"
    variables = dict.fromkeys(("base", "platbase", "installed_base"), os.fspath(directory))
    return Path(sysconfig.get_path(name, "venv" if "venv" in schemes else fallback, variables))


def interpreter(directory: Path) -> Path:
    """Return the Python interpreter of a virtual environment."""
    return _scheme_path(directory, "scripts") / f"python{sysconfig.get_config_var('EXE') or ''}"


@dataclass
class Installation:
    """One installation into the new virtual environment ``directory``."""

    directory: Path
    root: Path  # the job's working directory
    base: Installed
    env: Mapping[str, str]
    list_files: Callable[[Path], list[str]]  # the files of a source directory
    log: Callable[[str], None]
    cancel: threading.Event
    timeout_s: float
    warnings: list[str] = field(default_factory=list)
    copied_sources: list[str] = field(default_factory=list)  # directories whose edits need a new installation

    def run(self, wanted: Requirements, must_resolve: bool) -> list[Package]:
        """Create the environment, and return the packages that were installed.

        ``wanted`` has only requirements that apply here, and none for protected packages.
        """
        self._deadline, self._wanted = time.monotonic() + self.timeout_s, wanted
        self._site, self._scratch = _scheme_path(self.directory, "purelib"), self.directory / "scratch"
        venv.EnvBuilder(symlinks=sysconfig.get_config_var("EXE") != ".exe").create(self.directory)
        self._scratch.mkdir()
        projects, added = list(wanted.editables), []
        if must_resolve:
            self.log(f"Installing the dependencies in {wanted.source}.")
            # A job may have named a private index in this variable, and must not get its packages elsewhere.
            self._may_skip_indexes = not self.env.get("PIP_EXTRA_INDEX_URL")
            env = {**self.env, **pip_settings.from_files(wanted, self.env, self.log)}
            self.env = env | pip_settings.certificates(env, self._scratch / "certificates.pem")
            added = self._install(wanted)
            self.log(f"Installed {', '.join(map(str, added)) or 'nothing'}.")
            projects += self._detach_copies(wanted, added)
        self._install_metadata(wanted.editables, self.root)
        self._install_worker_commands()
        remove_tree(self._scratch)
        self._link(projects)
        return added

    def _install_metadata(self, projects: list[EditableProject], root: Path) -> None:
        named = {project.name: project for project in projects if project.name}
        wheels = [editables.write_wheel(project, root, self._scratch).name for project in named.values()]
        if wheels:
            options = ["--no-config", "--no-index", "--no-deps", "--no-cache"]
            env = {name: value for name, value in self.env.items() if not name.startswith("UV_")}
            succeeded, output = self._run_uv([*options, *wheels], env)
            if not succeeded:
                self.warnings.append(
                    f"Warning: The job may lack the metadata and console scripts of {', '.join(named)}. "
                    f"uv reported:\n{self._quote(output)}"
                )

    def _install_worker_commands(self) -> None:
        """Recreate the worker's console scripts, whose interpreter would not find the job's packages."""
        own = Installed([self._site]).packages
        commands: dict[str, str] = {}
        for name in sorted(self.base.packages.keys() - own.keys()):
            commands |= self.base.packages[name].commands()
        taken = {command for package in own.values() for command in package.commands()}
        if lines := [f"{name} = {function}" for name, function in commands.items() if name not in taken]:
            text = "\n".join(["[console_scripts]", *lines])
            # The directory has no pyproject.toml, so the wheel gets no dependencies.
            project = EditableProject(name="frogzmq-worker", directory=".", entry_points=text)
            self._install_metadata([project], self._scratch)
            remove_tree(self._site / "frogzmq_worker-0.dist-info")

    def _install(self, wanted: Requirements) -> list[Package]:
        provided = {project.name: project.version for project in wanted.editables if project.name}
        for name in self.base.packages.keys() - provided.keys():
            if package := self.base.get(name):
                _write_placeholder(self._site, name, str(package.version), _requires(package, self.base))
        for name, version in provided.items():
            _write_placeholder(self._site, name, version, [])
        # The protected packages must keep working, so their own dependencies stay within their limits.
        limits = [item for package in self.base.protected.values() for item in package.dependencies()]
        limits = [item for item in limits if (found := self.base.get(item.name)) and found.satisfies(item)]
        constraints = [item._replace(extras=frozenset()) for item in (*wanted.constraints, *limits)]
        items = list(map(self._with_copy, wanted.dependencies))
        pins = provided | {name: str(package.version) for name, package in self.base.protected.items()}
        self._resolve(self._pin_overrides(replace(wanted, dependencies=items, constraints=constraints)), pins)
        for mark in self._site.glob(f"*.dist-info/{_PLACEHOLDER_MARK}"):
            remove_tree(mark.parent, check=True)
        added = Installed([self._site]).packages
        if replaced := sorted(added.keys() & pins.keys()):
            raise ConfigError(
                f"Installing {wanted.source} would replace {', '.join(replaced)}, which the job must keep. "
                "Remove the dependency that requires it by URL, or the worker's reinstall setting for uv."
            )
        return list(added.values())

    def _pin_overrides(self, wanted: Requirements) -> Requirements:
        """Install the overrides that have a source. ``uv pip`` would look them up in the default index."""
        sourced = [item for item in wanted.overrides if item.source and item.applies()]
        if not sourced:
            return wanted
        only_overrides = replace(wanted, dependencies=sourced, overrides=[])
        arguments = uv_command.arguments(only_overrides, self.env, self._scratch)
        self._check(*self._run_uv([*arguments, "--no-deps"], uv_command.variables(wanted, self.env)))
        installed = Installed([self._site]).packages
        pins = [
            item._replace(specifier=SpecifierSet(f"=={installed[item.name].version}")) for item in sourced
        ]
        return replace(wanted, overrides=[item for item in wanted.overrides if item not in sourced] + pins)

    def _resolve(self, wanted: Requirements, pins: dict[str, str]) -> None:
        """Run uv. If there is no solution, relax the conflicting requirements where that is allowed."""
        file = write_lines(self._scratch / "pins.txt", (f"{name}=={pin}" for name, pin in pins.items()))
        # Constraints make uv choose versions that fit the worker's torch. If none does, overrides apply.
        mode = "--constraint"
        while True:
            arguments = [*uv_command.arguments(wanted, self.env, self._scratch), f"{mode}={file}"]
            succeeded, output = self._run_uv(arguments, uv_command.variables(wanted, self.env))
            conflicting = set(re.findall(r"\w[\w-]*", output) if "No solution found" in output else ())
            conda = [item for item in wanted.dependencies if item.is_from_conda and item.name in conflicting]
            if not succeeded and mode == "--constraint" and conflicting & pins.keys():
                mode = "--override"
            elif not succeeded and conda:
                wanted, mode = self._relax(wanted, conda, output), "--constraint"
            elif self._may_skip_indexes and (env := pip_settings.without_unreachable(self.env, output)):
                self.warnings.append("Warning: An extra index in the worker's pip.conf could not be reached.")
                self.env = env
            else:
                return self._check(succeeded, output)

    def _relax(self, wanted: Requirements, conflicting: list[Dependency], output: str) -> Requirements:
        """Drop the version of a conda package, or else the package. Some exist only in conda."""
        item = min(conflicting, key=lambda other: (not other.specifier, output.find(other.name)))
        others = [other for other in wanted.dependencies if other is not item]
        outcome = "so another version is tried" if item.specifier else "so the job runs without it"
        self.warnings.append(
            f"Warning: The conda package {item} cannot be installed from an index, {outcome}."
        )
        unpinned = [item._replace(specifier=SpecifierSet())] if item.specifier else []
        return replace(wanted, dependencies=others + unpinned)

    def _check(self, succeeded: bool, output: str) -> None:
        if succeeded:
            return
        # uv names a lack of space only in its output, which may not have been written either.
        codes = [code for code in DISK_FULL_ERRNOS if os.strerror(code) in " ".join(output.split())]
        if not output and space.measure(self._scratch).over_quota:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        raise ConfigError(
            f"Cannot install the dependencies in {self._wanted.source or 'the working directory'}. "
            f"uv reported:\n{self._quote(output)}"
        ) from (OSError(codes[0], os.strerror(codes[0])) if codes else None)

    def _quote(self, output: str) -> str:
        return uv_command.without_credentials(output, self._wanted, self.env)[-MAX_QUOTED_CHARS:]

    def _with_copy(self, item: Dependency) -> Dependency:
        """Build a source directory from a copy, because builds leave files in it."""
        source = item.directory
        if source is None:
            return item
        copy = self.directory / "sources" / source.relative_to(self.root)
        for file in self.list_files(source):
            (copy / file).parent.mkdir(parents=True, exist_ok=True)
            if os.path.lexists(copy / file):  # one project may contain another
                continue
            if (source / file).is_file():
                shutil.copy(source / file, copy / file)
            elif (source / file).is_symlink():
                shutil.copy(source / file, copy / file, follow_symlinks=False)
        return item._replace(location=copy)

    def _detach_copies(self, wanted: Requirements, added: list[Package]) -> list[EditableProject]:
        """Redirect editable builds from their copies to the job's files, unless they have generated code."""
        copies = (self.directory / "sources").resolve()
        sources = {item.directory.relative_to(self.root) for item in wanted.dependencies if item.directory}
        projects, needs_copies = [], False
        for package in added:
            copy = editables.source_directory(package)
            if copy is None or not copy.is_relative_to(copies):
                continue
            project = editables.read_installed(package, copy, copies)
            if project is None or _has_build_outputs(copy, self.root / project.directory):
                needs_copies = True
                sources.add(copy.relative_to(copies))
                continue
            for name in package.top_level_files():
                if name.endswith(".pth"):
                    remove(self._site / name)
            projects.append(project)
            sources.discard(Path(project.directory))
        if not needs_copies:
            remove_tree(copies)
        self.copied_sources = sorted(path.as_posix() for path in sources)
        return projects

    def _link(self, projects: list[EditableProject]) -> None:
        """Make the worker's packages and the job's projects importable."""
        hidden = []
        for package in filter(None, (self.base.get(project.name) for project in projects)):
            hidden += [name.removesuffix(".py") for name in package.top_level_files()]
        paths = list(dict.fromkeys(path for project in projects for path in project.paths))
        modules = {name: path for project in projects for name, path in project.modules.items()}
        values = (list(map(os.fspath, self.base.directories)), paths, modules, hidden)
        shutil.copyfile(startup.__file__, self._site / "_frogzmq_job.py")
        write_lines(
            self._site / "frogzmq_worker.pth", [f"import _frogzmq_job; _frogzmq_job.activate{values!a}"]
        )

    def _run_uv(self, arguments: Sequence[str], env: Mapping[str, str]) -> tuple[bool, str]:
        command = [find_uv_bin(), "pip", "install"]
        command += ["--color=never", "--no-progress", "--no-python-downloads"]
        path = self._scratch / "output.txt"
        with path.open("wb") as output:
            process = subprocess.Popen(
                [*command, f"--python={interpreter(self.directory)}", *arguments],
                cwd=self._scratch,
                env=auxiliary_environment(env) | {"UV_NO_WRAP": "1"},  # so that no URL is split
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        try:
            while process.poll() is None:
                if self.cancel.wait(POLL_INTERVAL_S):
                    raise Canceled("The installation of the dependencies was canceled.")
                if time.monotonic() >= self._deadline:
                    raise DeadlineExceeded(
                        f"Installing the dependencies in {self._wanted.source} took more than "
                        f"{self.timeout_s:g} s. Check the worker's connection to the package index. "
                        f"uv reported:\n{self._quote(_read_output(path))}"
                    )
        finally:
            if process.poll() is None:  # also end the builds that uv has started
                processes.terminate([process, *processes.descendants_of(process.pid)], KILL_GRACE_S)
        return process.returncode == 0, _read_output(path)


def _has_build_outputs(copy: Path, source: Path) -> bool:
    """Whether a build has added or changed code in its copy of ``source``."""
    for path in copy.rglob("*"):
        relative = path.relative_to(copy)
        if path.suffix not in _CODE_SUFFIXES or relative.parts[0] in ("build", ".eggs") or path.is_dir():
            continue
        if not (source / relative).is_file() or not filecmp.cmp(path, source / relative, shallow=False):
            return True
    return False


def _requires(package: Package, base: Installed) -> list[str]:
    """Return the metadata of a package's dependencies. A protected one lists only those of its extras."""
    lines = [f"Provides-Extra: {extra}" for extra in package.values("Provides-Extra")]
    is_protected = package.name in base.protected
    kept = [item for item in package.requirements if not (is_protected and Dependency.of(item).applies())]
    return lines + [f"Requires-Dist: {item}" for item in kept]


def _write_placeholder(site: Path, name: str, version: str, lines: list[str]) -> None:
    directory = site / f"{name.replace('-', '_')}-{version}.dist-info"
    directory.mkdir()
    header = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    write_lines(directory / "METADATA", header + lines)
    write_lines(directory / _PLACEHOLDER_MARK, [])
    files = ("METADATA", _PLACEHOLDER_MARK, "RECORD")
    write_lines(directory / "RECORD", (f"{directory.name}/{file},," for file in files))


def _read_output(path: Path) -> str:
    return re.sub(r"(?m)^Using Python .*\n", "", path.read_text("utf-8", "replace")).strip()
