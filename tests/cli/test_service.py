"""``frogzmq service``, with real peers and a fake ``systemctl`` and ``loginctl``."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.installation import fake_systemd
from support.installation.fake_systemd import directives
from support.peers.processes import ROOT
from support.running.waiting import wait_until
from typer.testing import CliRunner

from frogzmq.base.compat import module_command
from frogzmq.cli import worker as worker_commands
from frogzmq.cli.main import app
from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.fabric.config import locate_runtime_dir, runtime_dir, state_dir
from frogzmq.fabric.keys.keys import format_key, load_or_create
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.messages.jobs import JobJoin
from frogzmq.fabric.wire.messages.session import LocalWelcome
from frogzmq.fleet.install.systemd import systemctl
from frogzmq.fleet.remote.worker.main import EXIT_TIMEOUT_S

pytestmark = [pytest.mark.integration, pytest.mark.linux]

LOOPBACK = 'bind = "127.0.0.1"\nport = 0\nbulk_port = 0\ndiscover = false\n'
ONE_RANK = JobJoin(
    job="train", num_ranks=1, node_rank=-1, min_size=1, max_size=1, last_call_s=0.0, timeout_s=60.0
)


class Login:
    """A user's login shell and systemd instance. PATH contains only the fake commands."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.home = root / "my home 100%"
        self.state = root / "systemd"
        self.bin = root / "bin"
        for directory in (self.home, self.state, self.bin, root / "run"):
            directory.mkdir(mode=0o700)
        self.unit = self.home / ".config/systemd/user/frogzmq-peer.service"
        self.worker_unit = self.unit.with_name("frogzmq-worker.service")
        self.settings = self.home / ".config/frogzmq/peer.toml"
        self.settings.parent.mkdir(parents=True)
        self.settings.write_text(LOOPBACK)
        for name in ("systemctl", "loginctl"):
            command = shlex.join([sys.executable, "-IS", fake_systemd.__file__, os.fspath(self.state), name])
            (self.bin / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            (self.bin / name).chmod(0o755)
        shared = {"HOME": str(self.home), "XDG_RUNTIME_DIR": str(root / "run"), "PATH": str(self.bin)}
        (self.state / "manager.json").write_text(json.dumps(shared))
        for name in [name for name in os.environ if name.startswith(("FROGZMQ_", "XDG_", "DBUS_"))]:
            monkeypatch.delenv(name)
        for name, value in (shared | {"PYTHONPATH": os.fspath(ROOT)}).items():
            monkeypatch.setenv(name, value)
        self.peers: list[subprocess.Popen[bytes]] = []

    def run(self, *arguments: str, code: int = 0) -> str:
        result = CliRunner().invoke(app, list(arguments), catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output

    @property
    def service_pid(self) -> int:
        return fake_systemd.main_pid(self.state)

    @property
    def worker_pid(self) -> int:
        return fake_systemd.main_pid(self.state / "worker")

    def peer(self) -> LocalWelcome | None:
        """Return the welcome message of the peer that a job in this shell would use, if one is running."""
        with suppress(PeerUnreachable), PeerQuery(locate_runtime_dir()[0], timeout_s=60) as peer:
            return peer.welcome
        return None

    def start_peer(self) -> subprocess.Popen[bytes]:
        """Start a persistent peer outside systemd, as ``frogzmq join`` does."""
        command = [sys.executable, "-m", "frogzmq.fabric.daemon", "--config", os.fspath(self.settings)]
        self.peers.append(subprocess.Popen(command))
        wait_until(self.peer)
        return self.peers[-1]

    def close(self) -> None:
        fake_systemd.stop(self.state / "worker")
        fake_systemd.stop(self.state)
        for peer in self.peers:
            peer.terminate()
            peer.wait(30)


@pytest.fixture
def login(monkeypatch: pytest.MonkeyPatch) -> Iterator[Login]:
    short_path = tempfile.TemporaryDirectory(prefix="frs-")  # Unix socket paths must be short
    with short_path as root, closing(Login(Path(root), monkeypatch)) as login:
        yield login


def test_service_replaces_the_peer_started_by_join_and_keeps_its_identity(
    login: Login, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", os.fspath(login.home / "state"))  # unknown to systemd
    old_peer = login.start_peer()
    key = login.peer().who.key

    assert f"Stopped the idle peer that was running (pid {old_peer.pid})" in login.run("service", "install")
    assert old_peer.wait(30) == 0
    assert (login.peer().pid, login.peer().who.key) == (login.service_pid, key)
    assert (login.state / "enabled").read_text() == os.fspath(login.unit)
    assert (login.state / "linger").exists()

    assert "loginctl disable-linger" in login.run("service", "uninstall")
    assert login.peer() is None
    assert not login.unit.exists()
    assert not (login.state / "enabled").exists()
    assert format_key(key) in login.run("keygen")
    assert "not installed" in login.run("service", "uninstall")


def test_installing_again_applies_changes_but_never_interrupts_a_job(login: Login) -> None:
    login.unit.parent.mkdir(parents=True)
    login.unit.write_text("# copied by hand\n")
    login.run("service", "install")
    first_pid = login.service_pid
    login.settings.write_text(f'{LOOPBACK}name = "renamed"\n')
    with closing(Client(runtime_dir())) as job:
        job.jobs.join(ONE_RANK)
        assert "systemctl --user restart frogzmq-peer" in login.run("service", "install")
        assert "--force" in login.run("service", "uninstall", code=2)
        assert login.peer().pid == first_pid

    assert "The peer is running" in login.run("service", "install")
    assert (login.peer().pid, login.peer().who.name) == (login.service_pid, "renamed")
    assert login.unit.with_suffix(".service.bak").read_text() == "# copied by hand\n"
    assert (login.state / "calls").read_text().count("enable-linger") == 1
    with closing(Client(runtime_dir())) as job:
        job.jobs.join(ONE_RANK)
        login.run("service", "uninstall", "--force")
    assert login.peer() is None


def test_the_service_takes_over_when_a_busy_peer_exits(login: Login) -> None:
    busy = login.start_peer()
    with closing(Client(runtime_dir())) as job:
        job.jobs.join(ONE_RANK)
        assert f"Another peer (pid {busy.pid})" in login.run("service", "install")
        wait_until(lambda: "Waiting for the peer" in (login.state / "journal").read_text())
        assert login.peer().pid == busy.pid
    busy.send_signal(signal.SIGTERM)
    busy.wait(30)

    def restart_and_query() -> LocalWelcome | None:
        fake_systemd.start(login.state)  # Restart=always
        return login.peer()

    wait_until(restart_and_query)
    assert login.peer().pid == login.service_pid


def test_custom_runtime_directory_and_relative_config_path_reach_the_service(
    login: Login, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(login.settings.parent)
    Path('o"ther %h.toml').write_text(f'{LOOPBACK}name = "other"\n')
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", "~/%t b")
    (login.state / "no-permission").touch()
    output = login.run("service", "install", "--config", 'o"ther %h.toml')
    assert (login.peer().pid, login.peer().who.name) == (login.service_pid, "other")
    assert (login.home / "%t b" / "keys").is_dir()
    assert "Access denied" in output
    assert f"sudo loginctl enable-linger {os.getuid()}" in output


def test_a_peer_that_cannot_start_is_reported_with_its_reason(login: Login) -> None:
    # an address that is not assigned yet
    login.settings.write_text(LOOPBACK.replace("127.0.0.1", "192.0.2.77"))
    output = login.run("service", "install", "--no-linger", code=2)
    assert "systemd keeps retrying" in output
    assert "192.0.2.77" in output
    assert "Lingering is off" in output
    assert not (login.state / "linger").exists()


def test_the_unit_needs_no_settings_and_always_restarts(login: Login) -> None:
    login.settings.unlink()
    unit = login.run("service", "install", "--dry-run")
    assert directives(unit, "ExecStart") == [*module_command("frogzmq"), "service", "run"]
    assert {"FROGZMQ_CONFIG", "FROGZMQ_RUNTIME_DIR"} <= set(directives(unit, "UnsetEnvironment"))
    assert directives(unit, "Restart") == ["always"]
    assert directives(unit, "StartLimitIntervalSec") == ["0"]
    assert directives(unit, "RestartPreventExitStatus") == ["78"]  # a missing address exits with code 2
    assert directives(unit, "RuntimeDirectory") == []  # systemd would delete another peer's socket with it
    assert not login.unit.exists()
    assert not (login.state / "calls").exists()


ANALYZE = shutil.which("systemd-analyze")


@pytest.mark.skipif(ANALYZE is None, reason="needs systemd-analyze")
@pytest.mark.parametrize("name", ["venv", "my venv 100% %h ü", 'o\'brien \\ "${HOME}"'])
def test_systemd_accepts_the_unit(login: Login, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    python = login.home / name / "python"
    python.parent.mkdir()
    python.symlink_to(sys.executable)
    monkeypatch.setattr(sys, "executable", os.fspath(python))
    monkeypatch.setenv("XDG_STATE_HOME", os.fspath(python.parent))
    path = login.state / login.unit.name
    path.write_text(login.run("service", "install", "--dry-run"))
    assert os.fspath(python).replace("$", "$$") in directives(path.read_text(), "ExecStart")[:2]
    result = subprocess.run(
        [ANALYZE, "--user", "verify", path], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, result.stderr
    assert path.name not in result.stderr + result.stdout  # invalid lines cause only warnings


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ("no systemd", "This machine has no systemd"),
        ("no bus", "No medium found. Log in directly"),
        ("bad settings", "Unknown key 'prot'"),
    ],
)
def test_nothing_is_installed_if_it_cannot_work(login: Login, fault: str, expected: str) -> None:
    if fault == "no systemd":
        (login.bin / "systemctl").unlink()
    elif fault == "no bus":
        (login.state / "no-bus").touch()
    else:
        login.settings.write_text("prot = 1\n")
    (line,) = login.run("service", "install", code=2).splitlines()
    assert expected in line
    assert not login.unit.exists()


def test_uninstall_removes_the_files_without_a_user_bus(login: Login) -> None:
    link = login.unit.parent / "default.target.wants" / login.unit.name
    link.parent.mkdir(parents=True)
    login.unit.touch()
    link.symlink_to(login.unit)
    (login.state / "no-bus").touch()
    assert "systemd could not be reached" in login.run("service", "uninstall")
    assert list(login.unit.parent.rglob("*.service")) == []


def test_uninstall_names_the_files_that_stay(login: Login) -> None:
    def listed(*options: str) -> list[Path]:
        lines = login.run("service", "uninstall", *options).splitlines()
        return [Path(line.partition(": ")[2]) for line in lines if line.startswith("  ")]

    assert listed() == [login.settings.parent]
    store, installation = login.home / "big disk", login.home / ".local/share/frogzmq"
    link = login.home / ".local/bin/frogzmq"
    for directory in (installation, link.parent):
        directory.mkdir(parents=True)
    link.symlink_to(installation / "venv-1234/bin/frogzmq")
    login.settings.write_text(f'{LOOPBACK}store_dir = "{store}"\n')
    login.run("service", "install", "--worker")
    state = state_dir(runtime_dir())
    assert listed("--worker") == []
    assert listed() == [state, store, state / "worker", login.settings.parent, installation, link]


def test_the_worker_is_a_second_service_that_uses_the_first_ones_peer(
    login: Login, monkeypatch: pytest.MonkeyPatch
) -> None:
    laptop = load_or_create(login.home / "laptop")
    assert "frogzmq-peer is not installed" in login.run("service", "status", code=1)
    options = ["--allow", format_key(laptop.public), "--hours", "19-7"]
    assert "The worker is running" in login.run("service", "install", "--worker", *options)
    assert login.peer().pid == login.service_pid
    assert f"frogzmq-worker is running (pid {login.worker_pid})" in login.run("service", "status")
    report = login.run("worker", "status")
    assert "Hours: 19:00-07:00" in report
    assert "only this machine" not in report
    assert login.worker_unit.stat().st_mode & 0o077 == 0

    pids = login.service_pid, login.worker_pid
    with monkeypatch.context() as patch:
        busy = SimpleNamespace(jobs=[SimpleNamespace(state=JobState.PREPARING)])
        patch.setattr(worker_commands, "query_status", lambda directory: busy)
        assert "not restarted" in login.run("service", "install", "--worker")
        assert "--force" in login.run("service", "uninstall", "--worker", code=2)
    assert (login.service_pid, login.worker_pid) == pids

    login.run("service", "uninstall", "--worker")
    assert (login.service_pid, login.worker_pid, login.worker_unit.exists()) == (pids[0], 0, False)
    login.run("service", "status", "--worker", code=1)


def test_the_worker_waits_for_the_peers_service_at_boot_and_is_removed_with_it(login: Login) -> None:
    login.run("service", "install", "--worker")
    for state in (login.state / "worker", login.state):
        fake_systemd.stop(state)
    assert "installed, but not running" in login.run("service", "status", code=1)
    systemctl("start", login.worker_unit.name)
    time.sleep(2)  # a worker that did not wait would start a peer of its own
    systemctl("start", login.unit.name)
    wait_until(lambda: worker_commands.query_status(runtime_dir()))
    assert login.peer().pid == login.service_pid
    login.run("service", "uninstall")
    assert (login.peer(), login.worker_pid, list(login.unit.parent.iterdir())) == (None, 0, [])


def test_the_workers_unit_keeps_the_owners_gpu_choice_and_lets_jobs_leave(
    login: Login, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates = ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CLIENT_CERT", "PIP_CERT")
    variables = {
        "CUDA_VISIBLE_DEVICES": "",
        "UV_OFFLINE": "1",
        **dict.fromkeys(certificates, "/lab.pem"),
        "HF_TOKEN": "secret",
        "UV_PUBLISH_TOKEN": "secret",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    peer, _, unit = login.run("service", "install", "--worker", "--dry-run").partition("\n\n# Written")
    assert {"CUDA_VISIBLE_DEVICES=", "UV_OFFLINE=1"} <= set(directives(unit, "Environment"))
    assert {f"{name}=/lab.pem" for name in certificates} <= set(directives(unit, "Environment"))
    assert "secret" not in unit
    assert directives(unit, "NoNewPrivileges") == []  # nvidia-modprobe is setuid
    assert (directives(unit, "After"), directives(unit, "KillMode")) == ([login.unit.name], ["mixed"])
    assert int(directives(unit, "TimeoutStopSec")[0]) > EXIT_TIMEOUT_S
    if ANALYZE is not None:
        paths = [login.state / login.unit.name, login.state / login.worker_unit.name]
        for path, text in zip(paths, [peer, f"# Written{unit}"], strict=True):
            path.write_text(text)
        result = subprocess.run(
            [ANALYZE, "--user", "verify", *paths], capture_output=True, text=True, check=True
        )
        assert "frogzmq-" not in result.stderr + result.stdout


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--allow", "laptop"], "Add --worker"),
        (["--worker", "--allow", "stranger"], "stranger"),
        (["--worker", "--hours", "evenings"], "Invalid hours"),
    ],
)
def test_nothing_is_installed_with_invalid_worker_options(
    login: Login, options: list[str], expected: str
) -> None:
    assert expected in login.run("service", "install", *options, code=2)
    assert not login.unit.parent.exists()
