"""Measures this machine's uplink bandwidth from the kernel's statistics for its TCP connections.

ZeroMQ reports only that it has accepted a message, not that the message has been sent. The kernel knows, for
every connection, how many bytes were acknowledged and how many are still queued. If there is a backlog for
every machine that is receiving chunks, the uplink is the bottleneck, and their combined throughput is its
bandwidth.

A *sample* is one reading of all connections (see ``measurement``). A *lane* is one of the parallel
connections that carry chunks to a peer. RTT is the round-trip time. Systems without TCP statistics use
``ack_meter`` instead.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Container
from typing import Any, NamedTuple, TypeAlias

from frogzmq.base.platform.tcp import TcpInfo, connections, set_congestion_control, tag_of, tcp_info
from frogzmq.fabric.daemon.bandwidth.measurement import (
    BULK_BYTES,
    MIN_PROGRESS_BYTES,
    SATURATED_DELAY_S,
    SLOW_LINK_BPS,
    RateEstimator,
    Sample,
)

# ZeroMQ does not say which file descriptor belongs to which socket. Each lane is therefore labeled with a
# unique number, its "tag". The tag is stored in the keepalive option (normally a time in seconds),
# because that option can be set through ZeroMQ and read back from the descriptor. Tags start at this value.
FIRST_TAG = 10_000
SAMPLE_INTERVAL_S = 0.1  # long compared with a LAN's RTT and with a single burst
# On a LAN, many connections lengthen the interval, so that reading them takes a bounded share of a core.
LAN_INTERVAL_PER_CONNECTION_S = 0.004
MAX_SAMPLE_INTERVAL_S = 0.3
CONNECTION_LIST_TTL_S = 1.0  # how long the cached list of connections is used
MIN_BUSY_FRACTION = 0.8  # fraction of a sample during which a connection must have had data in flight
# The uplink is the bottleneck only if every machine that received chunks within this time has a backlog.
RECENT_RECEIVER_S = 3.0
# A low-latency machine without queueing for this long is on the LAN, not behind the uplink.
LAN_DETECTION_S = 3.0
SUSTAINED_SAMPLES = 10  # Its chunks are paced only after this many consecutive samples with queueing.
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


class LaneState(NamedTuple):
    """A meter's view of one lane."""

    unsent_bytes: int
    in_flight_bytes: int  # sent but not yet acknowledged
    rate: float  # bytes per second; always positive


class Meter(ABC):
    """Estimates the uplink's bandwidth, and the state of the paths and lanes that the scheduler needs.

    Call ``start_sampling`` when chunks are sent, and ``sample`` once ``deadline`` has passed. Machines are
    identified by IP address, and lanes by tag (see ``FIRST_TAG``).
    """

    def __init__(self) -> None:
        self.deadline = math.inf
        # whether to set each connection's congestion control to suit its path, if the system can
        self.tunes_congestion_control = True
        # returns the machines with chunks queued in the scheduler
        self.backlogged_hosts: Callable[[], set[str]] = set
        self.lossy_hosts: set[str] = set()  # machines on lossy, high-latency paths
        self.rtt_s: dict[str, float] = {}  # minimum RTT to each machine
        # Machines that share this one's uplink in a job with several sites. Their traffic is not measured.
        self.site_hosts: frozenset[str] = frozenset()
        self._estimator = RateEstimator()
        self._has_new_connections = False
        self._received_at: dict[str, float] = {}  # see ``_recent_receivers``

        # State as of the last sample
        self.sampled_at = 0.0
        # bytes that each machine acknowledged since the previous sample
        self.acked_bytes: dict[str, int] = {}
        self.total_acked_bytes: Counter[str] = Counter()  # the same over all samples
        self.queue_delay_s: dict[str, float] = {}  # queueing delay in seconds, for machines with a backlog
        # How long data was in flight to each machine that had a backlog, if the system reports it. Unlike a
        # measurement of the uplink, this reveals the bandwidth even if every transfer is short.
        self.busy_s: dict[str, float] = {}
        self._queued_at: dict[str, float] = {}  # when a machine's queueing delay last indicated saturation

    @property
    def saturated(self) -> bool:
        """Whether the uplink was saturated throughout the last completed measurement."""
        return self._estimator.saturated

    def start_sampling(self, now: float) -> None:
        """Start sampling if the meter is idle."""
        if self.deadline == math.inf:
            self._begin(now)
            # The absence of queueing while idle says nothing about a path, so skip the idle time for the
            # purposes of ``bypasses_uplink``.
            self._queued_at = {machine: at + now - self.sampled_at for machine, at in self._queued_at.items()}
            self.sampled_at = now
            self.deadline = now + SAMPLE_INTERVAL_S

    def on_new_connections(self) -> None:
        """Make sure that the next sample covers connections that have just been opened."""
        self._has_new_connections = True

    def set_site_hosts(self, hosts: frozenset[str]) -> None:
        """Replace ``site_hosts``, and start the measurement again."""
        self.site_hosts = hosts
        self._estimator = RateEstimator()

    def _estimate(self, sample: Sample) -> float | None:
        """Add a sample to the measurement, without the bytes that stayed within the site."""
        acked_bytes = {
            host: nbytes for host, nbytes in sample.acked_bytes.items() if host not in self.site_hosts
        }
        delays = {
            host: delay_s for host, delay_s in sample.queue_delay_s.items() if host not in self.site_hosts
        }
        sample = sample._replace(acked_bytes=acked_bytes, queue_delay_s=delays)
        return self._estimator.add(sample, is_lan=self._is_lan_traffic(acked_bytes))

    def _recent_receivers(
        self, now: float, acked_bytes: dict[str, int], delays: dict[str, float], longest_delay_s: float
    ) -> set[str]:
        """Record a sample's receivers. Return the machines that must have a backlog if the uplink is full.

        Those have recently received chunks, or any data without delay while a backlog for another machine was
        delayed by ``longest_delay_s``. A queue on this machine's uplink would delay the data for all of them,
        so that queue must be on the other machine's link. The undelayed data proves that this uplink has
        spare capacity, unless it stayed on the LAN.
        """
        undelayed_s = min(SATURATED_DELAY_S, longest_delay_s - SATURATED_DELAY_S)
        for machine, nbytes in acked_bytes.items():
            is_remote = self.rtt_s.get(machine, 0.0) >= LAN_RTT_S
            is_undelayed = is_remote and delays.get(machine, math.inf) < undelayed_s
            if nbytes >= BULK_BYTES or (nbytes >= MIN_PROGRESS_BYTES and is_undelayed):
                self._received_at[machine] = now
        recent = {machine for machine, at in self._received_at.items() if now - at < RECENT_RECEIVER_S}
        return recent - self.site_hosts

    def _is_lan_traffic(self, acked_bytes: dict[str, int]) -> bool:
        receivers = [host for host, nbytes in acked_bytes.items() if nbytes >= BULK_BYTES]
        return bool(receivers) and all(map(self.bypasses_uplink, receivers))

    def _record_queueing(self, machine: str, now: float, elapsed_s: float) -> None:
        """Note a long queue on the path to ``machine``, unless the link is too fast to need pacing."""
        if 8 * sum(self.acked_bytes.values()) < SLOW_LINK_BPS * elapsed_s:
            self._queued_at[machine] = now

    def bypasses_uplink(self, machine: str) -> bool:
        """Return whether ``machine`` is on the LAN, so that traffic to it does not use the uplink."""
        if machine in self.site_hosts:
            return True
        near = self.rtt_s.get(machine, math.inf) < LAN_RTT_S
        return near and self.sampled_at - self._queued_at.get(machine, -math.inf) > LAN_DETECTION_S

    @abstractmethod
    def _begin(self, now: float) -> None:
        """Prepare for the first sample after an idle period."""

    @abstractmethod
    def sample(self, now: float) -> float | None:
        """Take a sample, set the next ``deadline``, and return the result of ``RateEstimator.add``."""

    @property
    @abstractmethod
    def progressing_hosts(self) -> frozenset[str]:
        """The machines that chunk data is reaching, even if no chunk was completed in the last sample."""

    @property
    @abstractmethod
    def known_lanes(self) -> Container[int]:
        """The lanes that the meter can observe."""

    @abstractmethod
    def lane_state(self, tag: int) -> LaneState | None:
        """Return the current state of a lane, or None if it is unknown."""


class UplinkMeter(Meter):
    """A ``Meter`` that reads TCP statistics, and selects each connection's congestion control algorithm."""

    def __init__(self) -> None:
        super().__init__()
        self.fd_by_tag: dict[int, int] = {}  # lane tag (see ``FIRST_TAG``) -> file descriptor
        self._acked_without_backlog = 0  # see ``Sample``
        # Machines whose queueing delay indicates saturation. Empty unless that is true of every machine that
        # recently received chunks.
        self._queued = set[str]()
        self._queued_samples: dict[str, int] = {}  # consecutive samples with such a delay, by machine
        self._backlogged = set[str]()
        self._infos: dict[Connection, TcpInfo] = {}
        self._connections: list[Connection] = []
        self._listed_at = -math.inf
        self._tuned: set[Connection] = set()  # congestion control has been set, or setting it failed

    def _begin(self, now: float) -> None:
        self._infos = self._read_all(now)

    def sample(self, now: float) -> float | None:
        elapsed_s = now - self.sampled_at
        is_bottleneck = self._update_stats(now, elapsed_s)
        return self._estimate(
            Sample(
                elapsed_s,
                is_bottleneck,
                bool(self._queued),
                self.acked_bytes,
                self._acked_without_backlog,
                self.queue_delay_s,
            )
        )

    def _update_stats(self, now: float, elapsed_s: float) -> bool:
        """Update the per-machine statistics. Return whether the uplink was the bottleneck in this sample."""
        # A connection that did not exist at the previous sample has sent all of its bytes since then.
        baseline = TcpInfo() if self._listed_at >= self.sampled_at else None
        previous, self._infos = self._infos, self._read_all(now)
        self.sampled_at = now
        previously_backlogged, self._backlogged = self._backlogged, self.backlogged_hosts()
        backlogged = previously_backlogged & self._backlogged
        next_sample_at = now + self._interval_s()
        self.deadline = next_sample_at if self._backlogged else math.inf
        self.acked_bytes = {}
        self.queue_delay_s = {}
        self.busy_s = {}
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
            if not backlog and machine not in self.site_hosts:
                self._acked_without_backlog += acked_bytes
            if acked_bytes >= MIN_PROGRESS_BYTES:
                queue_s = new.rtt_us / 1e6 - self.rtt_s[machine]
                delays[machine] = max(queue_s, delays.get(machine, 0.0))
                if backlog:
                    self.queue_delay_s[machine] = min(queue_s, self.queue_delay_s.get(machine, math.inf))
            busy_us = new.busy_us - new.rwnd_limited_us - (old.busy_us - old.rwnd_limited_us)
            if max(_outstanding_bytes(old), _outstanding_bytes(new)) >= BULK_BYTES:
                self.busy_s[machine] = max(busy_us / 1e6, self.busy_s.get(machine, 0.0))
            if busy_us > 0:
                self.deadline = next_sample_at
            if busy_us >= MIN_BUSY_FRACTION * elapsed_s * 1e6 and old.unsent_bytes and new.unsent_bytes:
                backlogged.add(machine)
        self.total_acked_bytes.update(self.acked_bytes)
        longest_delay_s = max(self.queue_delay_s.values(), default=0.0)
        recent = self._recent_receivers(now, self.acked_bytes, delays, longest_delay_s)
        queued = {machine for machine, queue_s in self.queue_delay_s.items() if queue_s >= SATURATED_DELAY_S}
        queued -= self.site_hosts
        backlogged -= self.site_hosts
        self._queued_samples = {machine: self._queued_samples.get(machine, 0) + 1 for machine in queued}
        for machine, samples in self._queued_samples.items():
            if samples >= SUSTAINED_SAMPLES or not self.bypasses_uplink(machine):
                self._record_queueing(machine, now, elapsed_s)
        previously_queued, self._queued = self._queued, queued if recent <= queued else set()
        return (bool(backlogged) and recent <= backlogged) or bool(previously_queued and self._queued)

    def _interval_s(self) -> float:
        if not self._is_lan_traffic(self.acked_bytes):
            return SAMPLE_INTERVAL_S
        interval_s = LAN_INTERVAL_PER_CONNECTION_S * len(self._connections)
        return min(max(interval_s, SAMPLE_INTERVAL_S), MAX_SAMPLE_INTERVAL_S)

    @property
    def known_lanes(self) -> Container[int]:
        return self.fd_by_tag

    def lane_state(self, tag: int) -> LaneState | None:
        fd = self.fd_by_tag.get(tag)
        info = None if fd is None else tcp_info(fd)
        if info is None:
            return None
        rate = min(info.pacing_rate, info.cwnd_packets * info.mss * 1e6 / max(info.rtt_us, 1))
        return LaneState(info.unsent_bytes, info.unacked_packets * info.mss, max(rate, 1.0))

    @property
    def progressing_hosts(self) -> frozenset[str]:
        """The machines that acknowledged a significant amount of data in the last sample."""
        return frozenset(
            machine for machine, nbytes in self.acked_bytes.items() if nbytes >= MIN_PROGRESS_BYTES
        )

    def _read_all(self, now: float) -> dict[Connection, TcpInfo]:
        """Read all remote connections' statistics, and update RTTs, lossy paths and congestion control."""
        if self._has_new_connections or now >= self._listed_at + CONNECTION_LIST_TTL_S:
            self._has_new_connections = False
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


def _outstanding_bytes(info: TcpInfo) -> int:
    return info.unsent_bytes + info.unacked_packets * info.mss


def _delivered_bytes(info: TcpInfo) -> int:
    """Return the bytes that have reached the receiver, including selectively acknowledged packets.

    If only cumulative acknowledgments counted, the arrival of one retransmitted packet would add a whole
    RTT's worth of bytes at once.
    """
    return info.acked_bytes + info.sacked_packets * info.mss
