"""The first process of a worker's job: the local launcher in the job's directory, tied to the worker's life.

Its arguments are the worker's pid, the other fields of a ``LaunchSpec`` as JSON, and Python's arguments.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

from frogzmq.base.platform import children, terminal
from frogzmq.fabric.config import WORKER_JOB_VARIABLE, environment, job_files_dir
from frogzmq.fleet.commands import exit_on_error, report_unknown_variables
from frogzmq.fleet.local.launcher import launch
from frogzmq.fleet.local.spec import LaunchSpec
from frogzmq.fleet.remote.unused_gpus import hide_unusable_gpus
from frogzmq.fleet.remote.worker.processes import kill_job_processes

EXIT_TIMEOUT_S = 10.0  # a killed process can be stuck in a driver
POLL_INTERVAL_S = 0.05


def _end_leftovers(directory: Path) -> None:
    """Kill the job's processes, and wait for them, so that the next job finds their memory free."""
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    while not kill_job_processes(directory) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)


def main(worker_pid: str, fields: str, *arguments: str) -> None:
    directory = Path(environment()[WORKER_JOB_VARIABLE])

    def abort() -> None:
        kill_job_processes(directory)
        os._exit(1)

    children.continue_under_reaper(lambda: _end_leftovers(directory))
    children.ExitWatch(int(worker_pid), abort, "frogzmq-worker")
    os.chdir(job_files_dir(directory))
    terminal.use_utf8_output()
    try:
        with exit_on_error():
            report_unknown_variables()
            hide_unusable_gpus()
            sys.exit(launch(LaunchSpec([sys.executable, *arguments], **json.loads(fields), for_worker=True)))
    finally:
        kill_job_processes(directory)  # the worker may have died, which also breaks the output pipe


if __name__ == "__main__":
    main(*sys.argv[1:])
