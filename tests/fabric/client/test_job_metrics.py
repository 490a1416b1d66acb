"""The file in which the processes of a worker's job share their metrics."""

import os
import sys
import threading

import pytest

from frogzmq.fabric.client import job_metrics
from frogzmq.fabric.client import progress as progress_module
from frogzmq.fabric.client.job_metrics import MetricsFile, read_metrics
from frogzmq.fabric.config import WORKER_JOB_VARIABLE
from frogzmq.fabric.wire import limits


def train(file, steps, save=True):
    for step in steps:
        file.record_step(step)
        file.record_metrics(step, {"loss": 1 / step})
    if save:
        file.save()


def summary(directory):
    stored = read_metrics(directory)
    return stored.step, stored.latest, [step for step, _, _ in stored.curves["loss"]]


def test_a_member_that_exits_late_keeps_the_newer_values_of_another(tmp_path):
    early, late = MetricsFile(tmp_path), MetricsFile(tmp_path)
    train(early, [1, 2], save=False)
    train(late, [1, 2, 3, 4])
    early.save()
    assert summary(tmp_path) == (4, {"loss": 0.25}, [1, 2, 3, 4])


def test_an_evaluation_that_only_the_leader_logs_is_kept(tmp_path):
    leader, other = MetricsFile(tmp_path), MetricsFile(tmp_path)
    train(leader, [1, 2])
    leader.record_metrics(2, {"eval_loss": 0.7})
    leader.save()
    train(other, [1, 2])
    assert summary(tmp_path) == (2, {"loss": 0.5, "eval_loss": 0.7}, [1, 2])


def test_members_that_resume_from_an_earlier_checkpoint_replace_the_later_steps(tmp_path):
    train(MetricsFile(tmp_path), range(1, 9))
    for member in [MetricsFile(tmp_path), MetricsFile(tmp_path)]:
        train(member, [3, 4])
        assert summary(tmp_path) == (4, {"loss": 0.25}, [1, 2, 3, 4])


@pytest.mark.integration
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_writes_nothing(tmp_path):
    file = MetricsFile(tmp_path)
    train(file, [1], save=False)
    if not (pid := os.fork()):
        try:
            file.save()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert read_metrics(tmp_path).step is None


def test_the_largest_file_can_be_read(tmp_path):
    file, value = MetricsFile(tmp_path), -1.2345678901234567e-300
    names = [chr(0x1F600 + number) * 100 for number in range(40)]
    for step in range(2**62, 2**62 + limits.CURVE_POINTS):  # each curve ends with its most points
        file.record_step(step)
        file.record_metrics(step, dict.fromkeys(["loss", *names], value))
    file.save()
    stored = read_metrics(tmp_path)
    assert stored.latest == dict.fromkeys(["loss", *(name[:64] for name in names[:32])], value)
    assert len(stored.curves.pop("loss")) == limits.CURVE_POINTS
    assert job_metrics.SHARED_POINTS // 4 < sum(map(len, stored.curves.values())) <= job_metrics.SHARED_POINTS


def test_a_few_metrics_each_get_as_many_points_as_the_loss(tmp_path):
    file = MetricsFile(tmp_path)
    for step in range(limits.CURVE_POINTS):
        file.record_metrics(step, {"loss": 1.0, "accuracy": 0.5, "learning_rate": 0.1})
    assert set(map(len, file.snapshot().curves.values())) == {limits.CURVE_POINTS}


def test_earlier_steps_survive_a_process_that_lacks_them(tmp_path):
    teammate, joined, other = (
        MetricsFile(tmp_path / "elsewhere"),
        MetricsFile(tmp_path),
        MetricsFile(tmp_path),
    )
    train(teammate, [1, 2, 3])
    train(joined, [3])
    joined.prepend(teammate.snapshot())
    joined.save()
    train(other, [4])
    train(joined, [4, 5])
    assert summary(tmp_path)[2] == [1, 2, 3, 4, 5]


def test_a_damaged_file_is_replaced_and_a_failed_write_is_repeated(tmp_path):
    directory = tmp_path / "job"
    file = MetricsFile(directory)
    train(file, [1])
    directory.mkdir()
    (directory / job_metrics.FILE_NAME).write_text('{"step": ')
    file.save()
    assert summary(directory) == (1, {"loss": 1.0}, [1])


def test_threads_lose_no_value(tmp_path, monkeypatch, request):
    exit_handlers = []
    monkeypatch.setenv(WORKER_JOB_VARIABLE, os.fspath(tmp_path))
    monkeypatch.setattr(progress_module.atexit, "register", exit_handlers.append)
    interval_s = sys.getswitchinterval()
    request.addfinalizer(lambda: sys.setswitchinterval(interval_s))
    sys.setswitchinterval(1e-6)
    progress = progress_module.TrainingProgress()

    def log(name):
        for step in range(1, 51):
            progress.record_metrics(step, {name: step})

    threads = [threading.Thread(target=log, args=[name]) for name in "abc"]
    for thread in threads:
        thread.start()
    for step in range(1, 501):
        progress.record_step(None, "job", step)
    for thread in threads:
        thread.join()
    for handler in exit_handlers:
        handler()
    stored = read_metrics(tmp_path)
    assert (stored.step, stored.latest) == (500, dict.fromkeys("abc", 50.0))
