"""Detects path MTU black holes: paths that deliver small packets and silently drop large ones (RFC 2923).

On such a path the link looks healthy, but no tensor ever arrives. The first sign is in the kernel's
statistics: a connection that carries chunks keeps retransmitting its oldest packet, and nothing is
acknowledged. That alone is ambiguous. The machine may have failed, a NAT may have dropped the connection's
mapping, or a slow uplink may have a short queue that is always full. Such a queue can drop large packets for
half a minute while it admits small ones.

The detector therefore opens probe connections to the same port. If they open as fast as on an idle path,
while this machine's uplink is not busy, it sends one full-sized packet on each. If none arrives, the path is
a black hole. If one arrives, the path is fine, and a stalled connection that had been idle is reopened.

The dialer soon replaces a link that is blocked behind a large packet (``core.connections.dialer``), and the
packet is then sent on the new link. Observations about a path are therefore kept after a connection closes.
"""

from __future__ import annotations

import logging
import math
import socket
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from frogzmq.addresses import tcp_endpoint
from frogzmq.daemon.transport.connect import attempt
from frogzmq.daemon.transport.sockets import TcpInfo, connections, tcp_info
from frogzmq.daemon.transport.transport import PeerNetwork
from frogzmq.types import PeerId

log = logging.getLogger("frogzmq.transport")

EVERY_S = 1.0  # time between two readings of the connections, and between probe rounds for a machine
LOOK_S = 0.2  # how often running probes are polled
# A stall is significant once it has lasted this long and the oldest packet was retransmitted this often.
STALLED_S = 7.0
REPEATS = 4
# Consecutive probes that must be lost. Each uses a new connection, and the kernel retransmits each one.
LOST = 9
AT_ONCE = 3  # probes started together for one machine
MACHINES = 16  # machines probed at the same time
PROBE_S = 2.0  # time for a full-sized packet to arrive, which allows three retransmissions on a LAN
LEFT_S = 12.0  # Within this time, the replacement of a stalled connection has been given the large packet.
IDLE_S = 30.0  # A NAT may have dropped the mapping of a connection that was idle for this long.
# A path counts as uncongested if its RTT exceeds the minimum by at most this time plus this fraction.
CALM_S = 0.01
CALM_PART = 0.125

Key: TypeAlias = tuple[str, int, int]  # (remote address, remote port, local port)


@dataclass(slots=True)
class Stall:
    """A connection on which nothing is being acknowledged."""

    acked: int  # bytes that had been acknowledged when the stall began
    since: float  # when this connection stalled
    idle: bool  # whether the connection was idle before it stalled
    first: float  # when the stall began, including the connections that this one replaced
    earlier: int = 0  # retransmissions of the oldest packet on those replaced connections


class Left(NamedTuple):
    """The stall history of a machine, kept after its stalled connection was closed."""

    first: float
    repeats: int
    seen: float  # when the connection was last read


class Verdict(NamedTuple):
    """The conclusions from one reading of all connections."""

    suspects: dict[str, float]  # machine to probe -> highest RTT at which its path counts as uncongested
    stale: set[Key]  # connections to reopen
    lost: set[str]  # machines that small packets reach but large packets do not


class Judge:
    """Diagnoses stalled connections from TCP statistics and probe results. Performs no I/O."""

    def __init__(self) -> None:
        self._before: dict[Key, TcpInfo] = {}
        self._stalls: dict[Key, Stall] = {}
        self._left: dict[str, Left] = {}
        self._read_at = -math.inf
        self._failures: dict[str, int] = {}  # machine -> consecutive lost probes

    def probed(self, machine: str, *, arrived: bool) -> None:
        """Record whether a full-sized packet arrived on a probe connection that had opened successfully."""
        self._failures[machine] = 0 if arrived else self._failures.get(machine, 0) + 1
        if arrived:
            self._left.pop(machine, None)

    def read(self, infos: dict[Key, TcpInfo], now: float) -> Verdict:
        """Process one reading of all connections."""
        previous, self._before = self._before, infos
        busy = any(
            new.acked > old.acked and old.waiting and new.waiting
            for old, new in ((previous.get(key), new) for key, new in infos.items())
            if old is not None
        )
        self._leave(previous, now)
        self._stalls = {key: self._stall(key, new, now) for key, new in infos.items() if new.repeats}
        machines = {machine for machine, _, _ in self._stalls}
        known = set[str]() if busy else machines | self._left.keys()
        # Reset the counts while the uplink is busy, because a missing probe may just be stuck in its queue.
        self._failures = {machine: lost for machine, lost in self._failures.items() if machine in known}
        suspects = dict[str, float]()
        for (machine, _, _), info in infos.items():
            if machine in machines and not busy and info.least_rtt_us:
                max_rtt_s = info.least_rtt_us / 1e6 * (1 + CALM_PART) + CALM_S
                suspects[machine] = min(max_rtt_s, suspects.get(machine, math.inf))
        stale = set[Key]()
        lost = set[str]()
        for key, stall in self._stalls.items():
            if now - stall.first >= STALLED_S and infos[key].repeats + stall.earlier >= REPEATS:
                failures = self._failures.get(key[0])
                if stall.idle and now - stall.since >= STALLED_S and failures == 0:
                    stale.add(key)
                if (failures or 0) >= LOST:
                    lost.add(key[0])
        return Verdict(suspects, stale, lost)

    def _stall(self, key: Key, new: TcpInfo, now: float) -> Stall:
        known = self._stalls.get(key)
        if known is not None and known.acked == new.acked:
            return known
        history = self._left.get(key[0]) if known is None else None
        first_stalled_at, earlier_retransmits = (
            (history.first, history.repeats) if history is not None else (now, 0)
        )
        return Stall(new.acked, now, new.silent_ms >= IDLE_S * 1e3, first_stalled_at, earlier_retransmits)

    def _leave(self, previous: dict[Key, TcpInfo], now: float) -> None:
        """Remember stalled connections that have closed, and forget machines that are making progress."""
        for key, stall in self._stalls.items():
            machine = key[0]
            new = self._before.get(key)
            if new is None:
                retransmits = stall.earlier + previous[key].repeats
                history = self._left.get(machine)
                if history is None or stall.first <= history.first:
                    self._left[machine] = Left(stall.first, retransmits, self._read_at)
            elif new.acked > stall.acked:
                self._left.pop(machine, None)
        self._left = {
            machine: history for machine, history in self._left.items() if now - history.seen < LEFT_S
        }
        self._read_at = now


class MtuProbe:
    """A separate TCP connection that sends one full-sized packet if it opens within ``max_rtt_s``."""

    def __init__(self, machine: str, port: int, max_rtt_s: float, now: float) -> None:
        self.machine = machine
        self.calm_s = max_rtt_s
        self.until = now + PROBE_S
        self.sock, _ = attempt(tcp_endpoint(machine, port))
        self.size = 0

    def outcome(self, now: float) -> bool | None:
        """Return whether the packet arrived, or None if that is not known yet.

        Raises ``ConnectionAbortedError`` if the probe is abandoned because other traffic congests the path,
        and another ``OSError`` if the packet has not been sent yet.
        """
        if not self.size:
            self.sock.getpeername()  # raises until the connection is established
            info = tcp_info(self.sock.fileno())
            if info is None or info.least_rtt_us / 1e6 > self.calm_s:
                raise ConnectionAbortedError("The path is congested.")
            size = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
            self.size = self.sock.send(bytes(size))
            self.until = now + PROBE_S
            return None
        # The listener may reset the connection because the payload is invalid, which proves that it arrived.
        reset = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        info = tcp_info(self.sock.fileno())
        if reset or (info is not None and info.acked > self.size):  # The SYN counts as one byte.
            return True
        return False if now >= self.until else None


class BlackHoles:
    """A ``PeriodicTask`` that checks for black holes and stale connections while chunks are in flight."""

    def __init__(self, network: PeerNetwork) -> None:
        self.network = network
        self._judge = Judge()
        self.deadline = self._read_at = network.driver.clock() + EVERY_S
        self._probes: list[MtuProbe] = []

    def run(self, now: float) -> None:
        self._look(now)
        if now >= self._read_at:
            self._read_at = now + (EVERY_S if self.network.core.busy else 5 * EVERY_S)
            if self.network.uplink.due < math.inf:  # Chunks are in flight.
                self._judge_all(now)
        self.deadline = min(self._read_at, now + LOOK_S) if self._probes else self._read_at

    def _judge_all(self, now: float) -> None:
        network = self.network
        infos = _read_all({probe.sock.fileno() for probe in self._probes})
        suspects, stale, black_holes = self._judge.read(infos, now)
        if suspects:
            transport = network.transport
            own_ports = {transport.listener.port, transport.listener.pub_port, transport.aes_port.port}
            probe_ports = {
                address: port
                for address, port, local_port in infos
                if address in suspects and local_port not in own_ports
            }
            for machine in sorted(probe_ports)[:MACHINES]:
                for _ in range(AT_ONCE):
                    with suppress(OSError):
                        self._probes.append(MtuProbe(machine, probe_ports[machine], suspects[machine], now))
        if black_holes:
            effects = network.core.swallowed(self._behind(black_holes), now)
            network.driver.carry_out(effects)
            if effects:  # Otherwise keep the connections, since another chunk request may still be in flight.
                stale |= {key for key, info in infos.items() if key[0] in black_holes and info.repeats}
        if stale:  # Data that is stuck on these connections blocks small messages too.
            _close(stale)
            for peer in self._behind({machine for machine, _, _ in stale}):
                log.info("Reopening the stalled connections to %s.", network.name_of(peer))
                network.driver.carry_out(network.core.lost(peer))

    def _behind(self, machines: set[str]) -> list[PeerId]:
        return [PeerId(peer) for peer in self.network.transport.behind(frozenset(machines))]

    def _look(self, now: float) -> None:
        for probe in list(self._probes):
            arrived = None
            try:
                arrived = probe.outcome(now)
                finished = arrived is not None
            except ConnectionAbortedError:
                finished = True
            except OSError:  # not connected yet
                finished = now >= probe.until
            if finished:
                probe.sock.close()
                self._probes.remove(probe)
            if arrived is not None:
                self._judge.probed(probe.machine, arrived=arrived)


def _read_all(excluded_fds: set[int]) -> dict[Key, TcpInfo]:
    """Read the TCP statistics of all connections to other machines, except for ``excluded_fds``."""
    infos = {}
    for sock, remote, is_remote in connections():
        info = tcp_info(sock.fileno()) if is_remote and sock.fileno() not in excluded_fds else None
        if info is not None:
            with suppress(OSError):
                infos[remote[0], remote[1], sock.getsockname()[1]] = info
    return infos


def _close(keys: set[Key]) -> None:
    """Shut down TCP connections without ZeroMQ's involvement. The side that opened them reconnects."""
    for sock, remote, _ in connections():
        with suppress(OSError):
            if (remote[0], remote[1], sock.getsockname()[1]) in keys:
                sock.shutdown(socket.SHUT_RDWR)
