"""How ranks and commands find a real peer, or fail to, through either implementation of the local socket."""

from __future__ import annotations

import signal

import pytest
from support.installation.accounts import Account
from support.running.waiting import wait_until

from frogzmq.base.platform import NAME, PORTABLE, local_socket, processes
from frogzmq.errors import DeadlineExceeded
from frogzmq.fabric.runtime import directories
from frogzmq.fabric.runtime.control import ControlConnection

pytestmark = [pytest.mark.integration, pytest.mark.linux]


def test_the_other_implementation_gets_an_error_instead_of_a_second_peer(user: Account) -> None:
    peer = user.start_peer(user.login, user.login_runtime)
    other = {"FROGZMQ_PLATFORM": "linux" if PORTABLE else "portable"}
    advice = f"FROGZMQ_PLATFORM={NAME} frogzmq peer --stop"
    assert advice in user.finish(user.python(user.login | other, "report.py"), code=1)
    assert advice in user.frogzmq(user.cron | other, "peer", code=2)
    assert user.processes() == [peer.pid]


def test_a_suspended_peer_is_reported_and_still_counts_as_running(user: Account) -> None:
    peer = user.start_peer(user.login, user.login_runtime)
    peer.send_signal(signal.SIGSTOP)
    try:
        wait_until(lambda: processes.is_stopped(peer.pid), "the peer to be suspended")
        assert directories.is_listening(user.login_runtime)
        with pytest.raises(DeadlineExceeded, match="may be suspended"):
            ControlConnection(user.login_runtime, user.login, timeout_s=0.2)
    finally:
        peer.send_signal(signal.SIGCONT)


@pytest.mark.skipif(not PORTABLE, reason="an abstract socket has no file")
def test_a_deleted_beacon_is_restored(user: Account) -> None:
    peer = user.start_peer(user.login, user.login_runtime)
    address = directories.beacon_address(user.login_runtime, user.login)
    address.unlink()
    wait_until(lambda: local_socket.listener_pid(address), "the beacon to be restored")
    assert user.job(user.cron)["pid"] == peer.pid
