"""The first process of a worker's job: ``frogzmq run`` in the job's directory, tied to the worker's life.

Its arguments are the worker's pid, followed by those of ``frogzmq run``.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from frogzmq.cli.main import app
from frogzmq.config import WORKER_JOB_VARIABLE, environment
from frogzmq.platform import children
from frogzmq.remote.worker.processes import kill_job_processes, working_dir


def main(worker_pid: str, *arguments: str) -> None:
    directory = Path(environment()[WORKER_JOB_VARIABLE])

    def abort() -> None:
        kill_job_processes(directory)
        os._exit(1)

    children.ExitWatch(int(worker_pid), abort, "frogzmq-worker")
    os.chdir(working_dir(directory))
    try:
        app(["run", *arguments], prog_name="frogzmq")
    finally:
        kill_job_processes(directory)  # the worker may have died, which also breaks the output pipe


if __name__ == "__main__":
    main(*sys.argv[1:])
