"""Which edits of a project's files keep a launch from continuing an unfinished run."""

from __future__ import annotations

import importlib
import sys
import time
from pathlib import Path

import pytest

from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.team.launch import process
from frogzmq.team.launch.process import ScriptProcess

FILES = {
    "src/train.py": "open('prompts.jsonl'), open('metrics.csv', 'a'), open('pyproject.toml'), 'saved.yaml'\n",
    "src/own_losses.py": "",
    "src/own_late_import.py": "",
    "src/plot.py": "",
    "pyproject.toml": "",
    "configs/model/small.yaml": "a: 1\nb: 2\n",
    "prompts.jsonl": "",
    "metrics.csv": "",
    "named.json": "",
    "scores.json": "",
    "data/train.jsonl": "",
    "README.md": "",
    "out/hparams.yaml": "",
    "other/hparams.yaml": "",
    "other/checkpoint/chunks/0": "",
    "wandb/run-1/config.yaml": "",
    "logs/.hydra/config.yaml": "",
    "env/pyvenv.cfg": "",
    "env/settings.toml": "",
}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts the project's script, runs ``setup`` in it, and returns its files."""
    root = tmp_path / "project"
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    monkeypatch.chdir(root)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.syspath_prepend(root / "src")
    monkeypatch.setattr(process, "_script", lambda: root / "src" / "train.py")
    monkeypatch.setattr(process, "command_line", lambda: ["train.py", "--a=named.json", "data", "out"])

    def start_script(setup=lambda: None):
        monkeypatch.setattr(process, "_process", ScriptProcess(time.time()))
        importlib.import_module("own_losses")
        setup()
        files = process.this_process().files(LaunchInfo())
        files.search(root / "out" / "checkpoint")
        return files

    yield start_script
    for name in ("own_losses", "own_late_import", "own_helpers"):
        sys.modules.pop(name, None)


def edit(name, text="edited = 1\n"):
    """Write a file as the user does, whose editor is another process."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(process, "_process", ScriptProcess(time.time()))
        write(name, text)


def write(name, text="written"):
    with open(name, "w", newline="") as file:
        file.write(text)


def during_startup(name):
    """Write a file, and wait until its modification time, which is coarse, is after the script's start."""
    began = time.time()
    while Path(name).stat().st_mtime < began:
        edit(name, f"started_at = {time.time()}")


def test_only_code_configuration_and_data_count(start):
    first = start()
    importlib.import_module("own_late_import")
    recipe = first.recipe()
    del sys.modules["own_late_import"]
    for name, text in FILES.items():
        edit(name, text + "# edited\n")
    assert sorted(start().digests.changed(recipe)) == [
        "../configs/model/small.yaml",
        "../data/train.jsonl",
        "../metrics.csv",
        "../named.json",
        "../out/hparams.yaml",
        "../prompts.jsonl",
        "../pyproject.toml",
        "own_late_import.py",
        "own_losses.py",
        "train.py",
    ]


@pytest.mark.parametrize(("directory", "counts"), [("common", True), (".cache/generated", False)])
def test_a_module_from_another_directory_counts_unless_that_is_a_cache(
    start, tmp_path, monkeypatch, directory, counts
):
    module = tmp_path / directory / "own_helpers.py"
    module.parent.mkdir(parents=True)
    module.touch()
    monkeypatch.syspath_prepend(module.parent)
    recipe = start(lambda: importlib.import_module("own_helpers")).recipe()
    edit(module)
    assert start().digests.changed(recipe) == ([module.as_posix()] if counts else [])


def test_line_endings_do_not_count(start):
    recipe = start().recipe()
    for name, text in FILES.items():
        edit(name, text.replace("\n", "\r\n"))
    assert start().digests.changed(recipe) == []


def test_an_edit_while_the_script_trains_counts(start):
    first = start()
    edit("configs/model/small.yaml")
    assert start().digests.changed(first.recipe()) == ["../configs/model/small.yaml"]


def test_an_edit_of_a_module_while_the_script_starts_counts(start):
    recipe = start(lambda: during_startup("src/own_losses.py")).recipe()
    assert start().digests.changed(recipe) == ["own_losses.py"]


def test_an_edit_of_the_configuration_while_the_script_starts_counts(start):
    recipe = start(lambda: during_startup("pyproject.toml")).recipe()
    assert start().digests.changed(recipe) == ["../pyproject.toml"]


@pytest.mark.parametrize("name", ["logs/12-00/saved.yaml", "saved-12-00.yaml"])
def test_a_configuration_that_a_start_saves_under_a_new_name_does_not_count(start, name):
    def save():
        Path(name).parent.mkdir(exist_ok=True)
        edit(name)
        during_startup(name)

    recipe = start(save).recipe()
    assert start().digests.changed(recipe) == []


@pytest.mark.parametrize("name", ["out/hparams.yaml", "named.json", "pyproject.toml"])
def test_a_file_that_each_start_writes_does_not_count(start, name):
    recipe = start(lambda: during_startup(name)).recipe()
    assert start(lambda: during_startup(name)).digests.changed(recipe) == []


@pytest.mark.parametrize("name", ["out/hparams.yaml", "named.json"])
def test_a_file_that_another_run_has_written_does_not_count(start, name):
    recipe = start().recipe()
    start()
    write(name)
    assert start().digests.changed(recipe) == []


def test_a_log_that_was_opened_before_the_loop_does_not_count(start):
    with open("metrics.csv", "a") as log:
        recipe = start().recipe()
        log.write("0.5\n")
    assert start().digests.changed(recipe) == []
