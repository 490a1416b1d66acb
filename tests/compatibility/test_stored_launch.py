"""What commit 3624c4d4 (version 0.12.0) wrote for an interrupted ``--team`` job opens, and its run continues.

``stored/3624c4d4/`` has files from a laptop, and the job and services of its worker, after these commands:

    frogzmq add me@ws1
    frogzmq run --on ws1 --team --seed 7 --checkpoint-interval 90s --max-restarts 0 --env FAIL_AT=5 \\
        --output out train.py
"""

import json
import re
import shutil
from pathlib import Path

import pytest
from support.frameworks.hooked import Launch
from support.peers.processes import Fleet

from frogzmq.fabric.client.launches import read_report
from frogzmq.fabric.ssh.logins import read_logins
from frogzmq.fabric.wire.runs import LoopState, TrainingReport
from frogzmq.fleet.install.service_hosts import SERVICE_HOSTS
from frogzmq.fleet.remote.launcher.history import History
from frogzmq.fleet.remote.launcher.records import Records
from frogzmq.fleet.remote.worker.records import JobRecord

JOB = "e2706732cc5c104b6df092948ed9985f"
SCRIPT_DIGEST = "fb4ea3f37095"
REPORT = TrainingReport(number=1, state=LoopState.LEFT, step=5, has_trained=True)


@pytest.fixture
def stored(tmp_path):
    """A copy of the files, with the private permissions that git does not keep."""
    copy = shutil.copytree(Path(__file__).parents[1] / "stored" / "3624c4d4", tmp_path / "stored")
    for path in (copy, *copy.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return copy


def test_the_workers_record_and_journal_open(stored):
    record = JobRecord.load(stored / "job")
    assert record.spec.recipe == {"train.py": SCRIPT_DIGEST}
    assert record.training == read_report(stored / "job") == REPORT


def test_the_launchers_record_and_history_open(stored):
    assert Records(stored / "laptop").launch(JOB).directory.endswith("/out")
    [run] = History(stored / "laptop").runs()
    assert (run.info.id, run.info.training) == (JOB, REPORT)


def test_the_login_and_the_services_open(stored):
    [login] = read_logins(stored / "laptop").values()
    assert (login.target, login.is_tested) == ("me@ws1", True)
    [services] = SERVICE_HOSTS.read(stored / "services.json").machines.values()
    assert list(services) == ["frogzmq-peer.service", "frogzmq-worker.service"]
    assert services["frogzmq-worker.service"]["PATH"].startswith("/usr/local/bin:")


@pytest.mark.integration
@pytest.mark.ecosystem
@pytest.mark.timeout(300)
@pytest.mark.table("trainers")
def test_the_same_command_resumes_to_the_parameters_of_the_stock_trainer(stored, tmp_path):
    pytest.importorskip("transformers")
    command = ["run", "--team", "--seed", "7", "train.py"]
    with Fleet(tmp_path) as fleet:
        text = Launch(fleet.start().runtime_dir, stored / "project", *command).finish()
    parameters = pytest.approx([0.3358083, -0.0080119, 0.6431040], abs=1e-5)
    assert json.loads(re.search(r'\{"steps".*\}', text)[0]) == {
        "steps": [4, 5, 6, 7],
        "parameters": parameters,
    }
    assert "Warning: " not in text
