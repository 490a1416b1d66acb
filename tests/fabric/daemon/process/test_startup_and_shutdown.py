"""Startup, idling and shutdown of the peer process."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.peers.processes import ROOT, Fleet

from frogzmq.fabric.runtime.directories import PRIVATE_SUBDIR
from frogzmq.fabric.wire import local as local_wire
from frogzmq.fabric.wire.messages.session import Lease, LeaseReply, LocalBye, Stop

pytestmark = pytest.mark.integration

MAX_RSS_BYTES = 80 << 20


def test_peer_starts_responds_and_cleans_up_on_sigterm(fleet: Fleet) -> None:
    peer = fleet.start(name="alpha")
    with peer.local() as local:
        assert local.welcome.who.name == "alpha"
        assert local.welcome.pid == peer.pid
        assert not local.welcome.ephemeral
    assert peer.stop(signal.SIGTERM) == 0
    assert not peer.socket_path.exists()
    assert not peer.shared_memory.exists()


def test_sigint_stops_the_peer(fleet: Fleet) -> None:
    peer = fleet.start()
    assert peer.stop(signal.SIGINT) == 0


def test_stop_request_stops_the_peer(fleet: Fleet) -> None:
    peer = fleet.start()
    with peer.local() as local:
        local.send_json(Stop())
        assert local.read_until_closed()
    assert peer.wait() == 0


def test_restart_keeps_the_peer_id_and_changes_the_instance(fleet: Fleet) -> None:
    peer = fleet.start()
    first = peer.peek()["me"]
    peer.stop()
    second = fleet.start(runtime_dir=peer.runtime_dir).peek()["me"]
    assert first["peer"] == second["peer"]
    assert first["instance"] < second["instance"]


@pytest.mark.cold_start  # it measures the peer's memory
def test_idle_peer_uses_little_memory_and_does_not_poll(fleet: Fleet) -> None:
    peer = fleet.start()
    before = peer.peek()["process"]
    time.sleep(2.0)
    after = peer.peek()["process"]
    assert after["rss_bytes"] - after["shared_bytes"] < MAX_RSS_BYTES
    assert after["cpu_s"] - before["cpu_s"] < 0.1, "an idle peer must not poll"


def test_the_daemon_does_not_load_torch() -> None:
    code = (
        "import sys, frogzmq.fabric.daemon.main; "
        "bad = [m for m in ('torch', 'asyncio', 'typer', 'rich') if m in sys.modules]; "
        "sys.exit(','.join(bad) or 0)"
    )
    env = os.environ | {"PYTHONPATH": os.fspath(ROOT)}
    result = subprocess.run(
        [sys.executable, "-c", code], env=env, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr


def test_second_peer_in_a_directory_exits_and_names_the_first(fleet: Fleet) -> None:
    first = fleet.start()
    second = fleet.start(runtime_dir=first.runtime_dir, ready=False)
    assert second.wait(30.0) == 1
    assert str(first.pid) in second.text()
    assert "FROGZMQ_RUNTIME_DIR" in second.text()
    assert first.accepts_connections(), "the first peer must be unaffected"


def test_new_peer_starts_after_the_previous_one_was_killed(fleet: Fleet) -> None:
    first = fleet.start()
    with first.local() as local:
        local.send(local_wire.encode(Lease(1, 1 << 20)))
        local.expect(LeaseReply)
    first.process.kill()
    first.process.wait()
    assert first.socket_path.exists()
    second = fleet.start(runtime_dir=first.runtime_dir)
    assert second.peek()["arena"]["leased_bytes"] == 0
    assert second.stop() == 0


@pytest.mark.parametrize("setting", ["port", "pub_port"])
def test_port_conflict_names_the_port_and_the_setting(fleet: Fleet, setting: str) -> None:
    used_port = fleet.start().peek()["fabric"]["port"]
    peer = fleet.start(config=f"{setting} = {used_port}", ready=False)
    assert peer.wait(30.0) == 1
    assert f"*:{used_port}" in peer.text()
    assert setting in peer.text()


def test_invalid_setting_is_reported_without_a_traceback(fleet: Fleet) -> None:
    peer = fleet.start(config="lane = 3", ready=False)
    assert peer.wait(30.0) == 1
    assert "'lanes'" in peer.text()
    assert "Traceback" not in peer.text()


def test_disabling_encryption_logs_a_warning(fleet: Fleet) -> None:
    peer = fleet.start(config='encryption = "off"')
    assert "WARNING" in peer.text()
    assert "Encryption is off" in peer.text()
    assert peer.peek()["me"]["key"] == ""


def test_ephemeral_peer_exits_after_its_last_rank(fleet: Fleet) -> None:
    peer = fleet.start(ephemeral=True)
    first = peer.local(torch="2.13")
    second = peer.local(torch="2.13")
    assert first.welcome.ephemeral
    first.close()
    time.sleep(1.5)
    assert peer.process.poll() is None, "one rank is still connected"
    second.send_json(LocalBye(clean=True, reason="done"))
    second.close()
    assert peer.wait() == 0
    assert "all ranks have disconnected" in peer.text()


def test_monitoring_connection_does_not_keep_an_ephemeral_peer_alive(fleet: Fleet) -> None:
    peer = fleet.start(ephemeral=True)
    with peer.local():
        peer.local(torch="2.13").close()
        assert peer.wait() == 0
    assert "all ranks have disconnected" in peer.text()


def test_peer_uses_a_private_subdirectory_if_other_users_have_access(fleet: Fleet, tmp_path: Path) -> None:
    directory = tmp_path / "open"
    directory.mkdir()
    directory.chmod(0o755)
    peer = fleet.start(runtime_dir=directory, ready=False)
    peer.runtime_dir = directory / PRIVATE_SUBDIR
    with peer.wait_ready().local() as local:
        assert local.welcome.pid == peer.pid
    assert peer.runtime_dir.stat().st_mode & 0o777 == 0o700
    assert [path.name for path in directory.iterdir()] == [PRIVATE_SUBDIR]
