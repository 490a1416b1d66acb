"""Requests the acknowledgments from which ``AckMeter`` measures the uplink if there are no TCP statistics.

A mark is an ordinary ``Ping``. A peer answers it with a ``Pong`` on whichever connection it arrives,
so the other machine needs no support for this measurement.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Protocol

import zmq

from frogzmq.fabric.daemon.bandwidth.ack_meter import AckMeter, StreamId
from frogzmq.fabric.daemon.bandwidth.measurement import MIN_PROGRESS_BYTES
from frogzmq.fabric.daemon.bandwidth.scheduler import Lane
from frogzmq.fabric.daemon.transport.link import Link, ReturnLink
from frogzmq.fabric.daemon.transport.sockets import ZmqSocket
from frogzmq.fabric.wire import frames as codec
from frogzmq.fabric.wire.messages.connections import Ping, Pong

FIRST_NONCE = 1 << 62  # The core numbers its own pings from 1.


class ControlSender(Protocol):
    def __call__(self, link: Link | ReturnLink, head: bytes, payload: Any = None) -> bool:
        """Send a message on the link's control connection. Return False if it was dropped."""


class AckRequester:
    """Sends chunks between marks, sends the marks that ``meter`` asks for, and reports the replies to it.

    A lane's stream is identified by its tag, and a control connection's by the link's endpoint.
    """

    def __init__(self, send: ControlSender, mark_dirty: Callable[[ZmqSocket], None]) -> None:
        self.meter = AckMeter()
        self._send = send
        self._mark_dirty = mark_dirty

    def register(self, link: Link | ReturnLink) -> bool:
        """Make a link's connections known to the meter. Return False if they do not leave this machine."""
        host = link.lane_set.host
        if not host or _is_within_machine(link):
            return False
        self.meter.open_stream(link.endpoint, host, is_control=True)
        for lane in link.lane_set.lanes:
            self.meter.open_stream(lane.tag, host, is_control=False)
        return True

    def observe(self, link: Link | ReturnLink, nbytes: int) -> bool:
        """Register the link on which a chunk is about to be sent. Return whether the chunk needs marks."""
        if nbytes < MIN_PROGRESS_BYTES or not self.register(link):
            return False
        host = link.lane_set.host
        if self.meter.bypasses_uplink(host):
            self.meter.on_unmarked(host, nbytes)
            return False
        return True

    def send_on_lane(self, lane: Lane, head: bytes, payload: Any, now: float) -> None:
        """Send a chunk on a lane, with the marks that measure its delivery."""
        if lane.tag not in self.meter.known_lanes:  # It was opened after this chunk was queued.
            lane.send(head, payload, now)
            return
        if self.meter.needs_start_mark(lane.tag, now):
            lane.send_message(self._ping(lane.tag, 0, now))
        lane.send(head, payload, now)
        with suppress(zmq.ZMQError):  # A later mark acknowledges this one too.
            lane.send_message(self._ping(lane.tag, len(payload), now))

    def send_on_control(self, link: Link | ReturnLink, head: bytes, payload: Any) -> bool:
        """Send a small chunk with marks, after ``observe``. Return False if it was dropped."""
        now = time.monotonic()
        if self.meter.needs_start_mark(link.endpoint, now):
            self._send(link, self._ping(link.endpoint, 0, now))
        if not self._send(link, head, payload):
            return False
        self._send(link, self._ping(link.endpoint, len(payload), now))
        return True

    def on_pong(self, pong: Pong) -> None:
        if pong.nonce >= FIRST_NONCE:
            self.meter.on_ack(pong.nonce - FIRST_NONCE, time.monotonic(), time.perf_counter() - pong.sent)

    def poll(self, links: Iterable[Link | ReturnLink], now: float) -> None:
        """Before each sample, forget the streams that are not part of ``links``, and send the due marks."""
        controls = {link.endpoint: link for link in links}
        lanes = {lane.tag: lane for link in controls.values() for lane in link.lane_set.lanes}
        self.meter.retain_streams(controls.keys() | lanes.keys(), now)
        for stream in self.meter.streams_to_probe(now):
            if isinstance(stream, str):
                self._send(controls[stream], self._ping(stream, 0, now))
            elif not lanes[stream].socket.closed:  # A failed send above may have closed its link.
                self._mark_dirty(lanes[stream].socket)
                with suppress(zmq.ZMQError):
                    lanes[stream].send_message(self._ping(stream, 0, now))

    def _ping(self, stream: StreamId, nbytes: int, now: float) -> bytes:
        # On Windows before Python 3.13, ``monotonic`` advances in steps of 15 ms, too coarse for an RTT.
        number = self.meter.mark(stream, nbytes, now)
        return codec.encode(Ping(nonce=FIRST_NONCE + number, sent=time.perf_counter()))


def _is_within_machine(link: Link | ReturnLink) -> bool:
    # An encrypted inbound connection from a loopback address does not count, because it may be relayed.
    host = link.lane_set.host
    return (host.startswith("127.") or host == "::1") and (isinstance(link, Link) or not link.encrypted)
