"""Explains the failure of a job that did not find a path in its output. This module does no I/O."""

from __future__ import annotations

import re

from frogzmq.fleet.remote.launcher.job import Job

_MISSING_FILE = re.compile(
    r"FileNotFoundError|[Nn]o (?:such )?file|not exist|non-existent|[Cc]an(?:not|'t) find"
)


def explain_missing_output(job: Job, log: str) -> list[str]:
    """Return advice if the ``log`` of a failed job reports a missing path in its output."""
    top = job.info.output.partition("/")[0]
    names_output = re.compile(rf"(?<![\w.-]){re.escape(top)}(?![\w-])")
    errors = filter(_MISSING_FILE.search, log.splitlines())
    if not top or not any(map(names_output.search, errors)):
        return []
    advice = [
        f"The job did not find a path of its output {job.info.output}. Before the script saves a file, every "
        "rank must create its directory, as with `os.makedirs(directory, exist_ok=True)`."
    ]
    if job.has_fixed_ranks and not any(status.ran_alone for status in job.known.values()):
        advice.append(
            "The machines share no disk. To load a file that another rank has saved, call "
            "`torch.distributed.barrier()` on all ranks after the save, and do not pass --no-sync-output."
        )
    return advice
