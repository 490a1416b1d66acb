"""Installs a bundle into this interpreter's environment, in a way that can be undone on a full disk.

pip installs the build and its missing dependencies under a staging directory, while the old build keeps
running. Switching then only links and renames files.
"""

from __future__ import annotations

import importlib
import json
import os
import platform
import re
import shutil
import site
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from importlib import metadata
from pathlib import Path
from urllib.parse import unquote, urlparse

import frogzmq
from frogzmq.base.platform import files
from frogzmq.errors import ConfigError, DeadlineExceeded
from frogzmq.fleet.install import bundle

INSTALL_TIMEOUT_S = 3600.0
OTHER_COMMAND_TIMEOUT_S = 120.0  # Two commands may each hold a machine that the other one waits for.
QUOTED_LINES = 8
MIN_PIP = [22, 2]  # for `pip install --report`
_IMPORT_CHECK = (
    "import sys; sys.path[:0] = sys.argv[1:]; "
    "import frogzmq.cli.main, frogzmq.fabric.daemon.main, "
    "frogzmq.fleet.remote.worker.main, frogzmq.fleet.remote.worker.job_main"
)


def run(
    command: Sequence[str | Path],
    failure: str,
    timeout_s: float = INSTALL_TIMEOUT_S,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    *,
    check: bool = True,
) -> str:
    """Return a command's output. If it fails, raise the sentence ``failure`` with the end of that output."""
    try:
        done = subprocess.run(
            command, input=b"", capture_output=True, timeout=timeout_s, env=env, cwd=cwd, check=False
        )
    except subprocess.TimeoutExpired:
        raise DeadlineExceeded(f"{failure} It took more than {timeout_s:g} s.") from None
    if check and done.returncode:
        raise ConfigError(f"{failure}\n{last_lines(done.stdout + done.stderr)}")
    return done.stdout.decode(errors="replace")


def describe(error: Exception) -> str:
    """Return the message for a step that has failed."""
    if isinstance(error, OSError):
        return f"{error}. Check the free space and the permissions there."
    return str(error)


def last_lines(output: bytes) -> str:
    return "\n".join(output.decode(errors="replace").strip().splitlines()[-QUOTED_LINES:])


@contextmanager
def locked(path: Path, notify: Callable[[str], None], timeout_s: float = INSTALL_TIMEOUT_S) -> Iterator[None]:
    """Hold a lock that other runs of ``add`` and ``upgrade`` wait for."""
    files.make_private_dir(path.parent)
    with path.open("ab") as file:
        if not files.lock(file.fileno(), 1.0):
            notify("Waiting for another installation of frogzmq that uses the same files.")
        if not files.lock(file.fileno(), timeout_s):
            raise DeadlineExceeded(
                "Another `frogzmq add` or `frogzmq upgrade` is running there, or this command names the "
                "machine twice."
            )
        yield


def find_installed(name: str) -> metadata.Distribution | None:
    return next(iter(metadata.distributions(name=name)), None)


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


class Installation:
    """The replacement of the installed build by that of the bundle at ``path``."""

    def __init__(self, path: Path, notify: Callable[[str], None]) -> None:
        self._bundle = path
        self._notify = notify
        self._search_path = list(sys.path)  # the staged packages are added to sys.path later
        old = self._installed()
        self.exists = old is not None
        self.old_version = ""  # read in `exclusive`, because a crash may have moved the metadata
        self._is_for_user = old is not None and str(old.locate_file("")) == site.getusersitepackages()
        paths = sysconfig.get_paths(sysconfig.get_preferred_scheme("user" if self._is_for_user else "prefix"))
        self._sites = [paths["purelib"], paths["platlib"]]
        self.is_writable = os.access(paths["purelib"], os.W_OK) and os.access(paths["data"], os.W_OK)
        self.prefix = paths["data"]
        self._work = Path(self.prefix, ".frogzmq-upgrade", platform.node())  # it may be on a shared disk
        self._new, self._old = self._work / "new", self._work / "old"
        self._wheel = self._work / f"frogzmq-{frogzmq.__version__}-py3-none-any.whl"
        # The journal lists the added files. Its name tells whether the environment is a mix of both builds.
        self._mixed, self._applied = self._work / "mixed.json", self._work / "applied.json"
        self.staged_sites = [os.fspath(self._new) + directory for directory in self._sites]

    @contextmanager
    def exclusive(self) -> Iterator[None]:
        """Exclude other commands on this machine, and repair what a crash has left."""
        with locked(self._work.parent / "staging.lock", self._notify):
            pass  # pip may still be running for a command whose connection was lost
        with locked(self._work / "lock", self._notify, OTHER_COMMAND_TIMEOUT_S):
            self._remove_staged()
            if self._mixed.exists():
                self.undo()
            if old := self._installed():
                self.old_version = old.version
            try:
                yield
            finally:
                self._remove_staged()

    def package_files(self) -> dict[str, Path]:
        """Return the files of the build that is installed now."""
        installed = self._installed()
        return bundle.package_files(installed, _editable_source(installed)) if installed else {}

    def is_current(self) -> bool:
        """Return whether the bundle's files are installed. Many commits have the same version number."""
        installed = {name: path.read_bytes() for name, path in self.package_files().items()}
        return installed == bundle.read_package(self._bundle)

    @property
    def is_staged(self) -> bool:
        return self._new.exists()

    def stage(self, libraries: Mapping[str, str]) -> None:
        """Prepare the build, and those ``libraries`` that are missing, given as requirements by name."""
        with locked(self._work.parent / "staging.lock", self._notify):
            is_first = self._installed() is None
            self._stage(libraries)
            if is_first:  # Nothing runs from it, and machines that share it need not download torch again.
                self.apply()
                self.commit()
        importlib.invalidate_caches()

    def _stage(self, libraries: Mapping[str, str]) -> None:
        missing = {name: requirement for name, requirement in libraries.items() if not find_installed(name)}
        if self.is_current() and not missing:
            return
        self._check_replaceable()
        packages = ", ".join([f"frogzmq {frogzmq.__version__}", *missing.values()])
        self._notify(f"Preparing {packages} in {self.prefix}.")
        self._wheel.write_bytes(bundle.make_wheel(self._bundle))
        torch = find_installed("torch")
        if missing:
            self._notify("This may download gigabytes.")
        wheel = f"./{self._wheel.name}"  # pip would interpret some characters of a full path
        fixed = [wheel]
        if torch and missing:  # so that no framework replaces it
            fixed.append(f"torch=={torch.version}")
        try:
            pins = self._resolve([*fixed, *missing.values()])
        except ConfigError:
            available = [self._available(name, requirement) for name, requirement in missing.items()]
            if available == list(missing.values()):
                raise
            pins = self._resolve([*fixed, *available])
            substitutes = ", ".join(sorted(pin for pin in pins if pin.partition("==")[0] in missing))
            self._notify(f"Its Python or system lacks some of those versions, so it gets {substitutes}.")
        self._pip_install(f"--root={self._new}", "--ignore-installed", "--no-deps", wheel, *pins)
        self._check_dependents()
        check = _IMPORT_CHECK + (", frogzmq.team.team" if torch or "torch" in libraries else "")
        command = [sys.executable, "-c", check, *self.staged_sites]
        run(command, "The new build cannot be imported there:", cwd=self._new)

    def _resolve(self, requirements: Sequence[str]) -> list[str]:
        """Return pins for the packages that pip would install, except for frogzmq."""
        report = self._work / "report.json"
        self._pip_install("--dry-run", f"--report={report}", *requirements)
        resolved = [row["metadata"] for row in json.loads(report.read_bytes())["install"]]
        files.remove(report)
        return [f"{row['name']}=={row['version']}" for row in resolved if row["name"] != "frogzmq"]

    def _available(self, name: str, requirement: str) -> str:
        """Return ``requirement``, or a wider one if pip has no such version for this Python and system."""
        try:
            self._pip_install("--dry-run", "--no-deps", requirement)
        except ConfigError:
            return f"torch>={bundle.oldest_torch(self._bundle)}" if name == "torch" else name
        return requirement

    def _check_replaceable(self) -> None:
        installed = self._installed()
        if installed and (source := _editable_source(installed)):
            raise ConfigError(
                f"frogzmq is an editable installation of {source.parent}. Check out the same code there, or "
                "choose another environment with `frogzmq add --python PATH`."
            )
        if _release(self.old_version) > _release(frogzmq.__version__):
            raise ConfigError(
                f"It has frogzmq {self.old_version}, whose records {frogzmq.__version__} may not read. "
                "Install the newer release on your own machine instead."
            )
        if problem := self.torch_problem():
            raise ConfigError(
                f"{problem} Upgrade torch there, or choose a virtual environment, even an empty one, with "
                "`frogzmq add --python PATH`."
            )

    def torch_problem(self) -> str:
        """Return a sentence if this interpreter's torch is too old."""
        torch, minimum = find_installed("torch"), bundle.oldest_torch(self._bundle)
        if torch and _release(torch.version) < _release(minimum):
            return f"It has torch {torch.version}, but frogzmq needs {minimum} or later."
        return ""

    def _replaced(self) -> list[metadata.Distribution]:
        names = {package.name for package in metadata.distributions(path=self.staged_sites)}
        return [found for name in names for found in metadata.distributions(name=name, path=self._sites)]

    def _check_dependents(self) -> None:
        """Refuse to replace a dependency that pip has not installed, or that other packages need as it is."""
        replaced = [package for package in self._replaced() if package.name != "frogzmq"]
        if not replaced:
            return
        names = ", ".join(sorted({package.name for package in replaced}))
        problems = self._pip_check(self.staged_sites) - self._pip_check([])
        problems |= {f"pip cannot uninstall {old.name}." for old in replaced if not old.read_text("RECORD")}
        if problems:
            raise ConfigError(
                f"frogzmq needs other versions of {names} in {self.prefix}. Install them by hand, or choose "
                "another environment with `frogzmq add --python PATH`.\n" + "\n".join(sorted(problems))
            )
        self._notify(f"This also upgrades {names}.")

    def _pip_check(self, sites: list[str]) -> set[str]:
        """Return the broken requirements, with the packages in ``sites`` in front of the installed ones."""
        command = ["env", f"PYTHONPATH={os.pathsep.join(sites)}", *self._pip, "check"]
        output = run(command, "`pip check` failed.", cwd=self._work, check=False)
        return {line for line in output.splitlines() if ", but you have " in line}

    @cached_property
    def _pip(self) -> list[str]:
        own = find_installed("pip")
        if own is not None and _release(own.version) >= MIN_PIP:
            return [sys.executable, "-m", "pip"]
        shutil.unpack_archive(self._bundle, self._work / "tmp", "zip")
        pip = [sys.executable, os.fspath(self._work / "tmp" / bundle.PIP_DIR)]
        failure = (
            "It lacks pip, and cannot run yours. Run `python -m pip install -U pip` on your own machine."
        )
        run([*pip, "install", "--help"], failure)
        return pip

    def _pip_install(self, *arguments: str) -> None:
        options = ["--quiet", "--no-input", "--disable-pip-version-check", "--no-warn-script-location"]
        options.append("--user" if self._is_for_user else "--no-user")
        # The system's Python is only used if its owner has installed frogzmq there. /tmp may not fit torch.
        variables = ["PIP_BREAK_SYSTEM_PACKAGES=1", f"TMPDIR={self._work / 'tmp'}"]
        (self._work / "tmp").mkdir(exist_ok=True)
        run(
            ["env", *variables, *self._pip, "install", *options, *arguments],
            f"pip failed in {self.prefix}. Correct the cause below, or install the packages by hand and "
            "choose their environment with `frogzmq add --python PATH`.",
            cwd=self._work,
        )

    def apply(self) -> None:
        """Replace the installed files with the staged ones. The old files are kept until ``commit``."""
        staged = list(metadata.distributions(path=self.staged_sites))
        with locked(self._work.parent / "lock", self._notify):
            names = {package.name: package.version for package in staged}
            old = self._replaced()
            if self.is_current() and names == {package.name: package.version for package in old}:
                return  # nothing is staged, or another machine with this environment has installed it
            self.commit()
            new = _files_under(self._new)
            replaced = {_real(Path(file.locate())) for package in old for file in package.files or []}
            replaced = set(filter(os.path.lexists, replaced | new.keys()))
            draft = self._work / "draft.json"
            draft.write_text(json.dumps([os.fspath(path) for path in new.keys() - replaced]))
            files.sync_file(draft)
            files.replace(draft, self._mixed)
            for path in replaced:
                _move(path, self._old / path.relative_to(path.anchor))
            for path, source in new.items():
                path.parent.mkdir(parents=True, exist_ok=True)
                try:
                    os.link(source, path)
                except OSError:  # not all file systems have hard links
                    shutil.copy2(source, path)
            _remove_empty_parents(replaced)
            files.replace(self._mixed, self._applied)

    def undo(self) -> None:
        """Restore the files from before ``apply``. It can be repeated after an interruption."""
        files.remove(self._wheel)  # this frees space for directories
        if self._applied.exists():
            files.replace(self._applied, self._mixed)
        if self._mixed.exists():
            added = list(map(Path, json.loads(self._mixed.read_bytes())))
            for path in added:
                files.remove(path)
            for path, source in _files_under(self._old).items():
                _move(source, path)
            _remove_empty_parents(added)
            self.commit()

    def commit(self) -> None:
        """Delete what ``undo`` would need."""
        for path in (self._mixed, self._applied, self._old):
            files.remove_tree(path)

    def _remove_staged(self) -> None:
        for path in (self._new, self._wheel, self._work / "tmp"):
            files.remove_tree(path)

    def _installed(self) -> metadata.Distribution | None:
        return next(iter(metadata.distributions(name="frogzmq", path=self._search_path)), None)


def _editable_source(installed: metadata.Distribution) -> Path | None:
    origin = json.loads(installed.read_text("direct_url.json") or "{}")
    if origin.get("dir_info", {}).get("editable"):
        return Path(unquote(urlparse(origin["url"]).path), "frogzmq")
    return None


def _real(path: Path) -> Path:
    """Resolve the links in a file's directory, such as that from ``lib64`` to ``lib``."""
    return path.parent.resolve() / path.name


def _files_under(root: Path) -> dict[Path, Path]:
    """Return the files in a tree that mirrors the root directory, by the paths that they stand for."""
    paths = (path for path in root.rglob("*") if not files.is_real_directory(path))
    return {_real(root.anchor / path.relative_to(root)): path for path in paths}


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    files.replace(source, target)


def _remove_empty_parents(paths: Iterable[Path]) -> None:
    for directory in {path.parent for path in paths}:
        with suppress(OSError):
            os.removedirs(directory)
