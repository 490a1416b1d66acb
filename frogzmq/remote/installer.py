"""Installs dependencies with uv into a virtual environment that extends the worker's own.

uv sees only the packages in the environment into which it installs. During the installation, that environment
therefore holds a *placeholder* for each of the worker's packages: its metadata without its files. uv keeps a
placeholder that satisfies the requirements, and replaces the others with real packages.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sysconfig
import threading
import time
import venv
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError
from frogzmq.platform import processes, signals
from frogzmq.remote.installed import Installed, Package
from frogzmq.remote.project import select_files
from frogzmq.remote.requirements import Dependency, Requirements

POLL_INTERVAL_S = 0.05
MAX_QUOTED_CHARS = 4000
_PLACEHOLDER_MARK = "FROGZMQ_PLACEHOLDER"
# uv does not read pip's variables. Each applies unless one of uv's own variables for that setting is set.
_PIP_SETTINGS = (
    ("PIP_INDEX_URL", ("UV_INDEX_URL", "UV_DEFAULT_INDEX")),
    ("PIP_EXTRA_INDEX_URL", ("UV_EXTRA_INDEX_URL", "UV_INDEX")),
    ("PIP_TRUSTED_HOST", ("UV_INSECURE_HOST",)),
    ("PIP_CERT", ("SSL_CERT_FILE",)),
)
# These would redirect the installation, or make the environment depend on uv's cache.
_IGNORED_VARIABLES = ("UV_PYTHON", "UV_SYSTEM_PYTHON", "UV_LINK_MODE", "UV_REQUIRE_HASHES", "FORCE_COLOR")
PROJECT_VARIABLE = "_FROGZMQ_PROJECT_DIR"  # jobs in different directories share an environment
# Site directories are added with their .pth files, which editable installs need.
_PTH = (
    "import os, site, sys; root = os.environ.get({variable!a}); paths = {paths!a} if root else []; "
    "sys.path.extend(map(os.path.normpath, map(os.path.join, [root] * len(paths), paths))); "
    "list(map(site.addsitedir, {sites!a}))\n"
)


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


def create(directory: Path) -> None:
    """Create an empty virtual environment."""
    venv.EnvBuilder(symlinks=sysconfig.get_config_var("EXE") != ".exe").create(directory)


def link_to_base(directory: Path, base: Installed, import_paths: Sequence[str]) -> None:
    """Make the project's directories and the worker's packages importable, after the environment's own."""
    sites = list(map(os.fspath, base.directories))
    text = _PTH.format(variable=PROJECT_VARIABLE, paths=list(import_paths), sites=sites)
    (_scheme_path(directory, "purelib") / "frogzmq_worker.pth").write_text(text, encoding="utf-8")


@dataclass
class Installation:
    """One installation into the empty virtual environment ``directory``."""

    directory: Path
    base: Installed
    requirements: Requirements  # only those that apply here, and none for protected packages
    env: Mapping[str, str]
    cancel: threading.Event
    timeout_s: float

    def run(self) -> list[Package]:
        """Install the requirements, and return the packages that were installed."""
        deadline = time.monotonic() + self.timeout_s
        site, scratch = _scheme_path(self.directory, "purelib"), self.directory / "scratch"
        scratch.mkdir()
        for name in self.base.packages:
            if package := self.base.get(name):
                _write_placeholder(site, package, name in self.base.protected)
        command = self._command(scratch)
        pins = _write_lines(
            scratch / "pins.txt", (f"{n}=={p.version}" for n, p in self.base.protected.items())
        )
        # Constraints make uv choose versions that fit the worker's torch. If none does, overrides apply.
        succeeded, output = self._run_uv([*command, f"--constraint={pins}"], scratch, deadline)
        if not succeeded and "No solution found" in output and self._mentions_protected(output):
            succeeded, output = self._run_uv([*command, f"--override={pins}"], scratch, deadline)
        if not succeeded:
            raise ConfigError(
                f"Cannot install the dependencies in {self.requirements.source}. uv reported:\n{output}"
            )
        for mark in site.glob(f"*.dist-info/{_PLACEHOLDER_MARK}"):
            shutil.rmtree(mark.parent)
        shutil.rmtree(scratch, ignore_errors=True)
        added = Installed([site]).packages
        if replaced := sorted(added.keys() & self.base.protected.keys()):
            raise ConfigError(
                f"Installing {self.requirements.source} would replace the worker's {', '.join(replaced)}. "
                "Remove the dependency that requires it by URL, or the worker's reinstall setting for uv."
            )
        return list(added.values())

    def _mentions_protected(self, output: str) -> bool:
        return not self.base.protected.keys().isdisjoint(re.findall(r"[\w-]+", output))

    def _command(self, scratch: Path) -> list[str]:
        """The command. Its files are relative to ``scratch``, because uv splits some paths at spaces."""
        wanted = self.requirements
        dependencies = [
            self._copy_source(item, scratch / f"source{i}") for i, item in enumerate(wanted.dependencies)
        ]
        lines = (" --hash=".join([str(item), *item.hashes]) for item in dependencies)
        # The protected packages must keep working, so their own dependencies stay within their limits.
        limits = [item for package in self.base.protected.values() for item in package.dependencies()]
        limits = [
            item for item in limits if (package := self.base.get(item.name)) and package.satisfies(item)
        ]
        constraints = [item._replace(extras=frozenset()) for item in (*wanted.constraints, *limits)]
        links = [path.as_uri() for path in wanted.find_links] + self.env.get("PIP_FIND_LINKS", "").split()
        links += filter(
            None, self.env.get("UV_FIND_LINKS", "").split(",")
        )  # the option overrides the variable
        no_index = self.env.get("PIP_NO_INDEX", "").lower() in ("1", "true", "yes", "on")
        options = [_expand_variables(option, self.env) for option in wanted.options]
        return [
            _find_uv(),
            *("pip", "install", "--color=never", "--no-progress", "--no-python-downloads"),
            f"--python={interpreter(self.directory)}",
            f"--requirement={_write_lines(scratch / 'requirements.txt', lines)}",
            f"--constraint={_write_lines(scratch / 'constraints.txt', map(str, constraints))}",
            *(f"--find-links={link}" for link in links),
            *dict.fromkeys([*options, *(["--no-index"] if no_index else [])]),
        ]

    def _copy_source(self, dependency: Dependency, copy: Path) -> Dependency:
        """Build a source directory from a copy, because builds leave files in it."""
        source = dependency.location
        if not isinstance(source, Path) or not source.is_dir():
            return dependency
        for file in select_files(source):
            (copy / file).parent.mkdir(parents=True, exist_ok=True)
            if (source / file).is_file():
                shutil.copy(source / file, copy / file)
        return dependency._replace(location=copy)

    def _run_uv(self, command: Sequence[str], scratch: Path, deadline: float) -> tuple[bool, str]:
        path = scratch / "output.txt"
        with path.open("wb") as output:
            process = subprocess.Popen(
                command,
                cwd=scratch,
                env=_uv_environment(self.env),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        try:
            while process.poll() is None:
                if self.cancel.wait(POLL_INTERVAL_S):
                    raise Canceled("The installation of the dependencies was canceled.")
                if time.monotonic() >= deadline:
                    raise DeadlineExceeded(
                        f"Installing the dependencies in {self.requirements.source} took more than "
                        f"{self.timeout_s:g} s. Check the worker's connection to the package index. "
                        f"uv reported:\n{_tail(path)}"
                    )
        finally:
            _kill_tree(process)
        return process.returncode == 0, _tail(path)


def _find_uv() -> str:
    try:
        import uv

        return uv.find_uv_bin()
    except (ImportError, FileNotFoundError):
        raise ConfigError(
            "The worker has no uv to install dependencies with. Run `pip install uv` there."
        ) from None


def _uv_environment(env: Mapping[str, str]) -> dict[str, str]:
    result = {name: value for name, value in env.items() if name not in _IGNORED_VARIABLES}
    for pip_name, uv_names in _PIP_SETTINGS:
        if env.get(pip_name) and not any(map(env.get, uv_names)):
            result[uv_names[0]] = env[pip_name]
    return result


def _expand_variables(text: str, env: Mapping[str, str]) -> str:
    return re.sub(r"\$\{(\w+)\}", lambda match: env.get(match[1], match[0]), text)


def _write_lines(path: Path, lines: Iterable[str]) -> str:
    path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    return path.name


def _write_placeholder(site: Path, package: Package, is_protected: bool) -> None:
    """Write a package's metadata. A protected package lists only the dependencies of its extras."""
    directory = site / f"{package.name.replace('-', '_')}-{package.version}.dist-info"
    directory.mkdir()
    lines = ["Metadata-Version: 2.1", f"Name: {package.name}", f"Version: {package.version}"]
    lines += [f"Provides-Extra: {extra}" for extra in package.extras]
    for requirement in package.requirements:
        if not (is_protected and Dependency.of(requirement).applies()):
            lines.append(f"Requires-Dist: {requirement}")
    _write_lines(directory / "METADATA", lines)
    _write_lines(directory / _PLACEHOLDER_MARK, [])
    names = ("METADATA", _PLACEHOLDER_MARK, "RECORD")
    _write_lines(directory / "RECORD", (f"{directory.name}/{name},," for name in names))


def _tail(path: Path) -> str:
    text = re.sub(r"(?m)^Using Python .*\n", "", path.read_text("utf-8", "replace"))
    return text.strip()[-MAX_QUOTED_CHARS:]


def _kill_tree(process: subprocess.Popen[bytes]) -> None:
    """Kill uv and the builds that it has started, unless it has exited."""
    if process.poll() is None:
        descendants = processes.descendants_of(process.pid)
        process.kill()
        for pid in descendants:
            signals.send(pid, signals.KILL)
        process.wait()
