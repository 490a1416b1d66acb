"""The recipe of a launch, and the warning for a script that has no team to compare it with its checkpoint."""

import os
import shutil
import sys
from contextlib import ExitStack, suppress

import pytest
from support.storage.stores import write_tree

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.recipes import bounded, describe_command, differences
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fleet.remote.launcher.contents import CommandLine, LocalContext, SweepOutputs, check_contents
from frogzmq.fleet.remote.launcher.provenance import describe_inputs, record_outputs
from frogzmq.fleet.remote.launcher.records import DeliveryRecord, Records, fingerprint
from frogzmq.fleet.remote.launcher.shipping import add_contents
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions
from frogzmq.fleet.remote.launcher.start.preparation import draft_spec

INPUTS = {
    "train.py": "train.py",
    "net/layers.py": "net/",
    "named.json": "named.json",
    "data.txt": "data.txt",
    "images/cat.png": "the shared images",
}
OTHERS = ["rates.txt", "README.md", "nohup.out"]


class Project:
    def __init__(self, directory, store):
        self.root = write_tree(directory / "project", dict.fromkeys([*INPUTS, *OTHERS], b"0")).resolve()
        self.records = Records(directory)
        self.store = store

    def edit(self, path, content=b"1"):
        write_tree(self.root, {path: content})

    def run(self, outputs=("out",), script="train.py", arguments=(), has_team=False):
        """Launch a job into each directory, and store its results. Return the launch's warnings."""
        command = CommandLine(script, ["--config=./named.json", *arguments], shares=["images"])
        here = LocalContext(self.root, {}, self.store, self.records.result_directories())
        contents = check_contents(
            command, here, print, SweepOutputs(outputs, dict.fromkeys(outputs, command.arguments))
        )
        with ExitStack() as holds:
            recipe = describe_inputs(contents, add_contents(self.store, contents, holds, print), "rates.txt")
        drafts = {output: draft_spec(command, contents, LaunchOptions("all")) for output in outputs}
        specs = [
            JobSpec(**dict(draft) | {"output": name, "recipe": recipe}) for name, draft in drafts.items()
        ]
        warnings = []
        record_outputs(self.records, contents, specs, warnings.append, has_team=has_team)
        for spec in specs:
            directory = write_tree(self.root / spec.output, {"model": b"weights"})
            files = {"model": fingerprint(directory / "model")}
            delivery = DeliveryRecord(
                job=spec.full_name, files=files, recipe=self.records.launch(spec.id).recipe
            )
            self.records.save_delivery(directory, delivery)
        return warnings


@pytest.fixture
def project(tmp_path):
    with Store(tmp_path / "store") as store:
        yield Project(tmp_path, store)


@pytest.mark.parametrize(("path", "name"), INPUTS.items())
def test_the_warning_names_the_edit_and_the_remedy(project, path, name):
    assert project.run() == []
    project.edit(path)
    [warning] = project.run()
    assert f"since the results in out were made: {name}." in warning
    assert "another --output" in warning


@pytest.mark.parametrize("path", [*OTHERS, "new_plot.py", "out/hparams.yaml", "other/hparams.yaml"])
def test_other_changes_get_no_warning(project, path):
    project.run(["other"])
    write_tree(project.root, {"out/hparams.yaml": b"0", "other/hparams.yaml": b"0"})
    project.run()
    project.edit(path)
    os.utime(project.root / "train.py", (1, 1))
    assert project.run() == []


def test_another_command_is_named(project):
    project.run()
    project.edit("fixed.py")
    assert "made: the arguments, the program." in project.run(script="fixed.py", arguments=["--fast"])[0]


@pytest.mark.parametrize(
    "words",
    [
        ["--resume"],
        ["--resume_from_checkpoint", "out/checkpoint-9"],
        ["--resume-from=last"],
        ["+resume=true"],
    ],
)
def test_a_scripts_own_option_to_resume_is_no_change(words):
    before = describe_command("train.py", ["data.txt", "--lr", "1"])
    assert describe_command("train.py", [*words, "data.txt", "--lr", "1"]) == before
    assert describe_command("train.py", [*words, "other.txt", "--lr", "1"]) != before


def test_an_edit_is_noticed_among_more_files_than_a_recipe_lists():
    entries = {f"{number}.py": "0" for number in range(500)}
    assert differences(bounded(entries), bounded(entries | {"499.py": "1"})) == ["other files"]


def test_a_team_compares_its_code_by_itself(project):
    project.run()
    project.edit("train.py")
    assert project.run(has_team=True) == []


def test_a_sweep_gets_one_warning(project):
    project.run(["out/1", "out/3"])
    project.edit("train.py")
    [warning] = project.run(["out/1", "out/2", "out/3"])
    assert "the results in out/1, out/3 were" in warning


def test_deleted_results_get_no_warning(project):
    project.run()
    project.edit("train.py")
    shutil.rmtree(project.root / "out")
    project.edit("out/notes.txt")
    assert project.run() == []


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems refuse such names.")
def test_a_file_name_that_is_not_utf8_causes_no_internal_error(project):
    project.edit(os.fsdecode(b"caf\xe9.py"))
    with suppress(ConfigError):
        project.run()


def test_a_launch_warns_until_the_user_has_replaced_a_file_whose_new_version_was_held_back(project):
    project.run()
    record = project.records.delivery(project.root / "out")
    record.outdated = {"model": record.files["model"].digest}
    project.records.save_delivery(project.root / "out", record)
    [warning] = project.run()
    assert "ships the older versions of model" in warning
    assert f"job={record.job}" in warning
    project.records.save_delivery(project.root / "out", record)
    project.edit("out/model")
    assert not project.run()
