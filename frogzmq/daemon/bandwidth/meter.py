"""What this machine's uplink takes, read off the kernel's own count of its TCP connections.

ZeroMQ says when it has taken a message, not when the message has left. The kernel knows for every connection
how many bytes were acknowledged, and how many wait. Where every machine that is sent chunks had to wait for
more, the uplink was the limit, and what all took together is what it takes.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeAlias

from frogzmq.daemon.transport.sockets import TcpInfo, connections, lent, tcp_info

FIRST_MARK = 10_000  # ``TCP_KEEPIDLE`` (seconds) from here on tells connections apart: ZeroMQ does not
EVERY_S = 0.1  # between two readings; long against the round trips of a LAN and one burst
LOOK_S = 1.0  # how long the list of connections is taken to be right
SPAN_S = 1.0  # busy time that makes one measurement: acknowledgements come in lumps, and some of them late
FIRST_SPAN_S = 0.4  # ... and the first: plans wait for all lines, and fast ones are busy for a moment only
SETTLED = 2  # readings that a backlog must last to count: how a transfer begins tells of round trips
# an uplink that was the limit in fewer of so many readings has slack
SLACK = 0.3
SLACK_READINGS = 15
BUSY = 0.8  # part of the time for which a connection must have had bytes under way
RECENT_S = 3.0  # all that were sent chunks so lately must be waiting, or the uplink has slack
BULK = 1 << 16  # bytes in one reading that are chunks, not talk, on an uplink that could be the limit
SOME = 1 << 12  # ... and on any, however thin
QUEUE_S = 0.025  # with such a queue, an uplink is full
APART_S = 10.0  # a near machine without a queue for so long is on the same LAN, not behind the uplink
# a path is lossy where this part of at least so many packets was repeated
LOSSY = 0.002
MANY = 300
FAR_S = 0.04
BBR = b"bbr"
"""Round trip above which a path is long, and congestion control for lossy ones: the usual ones take every
lost packet for a full queue (Cardwell et al. 2016)."""
# ... and below this one: there BBR has perhaps four packets under way
CLOSE_S = 0.002
CUBIC = b"cubic"

Connection: TypeAlias = tuple[int, tuple[Any, ...]]  # descriptor, and name of the other end


class UplinkMeter:
    """Call ``sending`` when chunks leave, and ``read`` when ``due`` has come. Machines go by address."""

    def __init__(self) -> None:
        self.due = math.inf
        self.steers = True  # whether connections are given the congestion control that suits their path
        self.waits: Callable[[], set[str]] = set  # machines for which chunks wait for room
        self.marks: dict[int, int] = {}  # marks of connections (``FIRST_MARK``) -> their descriptors
        self.rough: set[str] = set()  # machines at the end of long and lossy paths
        self.rtt_s: dict[str, float] = {}  # the shortest round trip to each

        # The last reading
        self.read_at = 0.0
        self.took: dict[str, int] = {}  # bytes that each machine took since the one before
        self._beside = 0  # ... of all that, where nothing waited: talk with others goes on in one's outage
        self.total: dict[str, int] = {}  # ... and in all readings so far
        self.queues: dict[str, float] = {}  # where something waited: seconds that bytes stand in queues
        self._queued_at: dict[str, float] = {}  # when that was long
        self._sent_at: dict[str, float] = {}  # when a machine last received bulk data or bypassed a queue
        self._queued = set[str]()  # machines to which everything stood in a queue, if that was so for all
        self._waits = set[str]()
        self._infos: dict[Connection, TcpInfo] = {}
        self._connections: list[Connection] = []
        self._listed_at = -math.inf
        self._steered: set[Connection] = set()  # those whose congestion control was set, or could not be

        # The present measurement
        self.full = False  # there was a queue during all of the last one
        self._queue_s = math.inf  # the shortest in this one
        # bytes that left in busy time, and that time
        self._acked = 0
        self._spent = 0.0
        # the same since bytes worth speaking of arrived anywhere
        self._little = 0
        self._still_s = 0.0
        self._span_s = FIRST_SPAN_S  # how much of it is needed
        self._full = 0  # readings in a row with a backlog
        self._readings = self._limits = 0  # before the first rate; and those at the limit

    def sending(self, now: float) -> None:
        if self.due == math.inf:
            self._infos = self._read_all(now)
            # While nothing is sent there is no queue, and that says nothing about the way: see ``apart``.
            self._queued_at = {machine: at + now - self.read_at for machine, at in self._queued_at.items()}
            self.read_at = now
            self.due = now + EVERY_S

    def read(self, now: float) -> float | None:
        """Bits per second that left in the last ``SPAN_S`` of busy time; None where that is not over.

        Infinity, once: nothing was measured because others are the limit.
        """
        passed = now - self.read_at
        limit = self._compare(now, passed)
        tells = limit or max(self.took.values(), default=0) >= BULK  # talk fills no uplink
        if self._readings < SLACK_READINGS and tells:
            self._readings += 1
            self._limits += limit
            if self._readings == SLACK_READINGS and self._limits < SLACK * SLACK_READINGS:
                return math.inf
        # Else another uplink was the limit, or what came to be sent.
        self._full = self._full + 1 if limit else 0
        if not limit or (self._full <= SETTLED and not self._queued):
            return None
        took = sum(self.took.values())
        if self._is_still(took - self._beside, passed):
            self._full = 0
            self._acked = 0
            self._spent = 0.0
            self._queue_s = math.inf
            return None
        self._acked += took
        self._spent += passed
        self._queue_s = min(self._queue_s, *self.queues.values()) if self.queues else 0.0
        if self._spent < self._span_s or self._still_s:  # ... or an outage may have begun
            return None
        self._readings = SLACK_READINGS
        self._span_s = SPAN_S
        rate = self._acked * 8 / self._spent
        self._acked = 0
        self._spent = 0.0
        self.full = self._queue_s >= QUEUE_S
        self._queue_s = math.inf
        return rate

    def _is_still(self, took: int, passed: float) -> bool:
        """Whether nothing has arrived for long: an outage, which says nothing of what the uplink takes."""
        self._little = self._little + took
        self._still_s = self._still_s + passed
        still = self._little < SOME
        if not still:
            self._little = 0
            self._still_s = 0.0
        return still and self._still_s >= SPAN_S

    def _compare(self, now: float, passed: float) -> bool:
        """Take a reading, ``passed`` seconds after the last one. True: the uplink was the limit meanwhile."""
        # A connection that was not there at the last reading has sent all its bytes since.
        unknown = TcpInfo() if self._listed_at >= self.read_at else None
        before, self._infos, self.read_at = self._infos, self._read_all(now), now
        waited, self._waits = self._waits, self.waits()
        waiting = waited & self._waits
        self.due = now + EVERY_S if self._waits else math.inf
        self.took = {}
        self.queues = {}
        self._beside = 0
        delays: dict[str, float] = {}  # like ``queues``, but also for connections without a backlog
        for key, new in self._infos.items():
            old = before.get(key, unknown)
            machine = key[1][0]
            if old is None:
                continue
            took = max(_arrived(new) - _arrived(old), 0)
            self.took[machine] = self.took.get(machine, 0) + took
            backlog = old.waiting or new.waiting or machine in waited | self._waits
            self._beside += 0 if backlog else took
            if took >= SOME:
                queue_s = new.rtt_us / 1e6 - self.rtt_s[machine]
                delays[machine] = max(queue_s, delays.get(machine, 0.0))
                if backlog:
                    self.queues[machine] = min(queue_s, self.queues.get(machine, math.inf))
            busy_us = new.busy_us - new.limited_us - (old.busy_us - old.limited_us)
            if busy_us > 0:
                self.due = now + EVERY_S
            if busy_us >= BUSY * passed * 1e6 and old.waiting and new.waiting:
                waiting.add(machine)
        self.total |= {machine: nbytes + self.total.get(machine, 0) for machine, nbytes in self.took.items()}
        self._sent_at |= {machine: now for machine, nbytes in self.took.items() if nbytes >= BULK}
        self._sent_at |= dict.fromkeys(self._bypassing(delays), now)
        recent = {machine for machine, at in self._sent_at.items() if now - at < RECENT_S}
        queued = {machine for machine, queue_s in self.queues.items() if queue_s >= QUEUE_S}
        self._queued_at |= dict.fromkeys(queued, now)
        before_queued, self._queued = self._queued, queued if recent <= queued else set()
        return (bool(waiting) and recent <= waiting) or bool(before_queued and self._queued)

    def _bypassing(self, delays: dict[str, float]) -> list[str]:
        """Remote machines whose data arrived without delay while data for another machine was queued.

        A queue on the uplink delays all of them, so this queue is elsewhere: on the other machine's downlink,
        or on its uplink, where it delays acknowledgments. However little these machines received, they show
        that the uplink has spare capacity. Machines on the same LAN show nothing: they do not use the uplink.
        """
        longest = max(self.queues.values(), default=0.0)
        return [
            machine
            for machine, delay in delays.items()
            if delay < min(QUEUE_S, longest - QUEUE_S) and self.rtt_s[machine] >= CLOSE_S
        ]

    def apart(self, machine: str) -> bool:
        """Whether the way to a machine does not lead through the uplink that others are behind."""
        near = self.rtt_s.get(machine, math.inf) < CLOSE_S
        return near and self.read_at - self._queued_at.get(machine, -math.inf) > APART_S

    @property
    def moving(self) -> frozenset[str]:
        return frozenset(machine for machine, nbytes in self.took.items() if nbytes >= SOME)

    def _read_all(self, now: float) -> dict[Connection, TcpInfo]:
        if now >= self._listed_at + LOOK_S:
            self._listed_at = now
            self._list()
        infos = {key: info for key in self._connections if (info := tcp_info(key[0])) is not None}
        # A connection that began while the uplink was full has never seen the path idle.
        least = dict[str, float]()
        for (_, name), info in infos.items():
            least[name[0]] = min(info.least_rtt_us / 1e6, least.get(name[0], math.inf))
        self.rtt_s |= least
        self._steered &= infos.keys()
        for key, info in infos.items():
            machine = key[1][0]
            lossy = info.packets >= MANY and info.repeated >= LOSSY * info.packets
            if lossy and least[machine] >= FAR_S:
                self.rough.add(machine)
            lossy = lossy or machine in self.rough
            if self.steers and (lossy or least[machine] < CLOSE_S) and key not in self._steered:
                self._steered.add(key)
                _steer(key[0], BBR if lossy else CUBIC)
        return infos

    def _list(self) -> None:
        """Find the connections that leave the machine, and those of them that are marked.

        Others are behind no uplink, and only get their congestion control here: BBR's timers would cost time.
        """
        self.marks.clear()
        self._connections = []
        for sock, name, leaves in connections():
            if leaves:
                self._connections.append((sock.fileno(), name))
                with suppress(OSError):
                    mark = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
                    if mark >= FIRST_MARK:
                        self.marks[mark] = sock.fileno()
            elif self.steers:
                _steer(sock.fileno(), CUBIC)


def _arrived(info: TcpInfo) -> int:
    """Bytes, with what came after a lost packet: else a repeated one brings a round trip's bytes at once."""
    return info.acked + info.beyond * info.mss


def _steer(fd: int, control: bytes) -> None:
    """Have a connection use another congestion control, where this machine's kernel offers it to us."""
    with suppress(OSError), lent(fd) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, control)
