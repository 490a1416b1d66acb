"""No process outlives its job."""

import os
import re
import signal
from contextlib import suppress

import psutil
import pytest
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster

from frogzmq.base.platform import PORTABLE, processes
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.wire.launch import JobState

pytestmark = [pytest.mark.integration, pytest.mark.skipif(PORTABLE, reason="Only Linux has subreapers.")]

# All children ignore SIGTERM. The script exits when it finds a file that is named after an exit code.
SCRIPT = """
import os, signal, subprocess, sys, time
def orphan(seconds, **options):
    return int(subprocess.check_output(f"sleep {seconds} >/dev/null & echo $!", shell=True, **options))
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("launcher", os.getppid())
print("brief", orphan(0.1))
print("child session", subprocess.Popen(["sleep", "600"], start_new_session=True).pid)
print("child cleared", subprocess.Popen(["sleep", "600"], env={}).pid)
print("child cleared_session", subprocess.Popen(["sleep", "600"], env={}, start_new_session=True).pid)
print("child daemon", orphan(600, start_new_session=True))
print("child cleared_daemon", orphan(600, env={}, start_new_session=True))
peer = [sys.executable, "-c", "import time; time.sleep(600)", "frogzmq.fabric.daemon"]
print("child peer", subprocess.Popen(peer, start_new_session=True).pid)
signal.signal(signal.SIGTERM, signal.SIG_DFL)
print("ready")
while not (codes := [name for name in os.listdir() if name.isdigit()]):
    time.sleep(0.05)
sys.exit(int(codes[0]))
"""


@pytest.mark.parametrize("end", ["exit", "failure", "stop", "force", "killed launcher", "killed worker"])
@pytest.mark.cold_start  # The job's first process finds the others as its descendants.
def test_only_a_peer_outlives_its_job(tmp_path, end):
    with Cluster(tmp_path, "a") as cluster:
        [a] = cluster.machines
        a.start_worker()
        job = a.launch(a.spec({"train.py": SCRIPT}, [a], elastic=False, nproc=1), [a])
        log = a.wait_for_log(a, job, "ready")
        pids = {name: int(pid) for name, pid in re.findall(r"(\w+) (\d+)\n", log)}
        children = {name: psutil.Process(pids[name]) for name in re.findall(r"child (\w+)", log)}
        try:
            wait_until(lambda: not psutil.pid_exists(pids["brief"]), "the orphan to be reaped")
            if end == "exit":
                (job_files_dir(a.job_dir(job)) / "0").touch()
                a.wait_for(a, job, JobState.FINISHED)
            elif end == "failure":
                (job_files_dir(a.job_dir(job)) / "3").touch()
                assert a.wait_for(a, job, JobState.FAILED).exit_code == 3
            elif end == "killed launcher":
                os.kill(pids["launcher"], signal.SIGKILL)
                assert a.wait_for(a, job, JobState.FAILED).exit_code == 137
            elif end == "killed worker":
                a.stop_worker(signal.SIGKILL)
            else:
                a.stop(job, [a], force=end == "force")
                a.wait_for(a, job, JobState.STOPPED)

            def survivors():
                return [name for name in children if processes.is_alive(pids[name])]

            wait_until(lambda: survivors() == ["peer"], lambda: f"{survivors()} to exit")
        finally:
            for child in children.values():
                with suppress(psutil.Error):
                    child.kill()
