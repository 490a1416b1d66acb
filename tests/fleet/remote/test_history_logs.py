"""Over its limit of bytes, the history deletes the oldest logs and nothing else."""

from unittest.mock import Mock

import pytest
from support.workers.launches import A, status

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.wire.launch import JobMetrics, JobState, SweepLine
from frogzmq.fleet.remote.launcher.history import History, RunRecord, WorkerRecord, launch_id
from frogzmq.fleet.remote.launcher.listing import list_jobs
from frogzmq.fleet.remote.launcher.session.logs import LogReader


@pytest.fixture
def history(tmp_path, monkeypatch):
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr("frogzmq.fleet.remote.launcher.history.MAX_LOG_BYTES", 100)
    return History(state_dir(tmp_path))


def add_run(history, number, log_bytes, **fields):
    info = status(JobState.FAILED, id=str(number) * 32, created_at=float(number), arguments=["-v"], **fields)
    with history.edit(launch_id(info)) as launch:
        worker = WorkerRecord(name=A.name, status=info, log_bytes=log_bytes)
        launch.runs[info.id] = RunRecord(info=info, workers={A.key: worker})
        history.directory_of(info, A).mkdir(mode=0o700)
        history.log(info, A).copy(0, b"x" * log_bytes)
        history.save_metrics(info, A, JobMetrics(step=number))
    return info


def test_only_the_oldest_logs_are_deleted(history):
    infos = [add_run(history, 1, 40)]
    infos += [add_run(history, n, 40, sweep=SweepLine(id="a" * 32, name="rates.txt", line=n)) for n in (2, 3)]
    infos += [add_run(history, 4, 40)]
    before = history.runs()
    for _ in range(2):
        history.prune()
        assert [history.log(info, A).size for info in infos] == [0, 0, 40, 40]
    assert history.runs() == before
    assert [history.metrics(info, A).step for info in infos] == [1, 2, 3, 4]


def test_the_newest_launch_keeps_its_log_and_a_locked_one_is_pruned_later(history):
    old, new = add_run(history, 1, 10), add_run(history, 2, 500)
    with history.edit(old.id):
        history.prune()
    assert history.log(old, A).size == 10
    history.prune()
    assert (history.log(old, A).size, history.log(new, A).size) == (0, 500)


def test_logs_says_once_that_a_log_was_deleted(history, capsys):
    _, deleted, _ = (add_run(history, number, size) for number, size in enumerate([0, 10, 100]))
    history.prune()
    with JobDisplay("logs") as display:
        reader = LogReader(Mock(history=history), display)
        for job in list_jobs({}, history.runs()) * 2:
            assert reader.show_all(job)
    [message] = capsys.readouterr().err.splitlines()
    assert f"The log of job {deleted.full_name} on a was deleted" in message
