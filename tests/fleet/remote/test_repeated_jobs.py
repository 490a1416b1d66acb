"""A job whose workers have each run the script alone says so, and no other job does."""

import os
import subprocess
import sys

import pytest
from support.workers.launches import A, B, status

from frogzmq.fabric.config import WORKER_JOB_VARIABLE
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.session.summary import closing_warnings
from frogzmq.integrations.programs.cooperation import ALONE_FILE
from frogzmq.integrations.programs.hooks import startup_path

ALONE = status(JobState.FINISHED, elastic=False, ran_alone=True)
WAYS_TO_COOPERATE = """
import os, pathlib, sys, torch, torch.distributed as dist, frogzmq
from torch.distributed.device_mesh import init_process_group

mark = pathlib.Path(sys.argv[1])
frogzmq.log(loss=1.0)
assert mark.exists()
for cooperate in (
    lambda: init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1),
    lambda: dist.TCPStore("127.0.0.1", 0, 1, True),
    lambda: dist.FileStore(str(mark.with_name("store")), 1),
    lambda: frogzmq.Team,
):
    mark.touch()
    cooperate()
    assert not mark.exists(), cooperate
"""


def test_the_last_line_names_the_queue():
    [warning] = closing_warnings(Job({A: ALONE, B: ALONE}))
    assert "repeated one job" in warning
    assert "--queue" in warning


@pytest.mark.parametrize(
    "other", [{"ran_alone": False}, {"state": JobState.FAILED}, {"state": JobState.STOPPED}, None]
)
def test_every_worker_must_have_finished_alone(other):
    statuses = {A: ALONE, B: ALONE.model_copy(update=other)} if other else {A: ALONE}
    assert not closing_warnings(Job(statuses))


@pytest.mark.integration
@pytest.mark.cold_start  # The hooks are installed before torch is imported.
def test_groups_stores_and_teams_are_noticed(tmp_path):
    mark = tmp_path / ALONE_FILE
    mark.touch()
    env = {**os.environ, "PYTHONPATH": startup_path(os.environ), WORKER_JOB_VARIABLE: str(tmp_path)}
    subprocess.run([sys.executable, "-c", WAYS_TO_COOPERATE, mark], env=env, check=True, timeout=300)
    assert not mark.exists()
