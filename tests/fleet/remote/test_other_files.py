"""What a job writes outside its output comes back, but never changes the user's code or data."""

import os
from unittest.mock import Mock

import pytest
from support.workers.deliveries import ASIDE, Laptop, checkpoint, dated, link, read, write
from support.workers.launches import A, B

from frogzmq.fabric.wire.launch import SweepLine
from frogzmq.fleet.remote.launcher import other_files
from frogzmq.fleet.remote.launcher.other_files import OtherFilesDelivery
from frogzmq.fleet.remote.project import OTHER_VERSIONS

TORCH_FILE = "PK\x03\x04 tensors"


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    monkeypatch.setattr(other_files, "time", Mock(time=Mock(return_value=0.0)))  # before every launch
    laptop = Laptop(tmp_path)
    with laptop.store:
        yield laptop


def give_back(laptop, job, files, **options):
    assert laptop.deliver(job, {A: files}, kind=OtherFilesDelivery, **options)


def in_place(root):
    return {path: text for path, text in read(root).items() if not path.startswith(OTHER_VERSIONS)}


def test_a_job_creates_files_and_replaces_only_unedited_ones_of_a_job(laptop):
    write(laptop.root, {"config.yaml": "mine"})
    give_back(laptop, laptop.launch(), {"model.pt": "1", "runs/log": "1", "notes": "1"})
    give_back(laptop, laptop.launch(), {"other": "2"})
    write(laptop.root, {"notes": "edited"})
    give_back(laptop, laptop.launch(), {"model.pt": "3", "notes": "3", "config.yaml": "3"})
    kept = {"config.yaml": "mine", "notes": "edited", "runs/log": "1", "other": "2"}
    assert in_place(laptop.root) == kept | {"model.pt": "3"}
    assert read(laptop.root / OTHER_VERSIONS / "job=train.py-333333/a") == {"notes": "3", "config.yaml": "3"}
    assert laptop.delivery.received == {A: True}


@pytest.mark.parametrize(("ignored", "stored_at"), [(["logs"], 0.0), ([], 9.0)], ids=["ignored", "late"])
def test_a_file_that_the_next_job_was_not_sent_is_kept_when_it_is_replaced(laptop, ignored, stored_at):
    other_files.time.time.return_value = stored_at
    give_back(laptop, laptop.launch(), {"logs/version_0/last.ckpt": "1"})
    give_back(laptop, laptop.launch(ignored=ignored), {"logs/version_0/last.ckpt": "2"})
    assert read(laptop.root) == {"logs/version_0/last.ckpt": "2", f"{ASIDE}/logs/version_0/last.ckpt": "1"}


def test_a_copy_of_the_users_file_does_not_make_it_the_jobs(laptop):
    write(laptop.root, {"labels.csv": dated("mine", 100)})
    give_back(laptop, laptop.launch(), {"labels.csv": dated("mine", 200, 0o600)})
    give_back(laptop, laptop.launch(), {"labels.csv": "changed"})
    assert in_place(laptop.root) == {"labels.csv": "mine"}
    assert (laptop.root / "labels.csv").stat().st_mtime == 100


def test_code_data_and_environments_are_out_of_a_workers_reach(laptop):
    write(laptop.root, {"env/pyvenv.cfg": "", "corpus/a": "", "real/a": "", "linked": link("real")})
    laptop.deliver(laptop.launch(shares=["corpus"]), {A: {"a": ""}}, directory=laptop.root / "earlier")
    before = read(laptop.root)
    code = "torch.py src/A.PY x.pyc x.abi3.so paths.pth pkg-1.dist-info/RECORD Makefile requirements-dev.txt"
    code += " pyproject.toml tests/pytest.ini uv.lock fresh/pyvenv.cfg"
    places = ".git/hooks/pre-commit a/.envrc Data/new corpus/new env/bin/tool linked/new out/new earlier/new"
    refused = dict.fromkeys(f"{code} {places}".split(), "import os")
    allowed = {"model.pth": TORCH_FILE, "run.sh": "echo"}
    files = refused | allowed | {"run.sh": dated("echo", 100, 0o755), "latest": link("nowhere")}
    give_back(laptop, laptop.launch(shares=["data"]), files)
    assert in_place(laptop.root) == before | allowed
    aside = laptop.root / OTHER_VERSIONS / "job=train.py-222222/a"
    assert read(aside) == refused
    assert (aside / "latest").is_symlink()
    assert not (laptop.root / "run.sh").stat().st_mode & 0o111
    assert laptop.delivery.received == {A: True}


def test_a_link_that_was_set_aside_leads_no_later_file_elsewhere(laptop):
    job = laptop.launch()
    give_back(laptop, job, {"real/a": "", ".x": link("real")}, unfinished=[])
    give_back(laptop, job, {".x/b": "1"})
    assert not (laptop.root / ASIDE / "a/.x").is_symlink()
    assert read(laptop.root / ASIDE) == {"a/.x/b": "1"}


def test_another_directory_gets_everything_unless_it_is_a_project(laptop, tmp_path):
    job, files = laptop.launch(), {"made.py": "1", ".hydra/config": "1"}
    give_back(laptop, job, {"made.py": "0"}, directory=tmp_path / "copy", unfinished=[])
    give_back(laptop, job, files, directory=tmp_path / "copy")
    assert read(tmp_path / "copy") == files
    write(tmp_path / "clone", {"train.py": ""})
    give_back(laptop, job, files, directory=tmp_path / "clone")
    assert in_place(tmp_path / "clone") == {"train.py": ""}


@pytest.mark.parametrize("order", [(2, 3), (3, 2)])
def test_no_line_of_a_sweep_replaces_or_displaces_anothers_files(laptop, order):
    give_back(laptop, laptop.launch(), {"model.pt": "before"})
    for line in order:
        sweep = SweepLine(id="1" * 32, name="seeds", line=line)
        give_back(laptop, line, {"model.pt": str(line), f"seed-{line}": ""}, fields={"sweep": sweep})
    first, second = map(str, order)
    aside = {f"{OTHER_VERSIONS}/job={laptop.delivery._job.full_name}/a/model.pt": second}
    assert read(laptop.root) == {"model.pt": first, "seed-2": "", "seed-3": ""} | aside


def test_an_older_jobs_files_arrive_without_replacing_a_newer_ones(laptop):
    older, newer = laptop.launch(), laptop.launch()
    give_back(laptop, newer, {"model.pt": "2"})
    give_back(laptop, older, {"model.pt": "1", "plot": "1"})
    assert read(laptop.root) == {"model.pt": "2", "plot": "1", f"{ASIDE}/a/model.pt": "1"}


@pytest.mark.parametrize("written", [checkpoint(2), {"ckpt/step-000000000002.json": "has no new chunks"}])
def test_a_new_runs_checkpoint_sets_the_manifests_of_a_longer_run_aside(laptop, written):
    give_back(laptop, laptop.launch(), checkpoint(9))
    give_back(laptop, laptop.launch(), written)
    assert [path.name for path in laptop.root.glob("*/step-*.json")] == ["step-000000000002.json"]
    [kept] = laptop.root.glob(".frogzmq-other-versions/job=*/files=replaced/*/step-*")
    assert kept.name == "step-000000000009.json"


def test_a_checkpoint_that_is_now_shared_data_stays_as_it_is(laptop):
    give_back(laptop, laptop.launch(), checkpoint(1))
    give_back(laptop, laptop.launch(shares=["ckpt"]), checkpoint(2))
    assert in_place(laptop.root) == checkpoint(1)


def test_without_a_machine_the_shards_of_two_jobs_do_not_mix(laptop):
    fields = {"elastic": False, "workers": [A.peer, B.peer]}
    first = {A: {"snapshot.pt": "1", "shards/0": "1"}, B: {"shards/1": "1"}}
    laptop.deliver(laptop.launch(), first, kind=OtherFilesDelivery, fields=fields)
    job, second = laptop.launch(), {A: {"snapshot.pt": "2", "shards/0": "2"}}
    laptop.deliver(job, second, kind=OtherFilesDelivery, fields=fields)
    assert in_place(laptop.root) == {"snapshot.pt": "2", "shards/0": "1", "shards/1": "1"}
    laptop.deliver(job, {B: {"shards/1": "2"}}, kind=OtherFilesDelivery, fields=fields)
    assert set(in_place(laptop.root).values()) == {"2"}
    assert not os.path.lexists(laptop.root / ".frogzmq-partial")
