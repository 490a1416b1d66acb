"""Which queued job gets which worker and GPU, and what ``jobs`` says if a free one stays unused."""

import pytest
from support.nights import GIB, Night, gpus

from frogzmq.cli.jobs.rows import worker_row
from frogzmq.errors import ConfigError
from frogzmq.fleet.remote.launcher.idle_workers import explain_idle_workers
from frogzmq.fleet.remote.worker.settings import SettingsFile

DAY_S = 86400


@pytest.fixture
def night(tmp_path):
    with Night(tmp_path, workers=3) as night:
        night.wait(10)
        yield night


@pytest.mark.parametrize(
    ("min_bytes", "used"), [(None, [2, 3]), (4 * GIB, [1, 2, 3]), (20 * GIB, [3]), (0, [0, 1, 2, 3])]
)
def test_a_gpu_is_used_once_it_has_enough_free_memory(night, min_bytes, used):
    a = night.workers[0]
    a.devices = gpus(1, 8, 16, 23)
    night.sweep(5, gpus=1, gpu_memory_bytes=min_bytes, seconds=DAY_S)
    night.wait(20)
    assert sorted(start.devices[0] for start in night.starts) == used
    a.devices = gpus(24, 24, 24, 24)
    night.wait(20)
    assert len(night.starts) == 4


def test_a_filled_gpu_blocks_only_the_jobs_that_need_it(night):
    a = night.workers[0]
    a.devices = gpus(1, 24)
    night.sweep(1, on=[a])
    night.sweep(1, on=[a], gpus=1)
    night.wait(30)
    small, whole = night.laptop.jobs()
    assert small.label == "finished"
    assert whole.reason == "It needs a free worker, but a has only 1.0 GiB free on GPU 0."
    assert "pass a --gpu-memory that fits. With --gpus 1, the job would not need" in whole.info.advice
    assert worker_row(night.laptop.machines[0], night.status_of(a))["free_devices"] == 1


def test_memory_that_the_workers_own_job_fills_does_not_cost_a_large_job_its_turn(night):
    a = night.workers[0]
    a.devices = gpus(24, 24)
    night.sweep(1, gpus=1, seconds=20)
    night.wait_for(lambda: a.live)
    a.devices = gpus(1, 24)
    night.sweep(1, gpus=2)
    night.wait(1)  # until the keeper has its files
    night.sweep(1, gpus=1)
    night.wait_for(lambda: not a.live)
    night.wait(2)  # until the next measurement
    a.devices = gpus(24, 24)
    night.wait(30)
    assert [start.spec.gpus for start in night.starts] == [1, 2, 1]


def test_a_direct_launch_avoids_filled_gpus_unless_it_asks_for_the_whole_machine(night):
    a, b, _ = night.workers
    a.devices = b.devices = gpus(1, 24)
    assert a.status(night.launch(a, night.spec([a], gpus=1))).devices == [1]
    for machine, fields in (a, {"gpus": 1}), (b, {"gpu_memory_bytes": 2 * GIB}):
        with pytest.raises(ConfigError, match="too few GPUs with enough free memory"):
            night.launch(machine, night.spec([machine], **fields))
    assert b.status(night.launch(b, night.spec([b]))) is not None


@pytest.mark.parametrize("keeper", [0, 1], ids=["one keeper", "two keepers"])
def test_owners_take_turns_and_keep_their_order(night, keeper):
    a, b, c = night.workers
    a.set_paused(True)
    b.set_paused(True)
    b.clock_error_s = 1e5
    theirs = night.sweep(30, owner=night.colleague, seconds=10)
    night.wait_for(lambda: c.live)
    ours = night.sweep(3, on=[night.workers[keeper], c], seconds=10)
    night.wait(100)
    expected = [theirs[0], ours[0], theirs[1], ours[1], theirs[2], ours[2], theirs[3], theirs[4]]
    assert [start.spec.id for start in night.starts[:8]] == [spec.id for spec in expected]


def test_the_position_in_the_queue_follows_the_turns(night):
    night.sweep(30, owner=night.colleague, seconds=DAY_S)
    night.wait(10)
    night.sweep(3)
    night.wait(2)
    reasons = [job.reason for job in night.laptop.jobs()]
    assert reasons == ["Waiting for a free worker.", "Behind 2 jobs.", "Behind 4 jobs."]


def test_large_jobs_of_two_owners_and_two_keepers_never_wait_for_each_other(night):
    for workers in night.workers, night.workers[::-1]:
        for owner in night.laptop, night.colleague:
            night.sweep(2, on=workers, owner=owner, nodes=3)
    night.wait(150)
    assert len(night.completed) == 8


def test_a_free_worker_that_cannot_take_a_job_gets_a_reason_and_a_remedy(night):
    a, b, _ = night.workers
    owner = night.laptop.launcher
    with SettingsFile(b.state).edit() as settings:
        del settings.allowed[owner.keys.public]
    night.sweep(2, on=[a, b], seconds=DAY_S)
    night.wait(10)
    [advice] = explain_idle_workers(night.laptop.answers(), night.laptop.jobs())
    assert f"b is free, but does not allow its owner. Run `frogzmq worker allow {owner.id}` there." in advice
    assert "c is free, but was paired after the launch" in advice
    assert "`--rerun queued`" in advice


def test_a_free_worker_that_only_the_laptop_can_reach_is_named(night):
    a, _, c = night.workers
    night.cuts |= {(a, c), (c, a)}
    night.sweep(3, seconds=DAY_S)
    night.wait(40)
    [advice] = explain_idle_workers(night.laptop.answers(), night.laptop.jobs())
    assert advice.startswith("c: It is free, but cannot reach a")
    assert "`frogzmq doctor a` on c" in advice
