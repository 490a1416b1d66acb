"""What a launcher decides about queued jobs and sweeps, and what it remembers, without any peer."""

from types import SimpleNamespace

import pytest
from support.workers.launches import A, B, C, as_runs, status

from frogzmq.cli import options
from frogzmq.cli.jobs import tables
from frogzmq.cli.runs.model import group_sweeps
from frogzmq.errors import ConfigError, PeerUnreachable
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.launch import Device, JobState, Results, SweepLine, WorkerStatus
from frogzmq.fleet.remote.launcher import history as history_module
from frogzmq.fleet.remote.launcher import sweeps
from frogzmq.fleet.remote.launcher.history import History, RunRecord
from frogzmq.fleet.remote.launcher.listing import Run, find_job, list_jobs, list_launches
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.launcher.placement import Demand, place, place_in_queue
from frogzmq.fleet.remote.launcher.recording import Recorder

QUEUED, RUNNING, FINISHED, FAILED = JobState.QUEUED, JobState.RUNNING, JobState.FINISHED, JobState.FAILED
OFFLINE = Absence(Cause.OFFLINE)
SWEEP_ID = "5" * 32


def worker(*jobs, queue=(), gpus=0, **fields):
    devices = [Device(name="GPU")] * gpus
    return WorkerStatus(name="w", jobs=list(jobs), queue=list(queue), devices=devices, **fields)


def queued(state, *assigned, **fields):
    """A job that the machine A keeps."""
    return status(state, keeper=A.peer, workers=[each.peer for each in assigned], **fields)


def line(number, state, attempt=1, **fields):
    place = SweepLine(id=SWEEP_ID, name="rates.txt", line=number)
    identity = {
        "id": f"{number:04x}{attempt:028x}",
        "name": f"rates.txt:{number}",
        "created_at": float(attempt),
    }
    return queued(state, B, sweep=place, script="train.py", **identity, **fields)


@pytest.mark.parametrize(
    ("answers", "remembered", "label", "reason"),
    [
        ({A: worker(queue=[queued(QUEUED, detail="Behind 2 jobs.")])}, {}, "queued", "Behind 2 jobs."),
        ({A: OFFLINE, B: worker()}, {}, "queued", "Its keeper a is offline"),
        ({A: OFFLINE, B: worker(queued(RUNNING, B))}, {}, "running", ""),
        ({A: worker(queue=[queued(QUEUED, B)]), B: OFFLINE}, {}, "queued", "b is offline"),
        ({A: worker(queue=[queued(RUNNING, B)]), B: OFFLINE}, {}, "unknown", "b is offline"),
        ({A: OFFLINE, B: OFFLINE}, {B: queued(RUNNING, B)}, "unknown", "b is offline"),
        ({A: OFFLINE, B: OFFLINE}, {B: queued(FAILED, B)}, "failed", ""),
        ({A: worker(queue=[queued(RUNNING, B)]), B: worker()}, {B: queued(FINISHED, B)}, "finished", ""),
        ({A: worker(), B: worker()}, {}, "unknown", "no longer have it"),
    ],
)
def test_the_reports_and_the_history_combine_into_one_state(answers, remembered, label, reason):
    [job] = list_jobs(answers, [Run(queued(QUEUED), remembered)])
    assert job.label == label
    assert reason in job.reason
    assert bool(reason) == bool(job.reason)


def test_a_sweep_and_its_lines_are_found_by_their_names():
    jobs = list_jobs({B: worker(line(1, FINISHED), line(2, FAILED), line(2, RUNNING, attempt=2))})
    for name in ("", "rates.txt", "sweeps/rates.txt", "rates.txt-555555", "5555", "train.py"):
        sweep = find_job(jobs, name, A.peer)
        assert str(sweep) == "Sweep rates.txt-555555: 1 finished, 1 running."
    assert find_job(jobs, "rates.txt:2", A.peer).state is RUNNING


def test_the_keeper_is_another_machine_with_space_even_if_it_is_busy_or_paused():
    here = Machine("h" * 40, "0-first", is_local=True)
    busy = worker(status(RUNNING), unavailable="It is paused.")
    answers = {here: worker(), A: worker(no_space="It is full."), B: busy, C: OFFLINE}
    placement = place_in_queue(answers, Demand(False, False, (4, 4)), "laptop", jobs=1)
    assert (placement.keeper, set(placement.addressed)) == (B, {here, A, B, C})
    assert "0-first (this machine) may take jobs too" in placement.notes[-1]
    assert place_in_queue({here: worker(), C: OFFLINE}, Demand(False, False), "laptop", jobs=1).keeper == here
    with pytest.raises(ConfigError, match="needs a worker that stores it"):
        place_in_queue({C: OFFLINE}, Demand(False, True), "laptop", jobs=1)


@pytest.mark.parametrize(
    ("held", "gpus", "is_free"),
    [([[0]], 3, True), ([[0], [1, 2]], 2, False), ([[0]], 0, False), ([[]], 1, False), ([], 4, True)],
)
def test_a_direct_launch_needs_enough_free_gpus(held, gpus, is_free):
    answers = {A: worker(*(status(RUNNING, devices=each) for each in held), gpus=4), B: worker(gpus=4)}
    assert (A in place(answers, Demand(False, False, gpus=gpus), "laptop").accepting) == is_free


def test_the_number_is_inserted_everywhere_and_other_braces_stay():
    lines = sweeps.expand({12: ['{"seed": {n}}']}, ["--out=runs/{n}"], "runs/{n}", {"RUN": "r{n}"})
    assert lines == {12: (["--out=runs/12", '{"seed": 12}'], "runs/12", {"RUN": "r12"})}


def test_a_rerun_allows_corrected_and_appended_lines_but_not_moved_ones():
    before = {1: ["a"], 2: ["b"], 3: ["c"]}
    sweeps.require_in_place([2, 4], {2: ["fixed"], 3: ["c"], 4: ["a"]}, before, "rates.txt")
    with pytest.raises(ConfigError, match="Line 2 of rates.txt was line 1"):
        sweeps.require_in_place([2], {2: ["a"], 3: ["b"], 4: ["c"]}, before, "rates.txt")
    with pytest.raises(ConfigError, match="Line 3 of rates.txt has no arguments"):
        sweeps.require_in_place([3], {1: ["a"], 2: ["b"], 4: ["c"]}, before, "rates.txt")


def test_the_table_shortens_a_long_sweep_and_names_its_best_line(capsys):
    losses = {1: "NaN", 2: 0.5, 3: 0.25}
    jobs = [
        line(n, FINISHED, metrics={"loss": 0.1 * n, "eval_loss": losses.get(n, 1.0)}) for n in range(1, 99)
    ]
    jobs += [line(99, FAILED, metrics={"eval_loss": 0.0}), line(100, RUNNING)]
    tables.print_jobs(group_sweeps(as_runs(list_jobs({B: worker(*jobs)}))), everything=False)
    text = capsys.readouterr().out
    shown = [row.split("-")[0] for row in text.splitlines() if row.startswith("rates.txt:")]
    assert (len(shown), shown[-2:]) == (tables.SHOWN_LINES, ["rates.txt:99", "rates.txt:100"])
    assert "line 3 has the lowest last eval loss: 0.2500." in text
    assert "run `frogzmq jobs rates.txt-555555`" in text


class FakeWorker:
    """Answers a recorder on the machine A, in parts of four bytes."""

    def __init__(self, directory):
        self.log, self.first_offset, self.fails_at = b"0123456789", 0, None
        self.released, self.warnings = [], []
        calls = SimpleNamespace(directory=directory, me=A)
        self.recorder = Recorder(
            SimpleNamespace(calls=calls, request=self.request, machines=[A, B]), self.warnings.append
        )

    def request(self, machine, request, reply_type):
        if isinstance(request, launch.RecordedRequest):
            self.released += request.ids
            return launch.Done()
        if request.offset == self.fails_at:
            raise PeerUnreachable("It is offline.")
        offset = max(request.offset, self.first_offset)
        data = self.log[offset : offset + 4]
        return launch.LogReply(offset=offset, data=data, size=len(self.log), status=status(RUNNING))

    def record(self, state, **fields):
        self.recorder.record_all(list_jobs({B: worker(queued(state, B, awaits_record=True, **fields))}))
        return self.recorder.history.runs()[0].statuses[B] if not self.warnings else None

    def stored(self, offset=0):
        return self.recorder.history.log(status(RUNNING), B).read(offset, 100)


@pytest.fixture
def fake(tmp_path, monkeypatch):
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(tmp_path))
    return FakeWorker(tmp_path)


def test_a_log_is_released_only_once_all_of_it_is_stored(fake):
    fake.record(RUNNING)
    fake.log, fake.fails_at = b"0123456789abcdefgh", 14
    assert fake.record(FINISHED).awaits_record
    assert fake.released == []
    fake.fails_at = None
    assert not fake.record(FINISHED).awaits_record
    assert (fake.stored(), fake.released) == ((0, fake.log), ["1" * 32])


def test_output_that_the_worker_has_discarded_remains_a_gap(fake):
    fake.first_offset = 6
    fake.record(FINISHED)
    assert fake.stored() == (6, b"6789")


def test_an_outdated_status_does_not_replace_the_recorded_end(fake):
    fake.record(FINISHED, results=Results.FETCHED)
    stored = fake.record(RUNNING, results=Results.NONE)
    assert (stored.state, stored.results) == (FINISHED, Results.FETCHED)


def test_nothing_is_released_if_the_history_cannot_be_written(fake, tmp_path):
    (tmp_path / "history").touch()
    fake.record(FINISHED)
    assert fake.released == []
    assert "not up to date" in fake.warnings[0]


def test_the_history_drops_its_oldest_launches(tmp_path, monkeypatch):
    monkeypatch.setattr(history_module, "MAX_RUNS", 2)
    history = History(tmp_path)
    for digit in "231":
        with history.edit(digit * 32) as record:
            record.runs[digit * 32] = RunRecord(info=status(QUEUED, id=digit * 32, created_at=float(digit)))
    history.prune()
    assert [run.info.id[0] for run in history.runs()] == ["3", "2"]


def test_rerun_takes_ranges_that_skip_comments_and_moves_queued_lines():
    answers = {A: worker(queue=[line(9, QUEUED)]), B: worker(*(line(n, FINISHED) for n in (1, 2, 4, 7)))}
    [sweep] = list_launches(list_jobs(answers))
    for choice, numbers in {"2-5": [2, 4], "1, 4 - 7": [1, 4, 7], "queued,7-7": [7, 9]}.items():
        assert sweeps.select_reruns(choice, sweep, sweep.lines) == numbers
    for choice, error in {"5-2": "lower number", "3-": "or ranges", "1-999999999": "9 has not ended"}.items():
        with pytest.raises(ConfigError, match=error):
            sweeps.select_reruns(choice, sweep, sweep.lines)


def test_a_worker_whose_gpus_can_never_have_the_memory_is_left_out():
    def with_gpu(gib):
        return worker().model_copy(
            update={"devices": [Device(name="GPU", memory_bytes=gib << 30, free_bytes=0)]}
        )

    answers = {A: worker(), B: with_gpu(8), C: with_gpu(24)}
    demand = Demand(False, False, gpu_memory_bytes=20 << 30)
    assert place_in_queue(answers, demand, "laptop", 1).addressed == [C]
    with pytest.raises(ConfigError, match="no GPUs with the 30.0 GiB that --gpu-memory asks for"):
        place_in_queue(answers, demand._replace(gpu_memory_bytes=30 << 30), "laptop", 1)


def test_time_limits_and_gpu_memory_need_their_units():
    assert {
        options.read_duration("--time-limit", text) for text in ("5400s", "90m", "90 min", "1.5H", "1h 30m")
    } == {5400}
    assert [options.read_gpu_memory(text) for text in ("0", "20GB", "1.5 GiB")] == [0, 20e9, 3 << 29]
    for text in ("", "10", "0s", "-1h", "1:30", "1h30", "5ms", "1,5h", "9" * 400 + "d"):
        with pytest.raises(ConfigError, match="--time-limit .* with its unit"):
            options.read_duration("--time-limit", text)
    for text in ("", "24", "16000", "-1GB", "lots", "9" * 400):
        with pytest.raises(ConfigError, match="--gpu-memory .* with its unit"):
            options.read_gpu_memory(text)
