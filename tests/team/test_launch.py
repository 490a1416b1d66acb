"""What a team takes from its launcher: the default name, the nodes in its store, and their number."""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch.distributed as dist
from support.cli.peek_samples import complete_snapshot
from support.running.waiting import HOUR_S
from support.team.loops import BATCH, ROWS, Trainer, check_finished, global_batches
from support.team.memory_session import MemorySession

from frogzmq.base.platform import processes
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.config import LAUNCH_VARIABLE
from frogzmq.fabric.keys.invitations import read_invitation
from frogzmq.fabric.runtime.schedulers import slurm_task
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.team.launch import slurm, store
from frogzmq.team.launch.machines import Launch
from frogzmq.team.launch.names import TeamName, team_name
from frogzmq.team.launch.store import LauncherStore
from frogzmq.team.protocol.requirements import AnnouncedMachines

pytestmark = pytest.mark.torch

UUIDS = ["0b1f6c1e-5d2a-4c55-9d0e-3f6a7b8c9d01", "7c9e6679-7425-40de-944b-e07fc1f90ae7"]
TWO_NODES = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1", "RANK": "0", "WORLD_SIZE": "2"}


def run_id(text, **more):
    return {"TORCHELASTIC_RUN_ID": text} | more


def launched(job=""):
    return run_id(job or "train.py") | {LAUNCH_VARIABLE: LaunchInfo(id="now", job=job).model_dump_json()}


def array_task(index, array="68"):
    return {"SLURM_JOB_ID": f"7{index}", "SLURM_ARRAY_JOB_ID": array, "SLURM_ARRAY_TASK_ID": str(index)}


@contextmanager
def started(env, command="train.py"):
    """Make this process look as if it had been started with these variables and this command line."""
    with mock.patch.dict(os.environ, env, clear=True), mock.patch.object(sys, "argv", command.split()):
        yield


def name_in(env, command="train.py", launcher="", job=None):
    with (
        started(env, command),
        mock.patch.object(processes, "command_line_of", return_value=launcher.split()),
    ):
        return team_name(job)


# ------------------------------------------------------------------------------------------------ names
@pytest.mark.parametrize(
    ("env", "launcher", "job", "expected"),
    [
        ({}, "", None, ("train.py", False)),
        (launched(), "frogzmq run train.py", None, ("train.py", False)),
        (array_task(1) | run_id("other"), "", "digits", ("digits", True)),
        (run_id("digits"), "torchrun --rdzv-id digits", None, ("digits", True)),
        (run_id(UUIDS[0]), f"torchrun --rdzv_id={UUIDS[0]}", None, (UUIDS[0], True)),
        (run_id(UUIDS[0], PET_RDZV_ID=UUIDS[0]), "torchrun", None, (UUIDS[0], True)),
        (run_id(UUIDS[0], FROGZMQ_WORKER_JOB="job"), "", None, (UUIDS[0], False)),
        (run_id("none", FROGZMQ_STORE="round"), "torchrun --rdzv-backend frogzmq", None, ("none", False)),
        (launched("digits"), "frogzmq run --job digits", None, ("digits", True)),
        (array_task(1) | run_id("train.py"), "frogzmq run train.py", None, ("train.py", False)),
    ],
)
def test_released_names_stay(env, launcher, job, expected):
    assert name_in(env, "scripts/train.py", launcher, job) == expected


@pytest.mark.parametrize(
    ("one", "other", "are_joined"),
    [
        ((run_id(UUIDS[0]), "train.py --lr 1"), (run_id(UUIDS[1]), "a/train.py --lr 1"), True),
        ((run_id(UUIDS[0]), "train.py"), ({}, "train.py"), True),
        ((run_id("none"), "train.py --local-rank=0 x"), (run_id("none"), "train.py --local-rank=1 x"), True),
        ((run_id(UUIDS[0]), "train.py --seed 1"), (run_id(UUIDS[1]), "train.py --seed 2"), False),
        (({}, "train.py --lr 1"), ({}, "train.py --lr 2"), False),
        (({}, "train.py --lr 1"), (launched(), "train.py --lr 1 --resume"), True),
        ((launched(), "train.py --lr 1"), (launched(), "train.py --lr 2"), False),
        ((launched("digits"), "train.py --lr 1"), (launched("digits"), "other.py --lr 2"), True),
        (({}, "数字.py"), ({}, "文字.py"), False),
        ((run_id("none"), "train.py"), (run_id("none"), "other.py"), False),
        ((array_task(0), "train.py"), (array_task(1), "train.py"), False),
        ((array_task(0), "train.py"), (array_task(0) | {"SLURM_RESTART_COUNT": "1"}, "train.py"), True),
        (({"SLURM_JOB_ID": "1"}, "train.py"), ({"SLURM_JOB_ID": "2"}, "train.py"), False),
    ],
)
def test_default_names_separate_experiments(one, other, are_joined):
    assert (name_in(*one) == name_in(*other)) == are_joined


def test_ray_names_follow_the_job_and_the_placement_group(monkeypatch):
    def name(job, group):
        context = SimpleNamespace(get_job_id=lambda: job, get_placement_group_id=lambda: group)
        ray = SimpleNamespace(is_initialized=lambda: True, get_runtime_context=lambda: context)
        monkeypatch.setitem(sys.modules, "ray", ray)
        return name_in({"RAY_RAYLET_PID": "1"}, "default_worker.py").text

    assert [name("01", None), name("02", None), name("01", "abcdef12")] == [
        "ray-01",
        "ray-02",
        "ray-01-abcdef",
    ]


# ------------------------------------------------------------------------------------------------ Slurm
def test_slurms_counts_are_read_for_this_node():
    env = {"SLURM_JOB_ID": "1", "SLURM_STEP_TASKS_PER_NODE": "4(x2),1", "SLURM_LOCALID": "0"}
    assert [slurm_task(env | {"SLURM_NODEID": str(node)}).local_tasks for node in range(3)] == [4, 4, 1]
    # The batch script is one process, however many tasks the job has.
    batch = slurm_task({"SLURM_JOB_ID": "1", "SLURM_NNODES": "2", "SLURM_TASKS_PER_NODE": "4(x2)"})
    assert (batch.nodes, batch.local_tasks) == (1, 1)


def meet(env, name, peer="a", log=None):
    who = Identity(peer=peer * 16, instance="1", name=peer, endpoints=[])
    client = SimpleNamespace(welcome=SimpleNamespace(who=who), peek=complete_snapshot)
    with mock.patch.dict(os.environ, env, clear=True):
        return Launch(name, HOUR_S).meet(client, pytest.fail if log is None else log.append)


def test_only_a_named_team_shares_an_invitation_across_an_array(tmp_path):
    def invitations(env, name):
        requests = meet(env | {"HOME": str(tmp_path)}, name).requests
        return [read_invitation(Path(request.invitation_file)) for request in requests]

    named, default = TeamName("digits", is_chosen=True), TeamName("train.py")
    assert invitations(array_task(0), named) == invitations(array_task(1), named) != []
    assert invitations(array_task(0), named) != invitations(array_task(0, array="99"), named)
    assert invitations(array_task(0), default) == []
    steps = [array_task(index) | {"SLURM_STEP_NUM_NODES": "2"} for index in (0, 0, 1)]
    first, same, other = (invitations(env, default) for env in steps)
    assert first == same != other


def test_a_home_that_is_not_writable_is_reported():
    log = []
    meeting = meet(
        {"SLURM_JOB_ID": "1", "SLURM_STEP_NUM_NODES": "2", "HOME": "/missing"}, TeamName("a"), log=log
    )
    assert (meeting.requests, meeting.announced.count) == ([], 2)
    assert "frogzmq invite --reusable" in log[0]


def test_plain_ray_tasks_on_unpaired_nodes_are_warned(monkeypatch):
    ray = SimpleNamespace(is_initialized=lambda: True, nodes=lambda: [{"Alive": True}] * 2)
    monkeypatch.setitem(sys.modules, "ray", ray)
    log = []
    meet({"RAY_RAYLET_PID": "1"}, TeamName("a"), log=log)
    assert "members on other nodes train separately" in log[0]


def test_a_slurm_run_survives_a_requeue_but_not_a_change_of_experiment(monkeypatch):
    def runs(env, command="train.py", job=None, count=1):
        monkeypatch.setattr(slurm, "_runs_by_directory", slurm.Counter())
        with started(env, command):
            return {slurm.next_slurm_name(team_name(job), Path("out")) for _ in range(count)}

    assert runs({}) == {""}
    assert runs(array_task(0)) == runs(array_task(0)) != runs(array_task(1))
    assert runs(array_task(0), "train.py 0", "digits") == runs(array_task(1), "train.py 1", "digits")
    job = {"SLURM_JOB_ID": "1"}
    assert runs(job, "train.py --lr 1", "digits") != runs(job, "train.py --lr 2", "digits")
    assert len(runs(job, count=2)) == 2


# --------------------------------------------------------------------------------- the launcher's store
@pytest.mark.parametrize(
    ("env", "nodes"),
    [
        (TWO_NODES, 2),
        (TWO_NODES | {"WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "4", "GROUP_WORLD_SIZE": "2"}, 2),
        (TWO_NODES | {"LOCAL_WORLD_SIZE": "2"}, None),
        (TWO_NODES | {"FROGZMQ_STORE": "round/2/127.0.0.1:1"}, None),
        ({"WORLD_SIZE": "2"}, None),
    ],
)
def test_only_a_launch_on_several_nodes_uses_the_store(env, nodes):
    assert getattr(LauncherStore.detect(env), "nodes", None) == nodes


@pytest.fixture
def exchange(monkeypatch):
    """Return a function that runs the ranks' exchanges, and returns the peers that each rank has found."""
    shared = dist.HashStore()
    shared.set_timeout(timedelta(seconds=HOUR_S))
    monkeypatch.setattr(store, "_stores", {("host", 1): shared})
    monkeypatch.setattr(store, "POLL_INTERVAL_S", 0.001)

    def exchange(peers, world_size=2, nodes=2, timeout_s=HOUR_S, log=pytest.fail):
        def rank(number):
            who = Identity(peer=peers[number] * 16, instance="1", name=peers[number], endpoints=[])
            launcher = LauncherStore("host", 1, number, world_size, nodes)
            return "".join(each.who.name for each in launcher.exchange(who, TeamName("a"), timeout_s, log))

        with ThreadPoolExecutor(len(peers)) as threads:
            return list(threads.map(rank, range(len(peers))))

    return exchange


def test_records_from_before_a_restart_are_not_admitted(exchange):
    assert exchange("ab") == ["ab", "ab"]
    log = []
    assert exchange("a", timeout_s=0.01, log=log.append) == ["a"]
    assert "announced 2 ranks, but rank 1 did not start a team" in log[0]
    assert "frogzmq invite" in log[0]
    assert exchange("ac") == ["ac", "ac"]


def test_no_more_nodes_than_announced_are_admitted(exchange):
    assert exchange("aabc", world_size=4, nodes=2) == ["aab", "aab", "aab", "aac"]


def test_the_store_is_used_once_and_default_names_yield_to_the_first(monkeypatch):
    def record(peer, team, is_chosen):
        who = Identity(peer=peer * 16, instance="1", name=peer, endpoints=[])
        return SimpleNamespace(who=who, team=team, is_chosen=is_chosen)

    records = [record("a", "first", False), record("b", "second", False), record("c", "own", True)]
    monkeypatch.setattr(LauncherStore, "exchange", mock.Mock(return_value=records))
    meeting = meet(TWO_NODES, TeamName("second"), "b")
    assert (meeting.name, [who.name for who in meeting.requests[0].machines]) == ("first", ["a", "b"])
    assert meet(TWO_NODES, TeamName("own", is_chosen=True), "c").announced.count == 1
    launch = Launch(TeamName("second"), HOUR_S)
    with mock.patch.dict(os.environ, TWO_NODES):
        for _ in range(2):
            launch.meet(mock.Mock(), pytest.fail)
    assert LauncherStore.exchange.call_count == 3


# -------------------------------------------------------------------------------------- announced nodes
def train():
    trainer = Trainer()
    for batch in trainer.team.batches(ROWS, BATCH):
        trainer.train_on(batch)
    return trainer.result()


@pytest.fixture
def two_announced(monkeypatch):
    announced = AnnouncedMachines(2, "Check the cable.")
    monkeypatch.setattr(MemorySession, "meeting", lambda *_: nullcontext(announced))


@pytest.mark.usefixtures("two_announced")
def test_a_member_waits_for_the_announced_nodes(scripted):
    (first,) = scripted.start(train)
    scripted.advance_until(lambda: "Waiting for the other nodes" in first.log)
    (second,) = scripted.start(train)
    scripted.finish()
    check_finished(first, second)
    assert global_batches(first)[0].size == 2
    assert "Warning" not in first.log + second.log


@pytest.mark.usefixtures("two_announced")
def test_a_member_warns_if_it_trains_without_them(scripted):
    (alone,) = scripted.start(train)
    scripted.advance_until(lambda: "Warning" in alone.log)
    scripted.finish()
    check_finished(alone)
    assert "announced 2 nodes, but this member has found 1. It trains without the others. Check" in alone.log
