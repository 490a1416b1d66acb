"""Which peer a rank uses under Slurm and Ray, whose variables and ways of ending a job are imitated."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

import psutil
import pytest
from support.installation.accounts import is_running
from support.running.waiting import wait_until

from frogzmq.base.platform import processes

pytestmark = pytest.mark.integration


def in_job(user, job, step="0"):
    return user.cron | {"SLURM_JOB_ID": str(job)} | ({"SLURM_STEP_ID": step} if step else {})


def end_job(user, job):
    """Kill all of its processes, as Slurm does."""
    for pid in set(processes.with_variable("SLURM_JOB_ID", str(job))) & set(user.processes()):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.linux
@pytest.mark.parametrize("is_paired", [False, True])
def test_the_end_of_one_slurm_job_leaves_the_peer_of_another(user, is_paired):
    if is_paired:
        user.frogzmq(user.cron, "allow", "ab" * 32)
    user.start_rank(in_job(user, 1))
    second = user.start_rank(in_job(user, 2))
    peers = [user.job(in_job(user, job)) for job in (1, 2, 2)]
    assert peers[0]["peer"] != peers[1]["peer"]
    assert peers[1]["pid"] == peers[2]["pid"]
    # A paired machine keeps its identity, through which its jobs reach the others.
    assert (peers[0]["peer"] in user.frogzmq(user.cron, "keygen")) == is_paired
    end_job(user, 1)
    wait_until(lambda: not is_running(peers[0]["pid"]), "the first job's peer to exit")
    assert peers[1]["peer"] in user.frogzmq(in_job(user, 2, step="7"), "peek", "--once", "--json")
    user.finish(second)


def test_a_command_outside_the_job_names_its_peer(user):
    user.start_rank(in_job(user, 1))
    (directory,) = user.root.glob("tmp/frogzmq-*/*-slurm-1.*")
    assert f"pass --runtime-dir {directory}." in user.frogzmq(user.cron, "peek", "--once", code=2)


def test_steps_share_only_a_peer_that_outlives_them(user):
    user.start_rank(in_job(user, 1, step="0"))
    assert user.job(in_job(user, 1, step="0"))["pid"] != user.job(in_job(user, 1, step="1"))["pid"]
    of_batch_script = user.start_peer(in_job(user, 2, step=""), user.cron_runtime)
    assert user.job(in_job(user, 2))["pid"] == of_batch_script.pid
    assert user.job(in_job(user, 3))["pid"] != of_batch_script.pid


def test_a_slurm_job_uses_a_peer_that_runs_outside_slurm_or_a_chosen_directory(user):
    service = user.start_peer(user.cron, user.cron_runtime)
    assert user.job(in_job(user, 1))["pid"] == service.pid
    user.job(in_job(user, 1) | {"FROGZMQ_RUNTIME_DIR": str(user.root / "chosen")})
    assert (user.root / "chosen/keys/peer.key").exists()


@pytest.mark.parametrize(
    "variables",
    [{"SLURM_JOB_ID": "1"}, {"RAY_RAYLET_PID": "1"}, {"KUBERNETES_SERVICE_HOST": "a", "MASTER_ADDR": "b"}],
)
def test_nodes_with_one_home_and_machine_id_get_different_keys(user, variables):
    (user.root / "tmp2").mkdir()
    nodes = [user.cron | variables | {"TMPDIR": str(user.root / name)} for name in ("tmp", "tmp2")]
    assert user.job(nodes[0])["key"] != user.job(nodes[1])["key"]


def test_a_peer_outlives_the_ray_worker_that_started_it(user):
    env = user.cron | {"RAY_RAYLET_PID": "1"}
    first, second = user.start_rank(env), user.start_rank(env)
    children = psutil.Process(first.pid).children()
    assert children
    for child in children:
        child.kill()
    user.finish(first)
    user.finish(second)
