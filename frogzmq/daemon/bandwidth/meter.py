"""Measures this machine's uplink bandwidth from the kernel's statistics for its TCP connections.

ZeroMQ reports only that it has accepted a message, not that the message has been sent. The kernel knows, for
every connection, how many bytes were acknowledged and how many are still queued. If there is a backlog for
every machine that is receiving chunks, the uplink is the bottleneck, and their combined throughput is its
bandwidth.

A *sample* is one reading of all connections. A *measurement* combines the samples of one window of busy time.
A *lane* is one of the parallel connections that carry chunks to a peer. RTT is the round-trip time.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, TypeAlias

from frogzmq.platform.tcp import TcpInfo, connections, set_congestion_control, tag_of, tcp_info

# ZeroMQ does not say which file descriptor belongs to which socket. Each lane is therefore labeled with a
# unique number, its "tag". The tag is stored in the keepalive option (normally a time in seconds),
# because that option can be set through ZeroMQ and read back from the descriptor. Tags start at this value.
FIRST_TAG = 10_000
SAMPLE_INTERVAL_S = 0.1  # long compared with a LAN's RTT and with a single burst
CONNECTION_LIST_TTL_S = 1.0  # how long the cached list of connections is used
WINDOW_S = 1.0  # Busy time per measurement. Acknowledgments arrive in bursts, and some of them are late.
# The first measurement is shorter. Plans need a rate for every uplink, and fast ones are only briefly busy.
FIRST_WINDOW_S = 0.4
# The first samples of a backlog are skipped, because the start of a transfer is latency-bound.
WARMUP_SAMPLES = 2
# The uplink has spare capacity if it was the bottleneck in less than this fraction of the initial samples.
MIN_BOTTLENECK_FRACTION = 0.3
INITIAL_SAMPLES = 15
MIN_BUSY_FRACTION = 0.8  # fraction of a sample during which a connection must have had data in flight
# The uplink is the bottleneck only if every machine that received chunks within this time has a backlog.
RECENT_RECEIVER_S = 3.0
# A machine that acknowledges this many bytes in one sample is receiving chunks, not just control traffic.
BULK_BYTES = 1 << 16
MIN_PROGRESS_BYTES = 1 << 12  # A lower threshold, which chunks reach even on a very slow uplink.
SATURATED_DELAY_S = 0.025  # queueing delay at which the uplink counts as saturated
# A low-latency machine without queueing for this long is on the LAN, not behind the uplink.
LAN_DETECTION_S = 10.0
# A path is lossy if at least this fraction of its packets was retransmitted, once it has sent enough packets.
LOSSY_FRACTION = 0.002
MIN_PACKETS_FOR_LOSS = 300
HIGH_RTT_S = 0.04  # RTT from which a path counts as high-latency
BBR = b"bbr"
"""Congestion control for lossy paths. The usual algorithms treat every lost packet as congestion, but BBR
does not (Cardwell et al. 2016)."""
# Paths with an RTT below this use CUBIC, because BBR would keep only about four packets in flight on them.
LAN_RTT_S = 0.002
CUBIC = b"cubic"

Connection: TypeAlias = tuple[int, tuple[Any, ...]]  # (file descriptor, remote socket address)


class UplinkMeter:
    """Estimates the uplink's bandwidth, and selects each connection's congestion control algorithm.

    Call ``start_sampling`` when chunks are sent, and ``sample`` once ``deadline`` has passed. Machines are
    identified by IP address.
    """

    def __init__(self) -> None:
        self.deadline = math.inf
        # whether to set each connection's congestion control to suit its path
        self.tunes_congestion_control = True
        # returns the machines with chunks queued in the scheduler
        self.backlogged_hosts: Callable[[], set[str]] = set
        self.fd_by_tag: dict[int, int] = {}  # lane tag (see ``FIRST_TAG``) -> file descriptor
        self.lossy_hosts: set[str] = set()  # machines on lossy, high-latency paths
        self.rtt_s: dict[str, float] = {}  # minimum RTT to each machine

        # State as of the last sample
        self.sampled_at = 0.0
        # bytes that each machine acknowledged since the previous sample
        self.acked_bytes: dict[str, int] = {}
        # The part of those bytes on connections without a backlog. Control traffic to other machines
        # continues during one machine's outage, and must not hide that outage.
        self._acked_without_backlog = 0
        self.total_acked_bytes: dict[str, int] = {}  # bytes that each machine acknowledged over all samples
        self.queue_delay_s: dict[str, float] = {}  # queueing delay in seconds, for machines with a backlog
        self._queued_at: dict[str, float] = {}  # when a machine's queueing delay last indicated saturation
        # when a machine last received chunks, or received data without delay (see ``_bypassing``)
        self._sent_at: dict[str, float] = {}
        # Machines whose queueing delay indicates saturation. Empty unless that is true of every machine that
        # recently received chunks.
        self._queued = set[str]()
        self._backlogged = set[str]()
        self._infos: dict[Connection, TcpInfo] = {}
        self._connections: list[Connection] = []
        self._listed_at = -math.inf
        self._tuned: set[Connection] = set()  # congestion control has been set, or setting it failed

        # State of the current measurement
        self.saturated = False  # whether the uplink was saturated throughout the last completed measurement
        self._min_delay_s = math.inf  # shortest queueing delay so far
        # Bytes acknowledged while the uplink was the bottleneck, and the duration of those samples.
        self._window_bytes = 0
        self._window_elapsed_s = 0.0
        # Bytes acknowledged and time elapsed since the last significant progress, for detecting an outage.
        self._stalled_bytes = 0
        self._stalled_s = 0.0
        self._window_s = FIRST_WINDOW_S  # busy time that this measurement needs
        self._backlog_streak = 0  # consecutive samples with a backlog
        # Samples taken before the first result, and how many of them found the uplink to be the bottleneck.
        self._num_samples = self._num_bottleneck_samples = 0

    def start_sampling(self, now: float) -> None:
        """Start sampling if the meter is idle."""
        if self.deadline == math.inf:
            self._infos = self._read_all(now)
            # The absence of queueing while idle says nothing about a path, so skip the idle time for the
            # purposes of ``bypasses_uplink``.
            self._queued_at = {machine: at + now - self.sampled_at for machine, at in self._queued_at.items()}
            self.sampled_at = now
            self.deadline = now + SAMPLE_INTERVAL_S

    def sample(self, now: float) -> float | None:
        """Take a sample. If it completes a measurement, return the rate in bits per second, otherwise None.

        Returns infinity at most once, if no rate could be measured because the bottleneck is elsewhere.
        """
        elapsed_s = now - self.sampled_at
        is_bottleneck = self._update_stats(now, elapsed_s)
        # Samples that contain only control traffic are ignored, because it cannot saturate an uplink.
        informative = is_bottleneck or max(self.acked_bytes.values(), default=0) >= BULK_BYTES
        if self._num_samples < INITIAL_SAMPLES and informative:
            self._num_samples += 1
            self._num_bottleneck_samples += is_bottleneck
            if (
                self._num_samples == INITIAL_SAMPLES
                and self._num_bottleneck_samples < MIN_BOTTLENECK_FRACTION * INITIAL_SAMPLES
            ):
                return math.inf
        # Without a backlog, the limit was another machine's link or the supply of data to send.
        self._backlog_streak = self._backlog_streak + 1 if is_bottleneck else 0
        if not is_bottleneck or (self._backlog_streak <= WARMUP_SAMPLES and not self._queued):
            return None
        acked_bytes = sum(self.acked_bytes.values())
        if self._is_outage(acked_bytes - self._acked_without_backlog, elapsed_s):
            self._backlog_streak = 0
            self._window_bytes = 0
            self._window_elapsed_s = 0.0
            self._min_delay_s = math.inf
            return None
        self._window_bytes += acked_bytes
        self._window_elapsed_s += elapsed_s
        self._min_delay_s = (
            min(self._min_delay_s, *self.queue_delay_s.values()) if self.queue_delay_s else 0.0
        )
        # Wait until the window is complete, and also while a stall could still turn into an outage.
        if self._window_elapsed_s < self._window_s or self._stalled_s:
            return None
        self._num_samples = INITIAL_SAMPLES
        self._window_s = WINDOW_S
        rate = self._window_bytes * 8 / self._window_elapsed_s
        self._window_bytes = 0
        self._window_elapsed_s = 0.0
        self.saturated = self._min_delay_s >= SATURATED_DELAY_S
        self._min_delay_s = math.inf
        return rate

    def _is_outage(self, acked_bytes: int, elapsed_s: float) -> bool:
        """Return whether almost nothing has been acknowledged for a whole measurement window.

        That is an outage, which says nothing about the uplink's bandwidth.
        """
        self._stalled_bytes = self._stalled_bytes + acked_bytes
        self._stalled_s = self._stalled_s + elapsed_s
        stalled = self._stalled_bytes < MIN_PROGRESS_BYTES
        if not stalled:
            self._stalled_bytes = 0
            self._stalled_s = 0.0
        return stalled and self._stalled_s >= WINDOW_S

    def _update_stats(self, now: float, elapsed_s: float) -> bool:
        """Update the per-machine statistics. Return whether the uplink was the bottleneck in this sample."""
        # A connection that did not exist at the previous sample has sent all of its bytes since then.
        baseline = TcpInfo() if self._listed_at >= self.sampled_at else None
        previous, self._infos = self._infos, self._read_all(now)
        self.sampled_at = now
        previously_backlogged, self._backlogged = self._backlogged, self.backlogged_hosts()
        backlogged = previously_backlogged & self._backlogged
        self.deadline = now + SAMPLE_INTERVAL_S if self._backlogged else math.inf
        self.acked_bytes = {}
        self.queue_delay_s = {}
        self._acked_without_backlog = 0
        delays: dict[str, float] = {}  # like ``queue_delay_s``, but also for connections without a backlog
        for key, new in self._infos.items():
            old = previous.get(key, baseline)
            machine = key[1][0]
            if old is None:
                continue
            acked_bytes = max(_delivered_bytes(new) - _delivered_bytes(old), 0)
            self.acked_bytes[machine] = self.acked_bytes.get(machine, 0) + acked_bytes
            backlog = (
                old.unsent_bytes or new.unsent_bytes or machine in previously_backlogged | self._backlogged
            )
            self._acked_without_backlog += 0 if backlog else acked_bytes
            if acked_bytes >= MIN_PROGRESS_BYTES:
                queue_s = new.rtt_us / 1e6 - self.rtt_s[machine]
                delays[machine] = max(queue_s, delays.get(machine, 0.0))
                if backlog:
                    self.queue_delay_s[machine] = min(queue_s, self.queue_delay_s.get(machine, math.inf))
            busy_us = new.busy_us - new.rwnd_limited_us - (old.busy_us - old.rwnd_limited_us)
            if busy_us > 0:
                self.deadline = now + SAMPLE_INTERVAL_S
            if busy_us >= MIN_BUSY_FRACTION * elapsed_s * 1e6 and old.unsent_bytes and new.unsent_bytes:
                backlogged.add(machine)
        self.total_acked_bytes |= {
            machine: nbytes + self.total_acked_bytes.get(machine, 0)
            for machine, nbytes in self.acked_bytes.items()
        }
        self._sent_at |= {
            machine: now for machine, nbytes in self.acked_bytes.items() if nbytes >= BULK_BYTES
        }
        self._sent_at |= dict.fromkeys(self._bypassing(delays), now)
        recent = {machine for machine, at in self._sent_at.items() if now - at < RECENT_RECEIVER_S}
        queued = {machine for machine, queue_s in self.queue_delay_s.items() if queue_s >= SATURATED_DELAY_S}
        self._queued_at |= dict.fromkeys(queued, now)
        previously_queued, self._queued = self._queued, queued if recent <= queued else set()
        return (bool(backlogged) and recent <= backlogged) or bool(previously_queued and self._queued)

    def _bypassing(self, delays: dict[str, float]) -> list[str]:
        """Return the machines whose data arrived without delay while data for another machine was queued.

        A queue on this machine's uplink would delay the data for all machines. The queue must therefore be on
        the delayed machine's downlink, or on its uplink, where it delays acknowledgments. The returned
        machines prove that this uplink has spare capacity, however little they received. Machines on the LAN
        are excluded, because traffic to them does not use the uplink.
        """
        longest = max(self.queue_delay_s.values(), default=0.0)
        return [
            machine
            for machine, delay in delays.items()
            if delay < min(SATURATED_DELAY_S, longest - SATURATED_DELAY_S)
            and self.rtt_s[machine] >= LAN_RTT_S
        ]

    def bypasses_uplink(self, machine: str) -> bool:
        """Return whether ``machine`` is on the LAN, so that traffic to it does not use the uplink."""
        near = self.rtt_s.get(machine, math.inf) < LAN_RTT_S
        return near and self.sampled_at - self._queued_at.get(machine, -math.inf) > LAN_DETECTION_S

    @property
    def progressing_hosts(self) -> frozenset[str]:
        """The machines that acknowledged a significant amount of data in the last sample."""
        return frozenset(
            machine for machine, nbytes in self.acked_bytes.items() if nbytes >= MIN_PROGRESS_BYTES
        )

    def _read_all(self, now: float) -> dict[Connection, TcpInfo]:
        """Read all remote connections' statistics, and update RTTs, lossy paths and congestion control."""
        if now >= self._listed_at + CONNECTION_LIST_TTL_S:
            self._listed_at = now
            self._refresh_connections()
        infos = {key: info for key in self._connections if (info := tcp_info(key[0])) is not None}
        # Take the minimum per machine. A connection opened on a saturated uplink has never seen the idle RTT.
        min_rtt_s = dict[str, float]()
        for (_, address), info in infos.items():
            min_rtt_s[address[0]] = min(info.min_rtt_us / 1e6, min_rtt_s.get(address[0], math.inf))
        self.rtt_s |= min_rtt_s
        self._tuned &= infos.keys()
        for key, info in infos.items():
            machine = key[1][0]
            lossy = (
                info.packets_sent >= MIN_PACKETS_FOR_LOSS
                and info.total_retransmits >= LOSSY_FRACTION * info.packets_sent
            )
            if lossy and min_rtt_s[machine] >= HIGH_RTT_S:
                self.lossy_hosts.add(machine)
            lossy = lossy or machine in self.lossy_hosts
            if (
                self.tunes_congestion_control
                and (lossy or min_rtt_s[machine] < LAN_RTT_S)
                and key not in self._tuned
            ):
                self._tuned.add(key)
                set_congestion_control(key[0], BBR if lossy else CUBIC)
        return infos

    def _refresh_connections(self) -> None:
        """Refresh the list of connections to other machines, and the descriptors of the tagged lanes.

        Connections within this machine use no uplink, so they are not listed. They are switched to CUBIC,
        because BBR's pacing timers would slow them down.
        """
        self.fd_by_tag.clear()
        self._connections = []
        for sock, address, is_remote in connections():
            if is_remote:
                self._connections.append((sock.fileno(), address))
                tag = tag_of(sock)
                if tag >= FIRST_TAG:
                    self.fd_by_tag[tag] = sock.fileno()
            elif self.tunes_congestion_control:
                set_congestion_control(sock.fileno(), CUBIC)


def _delivered_bytes(info: TcpInfo) -> int:
    """Return the bytes that have reached the receiver, including selectively acknowledged packets.

    If only cumulative acknowledgments counted, the arrival of one retransmitted packet would add a whole
    RTT's worth of bytes at once.
    """
    return info.acked_bytes + info.sacked_packets * info.mss
