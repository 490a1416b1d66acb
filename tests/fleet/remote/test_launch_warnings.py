"""Each kind of launch prints its warnings, with a real peer and worker."""

from pathlib import Path

import pytest
from support.workers.real_workers import Cluster
from support.workers.remote_commands import Command

pytestmark = pytest.mark.integration

SCRIPT = """
import pathlib, sys

pathlib.Path(sys.argv[1]).mkdir(parents=True, exist_ok=True)
pathlib.Path(sys.argv[1], "model").touch()
"""
OTHER_CODE = "were made: train.py. The script may resume"


@pytest.fixture(scope="module")
def laptop(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("warnings"), "laptop", "a") as cluster:
        laptop, worker = cluster.machines
        worker.start_worker("--allow", "laptop")
        yield laptop


@pytest.fixture
def run(laptop, tmp_path, monkeypatch):
    def run(output, *options):
        with Command(laptop, "run", "--on", "a", "--output", output, *options, "train.py", output) as command:
            return command.finish(0)

    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT, encoding="utf-8")
    return run


def test_direct_and_queued_launches_warn_about_other_code(run):
    assert OTHER_CODE not in run("out")
    Path("train.py").write_text(SCRIPT + "fixed = True", encoding="utf-8")
    assert OTHER_CODE in run("out")
    assert OTHER_CODE in run("out", "--queue")


def test_a_sweep_warns_about_shell_commands_and_its_rerun_about_other_code(run):
    Path("rates.txt").write_text("--lr 1\ntrain.py --lr 2\n", encoding="utf-8")
    assert run("out/{n}", "--sweep", "rates.txt").count("shell commands: 2 (`train.py`)") == 1
    Path("train.py").write_text(SCRIPT + "fixed = True", encoding="utf-8")
    assert run("out/{n}", "--sweep", "rates.txt", "--rerun", "1,2").count(OTHER_CODE) == 1
