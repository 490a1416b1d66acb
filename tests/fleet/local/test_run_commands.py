"""``frogzmq run`` starts an installed command by its name."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest
from support.workers.environments import build_wheel, write_files

from frogzmq.errors import ConfigError
from frogzmq.fleet.local.scripts import resolve_command

MAIN = "import json, os, sys; print(json.dumps([sys.argv, sys.path, os.environ['PATH']])); return 3"


@pytest.fixture(autouse=True)
def installed_command(tmp_path, monkeypatch):
    with zipfile.ZipFile(build_wheel(tmp_path, "tuner", "1.0", main=MAIN)) as wheel:
        wheel.extractall(tmp_path / "site")
    monkeypatch.syspath_prepend(tmp_path / "site")
    monkeypatch.setenv("PYTHONPATH", os.fspath(tmp_path / "site"))
    monkeypatch.chdir(tmp_path)


@pytest.mark.integration
def test_a_command_runs_as_its_console_script_would():
    write_files(Path(), {"tuner-cli/model": "", "tuner.py": "1 / 0", "pkgutil.py": "1 / 0"})
    command = resolve_command([sys.executable, "tuner-cli", "-c", "a b"])
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    argv, search_path, path = json.loads(done.stdout)
    scripts = sysconfig.get_path("scripts")
    assert (done.returncode, argv) == (3, ["tuner-cli", "-c", "a b"])
    assert search_path[0] == scripts
    assert path == scripts + os.pathsep + os.environ["PATH"]


@pytest.mark.parametrize("file", ["tuner-cli", "tuner-cli/__main__.py"])
def test_a_script_takes_precedence_over_a_command(file):
    write_files(Path(), {file: ""})
    assert resolve_command(["python", "tuner-cli"]) == ["python", "tuner-cli"]


@pytest.mark.parametrize("arguments", [["-m", "tuner-cli"], ["-c", "pass"], [os.devnull]])
def test_other_arguments_of_python_are_kept(arguments):
    assert resolve_command(["python", *arguments]) == ["python", *arguments]


@pytest.mark.parametrize(
    ("name", "message"),
    [("trian.py", "neither a script"), ("sh", "install the package"), ("python", "Leave out `python`")],
)
def test_an_unknown_name_is_refused(name, message):
    with pytest.raises(ConfigError, match=message):
        resolve_command([sys.executable, name, "train.py"])
