"""Paths that let small packets pass and swallow large ones (black holes: RFC 2923).

Everything looks healthy there, and no tensor ever arrives. The kernel sees the first sign: on a connection
with chunks the oldest packet is sent again and again, and nothing is acknowledged. That alone may be a
machine that is gone, a connection that a router has forgotten, or a thin uplink whose short queue is always
full: that may turn large packets away for half a minute, and let small ones in.

So new connections are made to the same port, and where they open as fast as on an idle path, while our own
uplink is not busy, one full packet is sent on each. If none arrives, the path is to blame. If one does, it is
not; a connection that had been idle is then opened anew.

A link that is silent behind a large packet is soon replaced (``core.connections.dialer``), and the packet
follows on the new one. So what was seen of a path outlives the connection that showed it.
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

EVERY_S = 1.0  # time between two readings, and between probes of a machine
LOOK_S = 0.2  # time between two looks at probes
# when a connection stands still: its oldest packet was repeated so often
STALLED_S = 7.0
REPEATS = 4
LOST = 9  # full packets in a row that must be lost, each on a new connection; the kernel repeats every one
AT_ONCE = 3  # probes of one machine that begin together
MACHINES = 16  # machines that are probed at the same time
PROBE_S = 2.0  # how long a full packet has to arrive: three repeats on a LAN
LEFT_S = 12.0  # by then the connection that replaces a stalled one has its large packet
IDLE_S = 30.0  # a connection on which nothing has moved for so long may have been forgotten by a router
# round trips on an idle path: the shortest, plus this, plus this part
CALM_S = 0.01
CALM_PART = 0.125

Key: TypeAlias = tuple[str, int, int]  # a connection: address of the other machine, port there, port here


@dataclass(slots=True)
class Stall:
    """Nothing is acknowledged on a connection any more."""

    acked: int
    since: float
    idle: bool  # nothing had moved before, either
    first: float  # since when that is so, counting the connections that this one took the place of
    earlier: int = 0  # how often those repeated their oldest packets


class Left(NamedTuple):
    """What is known of a machine whose connection was closed while it stood still."""

    first: float
    repeats: int
    seen: float  # when it was last read


class Verdict(NamedTuple):
    suspects: dict[str, float]  # to be probed, with the longest round trip of a path without queues
    stale: set[Key]  # connections that are to be opened anew
    lost: set[str]  # machines that large packets do not reach, though small ones do


class Judge:
    """Pure: is given readings and what became of probes, says what is wrong."""

    def __init__(self) -> None:
        self._before: dict[Key, TcpInfo] = {}
        self._stalls: dict[Key, Stall] = {}
        self._left: dict[str, Left] = {}
        self._read_at = -math.inf
        self._failures: dict[str, int] = {}  # probes of a machine that were lost since one arrived

    def probed(self, machine: str, *, arrived: bool) -> None:
        """A full packet did or did not arrive, on a connection that had opened."""
        self._failures[machine] = 0 if arrived else self._failures.get(machine, 0) + 1
        if arrived:
            self._left.pop(machine, None)

    def read(self, infos: dict[Key, TcpInfo], now: float) -> Verdict:
        before, self._before = self._before, infos
        busy = any(
            new.acked > old.acked and old.waiting and new.waiting
            for old, new in ((before.get(key), new) for key, new in infos.items())
            if old is not None
        )
        self._leave(before, now)
        self._stalls = {key: self._stall(key, new, now) for key, new in infos.items() if new.repeats}
        machines = {machine for machine, _, _ in self._stalls}
        known = set[str]() if busy else machines | self._left.keys()
        # While full packets of ours arrive somewhere, what does not may wait for its turn.
        self._failures = {machine: lost for machine, lost in self._failures.items() if machine in known}
        suspects = dict[str, float]()
        for (machine, _, _), info in infos.items():
            if machine in machines and not busy and info.least_rtt_us:
                calm_s = info.least_rtt_us / 1e6 * (1 + CALM_PART) + CALM_S
                suspects[machine] = min(calm_s, suspects.get(machine, math.inf))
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
        left = self._left.get(key[0]) if known is None else None
        first, earlier = (left.first, left.repeats) if left is not None else (now, 0)
        return Stall(new.acked, now, new.silent_ms >= IDLE_S * 1e3, first, earlier)

    def _leave(self, before: dict[Key, TcpInfo], now: float) -> None:
        """Remember what was closed while it stood still; forget it where something moves."""
        for key, stall in self._stalls.items():
            machine = key[0]
            new = self._before.get(key)
            if new is None:
                repeats = stall.earlier + before[key].repeats
                left = self._left.get(machine)
                if left is None or stall.first <= left.first:
                    self._left[machine] = Left(stall.first, repeats, self._read_at)
            elif new.acked > stall.acked:
                self._left.pop(machine, None)
        self._left = {machine: left for machine, left in self._left.items() if now - left.seen < LEFT_S}
        self._read_at = now


class MtuProbe:
    """A connection of its own, on which one full packet is sent if it opens within ``calm_s``."""

    def __init__(self, machine: str, port: int, calm_s: float, now: float) -> None:
        self.machine = machine
        self.calm_s = calm_s
        self.until = now + PROBE_S
        self.sock, _ = attempt(tcp_endpoint(machine, port))
        self.size = 0

    def outcome(self, now: float) -> bool | None:
        """Whether the packet has arrived; None: not known yet. ``OSError``: it was not sent.

        ``ConnectionAbortedError``: nor will it be, as something else fills the path.
        """
        if not self.size:
            self.sock.getpeername()  # fails while it is not open
            info = tcp_info(self.sock.fileno())
            if info is None or info.least_rtt_us / 1e6 > self.calm_s:
                raise ConnectionAbortedError("a queue on the way is full")
            size = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
            self.size = self.sock.send(bytes(size))
            self.until = now + PROBE_S
            return None
        reset = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # these bytes mean nothing there
        info = tcp_info(self.sock.fileno())
        if reset or (info is not None and info.acked > self.size):  # the handshake counts for one
            return True
        return False if now >= self.until else None


class BlackHoles:
    """A ``PeriodicTask``: looks at the connections while chunks are under way."""

    def __init__(self, network: PeerNetwork) -> None:
        self.network = network
        self._judge = Judge()
        self.deadline = self._read_at = network.driver.clock() + EVERY_S
        self._probes: list[MtuProbe] = []

    def run(self, now: float) -> None:
        self._look(now)
        if now >= self._read_at:
            self._read_at = now + (EVERY_S if self.network.core.busy else 5 * EVERY_S)
            if self.network.uplink.due < math.inf:  # something is under way
                self._judge_all(now)
        self.deadline = min(self._read_at, now + LOOK_S) if self._probes else self._read_at

    def _judge_all(self, now: float) -> None:
        network = self.network
        infos = _read_all({probe.sock.fileno() for probe in self._probes})
        suspects, stale, lost = self._judge.read(infos, now)
        if suspects:
            transport = network.transport
            ours = {transport.listener.port, transport.listener.pub_port, transport.aes_port.port}
            doors = {there: port for there, port, here in infos if there in suspects and here not in ours}
            for machine in sorted(doors)[:MACHINES]:
                for _ in range(AT_ONCE):
                    with suppress(OSError):
                        self._probes.append(MtuProbe(machine, doors[machine], suspects[machine], now))
        if lost:
            effects = network.core.swallowed(self._behind(lost), now)
            network.driver.carry_out(effects)
            if effects:  # else the next question for a chunk may still be on its way
                stale |= {key for key, info in infos.items() if key[0] in lost and info.repeats}
        if stale:  # what waits on them keeps small messages waiting, too
            _close(stale)
            for peer in self._behind({machine for machine, _, _ in stale}):
                log.info("connections to %s stand still: opened anew", network.name_of(peer))
                network.driver.carry_out(network.core.lost(peer))

    def _behind(self, machines: set[str]) -> list[PeerId]:
        return [PeerId(peer) for peer in self.network.transport.behind(frozenset(machines))]

    def _look(self, now: float) -> None:
        for probe in list(self._probes):
            arrived = None
            try:
                arrived = probe.outcome(now)
                over = arrived is not None
            except ConnectionAbortedError:
                over = True
            except OSError:  # it is not open yet
                over = now >= probe.until
            if over:
                probe.sock.close()
                self._probes.remove(probe)
            if arrived is not None:
                self._judge.probed(probe.machine, arrived=arrived)


def _read_all(but: set[int]) -> dict[Key, TcpInfo]:
    """Of all connections that leave the machine, ``but`` for some descriptors."""
    found = {}
    for sock, there, leaves in connections():
        info = tcp_info(sock.fileno()) if leaves and sock.fileno() not in but else None
        if info is not None:
            with suppress(OSError):
                found[there[0], there[1], sock.getsockname()[1]] = info
    return found


def _close(keys: set[Key]) -> None:
    """Close connections under ZeroMQ's hands: whoever has opened them opens them again."""
    for sock, there, _ in connections():
        with suppress(OSError):
            if (there[0], there[1], sock.getsockname()[1]) in keys:
                sock.shutdown(socket.SHUT_RDWR)
