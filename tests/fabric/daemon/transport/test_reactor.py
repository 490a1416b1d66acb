"""Draining ZeroMQ sockets: an error or a spurious wakeup must not cause missed messages."""

from __future__ import annotations

from contextlib import closing

import pytest
import zmq

from frogzmq.base.platform import polling
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.transport.reactor import Sockets


def test_error_while_draining_one_socket_does_not_starve_any_socket() -> None:
    with closing(polling.create_poller()) as poller:
        sockets = Sockets(Counters(), poller)
        pairs = [sockets.context.socket(0) for _ in range(3)]
        read: list[int] = []
        faults = [1, 1, 1]

        def drain(number: int) -> bool:
            if faults[number]:
                faults[number] = 0
                raise LookupError(number)
            read.append(number)
            return False

        for number, pair in enumerate(pairs):
            sockets.watch(pair, lambda number=number: drain(number))
        for _ in pairs:
            with pytest.raises(LookupError):
                sockets.drain()
        assert sockets.has_unread
        sockets.drain()
        assert sorted(read) == [0, 1, 2]
        assert not sockets.has_unread
        sockets.context.destroy(linger=0)


def test_socket_still_signals_messages_after_a_spurious_wakeup() -> None:
    with closing(polling.create_poller()) as poller:
        sockets = Sockets(Counters(), poller)
        reader = sockets.context.socket(zmq.PULL)
        writer = sockets.context.socket(zmq.PUSH)
        read: list[bytes] = []
        reader.bind("inproc://chunks")
        sockets.watch_messages(reader, lambda frame, more: read.append(frame.bytes))
        sockets.drain()

        def serve() -> None:
            ((fd, _),) = poller.poll(20)
            assert sockets.mark_ready(fd)
            sockets.drain()

        writer.connect("inproc://chunks")  # This wakes the reader without delivering a message.
        serve()
        assert not read
        for count in (1, 3):
            read.clear()
            for _ in range(count):
                writer.send(b"chunk")
            serve()
            assert read == [b"chunk"] * count
        assert not poller.poll(0)
        sockets.context.destroy(linger=0)
