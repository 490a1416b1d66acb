"""Which machines run a job, when it has ended, and which job a name means. All in virtual time."""

import pytest
from support.workers.launches import A, B, C, SupervisedJob, status

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import JobState, WorkerStatus
from frogzmq.fleet.remote.launcher.listing import find_job, list_jobs
from frogzmq.fleet.remote.launcher.machines import Absence, Cause
from frogzmq.fleet.remote.launcher.outcome import Ending
from frogzmq.fleet.remote.launcher.placement import Demand, Sizes, place, place_in_queue
from frogzmq.fleet.remote.launcher.session import supervisor as rules

_, PREPARING, RUNNING, PAUSED, STOPPING, FINISHED, FAILED, STOPPED = JobState
OFFLINE = Absence(Cause.OFFLINE)
REFUSED = Absence(Cause.REFUSED, "Not allowed.")
IDLE = WorkerStatus(name="", jobs=[])
UNAVAILABLE = WorkerStatus(name="", jobs=[], unavailable="It is paused.")
BUSY = WorkerStatus(name="", jobs=[status(RUNNING)])


# ------------------------------------------------------------------------------------------ placement
@pytest.mark.parametrize("answer", [OFFLINE, REFUSED, Absence(Cause.NO_WORKER), UNAVAILABLE, BUSY])
def test_a_machine_that_cannot_take_part(answer):
    answers = {A: IDLE, B: answer}
    fixed = place(answers, Demand(is_elastic=False, is_named=False), "laptop")
    assert fixed[:4] == ([A], [A], 1, 1)
    assert [note.partition(":")[0] for note in fixed.notes] == ["b does not take part"]
    elastic = place(answers, Demand(is_elastic=True, is_named=False), "laptop")
    assert (elastic.addressed, elastic.accepting) == ([A, B], [A, B] if answer is UNAVAILABLE else [A])
    assert elastic.max_nodes > 2  # for machines that are paired later
    with pytest.raises(ConfigError, match="not started.\n  b: "):
        place(answers, Demand(is_elastic=False, is_named=True), "laptop")
    if answer in (OFFLINE, UNAVAILABLE):
        assert place(answers, Demand(is_elastic=True, is_named=True), "laptop")[2:4] == (1, 2)
    else:
        with pytest.raises(ConfigError, match="not started.\n  b: "):
            place(answers, Demand(is_elastic=True, is_named=True), "laptop")


def test_the_number_of_machines():
    answers = {A: OFFLINE, B: IDLE, C: IDLE}
    assert place(answers, Demand(False, False, (1, 1)), "")[:4] == ([B], [B], 1, 1)
    assert "waits until 3" in place(answers, Demand(True, False, (3, 8)), "").notes[-1]
    for demand in (Demand(False, False, (3, 3)), Demand(True, False, (4, 8))):
        with pytest.raises(ConfigError, match="--nnodes asks for"):
            place(answers, demand, "")
    with pytest.raises(ConfigError, match="No worker can run the job"):
        place({A: OFFLINE, B: REFUSED}, Demand(True, False), "")
    assert place({A: UNAVAILABLE}, Demand(True, False), "").accepting == [A]


# ----------------------------------------------------------------------------------------- supervision
@pytest.mark.parametrize("failure", [FAILED, REFUSED, OFFLINE])
def test_a_fixed_job_is_stopped_at_once_if_a_machine_cannot_start(failure):
    job = SupervisedJob(elastic=False, on=[A])
    job.report(A, RUNNING)
    assert A in (job.report(B, failure) if failure is FAILED else job.decline(B, failure))
    assert job.result is None
    assert job.supervisor.is_decided
    job.report(A, STOPPED, exit_code=130)
    assert job.result == (Ending.FAILED, 1)


def test_a_fixed_job_reports_the_exit_code_of_the_cause():
    job = SupervisedJob(elastic=False)
    job.report(A, RUNNING)
    assert job.report(B, FAILED, exit_code=7) == []
    assert job.wait(rules.FAILURE_GRACE_S) == [A]
    job.report(A, FAILED, exit_code=1)
    assert job.result == (Ending.FAILED, 7)


@pytest.mark.parametrize(("codes", "expected"), [((1, 130), 1), ((130, 130), 1), ((130, 7), 7)])
def test_a_failed_job_never_has_the_exit_code_of_a_stopped_one(codes, expected):
    job = SupervisedJob(elastic=False)
    for machine, code in zip((A, B), codes, strict=True):  # a pause ends a fixed job's processes with 130
        job.report(machine, FAILED, exit_code=code)
    assert job.result == (Ending.FAILED, expected)


def test_reattaching_does_not_stop_a_fixed_job_that_has_an_unreachable_machine():
    job = SupervisedJob(elastic=False, on=[A], attached_later=True)
    assert job.report(A, RUNNING) + job.report(B, OFFLINE) + job.wait(1e5) == []
    assert job.result is None
    job.report(A, FINISHED, exit_code=0)
    job.wait(0)
    assert job.result == (Ending.UNKNOWN, 2)


def test_an_elastic_job_ends_the_other_machines_after_it_has_finished():
    job = SupervisedJob(elastic=True)
    job.report(B, RUNNING)
    job.report(C, PREPARING)
    assert job.report(A, FINISHED, exit_code=0) == []
    assert job.wait(rules.LAUNCH_WINDOW_S) == [C]
    job.report(C, STOPPED)
    assert job.wait(rules.FINISH_GRACE_S) == [B]
    job.report(B, FAILED, exit_code=3)
    assert job.result == (Ending.FINISHED, 0)
    assert "c has joined the job." in job.notices


def test_a_paused_job_is_awaited_unless_it_has_failed_wherever_it_ran():
    job = SupervisedJob(elastic=True)
    job.report(A, RUNNING)
    job.report(B, PAUSED)
    assert job.report(A, PAUSED) + job.wait(1) + job.wait(1e5) == []
    assert sum("paused worker resumes: a, b" in text for text in job.notices) == 2
    assert job.report(A, FAILED, exit_code=3) == [B]
    job.report(B, STOPPED)
    assert job.result == (Ending.FAILED, 3)

    job = SupervisedJob(elastic=True)
    job.report(B, RUNNING)
    job.report(B, PAUSED, duration_s=5.0)
    assert job.report(A, FAILED, exit_code=3) + job.wait(1e5) == []
    assert job.result is None


def test_unreachable_machines_are_given_up_after_a_while():
    job = SupervisedJob(elastic=True)
    for what in (RUNNING, OFFLINE, RUNNING, OFFLINE):
        job.wait(rules.ABSENCE_TIMEOUT_S - 1)
        job.report(A, what)
        job.report(B, what)
        assert job.result is None
    assert job.notices.count("a is reachable again.") == 1
    assert job.notices.count("Waiting up to 600 s for a, b to be reachable again.") == 2
    assert job.wait(rules.ABSENCE_TIMEOUT_S) == []
    assert job.result == (Ending.UNKNOWN, 2)


def test_an_offline_machine_is_not_awaited_after_a_stop_from_another_terminal():
    job = SupervisedJob(elastic=True)
    job.report(A, RUNNING)
    job.report(B, RUNNING)
    job.report(B, OFFLINE)
    job.report(A, STOPPED)
    assert job.result is None
    job.wait(rules.ABSENCE_GRACE_S)
    assert job.result == (Ending.UNKNOWN, 2)


def test_a_stop_has_a_deadline():
    job = SupervisedJob(elastic=True)
    job.report(A, RUNNING)
    job.report(B, RUNNING)
    job.stop_deadline = 30
    job.report(A, STOPPED)
    job.report(B, STOPPING)
    job.wait(30)
    assert job.result == (Ending.UNKNOWN, 2)
    job.report(B, STOPPED)
    assert job.result == (Ending.STOPPED, 130)


def test_detaching_waits_until_every_worker_has_the_files():
    job = SupervisedJob(elastic=True)
    job.report(A, RUNNING, has_files=True)
    assert not job.supervisor.is_independent
    job.report(B, PREPARING)
    assert not job.supervisor.is_independent
    job.report(B, PREPARING, has_files=True)
    assert job.supervisor.is_independent


# --------------------------------------------------------------------------------------------- names
def test_finding_a_job():
    rows = [
        status(FINISHED, id="abcd1" + "0" * 27, created_at=3.0),
        status(RUNNING, id="abcd2" + "0" * 27, created_at=2.0),
        status(FAILED, id="f" * 32, created_at=4.0, name="caf_.py", script="café.py"),
    ]
    jobs = list_jobs({A: WorkerStatus(name="", jobs=rows), B: OFFLINE})
    for text, index in {"": 1, "src/train.py": 1, "train.py-abcd10": 0, "ABCD1": 0, "café.py": 2}.items():
        assert find_job(jobs, text, A.peer).info == rows[index]
    assert find_job(jobs, "f", A.peer) is None
    with pytest.raises(ConfigError, match="matches several jobs"):
        find_job(jobs, "abcd", A.peer)


def test_among_running_jobs_this_machines_comes_first():
    rows = [status(RUNNING, id="2" * 32, created_at=2.0, launcher=B.peer), status(RUNNING)]
    jobs = list_jobs({C: WorkerStatus(name="", jobs=rows)})
    assert find_job(jobs, "train.py", A.peer).info == rows[1]
    assert find_job(jobs, "", A.peer).info == rows[1]
    assert find_job(jobs, "train.py", C.peer).info == rows[0]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"no_space": "The disk is full."}, "The disk is full."),
        ({"max_content_bytes": 9}, "`store_bytes`"),
        ({"capacity_bytes": 19}, "space for at most 19 B"),
    ],
)
def test_a_worker_without_space_does_not_take_part(fields, message):
    answers = {A: IDLE, B: WorkerStatus(name="", jobs=[], **fields), C: OFFLINE}
    placement = place(answers, Demand(is_elastic=True, is_named=False, sizes=Sizes(10, 20)), "")
    assert (placement.accepting, placement.unwilling) == ([A], [B])
    with pytest.raises(ConfigError, match=message):
        place(answers, Demand(is_elastic=True, is_named=True, sizes=Sizes(10, 20)), "")


def test_only_the_keeper_needs_space_for_the_outputs_of_all_lines():
    small, large = (WorkerStatus(name="", jobs=[], free_disk_bytes=1, capacity_bytes=n) for n in (20, 90))
    demand = Demand(is_elastic=False, is_named=True, sizes=Sizes(largest_part=10, largest_job=20, total=90))
    assert place_in_queue({A: small, B: large}, demand, "", 8)[:2] == (B, [B, A])
    with pytest.raises(ConfigError, match="needs a worker that stores it"):
        place_in_queue({A: small}, demand, "", 8)


@pytest.mark.parametrize("had_joined", [True, False])
def test_a_launcher_that_returns_from_an_outage_waits_for_the_other_workers(had_joined):
    joined = [A, B] if had_joined else [A]
    job = SupervisedJob(elastic=True, on=joined)
    for machine in joined:
        job.report(machine, RUNNING)
    for machine in (A, B):
        job.report(machine, OFFLINE)
    job.wait(100)
    job.report(A, FINISHED)
    job.wait(rules.ABSENCE_GRACE_S - 1)
    assert job.result is None
    job.wait(1)
    assert job.result == (Ending.FINISHED, 0)


def test_an_attempt_is_left_to_its_keeper_because_a_stop_would_prevent_the_retry():
    job = SupervisedJob(elastic=False, retries=1)
    job.report(A, RUNNING)
    assert job.report(B, FAILED, exit_code=7) + job.wait(1e5) == []
