"""Polling reports the requested events of any number of sockets."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest

from frogzmq.base.platform import PORTABLE, polling, tcp

WAIT_S = 30.0
MakePair = Callable[[], tuple[socket.socket, socket.socket]]


@pytest.fixture
def make_pair() -> Iterator[MakePair]:
    with ExitStack() as stack:
        yield lambda: tuple(map(stack.enter_context, socket.socketpair()))


def test_only_the_requested_events_are_reported(make_pair: MakePair) -> None:
    ours, theirs = make_pair()
    fd = ours.fileno()
    with closing(polling.Poller()) as poller:
        assert poller.poll(0.01) == []
        poller.register(fd, polling.READ)
        assert poller.poll(0.01) == []
        theirs.send(b"x")
        for _ in range(2):  # level-triggered
            assert poller.poll(WAIT_S) == [(fd, polling.READ)]
        for events in (polling.READ | polling.WRITE, 0, polling.WRITE):
            poller.modify(fd, events)
            assert poller.poll(0) == ([(fd, events)] if events else [])
        poller.unregister(fd)
        ours.close()
        assert poller.poll(0) == []


def test_closed_connection_is_readable(make_pair: MakePair) -> None:
    ours, theirs = make_pair()
    assert not polling.wait_for(ours.fileno(), polling.READ, 0.01)
    theirs.close()
    assert polling.wait_for(ours.fileno(), polling.READ, WAIT_S)


@pytest.mark.skipif(PORTABLE, reason="kqueue needs a descriptor")
def test_waiting_needs_no_free_descriptor(make_pair: MakePair) -> None:
    import resource

    ours, _ = make_pair()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1, hard))
    try:
        is_ready = polling.wait_for(ours.fileno(), polling.WRITE, WAIT_S)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert is_ready


@pytest.mark.integration
def test_wakeup_from_another_thread_ends_an_indefinite_wait() -> None:
    with closing(polling.Poller()) as poller, closing(polling.Wakeup()) as wakeup:
        poller.register(wakeup.fd, polling.READ)
        assert not wakeup.clear()
        timer = threading.Timer(0.05, wakeup.set)
        timer.start()
        assert poller.poll(-1) == [(wakeup.fd, polling.READ)]
        timer.join()
        assert wakeup.clear()
        assert poller.poll(0) == []


def test_setting_a_wakeup_never_blocks() -> None:
    with closing(polling.Wakeup()) as wakeup:
        for _ in range(2000):
            wakeup.set()
        assert polling.wait_for(wakeup.fd, polling.READ, WAIT_S)


def test_failed_connect_is_reported_as_writable() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # reserved, but not listening
        sock, code = tcp.start_connect(*unused.getsockname())
        with sock:
            if code == tcp.IN_PROGRESS:
                assert polling.wait_for(sock.fileno(), polling.WRITE, WAIT_S)
                code = tcp.connect_error(sock)
    assert tcp.error_text(code) == "Connection refused"


@pytest.mark.integration
def test_more_sockets_than_one_selector_takes(make_pair: MakePair, monkeypatch: pytest.MonkeyPatch) -> None:
    """On Windows this exceeds the real limit of select()."""
    capacity = polling.SELECTOR_CAPACITY if polling.SELECTOR_CAPACITY < 1024 else 8
    monkeypatch.setattr(polling, "SELECTOR_CAPACITY", capacity)
    pairs = [make_pair() for _ in range(capacity + 5)]
    with closing(polling.Poller()) as poller:
        for ours, _ in pairs:
            poller.register(ours.fileno(), polling.READ)
        assert [len(selector.get_map()) for selector in poller._selectors] == [capacity, 5]
        assert poller.poll(0.02) == []
        for ours, theirs in (pairs[0], pairs[-1]):
            timer = threading.Timer(0.05, theirs.send, [b"x"])
            timer.start()
            assert poller.poll(WAIT_S) == [(ours.fileno(), polling.READ)]
            timer.join()
            ours.recv(1)
