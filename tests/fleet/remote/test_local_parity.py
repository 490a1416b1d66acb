"""A project imports, reads and writes the same through a worker as with ``python train.py``.

The local runs are the oracle. Like a job, each starts from the user's files and the previous output
directory, so anything else that an earlier run wrote is gone. While a job runs, its script moves the
launcher's directory away (see ``support.workers.probe``).
"""

from __future__ import annotations

import itertools
import os
import re
import shlex
import shutil
import stat
import subprocess
import sys
import textwrap
import venv
from pathlib import Path
from typing import NamedTuple

import pytest
from support.workers import probe as probe_module
from support.workers.environments import publish, repack
from support.workers.projects import INDEXES, PROJECTS, File, Files, Link, Project
from support.workers.real_workers import Cluster, Machine
from typer.testing import CliRunner
from uv import find_uv_bin

from frogzmq.cli.main import app
from frogzmq.fleet.remote.dependencies.installer import interpreter
from frogzmq.fleet.remote.project import OTHER_VERSIONS

pytestmark = pytest.mark.integration

PREAMBLE = "from probe import *\nimport sys\n"
FIRST_MTIME_S = 1_600_000_000


class Entry(NamedTuple):
    content: str | bytes | None  # a link's target, a file's bytes, or None for a directory
    mode: str = ""
    mtime_ns: int = 0


class Outcome(NamedTuple):
    facts: list[str]
    output: dict[str, Entry]
    others: dict[str, Entry]


def read_tree(root: Path) -> dict[str, Entry]:
    tree = {}
    for parent, directories, names in os.walk(root):
        for path in (Path(parent, name) for name in (*directories, *names)):
            info, name = path.lstat(), path.relative_to(root).as_posix()
            if path.is_symlink():
                tree[name] = Entry(os.readlink(path))
            elif path.is_dir():
                tree[name] = Entry(None, stat.filemode(info.st_mode))
            else:
                tree[name] = Entry(path.read_bytes(), stat.filemode(info.st_mode), info.st_mtime_ns)
    return tree


def with_ranked_times(tree: dict[str, Entry]) -> dict[str, Entry]:
    times = sorted({0, *(entry.mtime_ns for entry in tree.values())})
    return {name: entry._replace(mtime_ns=times.index(entry.mtime_ns)) for name, entry in tree.items()}


def use_only_local_indexes(monkeypatch: pytest.MonkeyPatch, indexes: Path) -> None:
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    public = (indexes / "public").as_uri()
    settings = {"PIP_INDEX_URL": public, "PIP_CONFIG_FILE": os.devnull, "PIP_DISABLE_PIP_VERSION_CHECK": 1}
    settings |= {"UV_DEFAULT_INDEX": public, "UV_FIND_LINKS": indexes / "backends", "UV_OFFLINE": 1}
    settings |= {"UV_CACHE_DIR": indexes / "cache", "XDG_CONFIG_HOME": indexes, "XDG_CONFIG_DIRS": indexes}
    for name, value in settings.items():
        monkeypatch.setenv(name, str(value))


@pytest.fixture(scope="module")
def indexes(tmp_path_factory):
    pytest.importorskip("setuptools", "70.1")  # older versions also need the package wheel
    directory = tmp_path_factory.mktemp("indexes")
    for index, packages in INDEXES.items():
        for package in packages:
            publish(directory / index, *package)
    repack("setuptools", directory / "backends")
    return directory


@pytest.fixture(scope="module")
def laptop(tmp_path_factory, indexes):
    with Cluster(tmp_path_factory.mktemp("parity"), "laptop", "a") as cluster:
        with pytest.MonkeyPatch.context() as monkeypatch:
            use_only_local_indexes(monkeypatch, indexes)
            cluster.machines[1].start_worker("--allow", "laptop")
        yield cluster.machines[0]


class User:
    """Sets a project up in ``directory``, and runs it in both ways."""

    def __init__(self, project: Project, directory: Path, laptop: Machine, private_index: str) -> None:
        self.project, self.directory, self.laptop = project, directory, laptop
        self.home, self.root = directory / "home", directory / "home" / "my project"
        self.private_index = private_index
        self.env = {name: self.fill(value) for name, value in project.env.items()}
        self.python = Path(sys.executable)
        self.times = itertools.count(FIRST_MTIME_S, 60)
        self.command = shlex.split(project.command)
        is_module = self.command[0] == "-m"
        script = self.command[1].replace(".", "/") if is_module else self.command[0]
        if is_module:
            script += "/__main__.py" if f"{script}/__init__.py" in project.files else ".py"
        probe = "probe.py" if is_module else Path(script).with_name("probe.py").as_posix()
        code = {script: PREAMBLE + textwrap.dedent(project.script)}
        self.write({**project.files, **code, probe: Path(probe_module.__file__).read_text()})
        if project.install:
            self.install()
        shutil.copytree(self.root, directory / "original", symlinks=True)

    def fill(self, text: str) -> str:
        return text.replace("{private}", self.private_index)

    def write(self, files: Files) -> None:
        for name, content in files.items():
            path = Path(os.path.normpath(self.root / name))
            path.parent.mkdir(parents=True, exist_ok=True)
            if isinstance(content, Link):
                path.symlink_to(content.target)
            elif content is None:
                path.mkdir()
            else:
                text, mode = content if isinstance(content, File) else (content, 0o644)
                path.write_text(self.fill(text))
                path.chmod(mode)
                os.utime(path, (next(self.times),) * 2)

    def install(self) -> None:
        environment = self.home / "venv"
        venv.create(environment, symlinks=True)
        self.python = interpreter(environment)
        tool, *arguments = shlex.split(self.project.install)
        tools = {"uv": [find_uv_bin()], "pip": [sys.executable, "-m", "pip", "--python", self.python]}
        names = ("VIRTUAL_ENV", "UV_PROJECT_ENVIRONMENT", "UV_PYTHON")
        self.execute(*tools[tool], *arguments, **dict.fromkeys(names, os.fspath(environment)))

    def execute(self, *command: str | Path, **env: str) -> str:
        path = f"{self.python.parent}{os.pathsep}{os.environ['PATH']}"
        env = os.environ | self.env | env | {"PATH": path, "PYTHONDONTWRITEBYTECODE": "1"}
        done = subprocess.run(command, cwd=self.root, env=env, text=True, capture_output=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def restore(self, *, keep_output: bool) -> None:
        used = self.root.rename(self.directory / "used")
        shutil.copytree(self.directory / "original", self.root, symlinks=True)
        if keep_output and (output := self.project.output):
            shutil.rmtree(self.root / output, ignore_errors=True)
            os.renames(used / output, self.root / output)
        shutil.rmtree(used, ignore_errors=True)

    def other_files(self) -> dict[str, Entry]:
        prefix = f"{self.project.output}/"
        files = {name: entry for name, entry in read_tree(self.root).items() if entry.content is not None}
        return {name: entry for name, entry in files.items() if not f"{name}/".startswith(prefix)}

    def outcome(self, text: str, others: dict[str, Entry]) -> Outcome:
        output = read_tree(self.root / self.project.output) if self.project.output else {}
        return Outcome(re.findall(r"FACT (.*)", text), with_ranked_times(output), with_ranked_times(others))

    def run_locally(self) -> Outcome:
        before = self.other_files()
        text = self.execute(self.python, *self.command)
        written = {name: entry for name, entry in self.other_files().items() if before.get(name) != entry}
        outcome = self.outcome(text, written)
        self.restore(keep_output=True)
        return outcome

    def frogzmq(self, *arguments: str, succeeds: bool = True) -> str:
        """Run a command as if frogzmq were installed in the user's environment."""
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.chdir(self.root)
            monkeypatch.setattr(sys, "path", [*sys.path, *map(str, self.home.glob("venv/**/site-packages"))])
            result = CliRunner().invoke(
                app, arguments, env=self.laptop.env | self.env, catch_exceptions=False
            )
        print(result.output)
        assert (result.exit_code == 0) == succeeds
        return result.output

    def launch(self, options: str, says: list[str], *, succeeds: bool = True) -> str:
        output = ["--output", self.project.output] * bool(self.project.output)
        arguments = ["--env", f"PROBE_HIDES={self.home}", *output, *shlex.split(options), *self.command]
        text = self.frogzmq("run", "--on", "a", *arguments, succeeds=succeeds)
        assert [part for part in says if part not in text] == []
        warnings = re.findall(r"(?i)warning: .*", text)
        assert [line for line in warnings if not any(part in line for part in says)] == []
        return text

    def fail_remotely(self) -> None:
        says, options, without = self.project.failure
        for name in without:
            (self.root / name).unlink()
        self.launch(options, says, succeeds=False)
        self.restore(keep_output=False)

    def run_remotely(self) -> Outcome:
        before = self.other_files()
        text = self.launch(self.project.options, self.project.says)
        written = {name: entry for name, entry in self.other_files().items() if before.get(name) != entry}
        # What a job may not store in the project is compared as if it were in its place.
        aside = re.compile(rf"{OTHER_VERSIONS}/(job=[^/]*/a/|\.gitignore)")
        others = {aside.sub("", name): entry for name, entry in written.items()}
        others.pop("", None)
        outcome = self.outcome(text, others)
        self.restore(keep_output=True)
        return outcome

    def repeat(self, run) -> list[Outcome]:
        self.restore(keep_output=False)
        outcomes = [run()]
        for _ in range(self.project.runs - 1):
            self.write(self.project.edit)
            outcomes.append(run())
        return outcomes


@pytest.mark.table("projects", in_ci=["nanoGPT", "hydra-outputs", "uv-workspace"])
@pytest.mark.parametrize("project", PROJECTS, ids=lambda project: project.layout)
def test_a_job_behaves_as_it_does_locally(project, laptop, indexes, tmp_path, monkeypatch):
    use_only_local_indexes(monkeypatch, indexes)
    user = User(project, tmp_path.resolve(), laptop, (indexes / "private").as_uri())
    if project.failure:
        user.fail_remotely()
    expected = user.repeat(user.run_locally)
    assert all(outcome.facts for outcome in expected)
    for remote, local in zip(user.repeat(user.run_remotely), expected, strict=True):
        assert remote.facts == local.facts
        assert remote.output == local.output
        assert remote.others == local.others
