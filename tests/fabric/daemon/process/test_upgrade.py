"""After an upgrade, an idle peer of an older release is replaced. The tests run the real release 0.13.0."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.installation.accounts import LOOPBACK, Account, accepts, is_running
from support.peers.local import Local
from support.peers.processes import ROOT, peer_module
from support.running.forked import COLD
from support.running.waiting import wait_until

import frogzmq
from frogzmq.base.platform import processes
from frogzmq.errors import VersionMismatch
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.runtime import directories, process, upgrade
from frogzmq.fabric.runtime.control import ControlConnection
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fleet.remote.worker.lock import OTHER_PROTOCOL_TEXT, has_worker_with_other_protocol

pytestmark = [pytest.mark.integration, pytest.mark.linux]

OLD_RELEASE = "927c0397"
USER_SERVICE = "0::/user.slice/user-1000.slice/user@1000.service/app.slice/frogzmq-peer.service\n"
SYSTEMCTL = """#!/bin/sh
echo "$XDG_RUNTIME_DIR $*" >> "$HOME/systemctl.log"
"{python}" -m frogzmq peer --stop
PYTHONPATH="{source}" "{python}" -P -m {module} < /dev/null > /dev/null 2>&1 &
"""


@pytest.fixture(scope="module")
def old_release(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment variables that make Python import the older release."""
    archive = subprocess.run(
        ["git", "archive", OLD_RELEASE, "frogzmq"], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip("needs the repository's history")
    directory = tmp_path_factory.mktemp("release")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return {"PYTHONPATH": str(directory), "PYTHONDONTWRITEBYTECODE": ""}


def start_relabeled_peer(user: Account, version: str, protocol: int) -> subprocess.Popen[str]:
    """Start this release's peer under another version number."""
    code = (
        f"import frogzmq; frogzmq.__version__ = {version!r}\n"
        f"from frogzmq.fabric.wire import messages; messages.PROTOCOL = {protocol}\n"
        "from frogzmq.fabric.daemon.main import main; main([])"
    )
    peer = user.python(user.login | {COLD: "1"}, "-c", code)  # the changes must precede the other imports
    wait_until(lambda: accepts(user.login_runtime), "the peer to listen")
    return peer


def fake_cgroup(monkeypatch: pytest.MonkeyPatch, cgroup: str) -> None:
    monkeypatch.setattr(processes, "control_groups_of", lambda pid: cgroup.splitlines())


def test_idle_peer_is_replaced_by_a_persistent_one_with_the_same_settings(
    user: Account, old_release: dict[str, str]
) -> None:
    (user.root / "own.toml").write_text(f'{LOOPBACK}name = "kept"\n')
    peer = user.start_peer(user.login | old_release, user.login_runtime, "--config", "own.toml")
    ranks = [user.python(user.login, "report.py") for _ in range(2)]
    first, second = (user.report(user.finish(rank)) for rank in ranks)
    assert first["pid"] == second["pid"]
    assert (first["version"], first["name"], first["ephemeral"]) == (frogzmq.__version__, "kept", False)
    assert f"kept ({first['peer']})" in user.finish(peer)


@pytest.mark.parametrize("command", ["invite", "peer"])
def test_commands_that_start_a_peer_replace_it_too(
    user: Account, old_release: dict[str, str], command: str
) -> None:
    peer = user.start_peer(user.login | old_release, user.login_runtime)
    started = user.python(user.login, "-m", "frogzmq", command)
    user.finish(peer)
    wait_until(lambda: accepts(user.login_runtime), "the new peer to listen")
    with ControlConnection(user.login_runtime, user.login) as successor:
        assert successor.protocol == PROTOCOL
    if command == "invite":
        user.finish(started)


def test_busy_peer_is_not_replaced_but_can_be_restarted(user: Account, old_release: dict[str, str]) -> None:
    peer = user.start_peer(user.login | old_release, user.login_runtime)
    rank = user.start_rank(user.login | old_release)
    error = user.frogzmq(user.login, "run", "report.py", code=2)
    assert f"a job is using it (pid {rank.pid})" in error
    assert error.strip().endswith("run: frogzmq peer --restart")
    assert "run: frogzmq peer --restart" in user.frogzmq(user.login, "doctor", code=1)
    assert peer.poll() is None

    output = user.frogzmq(user.login, *error.rpartition("run: frogzmq")[2].split())
    assert not is_running(peer.pid)
    report = user.job(user.login)
    assert f"(pid {report['pid']})" in output
    assert not report["ephemeral"]


@pytest.mark.parametrize("protocol", [PROTOCOL - 1, PROTOCOL])
def test_a_worker_replaces_an_outdated_peer_and_keeps_its_lock(user: Account, protocol: int) -> None:
    peer = start_relabeled_peer(user, "0.0.1", protocol)
    worker = user.python(user.login, "-m", "frogzmq", "worker")
    assert any("runs jobs from" in line for line in worker.stdout)
    user.finish(peer)
    assert upgrade.has_worker(user.login_runtime, user.login)
    worker.terminate()
    user.finish(worker)


def test_a_worker_that_outlives_an_upgrade_is_reported(user: Account, old_release: dict[str, str]) -> None:
    old_env = user.login | old_release
    peer = user.start_peer(old_env, user.login_runtime)
    worker = user.python(old_env, "-m", "frogzmq", "worker")
    assert any("runs jobs from" in line for line in worker.stdout)
    for command in (["jobs"], ["peer"], ["run", "report.py"]):
        assert "run: frogzmq upgrade" in user.frogzmq(user.login, *command, code=2)
    for command, code in (("status", 1), ("drain", 2)):
        assert OTHER_PROTOCOL_TEXT in user.frogzmq(user.login, "worker", command, code=code)
    assert peer.poll() is None

    user.frogzmq(user.login, "peer", "--restart")
    assert f"BAD  {OTHER_PROTOCOL_TEXT}" in user.frogzmq(user.login, "doctor", code=1)
    assert OTHER_PROTOCOL_TEXT in user.frogzmq(user.login, "worker", "status", code=1)
    assert OTHER_PROTOCOL_TEXT in user.frogzmq(user.login, "worker", code=2)

    worker.terminate()
    user.finish(worker)
    state = directories.state_dir(user.login_runtime, user.login)
    assert not has_worker_with_other_protocol(state)
    worker = user.python(user.login, "-m", "frogzmq", "worker")
    assert any("runs jobs from" in line for line in worker.stdout)
    assert not has_worker_with_other_protocol(state)


def test_stop_works_on_an_older_peer(user: Account, old_release: dict[str, str]) -> None:
    peer = user.start_peer(user.login | old_release, user.login_runtime)
    assert f"(pid {peer.pid})" in user.frogzmq(user.login, "peer", "--stop")
    user.finish(peer)


def test_a_newer_peer_is_not_replaced(user: Account) -> None:
    peer = start_relabeled_peer(user, "99.0.0", PROTOCOL + 1)
    with pytest.raises(VersionMismatch, match="runs frogzmq 99.0.0.*Upgrade frogzmq in this environment"):
        Client(env=user.login)
    assert peer.poll() is None


def test_an_older_peer_with_this_protocol_is_used_while_busy_and_replaced_when_idle(user: Account) -> None:
    peer = start_relabeled_peer(user, "0.2.9", PROTOCOL)
    with Local(user.login_runtime / "peer.sock", torch="2.13"):
        with ControlConnection(user.login_runtime, user.login) as control:
            assert not control.stop_if_idle()
        client = Client(env=user.login)
        client.close()
        assert client.welcome.pid == peer.pid
    client = Client(env=user.login)
    client.close()
    assert client.welcome.who.version == frogzmq.__version__


@pytest.mark.parametrize("unit_is_upgraded", [True, False])
def test_the_user_service_is_restarted_through_systemd(
    user: Account, old_release: dict[str, str], monkeypatch: pytest.MonkeyPatch, unit_is_upgraded: bool
) -> None:
    systemctl = user.root / "systemctl"
    source = ROOT if unit_is_upgraded else old_release["PYTHONPATH"]
    module = peer_module({"PYTHONPATH": source})
    systemctl.write_text(SYSTEMCTL.format(python=sys.executable, source=source, module=module))
    systemctl.chmod(0o700)
    user.start_peer(user.login | old_release, user.login_runtime)
    fake_cgroup(monkeypatch, USER_SERVICE)
    env = user.cron | {"PATH": f"{user.root}:{os.environ['PATH']}"}
    if unit_is_upgraded:
        Client(user.login_runtime, env).close()
    else:
        with pytest.raises(VersionMismatch, match="another installation.*frogzmq service install"):
            Client(user.login_runtime, env)
    calls = Path(env["HOME"], "systemctl.log").read_text()
    assert calls == f"{user.login['XDG_RUNTIME_DIR']} --user restart frogzmq-peer.service\n"


def test_a_system_service_is_not_replaced_and_the_error_names_systemctl(
    user: Account, old_release: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = user.start_peer(user.login | old_release, user.login_runtime)
    fake_cgroup(monkeypatch, "0::/system.slice/frogzmq-peer.service\n")
    with pytest.raises(VersionMismatch, match="run: sudo systemctl restart frogzmq-peer.service"):
        Client(env=user.login)
    assert peer.poll() is None


def test_a_peer_that_a_cron_job_started_does_not_belong_to_a_service(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_cgroup(monkeypatch, "0::/system.slice/cron.service\n")
    assert process.systemd_unit_of(os.getpid()) is None
