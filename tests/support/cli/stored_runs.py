"""Writes runs into a machine's history and records, as if they had been launched there."""

import math

from frogzmq.fabric.client.job_metrics import MetricsFile
from frogzmq.fabric.client.run_records import OpenRecord
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.wire.launch import JobMetrics, JobState, JobStatus, SweepLine
from frogzmq.fabric.wire.metrics import encode_value
from frogzmq.fleet.remote.launcher.history import History, RunRecord, WorkerRecord
from frogzmq.fleet.remote.launcher.machines import Machine


def decay(rate):
    return [0.1 + 2 * math.exp(-rate * step) for step in range(50)]


def store_sweep(runtime, name, runs, created_at=1000.0, file=""):
    """Add ``runs``, each of which is ``(line, state, losses)``, to the history."""
    history, sweep_id = History(state_dir(runtime)), name.encode().hex()[:32].ljust(32, "0")
    worker = Machine(load_or_create(runtime).public, "a")
    with history.edit(sweep_id) as launch:
        launch.sweep_file = file
        for number, (line, state, losses) in enumerate(runs):
            status = JobStatus(
                arguments=["--lr", str(line / 1000)],
                id=f"{number:016x}{sweep_id[:16]}",
                name=name,
                launcher=worker.peer,
                launcher_name="laptop",
                created_at=created_at + number / 1000,
                elastic=True,
                workers=[],
                state=JobState(state),
                sweep=SweepLine(id=sweep_id, name=name, line=line),
                step=len(losses) or None,
                metrics={"loss": encode_value(losses[-1]), "eval_loss": 0.5} if losses else {},
            )
            run = launch.runs[status.id] = RunRecord(info=status)
            if losses:
                run.workers[worker.key] = WorkerRecord(name="a", status=status)
                points = [(n, x, 1) if math.isfinite(x) else (n, 0.0, 0) for n, x in enumerate(losses, 1)]
                directory = history.directory_of(status, worker)
                directory.mkdir()
                (directory / "metrics.json").write_text(JobMetrics(curves={"loss": points}).model_dump_json())
    return sweep_id


def store_local_run(runtime, name, values, state="finished", arguments=(), team=None, error=""):
    """Record a run of this process. ``values`` has the metrics by step."""
    record = OpenRecord(runtime, name, team.job if team else "job", [name, *arguments])
    file = MetricsFile(record.directory)
    for step, metrics in values.items():
        file.record_step(step)
        file.record_metrics(step, metrics)
    if team:
        file.record_team(team)
    file.save()
    if state != "running":
        record.end(JobState(state), error=error)
    return record
