"""The warning about an output directory that has finished results of other code."""

import os
import shutil
import sys
from contextlib import suppress

import pytest
from support.launches import A
from support.stores import write_tree

from frogzmq.errors import ConfigError
from frogzmq.remote.launcher.contents import CommandLine, LocalContext, SweepOutputs, check_contents
from frogzmq.remote.launcher.job import Job
from frogzmq.remote.launcher.provenance import record_outputs
from frogzmq.remote.launcher.records import DeliveryRecord, Records, fingerprint
from frogzmq.remote.launcher.start.options import LaunchOptions
from frogzmq.remote.launcher.start.preparation import draft_spec
from frogzmq.store.disk import Store
from frogzmq.wire.launch import JobState

CODE = ["train.py", "net/layers.py", "conf/base.yaml", "named.json"]
NOT_CODE = ["rates.txt", "README.md", "scores.json"]


class Project:
    def __init__(self, directory, store):
        self.root = write_tree(directory / "project", dict.fromkeys(CODE + NOT_CODE, b"0")).resolve()
        self.records = Records(directory)
        self.store = store
        self.jobs = []

    def edit(self, path, content=b"1"):
        write_tree(self.root, {path: content})

    def run(self, outputs=("out",), state=JobState.FINISHED, model=b"weights", script="train.py"):
        """Launch a job into each directory, and store its results. Return the launch's warnings."""
        command = CommandLine(script, ["--config=./named.json"])
        here = LocalContext(self.root, {}, self.store, self.records.result_directories())
        contents = check_contents(command, here, print, SweepOutputs(outputs, outputs))
        specs = [
            draft_spec(command, contents, LaunchOptions("all")).model_copy(update={"output": output})
            for output in outputs
        ]
        warnings = []
        record_outputs(self.records, contents, specs, self.jobs, warnings.append)
        for spec in specs:
            directory = write_tree(self.root / spec.output, {"model": model})
            delivery = DeliveryRecord(job=spec.full_name, files={"model": fingerprint(directory / "model")})
            self.records.save_delivery(directory, delivery)
            self.jobs.append(Job({A: spec.status(A.peer, A.name, state)}))
        return warnings


@pytest.fixture
def project(tmp_path):
    with Store(tmp_path / "store") as store:
        yield Project(tmp_path, store)


@pytest.mark.parametrize("path", CODE)
def test_the_warning_names_the_edited_file_and_the_remedy(project, path):
    assert project.run() == []
    project.edit(path)
    [warning] = project.run()
    assert f"out has finished results of other code (changed: {path})" in warning
    assert "another --output" in warning


@pytest.mark.parametrize("path", [*NOT_CODE, "new_plot.py", "out/hparams.yaml", "other/hparams.yaml"])
def test_other_changes_get_no_warning(project, path):
    project.run(["other"])
    write_tree(project.root, {"out/hparams.yaml": b"0", "other/hparams.yaml": b"0"})
    project.run()
    project.edit(path)
    os.utime(project.root / "train.py", (1, 1))
    assert project.run() == []


def test_another_script_is_other_code(project):
    project.run()
    project.edit("fixed.py")
    assert "fixed.py instead of train.py" in project.run(script="fixed.py")[0]


@pytest.mark.parametrize("state", [JobState.STOPPED, JobState.FAILED])
def test_resuming_after_a_fix_gets_no_warning(project, state):
    project.run(state=state)
    project.edit("train.py")
    assert project.run() == []
    assert project.run() == []


def test_a_sweep_gets_one_warning_for_its_finished_lines(project):
    project.run(["out/1", "out/3"])
    project.run(["out/2"], JobState.FAILED)
    project.edit("train.py")
    [warning] = project.run(["out/1", "out/2", "out/3", "out/4"])
    assert warning.startswith("warning: out/1, out/3 have finished")


@pytest.mark.parametrize("state", [JobState.FINISHED, JobState.STOPPED])
def test_an_ignored_warning_repeats_until_the_results_are_replaced(project, state):
    project.run()
    project.edit("train.py")
    assert project.run(state=state)
    assert project.run(model=b"trained again")
    assert project.run() == []


def test_deleted_results_get_no_warning(project):
    project.run()
    project.edit("train.py")
    shutil.rmtree(project.root / "out")
    project.edit("out/notes.txt")
    assert project.run() == []
    assert project.run() == []


def test_a_launch_whose_code_was_not_recorded_gets_no_warning(project):
    project.run()
    project.records.save_launch(project.jobs[0].id, project.root, "out", [])
    project.edit("train.py")
    assert project.run() == []


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems refuse such names.")
def test_a_file_name_that_is_not_utf8_causes_no_internal_error(project):
    project.edit(os.fsdecode(b"caf\xe9.py"))
    with suppress(ConfigError):
        project.run()
