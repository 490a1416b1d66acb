"""Sends filler data on the connections for chunks, for ``frogzmq doctor PEER`` and to find sites.

Some paths deliver small messages but not large ones, for example a tunnel with a smaller MTU whose routers
send no ICMP errors. A path is only known to work once a large transfer has succeeded in both directions.
"""

from __future__ import annotations

import secrets
import time
from dataclasses import dataclass, field
from typing import Any

from frogzmq.base.platform import tcp
from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.contact import is_loopback
from frogzmq.fabric.core.connections.sites import PROBE_BYTES
from frogzmq.fabric.core.events import DistanceMeasured, Received
from frogzmq.fabric.daemon.ranks.server import RankConnection
from frogzmq.fabric.daemon.transport.network import PeerNetwork
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.connections import Filler, FillerReceived, PathCheckReply, PathCheckRequest

CHECK_TIMEOUT_S = 12.0  # Filler that has not arrived after this long is considered lost.
MAX_CONCURRENT_CHECKS = 16
MAX_INBOUND_STREAMS = 1024  # All machines of a site may probe this one at the same time.
_FILLER = "frog" * (limits.FILLER_CHARS // 4)


@dataclass(slots=True)
class FillerStream:
    """Tracks the filler data received in one direction."""

    total_bytes: int
    received_bytes: int = 0
    first_message_bytes: int = 0  # size of the first message, which arrives before the clock starts
    started_at: float = 0.0
    seconds: float = 0.0  # from the first message to the last

    def add(self, size: int) -> bool:
        """Record a message with ``size`` bytes of filler. Return whether the stream is complete."""
        now = time.monotonic()
        if not self.received_bytes:
            self.first_message_bytes = size
            self.started_at = now
        self.received_bytes += size
        self.seconds = now - self.started_at
        return self.received_bytes >= self.total_bytes

    def report(self) -> dict[str, Any]:
        """Return the bytes received and the rate, which is None unless more than one message has arrived."""
        rate = (self.received_bytes - self.first_message_bytes) / self.seconds if self.seconds > 0 else None
        return {"bytes": self.received_bytes, "bytes_per_s": rate}


@dataclass(slots=True)
class Measurement:
    """One path check that a command has requested.

    ``inbound`` tracks the filler that the peer sends back. ``outbound_report`` is the peer's report on the
    filler that it received, and is empty until that report arrives.
    """

    conn: RankConnection
    peer: PeerId
    deadline: float
    inbound: FillerStream
    outbound_report: dict[str, Any] = field(default_factory=dict)


class PathCheck:
    """Measures the path to a peer for a command or the ``SiteFinder``, and responds to other peers."""

    def __init__(self, network: PeerNetwork) -> None:
        self.driver = network.driver
        self.transport = network.transport
        self._site_finder = self.driver.core.site_finder
        self.deadline = 0.0
        self._measurements: dict[int, Measurement] = {}
        self._streams: dict[tuple[PeerId, int], FillerStream] = {}
        self.message_handlers = {Filler: self._on_filler, FillerReceived: self._on_filler_report}
        self.requests = {PathCheckRequest: self._on_request}

    def _on_request(self, conn: RankConnection, message: PathCheckRequest) -> None:
        peer = PeerId(message.peer)
        if not self.driver.core.peers.is_up(peer) or len(self._measurements) >= MAX_CONCURRENT_CHECKS:
            conn.send_json(PathCheckReply(report={}))
            return
        nonce = secrets.randbits(62)
        deadline = self.driver.clock() + CHECK_TIMEOUT_S
        self._measurements[nonce] = Measurement(conn, peer, deadline, FillerStream(message.size))
        self.deadline = min(self.deadline, deadline)
        self._send(peer, nonce, message.size, is_echo=False)

    def _send(self, peer: PeerId, nonce: int, size: int, *, is_echo: bool, wants_echo: bool = True) -> None:
        for start in range(0, size, limits.FILLER_CHARS):
            filler = _FILLER[: min(limits.FILLER_CHARS, size - start)]
            message = Filler(nonce=nonce, total=size, back=is_echo, echo=wants_echo, filler=filler)
            self.transport.send(peer, message, bulk=True)

    def on_link_change(self, _: object) -> None:
        self.deadline = min(self.deadline, self.driver.clock())

    def _probe_sites(self, now: float) -> None:
        probe = self._site_finder.next_probe(now, self._min_rtt_s)
        if probe is not None:
            self.transport.open_lanes(probe.peer)  # An MTU black hole must not block the control connection.
            self._send(probe.peer, probe.nonce, PROBE_BYTES, is_echo=False, wants_echo=False)
        self.deadline = min(self.deadline, self._site_finder.deadline)
        self.driver.feed(DistanceMeasured())

    def _min_rtt_s(self, peer: PeerId) -> float:
        """Return the shortest RTT to a peer. The kernel's measurement does not wait for a CPU."""
        peers = self.driver.core.peers
        self.driver.execute(peers.ping_idle([peer], self.driver.clock()))
        link = self.transport.attached.get(peer)
        host = "" if link is None else link.lane_set.host
        if is_loopback(host):  # the kernel sees only the near end of a tunnel
            return peers.contacts[peer].rtt.minimum
        infos = [tcp.tcp_info(sock.fileno()) for sock, address, _ in tcp.connections() if address[0] == host]
        return min([peers.contacts[peer].rtt.minimum, *(info.min_rtt_us / 1e6 for info in infos if info)])

    def _on_filler(self, event: Received) -> None:
        probe = event.message
        peer = event.peer
        assert isinstance(probe, Filler)
        if probe.back:
            run = self._measurements.get(probe.nonce)
            if (
                run is not None
                and run.peer == peer
                and run.inbound.add(len(probe.filler))
                and run.outbound_report
            ):
                self._finish(probe.nonce)
            return
        if (peer, probe.nonce) not in self._streams and len(self._streams) >= MAX_INBOUND_STREAMS:
            self._streams.pop(next(iter(self._streams)))
        stream = self._streams.setdefault((peer, probe.nonce), FillerStream(probe.total))
        if not stream.add(len(probe.filler)):
            return
        del self._streams[peer, probe.nonce]
        rows = self.driver.core.peers.snapshot(self.driver.clock())
        row = next((row for row in rows if row["peer"] == peer), {})
        route_kind = str(row.get("way", ""))
        endpoint = str(row.get("endpoint", ""))
        rate = stream.report()["bytes_per_s"] or 0.0
        answer = FillerReceived(
            nonce=probe.nonce, size=stream.received_bytes, rate=rate, way=route_kind, endpoint=endpoint
        )
        self.transport.send(peer, answer)
        if probe.echo:
            self._send(peer, probe.nonce, stream.received_bytes, is_echo=True)

    def _on_filler_report(self, event: Received) -> None:
        answer = event.message
        assert isinstance(answer, FillerReceived)
        run = self._measurements.get(answer.nonce)
        if run is None:
            self._site_finder.on_reply(event.peer, answer.nonce, self.driver.clock())
            self._probe_sites(self.driver.clock())
        elif run.peer == event.peer:
            run.outbound_report = {
                "bytes": answer.size,
                "bytes_per_s": answer.rate or None,
                "way": answer.way,
                "endpoint": answer.endpoint,
            }
            if run.inbound.received_bytes >= run.inbound.total_bytes:
                self._finish(answer.nonce)

    def run(self, now: float) -> None:
        """Finish the checks that have timed out, with their partial results, and send the next probe."""
        for nonce in [nonce for nonce, run in self._measurements.items() if now >= run.deadline]:
            self._finish(nonce)
        self.deadline = min((run.deadline for run in self._measurements.values()), default=float("inf"))
        self._probe_sites(self.driver.clock())

    def _finish(self, nonce: int) -> None:
        """Send the result to the command. ``there`` is the outbound direction, and ``back`` the inbound.

        ``way`` in the outbound report is the type of route that the other peer uses, such as "relayed".
        """
        run = self._measurements.pop(nonce)
        run.conn.send_json(
            PathCheckReply(report={"there": run.outbound_report, "back": run.inbound.report()})
        )
