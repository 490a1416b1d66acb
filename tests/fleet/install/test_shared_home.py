"""``frogzmq service`` on machines that share their unit files. Neither systemd nor a daemon runs."""

import json
import os
from unittest import mock

import pytest
from typer.testing import CliRunner

from frogzmq.cli import service
from frogzmq.cli.main import app
from frogzmq.fabric.keys.keys import format_key, load_or_create
from frogzmq.fabric.runtime import directories
from frogzmq.fleet.install import systemd

pytestmark = pytest.mark.linux

GPUS = "CUDA_VISIBLE_DEVICES"
WORKER = systemd.WORKER_UNIT_NAME


@pytest.fixture(autouse=True)
def home(monkeypatch, tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    monkeypatch.setattr(systemd, "_run", lambda *command: "yes")
    monkeypatch.setattr(service, "_start_with_worker", lambda: None)
    monkeypatch.setattr(service, "_run_worker", lambda: print(os.environ.get(GPUS, "all")))
    with mock.patch.dict(os.environ, HOME=str(home), XDG_RUNTIME_DIR=str(home), clear=True):
        yield home


def run(machine, command, **env):
    with mock.patch.object(directories, "machine_id", return_value=machine), mock.patch.dict(os.environ, env):
        result = CliRunner().invoke(app, command.split(), catch_exceptions=False)
    assert result.exit_code in (0, systemd.EXIT_OTHER_MACHINE), result.output
    return None if result.exit_code else result.stdout.strip()


def gpus_after_boot(*machines, **overrides):
    env = systemd.unit_variables(WORKER) | overrides
    return [run(machine, "service run --worker", **env) for machine in machines]


def test_each_machine_has_its_own_service_and_gpus():
    run("ws1", "service install --worker")
    run("ws2", "service install --worker", **{GPUS: "2"})
    run("ws3", "service install --worker", **{GPUS: "3"})
    assert gpus_after_boot("ws1", "ws2", "ws3", "login") == ["all", "2", "3", None]

    assert "not installed" in run("login", "service uninstall")
    run("ws3", "service uninstall")
    run("ws1", "service uninstall")
    assert gpus_after_boot("ws1", "ws2", "ws3") == [None, "2", None]
    run("ws2", "service uninstall")
    assert not systemd.unit_path(WORKER).exists()


def test_an_override_from_systemctl_edit_takes_precedence():
    run("ws1", "service install --worker", **{GPUS: "1"})
    override = systemd.unit_path(f"{WORKER}.d") / "override.conf"
    override.parent.mkdir()
    override.write_text(f"[Service]\nEnvironment={GPUS}=5\n")
    assert gpus_after_boot("ws1", **{GPUS: "5"}) == ["5"]


@pytest.mark.parametrize(("command", "own"), [("uninstall", None), ("install --worker", "all")])
def test_unlisted_units_stay_on_the_machines_that_have_allowed_a_launcher(home, command, own):
    """Release 0.13 wrote such a list when it found units that were older than the list."""
    run("ws1", "service install --worker")
    unlisted = {systemd.UNIT_NAME: {}, WORKER: {GPUS: "1"}}
    systemd.hosts_path().write_text(json.dumps({"format": 1, "machines": {}, "unlisted": unlisted}))
    for machine in ("ws1", "off"):
        run(machine, f"worker allow {format_key(load_or_create(home / 'laptop').public)}")
    run("login", "keygen")

    run("ws1", f"service {command}")

    assert gpus_after_boot("ws1", "off", "login") == [own, "1", None]


def test_the_units_can_be_removed_without_the_list():
    run("ws1", "service install --worker")
    systemd.hosts_path().unlink()
    run("ws1", "service uninstall")
    assert not systemd.unit_path(WORKER).exists()
