"""Detects path MTU black holes: paths that deliver small packets and silently drop large ones (RFC 2923).

On such a path the link looks healthy, but no tensor ever arrives. The first sign is in the kernel's
statistics: a connection that carries chunks keeps retransmitting its oldest packet, and nothing is
acknowledged. That alone is ambiguous. The machine may have failed, a NAT may have dropped the connection's
mapping, or a slow uplink may have a short queue that is always full. Such a queue can drop large packets for
half a minute while it admits small ones.

The detector therefore opens probe connections to the same port. If they open as fast as on an idle path,
while this machine's uplink is not busy, it sends one full-sized packet on each. If no packet arrives, the
path is a black hole. If any arrives, the path is fine. A connection that stalled after being idle has then
probably lost its NAT mapping, and is reopened.

The dialer soon replaces a link that is blocked behind a large packet (``core.connections.dialer``), and the
packet is then sent on the new link. Observations about a path are therefore kept after a connection closes.

The detector finds nothing on systems without TCP statistics (see ``frogzmq.base.platform.tcp``).
"""

from __future__ import annotations

import logging
import math
import socket
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from frogzmq.base.platform.tcp import TcpInfo, connections, mss_of, start_connect, tcp_info
from frogzmq.base.types import PeerId
from frogzmq.fabric.daemon.transport.network import PeerNetwork

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0  # time between two readings of the connections, and between probes of a machine
PROBE_POLL_INTERVAL_S = 0.2  # how often running probes are polled
# A stall is significant once it has lasted this long and the oldest packet was retransmitted this often.
MIN_STALL_S = 7.0
MIN_RETRANSMITS = 4
# Consecutive probes that must be lost. Each uses a new connection, and the kernel retransmits each one.
MIN_LOST_PROBES = 9
PARALLEL_PROBES = 3  # probes started together for one machine
MAX_PROBED_MACHINES = 16  # machines probed at the same time
PROBE_TIMEOUT_S = 2.0  # time for a full-sized packet to arrive, which allows three retransmissions on a LAN
# How long a closed connection's stall is remembered. Within this time, the large packet has been sent again
# on the connection that replaced it.
STALL_HISTORY_TTL_S = 12.0
NAT_IDLE_S = 30.0  # A NAT may have dropped the mapping of a connection that was idle for this long.
# A path counts as uncongested if its round-trip time (RTT) exceeds the minimum by at most this time plus this
# fraction of the minimum.
RTT_MARGIN_S = 0.01
RTT_MARGIN_FRACTION = 0.125

ConnectionKey: TypeAlias = tuple[str, int, int]  # (remote address, remote port, local port)


@dataclass(slots=True)
class Stall:
    """A connection on which nothing is being acknowledged."""

    acked: int  # bytes that had been acknowledged when the stall began
    since: float  # when this connection stalled
    was_idle: bool  # whether the connection was idle before it stalled
    first_stalled_at: float  # when the stall began, including the connections that this one replaced
    earlier_retransmits: int = 0  # retransmissions of the oldest packet on those replaced connections


class StallHistory(NamedTuple):
    """The stall history of a machine, kept after its stalled connection was closed."""

    first_stalled_at: float
    retransmits: int
    last_seen: float  # when the connection was last read


class Diagnosis(NamedTuple):
    """The conclusions from one reading of all connections."""

    suspects: dict[str, float]  # machine to probe -> highest RTT at which its path counts as uncongested
    stale: set[ConnectionKey]  # connections to reopen
    black_holes: set[str]  # machines that small packets reach but large packets do not


class StallAnalyzer:
    """Diagnoses stalled connections from TCP statistics and probe results. Performs no I/O."""

    def __init__(self) -> None:
        self._last_infos: dict[ConnectionKey, TcpInfo] = {}
        self._stalls: dict[ConnectionKey, Stall] = {}
        self._history: dict[str, StallHistory] = {}
        self._read_at = -math.inf
        self._failures: dict[str, int] = {}  # machine -> consecutive lost probes

    def record_probe(self, machine: str, *, arrived: bool) -> None:
        """Record whether a full-sized packet arrived on a probe connection that had opened successfully."""
        self._failures[machine] = 0 if arrived else self._failures.get(machine, 0) + 1
        if arrived:
            self._history.pop(machine, None)

    def analyze(self, infos: dict[ConnectionKey, TcpInfo], now: float) -> Diagnosis:
        """Process one reading of all connections."""
        previous, self._last_infos = self._last_infos, infos
        busy = any(
            new.acked_bytes > old.acked_bytes and old.unsent_bytes and new.unsent_bytes
            for old, new in ((previous.get(key), new) for key, new in infos.items())
            if old is not None
        )
        self._update_history(previous, now)
        self._stalls = {
            key: self._current_stall(key, new, now) for key, new in infos.items() if new.retransmits
        }
        machines = {machine for machine, _, _ in self._stalls}
        known = set[str]() if busy else machines | self._history.keys()
        # Reset the counts while the uplink is busy, because a missing probe may just be stuck in its queue.
        self._failures = {machine: lost for machine, lost in self._failures.items() if machine in known}
        suspects = dict[str, float]()
        for (machine, _, _), info in infos.items():
            if machine in machines and not busy and info.min_rtt_us:
                max_rtt_s = info.min_rtt_us / 1e6 * (1 + RTT_MARGIN_FRACTION) + RTT_MARGIN_S
                suspects[machine] = min(max_rtt_s, suspects.get(machine, math.inf))
        stale = set[ConnectionKey]()
        lost = set[str]()
        for key, stall in self._stalls.items():
            if (
                now - stall.first_stalled_at >= MIN_STALL_S
                and infos[key].retransmits + stall.earlier_retransmits >= MIN_RETRANSMITS
            ):
                failures = self._failures.get(key[0])
                if stall.was_idle and now - stall.since >= MIN_STALL_S and failures == 0:
                    stale.add(key)
                if (failures or 0) >= MIN_LOST_PROBES:
                    lost.add(key[0])
        return Diagnosis(suspects, stale, lost)

    def _current_stall(self, key: ConnectionKey, new: TcpInfo, now: float) -> Stall:
        known = self._stalls.get(key)
        if known is not None and known.acked == new.acked_bytes:
            return known
        history = self._history.get(key[0]) if known is None else None
        first_stalled_at, earlier_retransmits = (
            (history.first_stalled_at, history.retransmits) if history is not None else (now, 0)
        )
        return Stall(
            new.acked_bytes,
            now,
            new.since_last_ack_ms >= NAT_IDLE_S * 1e3,
            first_stalled_at,
            earlier_retransmits,
        )

    def _update_history(self, previous: dict[ConnectionKey, TcpInfo], now: float) -> None:
        """Remember stalled connections that have closed, and forget machines that are making progress."""
        for key, stall in self._stalls.items():
            machine = key[0]
            new = self._last_infos.get(key)
            if new is None:
                retransmits = stall.earlier_retransmits + previous[key].retransmits
                history = self._history.get(machine)
                if history is None or stall.first_stalled_at <= history.first_stalled_at:
                    self._history[machine] = StallHistory(stall.first_stalled_at, retransmits, self._read_at)
            elif new.acked_bytes > stall.acked:
                self._history.pop(machine, None)
        self._history = {
            machine: history
            for machine, history in self._history.items()
            if now - history.last_seen < STALL_HISTORY_TTL_S
        }
        self._read_at = now


class MtuProbe:
    """A separate TCP connection that sends one full-sized packet if it opens within ``max_rtt_s``."""

    def __init__(self, machine: str, port: int, max_rtt_s: float, now: float) -> None:
        self.machine = machine
        self.max_rtt_s = max_rtt_s
        self.deadline = now + PROBE_TIMEOUT_S
        self.sock, _ = start_connect(machine, port)
        self.size = 0

    def poll(self, now: float) -> bool | None:
        """Return whether the packet arrived, or None if that is not known yet.

        Raises ``ConnectionAbortedError`` if the probe is abandoned because other traffic congests the path,
        and another ``OSError`` if the packet has not been sent yet.
        """
        if not self.size:
            self.sock.getpeername()  # raises until the connection is established
            info = tcp_info(self.sock.fileno())
            if info is None or info.min_rtt_us / 1e6 > self.max_rtt_s:
                raise ConnectionAbortedError("The path is congested.")
            self.size = self.sock.send(bytes(mss_of(self.sock)))
            self.deadline = now + PROBE_TIMEOUT_S
            return None
        # The listener may reset the connection because the payload is invalid, which proves that it arrived.
        reset = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        info = tcp_info(self.sock.fileno())
        if reset or (info is not None and info.acked_bytes > self.size):  # The SYN counts as one byte.
            return True
        return False if now >= self.deadline else None


class BlackHoleDetector:
    """A ``PeriodicTask`` that checks for black holes and stale connections while chunks are in flight."""

    def __init__(self, network: PeerNetwork) -> None:
        self.network = network
        self._analyzer = StallAnalyzer()
        self.deadline = self._next_check_at = network.driver.clock() + CHECK_INTERVAL_S
        self._probes: list[MtuProbe] = []

    def run(self, now: float) -> None:
        self._poll_probes(now)
        if now >= self._next_check_at:
            self._next_check_at = now + (CHECK_INTERVAL_S if self.network.core.busy else 5 * CHECK_INTERVAL_S)
            if self.network.uplink.deadline < math.inf:  # Chunks are in flight.
                self._check_connections(now)
        self.deadline = (
            min(self._next_check_at, now + PROBE_POLL_INTERVAL_S) if self._probes else self._next_check_at
        )

    def _check_connections(self, now: float) -> None:
        network = self.network
        infos = _read_all({probe.sock.fileno() for probe in self._probes})
        suspects, stale, black_holes = self._analyzer.analyze(infos, now)
        if suspects:
            transport = network.transport
            own_ports = {transport.listener.port, transport.listener.pub_port, transport.aes_port.port}
            probe_ports = {
                address: port
                for address, port, local_port in infos
                if address in suspects and local_port not in own_ports
            }
            for machine in sorted(probe_ports)[:MAX_PROBED_MACHINES]:
                for _ in range(PARALLEL_PROBES):
                    with suppress(OSError):
                        self._probes.append(MtuProbe(machine, probe_ports[machine], suspects[machine], now))
        if black_holes:
            effects = network.core.on_mtu_black_hole(self._peers_at(black_holes), now)
            network.driver.execute(effects)
            # If the core took no action, keep the connections. A chunk request may still be in flight.
            if effects:
                stale |= {key for key, info in infos.items() if key[0] in black_holes and info.retransmits}
        if stale:  # Data that is stuck on these connections blocks small messages too.
            _close(stale)
            for peer in self._peers_at({machine for machine, _, _ in stale}):
                log.info("Reopening the stalled connections to %s.", network.name_of(peer))
                network.driver.execute(network.core.on_chunk_connection_lost(peer))

    def _peers_at(self, machines: set[str]) -> list[PeerId]:
        return [PeerId(peer) for peer in self.network.transport.peers_at(frozenset(machines))]

    def _poll_probes(self, now: float) -> None:
        for probe in list(self._probes):
            arrived = None
            try:
                arrived = probe.poll(now)
                finished = arrived is not None
            except ConnectionAbortedError:
                finished = True
            except OSError:  # not connected yet
                finished = now >= probe.deadline
            if finished:
                probe.sock.close()
                self._probes.remove(probe)
            if arrived is not None:
                self._analyzer.record_probe(probe.machine, arrived=arrived)


def _read_all(excluded_fds: set[int]) -> dict[ConnectionKey, TcpInfo]:
    """Read the TCP statistics of all connections to other machines, except for ``excluded_fds``."""
    infos = {}
    for sock, remote, is_remote in connections():
        info = tcp_info(sock.fileno()) if is_remote and sock.fileno() not in excluded_fds else None
        if info is not None:
            with suppress(OSError):
                infos[remote[0], remote[1], sock.getsockname()[1]] = info
    return infos


def _close(keys: set[ConnectionKey]) -> None:
    """Shut down TCP connections without ZeroMQ's involvement. The side that opened them reconnects."""
    for sock, remote, _ in connections():
        with suppress(OSError):
            if (remote[0], remote[1], sock.getsockname()[1]) in keys:
                sock.shutdown(socket.SHUT_RDWR)
