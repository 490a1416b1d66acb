"""Operations on a single ZeroMQ socket: limits, binding, monitor events and multipart messages."""

from __future__ import annotations

import struct
from collections.abc import Iterator

import zmq

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import limits

ZmqSocket = zmq.Socket[bytes]
ZmqContext = zmq.Context[ZmqSocket]

# Precomputed, because combining the enums costs as much as sending a frame.
NOBLOCK_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_EVENTS = int(zmq.EVENTS)
_READABLE = int(zmq.POLLIN)
_WRITABLE = int(zmq.POLLOUT)
CONTROL_HWM = 20_000  # high-water mark, in messages, at each end of a connection that does not carry chunks


def apply_limits(sock: ZmqSocket, hwm: int) -> ZmqSocket:
    """Apply the size limits and timeouts shared by all sockets to other machines, and return the socket."""
    sock.setsockopt(zmq.LINGER, 0)
    sock.setsockopt(zmq.MAXMSGSIZE, limits.FRAME_BYTES)
    sock.setsockopt(zmq.SNDHWM, hwm)
    sock.setsockopt(zmq.RCVHWM, hwm)
    sock.setsockopt(zmq.HANDSHAKE_IVL, 5_000)
    sock.setsockopt(zmq.CONNECT_TIMEOUT, 5_000)
    return sock


_EVENT = struct.Struct("=hi")  # first frame of a socket monitor event: (event code, value)


def monitor_events(monitor: ZmqSocket) -> Iterator[tuple[int, int]]:
    """Yield (event code, value) for each pending event of a socket monitor."""
    while True:
        try:
            frames = monitor.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return
        yield _EVENT.unpack(frames[0])


def readable(socket: ZmqSocket) -> bool:
    """Return whether a message is waiting. This is 4 times faster than catching ``zmq.Again``.

    A following ``recv`` can still fail, because messages are discarded when their connection closes.
    """
    events = socket.get(_EVENTS)
    assert isinstance(events, int)
    return bool(events & _READABLE)


def writable(socket: ZmqSocket) -> bool:
    """Return whether a message can be queued. Unlike ``socket.poll``, this creates no poller."""
    events = socket.get(_EVENTS)
    assert isinstance(events, int)
    return bool(events & _WRITABLE)


def send_first_frame(socket: ZmqSocket, frame: bytes, flags: int) -> None:
    """Send the first frame of a message. Raises ``zmq.Again`` if the queue is full."""
    try:
        socket.send(frame, flags)
    except zmq.ZMQError:
        socket.getsockopt(zmq.EVENTS)  # makes ZeroMQ register connections established since the last call
        socket.send(frame, flags)


def recv_remaining_frames(socket: ZmqSocket) -> list[zmq.Frame]:
    """Receive the remaining frames of a message.

    Keeps at most one frame more than the protocol allows, and discards the rest of a longer message.
    """
    frames: list[zmq.Frame] = []
    more = True
    while more:
        frame = socket.recv(zmq.NOBLOCK, copy=False)
        more = frame.more
        if len(frames) <= limits.FRAMES:
            frames.append(frame)
    return frames


def bind(socket: ZmqSocket, address: str, setting: str, *ports: int) -> int:
    """Bind to the first free port in ``ports`` (0 means any port) and return its number.

    Raises ``ConfigError``, which names ``setting``, if none of the ports can be bound.
    """
    socket.setsockopt(zmq.IPV6, int(address == "*" or ":" in address))  # "*" is dual-stack if available
    host = f"[{address.strip('[]')}]" if ":" in address else address
    for port in ports:
        try:
            socket.bind(f"tcp://{host}:{port or '*'}")
        except zmq.ZMQError as error:
            failure = f"Cannot listen on {address}:{port}: {error.strerror}"
            continue
        endpoint = socket.getsockopt(zmq.LAST_ENDPOINT)
        assert isinstance(endpoint, bytes)
        return int(endpoint.rstrip(b"\0").rpartition(b":")[2])
    raise ConfigError(
        f"{failure}. Stop the process that uses this port, or choose another port with the setting "
        f"{setting!r} (0 picks a free port)."
    )
