"""Which queued job gets which worker and GPU, and what ``jobs`` says if a free one stays unused."""

import pytest
from support.workers.sweep_world import GIB, SweepWorld, gpus

from frogzmq.cli.jobs.rows import worker_row
from frogzmq.errors import ConfigError
from frogzmq.fleet.remote.launcher.idle_workers import explain_idle_workers
from frogzmq.fleet.remote.worker.settings import SettingsFile

DAY_S = 86400


@pytest.fixture
def world(tmp_path):
    with SweepWorld(tmp_path, workers=3) as world:
        world.wait(10)
        yield world


@pytest.mark.parametrize(
    ("min_bytes", "used"), [(None, [2, 3]), (4 * GIB, [1, 2, 3]), (20 * GIB, [3]), (0, [0, 1, 2, 3])]
)
def test_a_gpu_is_used_once_it_has_enough_free_memory(world, min_bytes, used):
    a = world.workers[0]
    a.devices = gpus(1, 8, 16, 23)
    world.sweep(5, gpus=1, gpu_memory_bytes=min_bytes, seconds=DAY_S)
    world.wait(20)
    assert sorted(start.devices[0] for start in world.starts) == used
    a.devices = gpus(24, 24, 24, 24)
    world.wait(20)
    assert len(world.starts) == 4


def test_a_filled_gpu_blocks_only_the_jobs_that_need_it(world):
    a = world.workers[0]
    a.devices = gpus(1, 24)
    world.sweep(1, on=[a])
    world.sweep(1, on=[a], gpus=1)
    world.wait(30)
    small, whole = world.laptop.jobs()
    assert small.label == "finished"
    assert whole.reason == "It needs a free worker, but a has only 1.0 GiB free on GPU 0."
    assert "pass a --gpu-memory that fits. With --gpus 1, the job would not need" in whole.info.advice
    assert worker_row(world.laptop.machines[0], world.status_of(a))["free_devices"] == 1


def test_memory_that_the_workers_own_job_fills_does_not_cost_a_large_job_its_turn(world):
    a = world.workers[0]
    a.devices = gpus(24, 24)
    world.sweep(1, gpus=1, seconds=20)
    world.wait_for(lambda: a.live)
    a.devices = gpus(1, 24)
    world.sweep(1, gpus=2)
    world.wait(1)  # until the keeper has its files
    world.sweep(1, gpus=1)
    world.wait_for(lambda: not a.live)
    world.wait(2)  # until the next measurement
    a.devices = gpus(24, 24)
    world.wait(30)
    assert [start.spec.gpus for start in world.starts] == [1, 2, 1]


def test_a_direct_launch_avoids_filled_gpus_unless_it_asks_for_the_whole_machine(world):
    a, b, _ = world.workers
    a.devices = b.devices = gpus(1, 24)
    assert a.status(world.launch(a, world.spec([a], gpus=1))).devices == [1]
    for machine, fields in (a, {"gpus": 1}), (b, {"gpu_memory_bytes": 2 * GIB}):
        with pytest.raises(ConfigError, match="too few GPUs with enough free memory"):
            world.launch(machine, world.spec([machine], **fields))
    assert b.status(world.launch(b, world.spec([b]))) is not None


@pytest.mark.parametrize("keeper", [0, 1], ids=["one keeper", "two keepers"])
def test_owners_take_turns_and_keep_their_order(world, keeper):
    a, b, c = world.workers
    a.set_paused(True)
    b.set_paused(True)
    b.clock_error_s = 1e5
    theirs = world.sweep(30, owner=world.colleague, seconds=10)
    world.wait_for(lambda: c.live)
    ours = world.sweep(3, on=[world.workers[keeper], c], seconds=10)
    world.wait(100)
    expected = [theirs[0], ours[0], theirs[1], ours[1], theirs[2], ours[2], theirs[3], theirs[4]]
    assert [start.spec.id for start in world.starts[:8]] == [spec.id for spec in expected]


def test_the_position_in_the_queue_follows_the_turns(world):
    world.sweep(30, owner=world.colleague, seconds=DAY_S)
    world.wait(10)
    world.sweep(3)
    world.wait(2)
    reasons = [job.reason for job in world.laptop.jobs()]
    assert reasons == ["Waiting for a free worker.", "Behind 2 jobs.", "Behind 4 jobs."]


def test_large_jobs_of_two_owners_and_two_keepers_never_wait_for_each_other(world):
    for workers in world.workers, world.workers[::-1]:
        for owner in world.laptop, world.colleague:
            world.sweep(2, on=workers, owner=owner, nodes=3)
    world.wait(150)
    assert len(world.completed) == 8


def test_a_free_worker_that_cannot_take_a_job_gets_a_reason_and_a_remedy(world):
    a, b, _ = world.workers
    owner = world.laptop.launcher
    with SettingsFile(b.state).edit() as settings:
        del settings.allowed[owner.keys.public]
    world.sweep(2, on=[a, b], seconds=DAY_S)
    world.wait(10)
    [advice] = explain_idle_workers(world.laptop.answers(), world.laptop.jobs())
    assert f"b is free, but does not allow its owner. Run `frogzmq worker allow {owner.id}` there." in advice
    assert "c is free, but was paired after the launch" in advice
    assert "`--rerun queued`" in advice


def test_a_free_worker_that_only_the_laptop_can_reach_is_named(world):
    a, _, c = world.workers
    world.cuts |= {(a, c), (c, a)}
    world.sweep(3, seconds=DAY_S)
    world.wait(40)
    [advice] = explain_idle_workers(world.laptop.answers(), world.laptop.jobs())
    assert advice.startswith("c: It is free, but cannot reach a")
    assert "`frogzmq doctor a` on c" in advice
