"""Every JSON file in ``stored/`` opens whole, and one that cannot be read is reported and left alone.

``stored/927c0397/`` has files of a laptop and its worker ``ws1``, with throwaway keys, after these commands
of version 0.13.0. Its ``adapter/`` is from ``save_pretrained``.

    frogzmq add ws1 ws2
    frogzmq run --on ws1,ws2 --nnodes 2 --job fetched --sync-output --output out save.py out
    frogzmq run --on ws1 --sweep rates.txt train.py
    frogzmq run --on ws1 --job unfetched --queue --detach --output later save.py later
    frogzmq worker pause  # on ws1
    frogzmq run --on ws1 --job queued --queue --detach --env SEED=1 --output next save.py next
"""

import importlib
import json
import re
import shutil
from pathlib import Path

import pytest

import frogzmq
from frogzmq.base.stored import StoredFormat, UnreadableFile
from frogzmq.fabric.client.job_metrics import MetricsFile, read_metrics
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.wire.launch import JobSpec, Results
from frogzmq.fleet.remote.launcher.history import History
from frogzmq.fleet.remote.launcher.records import ProjectRecord, Records
from frogzmq.fleet.remote.sealing import open_instruction
from frogzmq.fleet.remote.worker.queue.batches import QUEUE
from frogzmq.fleet.remote.worker.queue.forwarding import ForwardedStops
from frogzmq.fleet.remote.worker.records import JobRecord, PastJobs

pytestmark = pytest.mark.torch

ROOT = Path(__file__).parents[2]
STORED = ROOT / "tests" / "stored"
PATTERNS = {
    "known.json": "list of known machines",
    "logins/*.json": "SSH login",
    "services.json": "list of the services' machines",
    "events.jsonl": "event log",
    "runs/*/record.json": "record of a local run",
    "step-*.json": "manifest of a state",
    "trained_model.json": "record of a trained model",
    "worker/settings.json": "file of a worker's settings",
    "job.json": "record of a worker's job",
    "past-jobs.json": "list of past jobs",
    "queue/*.json": "queue",
    "metrics.json": "file of metrics",
    "trainings-*.jsonl": "journal of training runs",
    "sync.json": "synchronized snapshot",
    "runs.json": "history of jobs",
    "launches/job-*.json": "record of a launch",
    "launches/project-*.json": "record of a launch's project",
    "launches/awaited-*.json": "record of awaited results",
    "launches/output-*.json": "record of delivered results",
    "launches/pins.json": "record of pinned launches",
}
NOT_DECLARED = [STORED / "read.json", STORED / "record.json"]  # test_stored.py has these
# The keys that a step moves, or whose values frogzmq does not use.
DROPPED_KEYS = {
    "queue": {"assigned", "receipts", "outcome", "reason", "stop", "format"},
    "manifest of a state": {"changed", "first_step"},
    "record of a worker's job": {"is_trimmed", "output_digest", "changed", "has_trained"},
    "journal of training runs": {"changed", "has_trained"},
    "history of jobs": {"changed", "has_trained"},
    "record of a launch": {"recipe", "stale_recipe"},
    "record of a launch's project": {"search_path", "sync_output"},
    "record of delivered results": {"recipe"},
}


@pytest.fixture(scope="module")
def formats():
    """All declarations, by description."""
    package = Path(frogzmq.__file__).parent
    found = {}
    for path in package.rglob("*.py"):
        if "StoredFormat" in path.read_text("utf-8"):
            module = importlib.import_module(".".join(path.relative_to(package.parent).with_suffix("").parts))
            for value in vars(module).values():
                candidates = value.values() if isinstance(value, dict) else [value]
                found |= {item.description: item for item in candidates if isinstance(item, StoredFormat)}
    return found


@pytest.fixture
def stored(tmp_path):
    """A copy of the release's files, with the private permissions that git does not keep."""
    copy = shutil.copytree(STORED / "927c0397", tmp_path / "stored")
    for path in (copy, *copy.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return copy


def lost_values(old, new, key=""):
    """Yield the keys of the values in ``old`` that are not in ``new``."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name, value in old.items():
            yield from lost_values(value, new[name], name) if name in new else [name]
    elif isinstance(old, list) and isinstance(new, list) and len(old) <= len(new):  # a tuple can grow
        for pair in zip(old, new, strict=False):
            yield from lost_values(*pair, key)
    elif old != new:
        yield key


def test_each_sample_has_a_format():
    matched = {path for pattern in PATTERNS for path in STORED.rglob(pattern)}
    assert matched == set(STORED.rglob("*.json*")) - set(NOT_DECLARED)


@pytest.mark.parametrize(("pattern", "description"), PATTERNS.items(), ids=list(PATTERNS))
def test_all_samples_open_whole(formats, pattern, description):
    documents = []
    for path in STORED.rglob(pattern):
        data = path.read_bytes()
        documents += filter(None, data.splitlines()) if path.suffix == ".jsonl" else [data]
    assert documents
    for data in documents:
        written = json.loads(formats[description].parse(data, pattern).model_dump_json())
        assert set(lost_values(json.loads(data), written)) <= DROPPED_KEYS.get(description, set())


def test_the_table_of_formats_lists_each_declaration_with_its_version(formats):
    page = (ROOT / "docs/development/compatibility.md").read_text()
    rows = re.findall(r"(?m)^\| ([^|]+) \| [^|]+ \| (\d) \|", page.partition("\n## Formats")[2])
    versions = {description.lower(): int(version) for description, version in rows}  # the last row counts
    assert {name: versions.get(name.lower()) for name in formats} == {
        name: declared.version for name, declared in formats.items()
    }


def test_the_releases_queued_job_and_unfetched_results_are_kept(stored):
    [entry] = QUEUE.read(next(stored.glob("ws1/worker/queue/*.json"))).entries
    spec = open_instruction(load_or_create(stored / "ws1"), entry.order, JobSpec)
    assert spec == entry.spec
    assert (spec.name, spec.arguments, spec.env) == ("queued", ["next"], {"SEED": "1"})
    assert entry.can_be_assigned

    records = {record.spec.name: record for record in map(JobRecord.load, stored.glob("ws1/worker/jobs/*"))}
    assert (records["fetched"].fetched, records["unfetched"].fetched) == (Results.FETCHED, Results.UNFETCHED)
    names = {run.info.name for run in History(stored / "laptop").runs()}
    assert names >= {"fetched", "rates.txt:1", "rates.txt:2", "unfetched", "queued"}


def test_an_unreadable_launch_is_reported_and_never_overwritten(stored, caplog):
    history = History(stored / "laptop")
    launch, *others = history.launches()
    [path] = history.directory.glob(f"{launch.id[:8]}*/runs.json")
    text = path.read_text().replace('"info":{', '"info":{"unknown":1,')
    path.write_text(text)

    assert history.launches() == others
    assert str(path) in caplog.text
    with pytest.raises(UnreadableFile, match="unknown"), history.edit(launch.id) as edited:
        edited.root = "/elsewhere"
    history.prune()
    assert path.read_text() == text


def test_an_unreadable_job_is_reported(stored, caplog):
    path = next(stored.glob("ws1/worker/jobs/*/job.json"))
    path.write_text(path.read_text().replace('"spec":{', '"spec":{"unknown":1,'))
    assert JobRecord.load(path.parent) is None
    assert f"{path} is not a valid record of a worker's job: 'spec.unknown'" in caplog.text


def test_a_launch_does_not_replace_the_unreadable_record_of_its_directory(tmp_path):
    records = Records(tmp_path)
    project = ProjectRecord(root=str(tmp_path), shipped_apart=[])
    records.save_project("first", project)
    [path] = tmp_path.glob("launches/root-*.json")
    path.write_text('{"format": 2}')

    with pytest.raises(UnreadableFile, match="newer release"):
        records.save_project("second", project)
    assert path.read_text() == '{"format": 2}'
    path.unlink()
    records.save_project("second", project)
    assert records.root(tmp_path).awaited == ["second"]


@pytest.mark.parametrize(
    ("name", "reader"), [("past-jobs.json", PastJobs), ("forwarded-stops.json", ForwardedStops)]
)
def test_a_worker_does_not_forget_which_jobs_must_not_run(tmp_path, name, reader):
    (tmp_path / name).write_text("{")
    with pytest.raises(UnreadableFile, match=name):
        reader(tmp_path)


def test_a_run_keeps_unreadable_metrics_and_records_new_ones(tmp_path, caplog):
    (tmp_path / "metrics.json").write_text('{"step": 7, "lat')
    metrics = MetricsFile(tmp_path)
    metrics.record_step(8)
    metrics.save()
    assert "not a valid file of metrics" in caplog.text
    assert (tmp_path / "metrics.damaged").read_text() == '{"step": 7, "lat'
    assert read_metrics(tmp_path).step == 8
