"""Both implementations of polling behave alike, and the portable one takes any number of sockets."""

from __future__ import annotations

import importlib
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from types import ModuleType

import pytest

from frogzmq.base.platform import NAME, tcp
from frogzmq.base.platform.portable import polling as portable

WAIT_S = 30.0
MakePair = Callable[[], tuple[socket.socket, socket.socket]]


@pytest.fixture(params=sorted({NAME, "portable"}))
def polling(request: pytest.FixtureRequest) -> ModuleType:
    return importlib.import_module(f"frogzmq.base.platform.{request.param}.polling")


@pytest.fixture
def make_pair() -> Iterator[MakePair]:
    with ExitStack() as stack:
        yield lambda: tuple(map(stack.enter_context, socket.socketpair()))


def test_only_the_requested_events_are_reported(polling: ModuleType, make_pair: MakePair) -> None:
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


def test_closed_connection_is_readable(polling: ModuleType, make_pair: MakePair) -> None:
    ours, theirs = make_pair()
    assert not polling.wait_for(ours.fileno(), polling.READ, 0.01)
    theirs.close()
    assert polling.wait_for(ours.fileno(), polling.READ, WAIT_S)


@pytest.mark.integration
def test_wakeup_from_another_thread_ends_an_indefinite_wait(polling: ModuleType) -> None:
    with closing(polling.Poller()) as poller, closing(polling.Wakeup()) as wakeup:
        poller.register(wakeup.fd, polling.READ)
        assert not wakeup.clear()
        timer = threading.Timer(0.05, wakeup.set)
        timer.start()
        assert poller.poll(-1) == [(wakeup.fd, polling.READ)]
        timer.join()
        assert wakeup.clear()
        assert poller.poll(0) == []


def test_setting_a_wakeup_never_blocks(polling: ModuleType) -> None:
    with closing(polling.Wakeup()) as wakeup:
        for _ in range(2000):
            wakeup.set()
        assert polling.wait_for(wakeup.fd, polling.READ, WAIT_S)


def test_failed_connect_is_reported_as_writable(polling: ModuleType) -> None:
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
    capacity = portable.SELECTOR_CAPACITY if portable.SELECTOR_CAPACITY < 1024 else 8
    monkeypatch.setattr(portable, "SELECTOR_CAPACITY", capacity)
    pairs = [make_pair() for _ in range(capacity + 5)]
    with closing(portable.Poller()) as poller:
        for ours, _ in pairs:
            poller.register(ours.fileno(), portable.READ)
        assert [len(selector.get_map()) for selector in poller._selectors] == [capacity, 5]
        assert poller.poll(0.02) == []
        for ours, theirs in (pairs[0], pairs[-1]):
            timer = threading.Timer(0.05, theirs.send, [b"x"])
            timer.start()
            assert poller.poll(WAIT_S) == [(ours.fileno(), portable.READ)]
            timer.join()
            ours.recv(1)
