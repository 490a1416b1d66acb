"""What a launch says about dependencies, and what it tells the workers about the local environment."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support.workers.environments import write_files

from frogzmq.fleet.remote.dependencies import projects, reader
from frogzmq.fleet.remote.dependencies.checking import Needs, check_dependencies
from frogzmq.fleet.remote.dependencies.installed import Installed

PROJECT = '[project]\nname = "lab"\ndependencies = ["helper"]\n'


class Laptop:
    def __init__(self, directory: Path) -> None:
        self.root, self.site = directory / "project", directory / "site-packages"
        self.messages: list[str] = []

    def has(self, name: str, url: str, *, editable: bool = False, **files: str) -> None:
        origin = json.dumps({"url": url, "dir_info": {"editable": editable}})
        files |= {"METADATA": "Version: 1.2", "direct_url.json": origin, "RECORD": f"{name}.pth,,"}
        write_files(self.site / f"{name}-1.2.dist-info", files)

    def check(self, files: dict[str, str], ignored: str = "") -> Needs:
        write_files(self.root, files)
        script, installed = Path("train.py"), Installed([self.site])
        return check_dependencies(self.root, script, ignored.__ne__, self.messages.append, installed)


@pytest.fixture
def laptop(tmp_path: Path) -> Laptop:
    return Laptop(tmp_path.resolve())


@pytest.mark.parametrize(
    ("name", "text", "remedy"),
    [
        ("pyproject.toml", "[tool.poetry.dependencies]\nhelper = '^1'", "poetry export"),
        ("environment.yml", "name: lab\ndependencies:\n  - helper", "pip freeze"),
        ("conda.yaml", "dependencies:\n  - helper", "pip freeze"),
        ("setup.py", "setup(install_requires=['helper'])", "`-e .`"),
        ("setup.cfg", "[options]\ninstall_requires = helper", "`-e .`"),
        ("Pipfile", "[packages]", "pip freeze"),
        ("uv.lock", "version = 1", "uv export"),
        ("pylock.toml", "lock-version = '1.0'", "pip freeze"),
        ("Requirements.txt", "helper", "lowercase"),
        ("requirements-gpu.txt", "helper", "with -r"),
        ("requirements/train.txt", "helper", "with -r"),
    ],
)
def test_a_file_that_is_not_read_is_named(laptop: Laptop, name: str, text: str, remedy: str) -> None:
    laptop.check({name: text})
    laptop.check({"train.py": "# /// script\n# dependencies = []\n# ///\n"})
    alone, besides = laptop.messages
    assert alone.startswith(f"warning: The dependencies in {name} are not read")
    assert besides.startswith(f"The dependencies in {name} are not read, only those in train.py.")
    assert remedy in alone


@pytest.mark.parametrize(
    "files",
    [
        {"pyproject.toml": "[tool.ruff]", "setup.cfg": "[flake8]", "env.yaml": "name: CartPole"},
        {"pyproject.toml": PROJECT},
        {"requirements.txt": "-e .", "setup.py": "setup(install_requires=['helper'])"},
        {"requirements.txt": "-r requirements/a.txt", "requirements/a.txt": "a", "requirements-dev.txt": "b"},
    ],
)
def test_nothing_is_said_about_other_files(laptop: Laptop, files: dict[str, str]) -> None:
    assert laptop.check(files).local_environment is None
    assert laptop.messages == []


@pytest.mark.parametrize("key", ["poetry.source", "pdm.source", "uv.default-groups"])
def test_settings_that_are_not_read_are_named(laptop: Laptop, key: str) -> None:
    laptop.check({"pyproject.toml": f"{PROJECT}[tool]\n{key} = ['x']"})
    assert laptop.messages[0].startswith(f"warning: tool.{key} in pyproject.toml is not read.")


def test_ignored_settings_are_named(laptop: Laptop) -> None:
    laptop.check({"pyproject.toml": PROJECT, "uv.toml": "no-index = true"}, ignored="uv.toml")
    assert "--share uv.toml" in laptop.messages[0]


def test_workers_learn_only_what_the_requirements_refer_to(laptop: Laptop) -> None:
    laptop.has("built", "file:///build/x", INSTALLER="conda")
    laptop.has("unlisted", "file:///build/y", INSTALLER="conda")
    laptop.has("frogzmq", "file:///home/me/clone", editable=True)
    lines = f"built @ file:///build/x\n-e /home/me/clone\n-e {laptop.root}"
    local = laptop.check({"requirements.txt": lines, "pyproject.toml": PROJECT}).local_environment
    assert local is not None
    assert "unlisted" not in local.model_dump_json()
    on_worker = reader.read(laptop.root.rename(laptop.site / "job"), None, local)
    assert list(map(str, on_worker.dependencies)) == ["built==1.2", "frogzmq", "helper"]


def test_an_install_by_setup_py_develop_is_found(laptop: Laptop) -> None:
    write_files(laptop.site, {"lab.egg-link": f"{laptop.root / 'src'}\n../"})
    local = laptop.check({"src/lab.egg-info/PKG-INFO": "Name: lab\nVersion: 3"}).local_environment
    assert local is not None
    assert [(each.version, each.directory, each.paths) for each in local.editables] == [("3", ".", ["src"])]


def test_editable_installs_that_workers_cannot_recreate_are_named(laptop: Laptop) -> None:
    laptop.has("compiled", laptop.root.as_uri(), editable=True, WHEEL="Root-Is-Purelib: false")
    laptop.has("outer", laptop.root.parent.as_uri(), editable=True)
    write_files(laptop.site, {"compiled.pth": str(laptop.root)})
    assert laptop.check({"train.py": ""}).local_environment is None
    compiled, outer = laptop.messages
    assert "`-e .` in requirements.txt" in compiled
    assert f"outer is installed from {laptop.root.parent}" in outer


def test_a_projects_metadata_states_its_dependencies(tmp_path: Path) -> None:
    extras = """optional-dependencies.On_GPU = ['a>1', 'b; os_name == "nt" or os_name == "posix"']"""
    write_files(tmp_path, {"pyproject.toml": PROJECT + extras, "invalid/pyproject.toml": "project = 1"})
    assert projects.requirement_fields(tmp_path) == [
        "Requires-Dist: helper",
        "Provides-Extra: on-gpu",
        'Requires-Dist: a>1; extra == "on-gpu"',
        'Requires-Dist: b; (os_name == "nt" or os_name == "posix") and extra == "on-gpu"',
    ]
    assert projects.requirement_fields(tmp_path / "invalid") == []
