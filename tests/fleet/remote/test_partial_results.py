"""A fixed job that loses a machine leaves the newest whole checkpoint, and never one that mixes two steps."""

import pytest
from support.workers.launches import A, B, C
from support.workers.synced_jobs import FixedJob, read, write

from frogzmq.base.platform import files
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.runs import LoopState, TrainingReport


@pytest.fixture
def job(tmp_path):
    with FixedJob(tmp_path.resolve()) as job:
        yield job


def shards(step, machines="abc"):
    return {f"ckpt/{'abc'.index(name)}": str(step) for name in machines}


def save(job, step, machines="abc"):
    for name in machines:
        write(getattr(job, name).out, shards(step, name))


@pytest.mark.parametrize("is_offline", [True, False], ids=["offline", "download fails"])
def test_shipped_shards_stay_until_all_results_are_here(job, is_offline):
    job.launch(shards(4) | {"old": ""}, sync=False)
    save(job, 20)
    (job.a.out / "old").rename(job.a.out / "new")
    job.c.is_serving = False
    job.fetch(JobState.FINISHED, offline=[C] if is_offline else [])
    assert read(job.out) == shards(4) | {"old": "", "new": ""}
    assert "The results of c are missing" in job.messages[-1]
    assert "may be incomplete, or shards of different steps" in job.messages[-1]
    job.c.is_serving = True
    assert job.fetch(JobState.FINISHED, offline=[B])
    assert read(job.out) == shards(20) | {"new": ""}
    assert read(job.aside) == {"a/ckpt/0": "20", "b/ckpt/1": "20"}


@pytest.mark.parametrize(
    ("was_offline", "exit_code", "is_loss"),
    [(True, 1, True), (False, None, True), (False, 130, True), (False, 1, False)],
    ids=["offline", "rebooted", "paused", "script failed"],
)
def test_the_shipped_checkpoint_is_kept_if_a_loss_may_have_cut_a_save_short(
    job, was_offline, exit_code, is_loss
):
    job.launch(shards(4), sync=False)
    save(job, 8, "ab")
    if was_offline:
        job.fetch(offline=[C], exit_code=exit_code)
    job.fetch(exit_code=exit_code)
    assert read(job.out) == shards(8, "ab") | shards(4, "c")
    assert read(job.aside / "files=replaced") == (shards(4, "ab") if is_loss else {})
    assert ("mixes the shards of two steps" in job.messages[-1]) == is_loss


def test_a_machine_that_returns_without_results_completes_the_fetch(job):
    job.launch(shards(4), sync=False)
    save(job, 20, "a")
    job.fetch(offline=[C])
    job.fetch(offline=[C])
    assert "already stored" in job.messages[0]
    files.remove_tree(job.c.out)
    job.fetch()
    assert read(job.out) == shards(4) | shards(20, "a")


@pytest.mark.parametrize(
    "fields", [{"elastic": True}, {"training": TrainingReport(number=1, state=LoopState.PAUSED, step=1)}]
)
def test_the_results_of_a_team_are_not_held_back(job, fields):
    job.launch(shards(4), sync=False)
    save(job, 20, "a")
    job.fetch(offline=[C], **fields)
    assert read(job.out) == shards(4) | shards(20, "a")


def test_a_lost_machine_leaves_the_shards_of_the_last_snapshot(job):
    job.launch(shards(4) | {"config": ""})
    save(job, 8)
    job.barrier()
    save(job, 12, "ab")
    write(job.a.out, {"later/file": "12"})
    (job.a.out / "empty").mkdir()
    (job.b.out / "config").unlink()
    for host in job.hosts.values():
        host.store.gc(everything=True, grace_s=0)
    for offline in ([C], []):
        job.fetch(offline=offline)
        assert read(job.out) == shards(8) | {"config": "", "later/file": "12"}
        assert read(job.aside / "files=replaced") == shards(4)
        assert read(job.aside / "a") == shards(12, "a")
        assert read(job.aside / "b") == shards(12, "b")


@pytest.mark.parametrize("shipped", [{}, shards(4)])
def test_before_the_first_barrier_the_snapshot_is_what_was_shipped(job, shipped):
    job.launch(shipped)
    save(job, 8, "ab")
    job.fetch(offline=[C])
    assert read(job.out) == shipped
    assert not job.records.was_deleted("1" * 32, "train.py-111111")


@pytest.mark.parametrize("state", [JobState.STOPPED, JobState.FAILED])
def test_an_unfinished_job_delivers_only_the_deletions_that_it_has_synchronized(job, state):
    job.launch({"step-1/weights": "1", "step-2/weights": "2"})
    write(job.a.out, {"step-3/weights": "3"})
    files.remove_tree(job.a.out / "step-1")
    job.barrier()
    files.remove_tree(job.a.out / "step-2")
    job.fetch(state, exit_code=1)
    assert read(job.out) == {"step-2/weights": "2", "step-3/weights": "3"}


@pytest.mark.parametrize("has_rebooted", [True, False])
def test_an_interrupted_save_is_not_delivered_although_all_machines_answer(job, has_rebooted):
    job.launch(shards(4))
    save(job, 8)
    job.barrier()
    job.ranks[0].mark_incomplete(not has_rebooted)
    save(job, 12, "a")
    job.fetch(rebooted=[C] if has_rebooted else [])
    assert read(job.out) == shards(8)


@pytest.mark.parametrize("offline", [[], [A], [C]], ids=["none", "a", "c"])
@pytest.mark.parametrize("exchange", [1, 2, 3])
def test_a_failure_at_any_point_of_a_synchronization_leaves_one_step(job, exchange, offline):
    job.launch(shards(4))
    save(job, 8)
    assert any(job.try_barrier(lambda rank, number: number == exchange and rank < 3))
    job.fetch(offline=offline, exit_code=1)
    is_lost = (exchange == 1 and offline) or (exchange == 2 and C in offline)
    assert read(job.out) == shards(4 if is_lost else 8)


@pytest.mark.parametrize("writer", "abc")
@pytest.mark.parametrize("was_offline", [False, True])
def test_changes_after_the_last_barrier_beat_the_synchronized_copies(job, writer, was_offline):
    job.launch({"latest": "even", "old": ""})
    write(job.a.out, {"latest": "odd", "model": "1", "step-1/weights": "1"})
    job.barrier()
    out = getattr(job, writer).out
    write(out, {"latest": "even", "model": "2"})
    files.remove_tree(out / "step-1")
    (out / "old").unlink()
    if was_offline:
        job.fetch(JobState.FINISHED, offline=[C])
    job.fetch(JobState.FINISHED)
    assert read(job.out) == {"latest": "even", "model": "2"}
    assert len(job.messages) == 1


def test_a_snapshot_does_not_replace_the_users_changes(job):
    job.launch({"notes": "0"})
    write(job.a.out, {"notes": "job"})
    job.barrier()
    write(job.out, {"notes": "mine"})
    job.fetch(offline=[C])
    assert (read(job.out), read(job.aside)) == ({"notes": "mine"}, {"a/notes": "job"})


def test_results_can_be_fetched_again_after_their_snapshot_was_evicted(job):
    job.launch(shards(4))
    save(job, 8)
    for host in job.hosts.values():
        job.synced(host).release()
        host.store.gc(everything=True, grace_s=0)
        assert host.store.used_bytes() == 0
    assert job.fetch(JobState.FINISHED)
    assert read(job.out) == shards(8)
