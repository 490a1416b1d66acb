"""A job imports its own project as it does after ``pip install -e .``, which these tests also run."""

from __future__ import annotations

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest
from support.workers.environments import Worker, added, build_wheel, repack, write_files
from uv import find_uv_bin

from frogzmq.fleet.remote.dependencies import installer
from frogzmq.fleet.remote.dependencies.checking import check_dependencies
from frogzmq.fleet.remote.dependencies.installed import Installed

pytestmark = pytest.mark.integration

PROJECT = """
[project]
name = "lab"
version = "1.5"
scripts = { lab-train = "lab:main" }
entry-points = { "lab.models" = { tiny = "lab:main" } }
"""
SETUP = """
from setuptools import setup
setup(name="lab", version="1.5", packages=["lab"], package_dir=%r,
      entry_points={"console_scripts": ["lab-train = lab:main"], "lab.models": ["tiny = lab:main"]})
"""
MODULE = "def main():\n    print('first')\n"
PROBE = """
import importlib.metadata as metadata, os, shutil, subprocess, sys, lab
print(os.path.relpath(lab.__file__, sys.argv[1]), metadata.version("lab"))
print([(each.name, each.value) for each in metadata.entry_points(group="lab.models")], flush=True)
subprocess.run([shutil.which("lab-train")], check=True)
"""
# The file that describes each project, its content, and the directory of the package.
LAYOUTS = {
    "flat": ("pyproject.toml", PROJECT + "[tool.setuptools]\npackages = ['lab']", "lab"),
    "src": ("pyproject.toml", PROJECT, "src/lab"),
    "where": (
        "pyproject.toml",
        PROJECT + "[tool.setuptools.packages.find]\nwhere = ['python']",
        "python/lab",
    ),
    "renamed": (
        "pyproject.toml",
        PROJECT + "[tool.setuptools]\npackages = ['lab']\npackage-dir.lab = 'code'",
        "code",
    ),
    "setup.py": ("setup.py", SETUP % {"": "src"}, "src/lab"),
    "setup.py, renamed": ("setup.py", SETUP % {"lab": "code"}, "code"),
}


@pytest.fixture(scope="module")
def backends(tmp_path_factory: pytest.TempPathFactory) -> Path:
    pytest.importorskip("setuptools", "70.1")  # older versions also need the package wheel
    directory = tmp_path_factory.mktemp("backends")
    repack("setuptools", directory)
    return directory


@pytest.fixture
def worker(tmp_path: Path) -> Worker:
    worker = Worker(tmp_path)
    worker.wheels.rmdir()
    worker.env |= {"PIP_NO_INDEX": "1", "PYTHONDONTWRITEBYTECODE": "1"}
    return worker


def install_locally(laptop: Path, worker: Worker, backends: Path) -> tuple[Installed, str]:
    """Install the project in ``laptop``. Return the installed packages and what ``PROBE`` prints there."""
    directory = worker.directory / "venv"
    venv.create(directory, symlinks=True)
    python = installer.interpreter(directory)
    command = [
        find_uv_bin(),
        "pip",
        "install",
        "-q",
        "--no-index",
        "-f",
        backends,
        "-p",
        python,
        "-e",
        laptop,
    ]
    subprocess.run(command, env=worker.env, check=True)
    env = worker.env | {"PATH": os.fspath(python.parent)}
    output = subprocess.check_output([python, "-c", PROBE, laptop], env=env, cwd=directory, text=True)
    return Installed([next(directory.rglob("site-packages"))]), output.strip()


def files_in(directory: Path) -> list[Path]:
    return sorted(path.relative_to(directory) for path in directory.rglob("*"))


@pytest.mark.table("projects", in_ci=["src"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_project_is_imported_as_it_is_locally(
    worker: Worker, backends: Path, monkeypatch: pytest.MonkeyPatch, layout: str
) -> None:
    file, text, package = LAYOUTS[layout]
    laptop = worker.directory / "laptop"
    for root in (laptop, worker.root):
        write_files(root, {file: text, f"{package}/__init__.py": MODULE, "requirements.txt": "torch"})
    installed, expected = install_locally(laptop, worker, backends)
    worker.has("lab", "0.1")  # an old release, which must not be used

    # No file lists the project, and the worker has no index.
    local = check_dependencies(laptop.resolve(), None, lambda _: True, print, installed).local_environment
    assert worker.run(worker.prepare(local=local), "-c", PROBE, str(worker.root)) == expected

    # It is listed, but not installed on the launching machine. Only setup.py needs a build.
    write_files(worker.root, {"requirements.txt": "-e ."})
    worker.env["PIP_FIND_LINKS"] = backends.as_uri() if file == "setup.py" else ""
    before, python = files_in(worker.root), worker.prepare()
    assert worker.run(python, "-c", PROBE, str(worker.root)) == expected
    assert files_in(worker.root) == before

    worker.root = worker.root.rename(worker.directory / "second run")
    write_files(worker.root, {f"{package}/__init__.py": MODULE.replace("first", "edited")})
    monkeypatch.setattr(installer, "find_uv_bin", lambda: pytest.fail("an edit needs no installation"))
    assert worker.prepare() == python
    assert worker.run(python, "-c", PROBE, str(worker.root)) == expected.replace("first", "edited")


@pytest.mark.table("projects")
@pytest.mark.parametrize("tool", ["pip", "uv"])
def test_a_frozen_environment_imports_the_shipped_project(worker: Worker, backends: Path, tool: str) -> None:
    laptop = (worker.directory / "my laptop").resolve()
    files = {"pyproject.toml": PROJECT, "src/lab/__init__.py": MODULE}
    write_files(laptop, files)
    installed, expected = install_locally(laptop, worker, backends)
    python = installer.interpreter(worker.directory / "venv")
    commands = {
        "pip": [sys.executable, "-m", "pip", "--python", python, "freeze"],
        "uv": [find_uv_bin(), "pip", "freeze", "--python", python],
    }
    files["requirements.txt"] = subprocess.check_output(commands[tool], env=worker.env, text=True)
    for root in (laptop, worker.root):
        write_files(root, files)
    local = check_dependencies(laptop, None, lambda _: True, print, installed).local_environment
    assert worker.run(worker.prepare(local=local), "-c", PROBE, str(worker.root)) == expected


@pytest.mark.parametrize("table", ["name = 'My Lab'", "name = 'lab'\nscripts.train = 'not valid'"])
def test_a_project_with_invalid_metadata_is_still_importable(worker: Worker, table: str) -> None:
    write_files(worker.root, {"pyproject.toml": f"[project]\n{table}", "src/lab.py": "VALUE = 1"})
    assert worker.values(worker.prepare(), "lab") == "1"


def test_a_built_project_gets_its_extras_and_keeps_the_workers_torch(worker: Worker, backends: Path) -> None:
    setup = "from setuptools import *; setup(name='lab', py_modules=['lab'], install_requires=['torch==1'],"
    write_files(
        worker.root, {"setup.py": setup + " extras_require={'more': ['plots']})", "lab.py": "VALUE = 1"}
    )
    build_wheel(worker.wheels, "plots", "2")
    worker.env["PIP_FIND_LINKS"] = backends.as_uri()
    assert worker.values(worker.prepare("-e .[more]"), "lab plots torch") == "1 2 2.9.0+cu128"


@pytest.mark.table("projects")
def test_a_build_that_generates_code_is_repeated_after_an_edit(worker: Worker, backends: Path) -> None:
    setup = "open('src/lab/generated.py', 'w').write('VALUE = 1')" + SETUP % {"": "src"}
    module = "from lab.generated import VALUE"
    write_files(worker.root, {"setup.py": setup, "src/lab/__init__.py": module, "requirements.txt": "-e ."})
    worker.env["PIP_FIND_LINKS"] = backends.as_uri()
    first = worker.prepare(data=["out"])
    assert worker.values(first, "lab") == "1"
    assert not (worker.root / "src/lab/generated.py").exists()
    write_files(worker.root, {"out/checkpoint": ""})
    assert worker.prepare(data=["out"]) == first
    write_files(worker.root, {"src/lab/__init__.py": module + "\nVALUE += 1"})
    assert worker.values(worker.prepare(data=["out"]), "lab") == "2"


@pytest.mark.parametrize("pyproject", ["[tool.ruff]", PROJECT])
def test_a_module_in_src_does_not_shadow_an_installed_package(worker: Worker, pyproject: str) -> None:
    worker.has("datasets", "3.0")
    files = {"src/datasets.py": "VALUE = 'shadow'", "src/models.py": "VALUE = 'own'", "requirements.txt": ""}
    write_files(worker.root, files | {"pyproject.toml": pyproject})
    assert worker.values(worker.prepare(), "datasets models") == "3.0 own"


def test_a_package_that_requires_the_project_gets_the_shipped_one(worker: Worker) -> None:
    write_files(worker.root, {"pyproject.toml": PROJECT, "src/lab.py": "VALUE = 'shipped'"})
    build_wheel(worker.wheels, "lab", "9")
    build_wheel(worker.wheels, "plugin", "1", "lab>=2")
    python = worker.prepare("plugin", "lab==1.5")
    assert (added(python), worker.values(python, "lab")) == (["lab-1.5", "plugin-1"], "shipped")


@pytest.mark.table("projects")
def test_the_workers_editable_installs_come_after_the_project(worker: Worker) -> None:
    clone = worker.directory / "clone"
    write_files(clone, {"lab.py": "VALUE = 'clone'", "other.py": "VALUE = 'other'"})
    (worker.site / "clone.pth").write_text(str(clone))
    write_files(worker.root, {"pyproject.toml": PROJECT, "src/lab.py": "VALUE = 'shipped'"})
    assert worker.values(worker.prepare(), "lab other") == "shipped other"
