"""``frogzmq.log`` in scripts with and without a worker, ranks or a team."""

import math
import subprocess
import sys

import numpy as np
import pytest
import torch
from support.running.waiting import DEADLINE_S, HOUR_S

import frogzmq
from frogzmq.fabric.client import job_metrics, script_metrics
from frogzmq.fabric.client.job_metrics import MetricsFile, read_metrics
from frogzmq.fabric.client.progress import TrainingProgress
from frogzmq.fabric.config import WORKER_JOB_VARIABLE
from frogzmq.fleet.remote.launcher.elasticity import find_elastic_api


@pytest.fixture(autouse=True)
def progress(tmp_path, monkeypatch):
    monkeypatch.setenv(WORKER_JOB_VARIABLE, str(tmp_path))
    monkeypatch.setattr(job_metrics, "SAVE_INTERVAL_S", HOUR_S)
    monkeypatch.setattr(script_metrics, "progress", TrainingProgress())
    return script_metrics.progress


def reported(directory):
    metrics = read_metrics(directory)
    return metrics.step, metrics.latest


def test_numbers_of_any_type_are_accepted(tmp_path):
    loss = torch.ones(1, requires_grad=True) * 2
    frogzmq.log({"val/f1": np.float32(0.5)}, loss=loss, values=3, norm=math.nan, step=np.int64(0))
    assert reported(tmp_path) == (0, {"val/f1": 0.5, "loss": 2, "values": 3, "norm": "NaN"})


@pytest.mark.parametrize(
    "bad", [{"f1": "0.5"}, {"f1": None}, {"f1": torch.ones(2)}, {"step": -1}, {"step": 0.5}]
)
def test_a_mistake_is_found_without_a_worker(monkeypatch, bad):
    monkeypatch.delenv(WORKER_JOB_VARIABLE)
    with pytest.raises(frogzmq.ConfigError, match=f"{next(iter(bad))} must be"):
        frogzmq.log(**bad)


def test_nothing_is_written_without_a_worker(tmp_path, monkeypatch):
    monkeypatch.delenv(WORKER_JOB_VARIABLE)
    monkeypatch.chdir(tmp_path)
    frogzmq.log(accuracy=0.9)
    assert not list(tmp_path.iterdir())


def test_every_value_is_readable_at_once_without_rewriting_the_curves(tmp_path, progress):
    frogzmq.log(loss=9)
    saved = (tmp_path / job_metrics.FILE_NAME).read_text()
    for step in range(2, 6):
        frogzmq.log(loss=1 / step)
        frogzmq.log(accuracy=step)
        assert reported(tmp_path) == (step, {"loss": 1 / step, "accuracy": step})
    assert (tmp_path / job_metrics.FILE_NAME).read_text() == saved
    progress.flush()
    assert read_metrics(tmp_path).curves["accuracy"] == [(step, step, 1) for step in range(2, 6)]


def test_a_restarted_script_replaces_the_values_of_a_killed_one(tmp_path):
    frogzmq.log(loss=5, step=50)
    frogzmq.log(loss=6, step=60)
    TrainingProgress().record_logged(10, {"loss": 1})
    assert reported(tmp_path) == (10, {"loss": 1})


def test_only_rank_0_counts(tmp_path, monkeypatch):
    for rank in range(2):
        monkeypatch.setenv("RANK", str(rank))
        frogzmq.log(rank=rank)
    assert reported(tmp_path) == (1, {"rank": 0})


def test_a_team_keeps_its_step_and_loss(tmp_path, monkeypatch, progress):
    monkeypatch.setenv("RANK", "1")  # any rank can be the leader
    progress.start_run("job")
    progress.record_step(None, "job", 40)
    progress.record_metrics(40, {"loss": 0.5})
    frogzmq.log(loss=7, accuracy=0.9)
    frogzmq.log(f1=0.8, step=2)
    assert reported(tmp_path) == (40, {"loss": 0.5, "accuracy": 0.9, "f1": 0.8})
    assert read_metrics(tmp_path).curves["accuracy"] == [(40, 0.9, 1)]


def test_too_many_names_do_not_end_the_run(tmp_path):
    with pytest.warns(UserWarning, match="first 32 names"):
        frogzmq.log({f"class {number}": number for number in range(50)})
    assert len(read_metrics(tmp_path).latest) == 32


def test_the_best_model_outlasts_the_writes_of_other_processes(tmp_path, progress):
    other = MetricsFile(tmp_path)
    progress.record_best(3, {str(number): number for number in range(50)}, "49", greater_is_better=True)
    other.record_step(9)
    other.save()
    assert read_metrics(tmp_path).best.metrics["49"] == 49


def test_logging_does_not_make_a_script_elastic(tmp_path):
    (tmp_path / "train.py").write_text("import frogzmq\nfrom frogzmq import log\nfrogzmq.log(a=1)\n")
    assert not find_elastic_api(tmp_path, {"train.py"}, ["train.py"], [""])


KILLED = """
import os, sys, frogzmq
frogzmq.log(loss=0)
if not os.fork():
    frogzmq.log(child=1)
    os._exit(0)
os.wait()
for step in range(1000):
    frogzmq.log(loss=step, step=step)
assert not {"torch", "zmq"} & sys.modules.keys()
os.kill(os.getpid(), 9)
"""


@pytest.mark.integration
@pytest.mark.cold_start
def test_the_last_values_survive_a_fork_and_a_kill(tmp_path):
    assert subprocess.run([sys.executable, "-c", KILLED], timeout=DEADLINE_S, check=False).returncode == -9
    assert reported(tmp_path) == (999, {"loss": 999, "child": 1})
