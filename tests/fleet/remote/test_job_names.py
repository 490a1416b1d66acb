"""A name selects its own job, whatever its length and alphabet."""

import shlex
from types import SimpleNamespace

import pytest
from support.workers.launches import A, B, status

from frogzmq.cli import run_locally
from frogzmq.cli.checkpoint.catalog import CheckpointCatalog
from frogzmq.cli.run_options import JobOptions
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.jobs import derive_job_name, fit_name, validate_job_name
from frogzmq.fabric.wire.launch import JobState, SweepLine, WorkerStatus
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.remote.launcher import teams
from frogzmq.fleet.remote.launcher.listing import find_job, launch_name, list_jobs, sweep_name

RUNNING = JobState.RUNNING
LONG = "finetune_" * 8

similar_names = pytest.mark.parametrize(
    "names",
    [("学習.py", "評価.py"), ("学習", "評価"), (f"{LONG}a.py", f"{LONG}b.py"), ("\udcfe.py", "\udcff.py")],
    ids=["Japanese", "no ASCII", "long", "not UTF-8"],
)


def jobs_on_a_worker(*rows):
    statuses = [status(RUNNING, id=str(number) * 32, **row) for number, row in enumerate(rows, 1)]
    return list_jobs({B: WorkerStatus(name="", jobs=statuses)})


@pytest.fixture
def local_name(monkeypatch):
    """Return a function that returns the job's name for ``frogzmq run`` without ``--on``."""
    monkeypatch.setattr(run_locally.launcher, "launch", lambda spec: validate_job_name(spec.job))

    def run(script, job="", arguments=(), hooks=None):
        options = JobOptions(module=True, name=job)
        return run_locally.run_locally(script, list(arguments), options, hooks, RunChoice.DEFAULT, scope="")

    return run


def exported_jobs(jobs, name):
    runs = [[SimpleNamespace(label=SimpleNamespace(job=job, run=""))] for job in jobs]
    found = CheckpointCatalog.runs_of(SimpleNamespace(runs=lambda: runs), name, "")
    return [run[0].label.job for run in found]


def test_teams_keep_the_names_under_which_earlier_releases_stored_checkpoints():
    assert derive_job_name("team", "train.py") == "team train.py"
    assert derive_job_name("team", "学習.py") == "team .py 5ff84a6220fb4bf4"
    assert derive_job_name("team", LONG) == "team finetune_finetune_finetune_finetune 5518511d33bd1aee"


@similar_names
def test_local_jobs_stay_apart_and_are_found(local_name, names):
    as_team = SimpleNamespace(mode="team", batch_flags=[], seed=None, encode=str)
    for launch in (
        local_name,
        lambda name: local_name("train.py", job=name),
        lambda name: local_name(name, arguments=["--lr=1"], hooks=as_team),
    ):
        jobs = [derive_job_name("team", launch(name)).removeprefix("team ") for name in names]
        assert jobs[0] != jobs[1]
        for name, job in zip(names, jobs, strict=True):
            assert exported_jobs(jobs, name) == exported_jobs(jobs, job) == [job]


def test_a_teams_full_name_excludes_the_scripts_other_teams():
    jobs = ["train.py", "train.py-abc123"]
    assert exported_jobs(jobs, "src/train.py") == jobs
    assert exported_jobs(jobs, "team train.py") == ["train.py"]
    with pytest.raises(ConfigError, match="neither a job"):
        exported_jobs(jobs, "train")


@similar_names
def test_jobs_on_workers_stay_apart_and_are_found(names):
    jobs = jobs_on_a_worker(*({"name": launch_name(name)} for name in names))
    for name, job in zip(names, jobs, strict=True):
        for text in (name, f"src/{name}", job.full_name, job.info.name):
            assert find_job(jobs, text, A.peer) is job
        assert exported_jobs([job.full_name for job in jobs], name) == [job.full_name]
    assert find_job(jobs[:1], names[1], A.peer) is None


@similar_names
def test_sweeps_and_their_lines_stay_apart_and_are_found(names):
    places = [
        SweepLine(id=digit * 32, name=sweep_name(name), line=7)
        for digit, name in zip("ab", names, strict=True)
    ]
    jobs = jobs_on_a_worker(*({"name": f"{place.name}:7", "sweep": place} for place in places))
    for name, place in zip(names, places, strict=True):
        assert find_job(jobs, f"sweeps/{name}", A.peer).place == place
        assert find_job(jobs, f"{name}:7", A.peer).info.sweep == place
        assert find_job(jobs, f"{name}:8", A.peer) is None


@pytest.mark.parametrize("is_sweep", [False, True])
@pytest.mark.parametrize(
    ("stored", "scripts"), [("__.py", ["学習.py", "評価.py"]), (LONG[:48], [f"{LONG}a.py", f"{LONG}b.py"])]
)
def test_what_an_earlier_release_gave_one_name_is_found_by_its_script(stored, scripts, is_sweep):
    rows = [{"name": stored, "script": f"src/{script}"} for script in scripts]
    if is_sweep:
        for digit, row in zip("ab", rows, strict=True):
            row |= {"name": "__.txt:1", "sweep": SweepLine(id=digit * 32, name="__.txt", line=1)}
    jobs = jobs_on_a_worker(*rows)
    for script in scripts:
        assert find_job(jobs, script, A.peer).info.script == f"src/{script}"
    assert find_job(jobs[:1], scripts[1], A.peer) is None


def snapshot_with(names, discovery_left_s=0.0):
    jobs = [SimpleNamespace(name=name, pids=lambda *_: {1}) for name in names]
    return SimpleNamespace(jobs=jobs, discovery_left_s=discovery_left_s)


@pytest.fixture
def find_team(monkeypatch):
    """Return a function that looks for a team, while the peer returns one snapshot after the other."""
    monkeypatch.setattr(teams.PeerSnapshot, "parse", lambda snapshot: snapshot)
    monkeypatch.setattr(teams, "RESEND_INTERVAL_S", 0.0)

    def find(name, *snapshots, jobs=()):
        return teams.find_team(SimpleNamespace(peek=iter(snapshots).__next__), name, lambda: list(jobs))

    return find


@pytest.mark.parametrize("script", ["train.py", "学習.py", f"{LONG}.py"], ids=["short", "Japanese", "long"])
@pytest.mark.parametrize(("num_jobs", "num_teams"), [(0, 2), (2, 0), (1, 1), (2, 2)])
def test_stop_lists_all_that_run_under_a_name_so_that_each_can_be_pasted(
    find_team, script, num_jobs, num_teams
):
    name = launch_name(script)
    jobs = jobs_on_a_worker(*({"name": name, "launcher": owner.peer} for owner in (A, B)[:num_jobs]))
    local = [f"team {name}", f"team {name}-abc123"][:num_teams]
    snapshot = snapshot_with([*local, *(f"team {job.full_name}" for job in jobs), "team other.py"])
    with pytest.raises(ConfigError, match="matches several jobs") as error:
        find_team(script, snapshot, jobs=jobs)
    listed = str(error.value).split("jobs: ")[1].split(". Use")[0].split(", ")
    pasted = [teams.running_matches(*shlex.split(word), snapshot, jobs) for word in listed]
    assert pasted == [[full_name] for full_name in [*(job.full_name for job in jobs), *local]]


def test_a_new_peer_hears_of_all_teams_before_a_short_name_selects_one(find_team):
    first = snapshot_with(["team train.py"], discovery_left_s=5.0)
    assert find_team("team train.py", first) == "team train.py"
    with pytest.raises(ConfigError, match="matches several jobs"):
        find_team("train.py", first, snapshot_with(["team train.py", "team train.py-abc123"]))


def test_a_job_that_has_ended_does_not_hide_a_team(find_team):
    jobs = list_jobs({B: WorkerStatus(name="", jobs=[status(JobState.FINISHED)])})
    assert find_team("train.py", snapshot_with(["team train.py-abc123"]), jobs=jobs) == "team train.py-abc123"


def test_a_name_that_fits_is_not_changed():
    assert fit_name("a" * 40, 40) == "a" * 40
    assert len(fit_name("a" * 41, 40)) == 40
