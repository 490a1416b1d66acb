"""If a peer fails to start or stops, the reason is shown on the terminal and by ``doctor``."""

from __future__ import annotations

import resource
import shutil
import socket

import pytest
from support.cli.commands import frogzmq
from support.installation.accounts import LOOPBACK, Account, account
from support.peers.local import Local
from support.peers.processes import Fleet

from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.keys.keys import format_key

pytestmark = [pytest.mark.integration, pytest.mark.linux]


def test_key_duplicated_by_a_cloned_disk_is_reported(user: Account, fleet: Fleet) -> None:
    third = fleet.start()
    me = third.peek()["me"]
    config = f'{LOOPBACK}peers = ["{me["local_endpoint"]}/{format_key(me["key"])}"]\n'
    user.config.write_text(config)
    user.start_peer(user.login, user.login_runtime)
    with Local(user.login_runtime / "peer.sock") as connection:
        original = connection.welcome.who
    frogzmq(third.runtime_dir, "allow", format_key(original.key))
    third.wait_for(lambda snapshot: [row["state"] for row in snapshot["peers"]] == ["up"])
    with account() as clone:
        state = state_dir(clone.login_runtime, clone.login)
        shutil.copytree(state_dir(user.login_runtime, user.login), state)
        clone.config.write_text(config)
        for command, code in (["run", "--nnodes", "2", "report.py"], 2), (["doctor"], 1), (["peers"], 0):
            output = clone.frogzmq(clone.login, *command, code=code)
            assert f"two running peers have the identity {original.peer}" in output
            assert str(state / "keys" / "peer.key") in output


def test_low_open_file_limit_is_reported(user: Account) -> None:
    def lower_limit() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (24, 24))

    output = user.frogzmq(user.login, "run", "report.py", code=2, preexec_fn=lower_limit)
    assert "The limit of 24 open files is too low" in output
    assert "Traceback" not in output
    assert "The limit of 24 open files is too low" in user.frogzmq(user.login, "doctor", code=1)


def test_port_conflict_is_reported_until_a_peer_starts_successfully(user: Account) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        user.config.write_text(LOOPBACK.replace("\nport = 0", f"\nport = {port}"))
        for _ in range(2):  # the second error must not include the output of the first attempt
            with pytest.raises(PeerUnreachable) as caught:
                Client(env=user.login)
            assert str(caught.value).count("Cannot listen on") == 1
    assert f"Cannot listen on 127.0.0.1:{port}" in user.frogzmq(user.cron, "doctor", code=1)
    user.config.write_text(LOOPBACK)
    peer = user.start_peer(user.login, user.login_runtime)
    peer.terminate()
    user.finish(peer)
    assert "Cannot listen" not in user.frogzmq(user.login, "doctor")


def test_doctor_reports_a_killed_peer(user: Account) -> None:
    peer = user.start_peer(user.login, user.login_runtime)
    peer.kill()
    peer.wait()
    assert f"(pid {peer.pid}) was killed" in user.frogzmq(user.login, "doctor")


def test_busy_rank_gets_the_reason_that_its_peer_stopped(user: Account) -> None:
    """The rank's next call fails while sending, before it has read the peer's last message."""
    peer = user.start_peer(user.login, user.login_runtime)
    client = Client(env=user.login)
    try:
        peer.terminate()
        user.finish(peer)
        with pytest.raises(PeerUnreachable, match="the peer has stopped: SIGTERM"):
            client.peek()
    finally:
        client.close()
