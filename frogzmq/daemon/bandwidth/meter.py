"""Measures this machine's uplink bandwidth from the kernel's statistics for its TCP connections.

ZeroMQ reports only that it has accepted a message, not that the message has been sent. The kernel knows, for
every connection, how many bytes were acknowledged and how many are still queued. If there is a backlog for
every machine that is receiving chunks, the uplink is the bottleneck, and their combined throughput is its
bandwidth.

A *sample* is one reading of all connections. A *measurement* combines the samples of one window of busy time.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeAlias

from frogzmq.daemon.transport.sockets import TcpInfo, connections, lent, tcp_info

# ZeroMQ does not say which descriptor belongs to which socket. Each lane is therefore tagged with a unique
# ``TCP_KEEPIDLE`` value (in seconds), starting at this one, that can be read back from the descriptor.
FIRST_MARK = 10_000
EVERY_S = 0.1  # long compared with a LAN's RTT and with a single burst
LOOK_S = 1.0  # how long the cached list of connections is used
SPAN_S = 1.0  # Busy time per measurement. Acknowledgments arrive in bursts, and some of them are late.
# The first measurement is shorter. Plans need a rate for every uplink, and fast ones are only briefly busy.
FIRST_SPAN_S = 0.4
SETTLED = 2  # The first samples of a backlog are skipped, because the start of a transfer is latency-bound.
# The uplink has spare capacity if it was the bottleneck in less than this fraction of the first samples.
SLACK = 0.3
SLACK_READINGS = 15
BUSY = 0.8  # fraction of a sample during which a connection must have had data in flight
RECENT_S = 3.0  # The uplink is the bottleneck only if all machines sent chunks this recently have a backlog.
# Bytes per sample that indicate chunks, not control traffic, on a potentially limiting uplink.
BULK = 1 << 16
SOME = 1 << 12  # The same threshold for any uplink, however slow.
QUEUE_S = 0.025  # queueing delay at which the uplink counts as saturated
APART_S = 10.0  # A low-latency machine without queueing for this long is on the LAN, not behind the uplink.
# A path is lossy if at least this fraction of its packets was retransmitted, given this minimum of packets.
LOSSY = 0.002
MANY = 300
FAR_S = 0.04  # RTT from which a path counts as high-latency
BBR = b"bbr"
"""Congestion control for lossy paths. The usual algorithms treat every lost packet as congestion, but BBR
does not (Cardwell et al. 2016)."""
# Paths with an RTT below this use CUBIC, because BBR would keep only about four packets in flight on them.
CLOSE_S = 0.002
CUBIC = b"cubic"

Connection: TypeAlias = tuple[int, tuple[Any, ...]]  # (file descriptor, remote socket address)


class UplinkMeter:
    """Estimates the uplink's bandwidth, and selects each connection's congestion control algorithm.

    Call ``start_sampling`` when chunks are sent, and ``sample`` once ``deadline`` has passed. Machines are
    identified by IP address.
    """

    def __init__(self) -> None:
        self.due = math.inf
        self.steers = True  # whether to set each connection's congestion control to suit its path
        self.waits: Callable[[], set[str]] = set  # returns the machines with chunks queued in the scheduler
        self.marks: dict[int, int] = {}  # lane tag (see ``FIRST_TAG``) -> file descriptor
        self.rough: set[str] = set()  # machines on lossy, high-latency paths
        self.rtt_s: dict[str, float] = {}  # minimum RTT to each machine

        # State as of the last sample
        self.read_at = 0.0
        self.took: dict[str, int] = {}  # bytes that each machine acknowledged since the previous sample
        # The part of those bytes on connections without a backlog. Control traffic to other machines
        # continues during one machine's outage, and must not hide that outage.
        self._beside = 0
        self.total: dict[str, int] = {}  # bytes that each machine acknowledged over all samples
        self.queues: dict[str, float] = {}  # queueing delay in seconds, for machines with a backlog
        self._queued_at: dict[str, float] = {}  # when a machine's queueing delay last indicated saturation
        self._sent_at: dict[str, float] = {}  # when a machine last received bulk data or bypassed a queue
        # Machines with a saturation-level delay. Empty unless all recent receivers of chunks had one.
        self._queued = set[str]()
        self._waits = set[str]()
        self._infos: dict[Connection, TcpInfo] = {}
        self._connections: list[Connection] = []
        self._listed_at = -math.inf
        self._steered: set[Connection] = set()  # congestion control has been set, or setting it failed

        # State of the current measurement
        self.full = False  # whether the uplink was saturated throughout the last completed measurement
        self._queue_s = math.inf  # shortest queueing delay so far
        # Bytes acknowledged while the uplink was the bottleneck, and the duration of those samples.
        self._acked = 0
        self._spent = 0.0
        # Bytes acknowledged and time elapsed since the last significant progress, for detecting an outage.
        self._little = 0
        self._still_s = 0.0
        self._span_s = FIRST_SPAN_S  # busy time that this measurement needs
        self._full = 0  # consecutive samples with a backlog
        # Samples taken before the first result, and how many of them found the uplink to be the bottleneck.
        self._readings = self._limits = 0

    def sending(self, now: float) -> None:
        """Start sampling if the meter is idle."""
        if self.due == math.inf:
            self._infos = self._read_all(now)
            # The absence of queueing while idle says nothing about a path, so skip the idle time for the
            # purposes of ``bypasses_uplink``.
            self._queued_at = {machine: at + now - self.read_at for machine, at in self._queued_at.items()}
            self.read_at = now
            self.due = now + EVERY_S

    def read(self, now: float) -> float | None:
        """Take a sample. If it completes a measurement, return the rate in bits per second, otherwise None.

        Returns infinity at most once, if no rate could be measured because the bottleneck is elsewhere.
        """
        elapsed_s = now - self.read_at
        is_bottleneck = self._compare(now, elapsed_s)
        # Samples that contain only control traffic are ignored, because it cannot saturate an uplink.
        informative = is_bottleneck or max(self.took.values(), default=0) >= BULK
        if self._readings < SLACK_READINGS and informative:
            self._readings += 1
            self._limits += is_bottleneck
            if self._readings == SLACK_READINGS and self._limits < SLACK * SLACK_READINGS:
                return math.inf
        # Without a backlog, the limit was another machine's link or the supply of data to send.
        self._full = self._full + 1 if is_bottleneck else 0
        if not is_bottleneck or (self._full <= SETTLED and not self._queued):
            return None
        acked_bytes = sum(self.took.values())
        if self._is_still(acked_bytes - self._beside, elapsed_s):
            self._full = 0
            self._acked = 0
            self._spent = 0.0
            self._queue_s = math.inf
            return None
        self._acked += acked_bytes
        self._spent += elapsed_s
        self._queue_s = min(self._queue_s, *self.queues.values()) if self.queues else 0.0
        if self._spent < self._span_s or self._still_s:  # Also wait if an outage may have begun.
            return None
        self._readings = SLACK_READINGS
        self._span_s = SPAN_S
        rate = self._acked * 8 / self._spent
        self._acked = 0
        self._spent = 0.0
        self.full = self._queue_s >= QUEUE_S
        self._queue_s = math.inf
        return rate

    def _is_still(self, acked_bytes: int, elapsed_s: float) -> bool:
        """Return whether almost nothing has been acknowledged for a whole measurement window.

        That is an outage, which says nothing about the uplink's bandwidth.
        """
        self._little = self._little + acked_bytes
        self._still_s = self._still_s + elapsed_s
        stalled = self._little < SOME
        if not stalled:
            self._little = 0
            self._still_s = 0.0
        return stalled and self._still_s >= SPAN_S

    def _compare(self, now: float, elapsed_s: float) -> bool:
        """Update the per-machine statistics. Return whether the uplink was the bottleneck in this sample."""
        # A connection that did not exist at the previous sample has sent all of its bytes since then.
        baseline = TcpInfo() if self._listed_at >= self.read_at else None
        previous, self._infos = self._infos, self._read_all(now)
        self.read_at = now
        previously_backlogged, self._waits = self._waits, self.waits()
        backlogged = previously_backlogged & self._waits
        self.due = now + EVERY_S if self._waits else math.inf
        self.took = {}
        self.queues = {}
        self._beside = 0
        delays: dict[str, float] = {}  # like ``queue_delay_s``, but also for connections without a backlog
        for key, new in self._infos.items():
            old = previous.get(key, baseline)
            machine = key[1][0]
            if old is None:
                continue
            acked_bytes = max(_arrived(new) - _arrived(old), 0)
            self.took[machine] = self.took.get(machine, 0) + acked_bytes
            backlog = old.waiting or new.waiting or machine in previously_backlogged | self._waits
            self._beside += 0 if backlog else acked_bytes
            if acked_bytes >= SOME:
                queue_s = new.rtt_us / 1e6 - self.rtt_s[machine]
                delays[machine] = max(queue_s, delays.get(machine, 0.0))
                if backlog:
                    self.queues[machine] = min(queue_s, self.queues.get(machine, math.inf))
            busy_us = new.busy_us - new.limited_us - (old.busy_us - old.limited_us)
            if busy_us > 0:
                self.due = now + EVERY_S
            if busy_us >= BUSY * elapsed_s * 1e6 and old.waiting and new.waiting:
                backlogged.add(machine)
        self.total |= {machine: nbytes + self.total.get(machine, 0) for machine, nbytes in self.took.items()}
        self._sent_at |= {machine: now for machine, nbytes in self.took.items() if nbytes >= BULK}
        self._sent_at |= dict.fromkeys(self._bypassing(delays), now)
        recent = {machine for machine, at in self._sent_at.items() if now - at < RECENT_S}
        queued = {machine for machine, queue_s in self.queues.items() if queue_s >= QUEUE_S}
        self._queued_at |= dict.fromkeys(queued, now)
        previously_queued, self._queued = self._queued, queued if recent <= queued else set()
        return (bool(backlogged) and recent <= backlogged) or bool(previously_queued and self._queued)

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
        """Return whether ``machine`` is on the LAN, so that traffic to it does not use the uplink."""
        near = self.rtt_s.get(machine, math.inf) < CLOSE_S
        return near and self.read_at - self._queued_at.get(machine, -math.inf) > APART_S

    @property
    def moving(self) -> frozenset[str]:
        """The machines that acknowledged a significant amount of data in the last sample."""
        return frozenset(machine for machine, nbytes in self.took.items() if nbytes >= SOME)

    def _read_all(self, now: float) -> dict[Connection, TcpInfo]:
        """Read all remote connections' statistics, and update RTTs, lossy paths and congestion control."""
        if now >= self._listed_at + LOOK_S:
            self._listed_at = now
            self._list()
        infos = {key: info for key in self._connections if (info := tcp_info(key[0])) is not None}
        # Take the minimum per machine. A connection opened on a saturated uplink has never seen the idle RTT.
        min_rtt_s = dict[str, float]()
        for (_, address), info in infos.items():
            min_rtt_s[address[0]] = min(info.least_rtt_us / 1e6, min_rtt_s.get(address[0], math.inf))
        self.rtt_s |= min_rtt_s
        self._steered &= infos.keys()
        for key, info in infos.items():
            machine = key[1][0]
            lossy = info.packets >= MANY and info.repeated >= LOSSY * info.packets
            if lossy and min_rtt_s[machine] >= FAR_S:
                self.rough.add(machine)
            lossy = lossy or machine in self.rough
            if self.steers and (lossy or min_rtt_s[machine] < CLOSE_S) and key not in self._steered:
                self._steered.add(key)
                _steer(key[0], BBR if lossy else CUBIC)
        return infos

    def _list(self) -> None:
        """Refresh the list of connections to other machines, and the descriptors of the tagged lanes.

        Connections within this machine use no uplink. They are only switched to CUBIC here, because BBR's
        pacing timers would slow them down.
        """
        self.marks.clear()
        self._connections = []
        for sock, address, is_remote in connections():
            if is_remote:
                self._connections.append((sock.fileno(), address))
                with suppress(OSError):
                    tag = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
                    if tag >= FIRST_MARK:
                        self.marks[tag] = sock.fileno()
            elif self.steers:
                _steer(sock.fileno(), CUBIC)


def _arrived(info: TcpInfo) -> int:
    """Return the bytes that have reached the receiver, including selectively acknowledged packets.

    Without those, one retransmitted packet would add a whole RTT's worth of bytes at once.
    """
    return info.acked + info.beyond * info.mss


def _steer(fd: int, algorithm: bytes) -> None:
    """Set a connection's congestion control algorithm, if the kernel allows this process to use it."""
    with suppress(OSError), lent(fd) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm)
