"""Tracks which code produced an output directory, because a script that resumes there may train nothing.

A snapshot's digest cannot tell, because it also changes with the results, the sweep's file and any notes.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import cache

from frogzmq.remote.launcher.contents import Contents
from frogzmq.remote.launcher.job import Job
from frogzmq.remote.launcher.preflight import Report
from frogzmq.remote.launcher.records import CodeRecord, Fingerprint, LaunchRecord, Records, fingerprint
from frogzmq.remote.names import join_names
from frogzmq.wire.launch import JobSpec, JobState

_DIGEST_CHARS = 16


def record_outputs(
    records: Records, contents: Contents, specs: Iterable[JobSpec], earlier: Iterable[Job], report: Report
) -> None:
    """Record each job's output directory and code. Warn once about finished results of other code."""
    outputs = {spec.id: spec.output for spec in specs if spec.output}
    if not outputs:
        return
    code = _read_code(contents)
    code_id = records.save_code(code)
    jobs = {job.full_name: job for job in earlier}
    changes_since = cache(lambda origin: _changes(records.code(origin), code))
    stale: dict[str, list[str]] = {}
    for job_id, output in outputs.items():
        paths = contents.output_files.get(output, [])
        delivery = records.delivery(contents.root / output)
        results = {path: delivery.files[path] for path in paths if path in delivery.files}
        stale_code = ""
        if results and (job := jobs.get(delivery.job)) and (launch := records.launch(job.job_id)):
            origin = _finished_code(launch, job.state, results)
            if changes := changes_since(origin):
                stale[output], stale_code = changes, origin
        records.save_launch(job_id, contents.root, output, paths, code=code_id, stale_code=stale_code)
    if stale:
        report(_describe(stale))


def _read_code(contents: Contents) -> CodeRecord:
    code = CodeRecord(script=contents.script, files={})
    for path in contents.code_files:
        with suppress(OSError):  # shipping the file reports that
            code.files[path] = fingerprint((contents.root / path).resolve()).digest[:_DIGEST_CHARS]
    return code


def _finished_code(launch: LaunchRecord, state: JobState, results: dict[str, Fingerprint]) -> str:
    """Return the id of the code whose finished run is among a launch's ``results``, or an empty string."""
    shipped = {(path, file.digest) for path, file in launch.shipped.items()}
    if launch.stale_code and any((path, file.digest) in shipped for path, file in results.items()):
        return launch.stale_code  # the user ignored the warning, and the job kept some of the old files
    return launch.code if state is JobState.FINISHED else ""


def _changes(old: CodeRecord | None, new: CodeRecord) -> list[str]:
    """Return the edited files. One that was added or removed rarely matters without an edit to another."""
    if old is None:
        return []
    if old.script != new.script:
        return [f"{new.script} instead of {old.script}"]
    return [path for path, digest in new.files.items() if old.files.get(path, digest) != digest]


def _describe(stale: dict[str, list[str]]) -> str:
    changed = sorted({path for changes in stale.values() for path in changes})
    verb = "has" if len(stale) == 1 else "have"
    return (
        f"warning: {join_names(stale)} {verb} finished results of other code (changed: "
        f"{join_names(changed)}). The script may resume from them and train nothing. To train from the "
        "start, stop this launch and repeat it with another --output."
    )
