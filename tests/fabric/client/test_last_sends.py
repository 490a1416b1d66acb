"""Completed sends reach a slow peer before their rank disconnects, or the rank reports an error."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator

import numpy as np
import pytest
from support.peers.fakepeer import FakePeer, join_request
from support.ranks.spawned import machine_dirs
from support.running.waiting import HOUR_S

from frogzmq.base.platform.portable import local_socket_stream
from frogzmq.errors import DeadlineExceeded
from frogzmq.fabric.client import client as client_module
from frogzmq.fabric.client import lifecycle
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.messages.point_to_point import SendMessage
from frogzmq.fabric.wire.messages.session import LocalBye

SENDS = 3
MAY_BE_LOST = "Messages that this rank has sent may be lost"


class StalledPeer(FakePeer):
    """Stops reading after the first send, until ``resume`` is set."""

    def __init__(self, directory):
        super().__init__(directory)
        self.resume = threading.Event()

    def _on_sendmessage(self, conn, message):
        self.resume.wait()

    def kill(self):
        self.running = False
        self.resume.set()
        super().kill()


@pytest.fixture
def peer(monkeypatch) -> Iterator[StalledPeer]:
    monkeypatch.setattr(local_socket_stream, "LINGER_S", 0.0)
    monkeypatch.setattr(lifecycle, "_clients", [])
    for name in ("DELIVERY_TIMEOUT_S", "FAILING_TIMEOUT_S"):
        monkeypatch.setattr(client_module, name, HOUR_S)
    (directory,) = machine_dirs(1)
    with StalledPeer(directory) as peer:
        yield peer
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def group(peer) -> GroupHandle:
    """A group whose sends have completed, although the peer has not read them."""
    group = Client(peer.directory).join(join_request(0, 1))
    for tag in range(SENDS):
        group.messages.send(0, tag, "uint8", np.zeros(8, np.uint8)).wait()
    return group


def destroy(group):
    group.close()
    group.client.close()


def destroy_during(error, group):
    try:
        raise error
    finally:
        destroy(group)


@pytest.mark.parametrize("end", [destroy, lambda group: lifecycle._at_exit()], ids=["destroy", "exit"])
def test_a_rank_waits_until_the_peer_has_read_its_sends(peer, group, end, monkeypatch, caplog):
    class ResumingSocket:
        """Resumes the peer only once the rank waits for it."""

        def __getattr__(self, name):
            if name == "recv":
                peer.resume.set()
            return getattr(sock, name)

    sock = group.client.connection._sock
    monkeypatch.setattr(group.client.connection, "_sock", ResumingSocket())
    end(group)
    kinds = [type(message) for message in peer.log]
    assert (kinds.count(SendMessage), kinds[-1]) == (SENDS, LocalBye)
    assert MAY_BE_LOST not in caplog.text


def test_unconfirmed_sends_raise_an_error(group, monkeypatch):
    monkeypatch.setattr(client_module, "DELIVERY_TIMEOUT_S", 0.0)
    with pytest.raises(DeadlineExceeded, match=MAY_BE_LOST):
        destroy(group)


def test_unconfirmed_sends_raise_an_error_if_the_socket_is_too_full_to_leave(group, monkeypatch):
    def time_out(datagram):
        raise BlockingIOError

    class FullSocket:
        def __getattr__(self, name):
            return time_out if name == "send" else getattr(sock, name)

    sock = group.client.connection._sock
    monkeypatch.setattr(group.client.connection, "_sock", FullSocket())
    monkeypatch.setattr(client_module, "DELIVERY_TIMEOUT_S", 0.0)
    with pytest.raises(DeadlineExceeded, match=MAY_BE_LOST):
        destroy(group)


def test_unconfirmed_sends_are_logged_at_exit(group, monkeypatch, caplog):
    monkeypatch.setattr(client_module, "DELIVERY_TIMEOUT_S", 0.0)
    lifecycle._at_exit()
    assert MAY_BE_LOST in caplog.text


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_closing_during_an_exception_waits_briefly_and_keeps_it(group, error, monkeypatch, caplog):
    monkeypatch.setattr(client_module, "FAILING_TIMEOUT_S", 0.0)
    with pytest.raises(error):
        destroy_during(error, group)
    assert MAY_BE_LOST in caplog.text


def test_closing_during_sys_exit_is_no_failure(group, monkeypatch):
    monkeypatch.setattr(client_module, "DELIVERY_TIMEOUT_S", 0.0)
    with pytest.raises(DeadlineExceeded, match=MAY_BE_LOST):
        destroy_during(SystemExit(0), group)


@pytest.mark.parametrize("cause", ["dead peer", "abort", "uncaught exception"])
def test_a_rank_does_not_wait_after_a_failure(peer, group, cause, caplog):
    if cause == "dead peer":
        peer.kill()
    elif cause == "abort":
        group.leave(False, "aborted")
    else:
        group.client.goodbye(False, "ValueError")
    group.client.close()
    assert MAY_BE_LOST not in caplog.text
