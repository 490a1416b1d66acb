"""``frogzmq logs`` prints what one terminal would have shown, from the workers or from the history."""

import random
from concurrent.futures import Future
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from support.workers.launches import A, B, status
from typer.testing import CliRunner

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.main import app
from frogzmq.errors import ConfigError, PeerUnreachable
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import Done, JobState, LogReply, LogRequest
from frogzmq.fleet.local.bar_records import encode_bars
from frogzmq.fleet.remote.launcher import log_parts
from frogzmq.fleet.remote.launcher.history import History
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.recording import Recorder
from frogzmq.fleet.remote.launcher.session import logs
from frogzmq.fleet.remote.launcher.session.logs import LogReader, Selection
from frogzmq.fleet.remote.worker import log as log_module
from frogzmq.fleet.remote.worker.log import JobLog

RUNNING, FINISHED = status(JobState.RUNNING), status(JobState.FINISHED)
ENDED = Job({B: FINISHED, A: FINISHED})


class Workers:
    """Stands in for a ``Cluster`` of two workers. The clock of B is an hour behind.

    Attributes:
        lines: What the machines have printed, in the order in which the lines were completed.
    """

    machines = (A, B)

    def __init__(self, directory):
        self.calls = SimpleNamespace(directory=directory, me=SimpleNamespace(peer=FINISHED.launcher))
        self.history = History(state_dir(directory))
        self.now, self.lines, self.sent_bytes, self.offline = 1e9, [], 0, set()
        self.clock = Mock()
        self._logs, self._unfinished = {}, {A: "", B: ""}
        for machine in self.machines:
            (directory / machine.name).mkdir()
            self._logs[machine] = JobLog(directory / machine.name, lambda: None, segment_bytes=40_000)

    def write(self, machine, text, *, is_shown=True):
        self.now += 1
        self.clock.time = lambda: self._time_on(machine)
        self._logs[machine].append(text.encode())
        if is_shown:
            *lines, self._unfinished[machine] = (self._unfinished[machine] + text).split("\n")
            self.lines += [f"[{machine.name}] {line}" for line in lines]

    def train(self, steps):
        rng = random.Random(steps)
        for step in range(steps):
            first, second = rng.choices(self.machines, k=2)
            self.write(first, encode_bars([f"{step}/{steps}"]) + encode_bars([]), is_shown=False)
            self.write(first, f"step {step} " + "." * rng.randrange(20))
            self.write(second, "é\n")
            self.write(first, "done\n")

    def request(self, machine, request, reply_type):
        if not isinstance(request, LogRequest):
            return Done()
        if machine in self.offline:
            raise PeerUnreachable("It is offline.")
        log = self._logs[machine]
        offset, data = log.read(request.offset, limits.LOG_BYTES)
        self.sent_bytes += len(data)
        times, now = log.times(offset, offset + len(data)), self._time_on(machine)
        return LogReply(offset=offset, data=data, size=log.size, times=times, now=now, status=RUNNING)

    def _time_on(self, machine):
        return self.now - 3600 if machine is B else self.now


@pytest.fixture
def workers(tmp_path, monkeypatch):
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(tmp_path))
    workers = Workers(tmp_path)
    monkeypatch.setattr(log_module, "time", workers.clock)
    monkeypatch.setattr(log_parts, "time", SimpleNamespace(time=lambda: workers.now))
    return workers


@pytest.fixture
def show(workers, capsys):
    def show(job, **selection):
        with JobDisplay("logs") as display:
            reader = LogReader(workers, display)
            reader.select([job], Selection(**selection))
            assert reader.show_all(job) == (not workers.offline)
        return capsys.readouterr().out.splitlines()

    return show


def test_the_workers_and_the_history_have_the_lines_in_order(workers, show):
    workers.train(2000)  # several segments, and more lines than a reply has times
    assert show(ENDED) == workers.lines
    Recorder(workers, pytest.fail).record_all([ENDED])
    recorded = Job({}, remembered=ENDED.statuses)
    assert show(recorded) == workers.lines
    assert show(recorded, tail=3) == workers.lines[-3:]


@pytest.mark.parametrize("tail", [0, 1, 7, 150, 10**30])
@pytest.mark.parametrize("machine", [None, "a"])
def test_the_last_lines_of_one_or_all_machines(workers, show, monkeypatch, tail, machine):
    monkeypatch.setattr(logs, "TAIL_BYTES", 50)
    workers.train(200)
    lines = [line for line in workers.lines if line.startswith(f"[{machine or ''}")]
    assert show(ENDED, tail=tail, machine=machine) == lines[max(len(lines) - tail, 0) :]
    assert tail > 7 or workers.sent_bytes < 4000


def test_logs_without_times_are_printed_one_after_the_other(workers, show, tmp_path):
    workers.train(20)
    for path in tmp_path.glob("*/*.times"):
        path.unlink()
    assert show(ENDED) == sorted(workers.lines, key=lambda line: line[:3])


def test_an_offline_machine_does_not_hide_the_other(workers, show):
    workers.train(20)
    workers.offline.add(A)
    assert show(ENDED, tail=2) == [line for line in workers.lines if line.startswith("[b]")][-2:]


@pytest.mark.parametrize("tail", [None, 2])
def test_following_begins_with_the_merged_backlog(workers, capsys, monkeypatch, tail):
    monkeypatch.setattr(logs, "in_background", lambda _: Future())
    workers.train(20)
    workers.write(A, "an unfinished")
    skipped = len(workers.lines) - tail if tail else 0
    running = Job({A: RUNNING, B: RUNNING})
    with JobDisplay("logs") as display:
        reader = LogReader(workers, display)
        reader.select([running], Selection(tail=tail))
        reader.follow([running])
        assert len(reader.pending) == 2
        workers.write(B, "one\ntwo\n")
        workers.write(A, " line\n")
        reader.follow([ENDED])
    assert capsys.readouterr().out.splitlines() == workers.lines[skipped:]


def test_an_unknown_machine_is_refused_unless_it_may_still_get_the_job(workers, show):
    with pytest.raises(
        ConfigError, match=r"--machine c: This job has no such machine\. Its machines: a, b\."
    ):
        show(ENDED, machine="c")
    assert show(Job({}, entry=status(JobState.QUEUED, keeper=A.peer, workers=[])), machine="b") == []


@pytest.mark.parametrize("value", ["-1", "some"])
def test_a_bad_number_of_lines_is_refused(value):
    result = CliRunner().invoke(app, ["logs", "--tail", value])
    assert result.exit_code == 2
    assert "tail" in result.output
