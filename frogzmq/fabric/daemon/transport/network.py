"""Connects the driver to the transport: executes network effects, and reports links and measurements."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable
from typing import Any

from frogzmq.base.platform.processes import idle_cpu_s, usable_cpu_count
from frogzmq.base.types import GroupId, PeerId
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.connections.contact import AMPLE_BPS, address_of, is_loopback
from frogzmq.fabric.core.events import LinkReceived
from frogzmq.fabric.core.plan.build import may_compress
from frogzmq.fabric.daemon.bandwidth.compression import (
    CpuClocks,
    FastLinkPolicy,
    is_slow_link,
)
from frogzmq.fabric.daemon.bandwidth.measurement import MIN_PROGRESS_BYTES, SATURATED_DELAY_S
from frogzmq.fabric.daemon.chunk_receiver import ChunkReceiver
from frogzmq.fabric.daemon.driver import Driver, EffectHandlers
from frogzmq.fabric.daemon.transport.chunk_sender import ChunkSender
from frogzmq.fabric.daemon.transport.transport import Transport
from frogzmq.fabric.daemon.workers import WorkerThreads
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.blocks import Sparsifier
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import Pong

log = logging.getLogger(__name__)

HASHING_BPS = 3e9  # On a faster link, hashing and copying a block at both ends takes longer than sending it.
FAST_LINK_TTL_S = 600.0  # A link counts as that fast for this long after it has carried that rate.


def _read_cpu_clocks() -> CpuClocks:
    return CpuClocks(time.monotonic(), idle_cpu_s(), time.thread_time())


class PeerNetwork:
    """The daemon's ``DriverNetwork``: the transport, the paths of chunks, and uplink measurement."""

    def __init__(self, driver: Driver, transport: Transport, workers: WorkerThreads) -> None:
        self.driver = driver
        self.core = driver.core
        self.transport = transport
        self.workers = workers
        self.uplink = transport.scheduler.uplink
        self.receiver = ChunkReceiver(driver)
        self.fast_link = FastLinkPolicy(usable_cpu_count())
        self.sender = ChunkSender(driver, transport, self._should_compress, self.fast_link.note_compressed)
        self.on_up: Callable[[Identity, str], None]  # called with the peer and the endpoint of a new link
        self.on_link_change: list[Callable[[events.PeerUp | events.PeerDown], None]] = []
        self.rejected = transport.frames.rejected
        # Address -> total bytes that it had acknowledged when progress was last reported to the core.
        self._reported_acked_bytes: dict[str, int] = {}
        # Peer -> (its link, bytes sent on that link that have been reported to the core).
        self._reported_sent_bytes: dict[str, tuple[object, int]] = {}
        self._fast_until: dict[str, float] = {}  # by address
        self.effects: EffectHandlers = {
            effects.Send: lambda effect: transport.send(effect.peer, effect.message),
            effects.SendOnLink: lambda effect: transport.send_link(effect.endpoint, effect.message),
            effects.Publish: lambda effect: transport.publish(effect.message, effect.peers),
            effects.Dial: lambda effect: transport.dial(effect.endpoint, effect.key),
            effects.Attach: lambda effect: transport.attach(
                effect.peer, effect.endpoint, effect.pub_port, bulk=effect.bulk
            ),
            effects.ReplyOn: self._reply,
            effects.Hangup: lambda effect: transport.hangup(effect.endpoint),
            events.PeerUp: self._on_peer_up,
            events.PeerDown: self._on_peer_down,
        }

    # --------------------------------------------------------------------- links
    def name_of(self, peer: PeerId) -> str:
        identity = self.core.peers.identity_of(peer)
        return f"{identity.name} ({peer})" if identity is not None else str(peer)

    def feed_with_acks(self, event: events.Event) -> None:
        if self.transport.acks and isinstance(event, LinkReceived) and isinstance(event.message, Pong):
            self.transport.acks.on_pong(event.message)
        self.driver.feed(event)

    def _reply(self, effect: effects.ReplyOn) -> None:
        message = effect.message
        if isinstance(message, Pong):
            message = message.model_copy(update={"clock": time.time()})  # the core has no clock
        self.transport.reply(effect.route, message)

    def _on_peer_up(self, effect: events.PeerUp) -> None:
        link = self.transport.attached.get(effect.peer)
        security = "encrypted" if link is not None and link.encrypted else "plaintext"
        endpoint = address_of(link.endpoint) if link is not None else ""
        log.info("Peer %s is up at %s (%s).", self.name_of(effect.peer), endpoint or "?", security)
        identity = self.core.peers.identity_of(effect.peer)
        if identity is not None:
            self.on_up(identity, endpoint)
        for listener in self.on_link_change:
            listener(effect)

    def _on_peer_down(self, effect: events.PeerDown) -> None:
        self.transport.relay.on_peer_down(effect.peer)
        level = logging.INFO if effect.graceful else logging.WARNING
        log.log(level, "Peer %s is down: %s", self.name_of(effect.peer), effect.reason)
        for listener in self.on_link_change:
            listener(effect)

    def on_aes_connection_lost(self, peer: str) -> None:
        """Notify the core that the connection to the peer's AES port broke, so chunks may have been lost."""
        # Deferred to the event loop, because the failure may be detected in the middle of sending chunks.
        self.workers.call_soon(lambda: self.driver.execute(self.core.on_chunk_connection_lost(PeerId(peer))))

    def on_version_mismatch(self, source: str, remote_version: int) -> None:
        log.warning(
            "The peer at %s speaks protocol version %d, but this peer speaks version %d. Install the same "
            "frogzmq release on both machines.",
            source,
            remote_version,
            PROTOCOL,
        )
        self.driver.execute(self.core.on_version_mismatch(source, remote_version, self.driver.clock()))

    # -------------------------------------------------------------------- chunks
    def send_chunk(
        self, peer: PeerId, header: ChunkHeader, payload: Any, dtype: str | None, sparsify: Sparsifier | None
    ) -> None:
        """Implement ``DriverNetwork.send_chunk``."""
        if header.size <= limits.SINGLE_FRAME_BYTES:  # too small to be useful for measuring the uplink
            self.transport.send_chunk(peer, header, payload)
            return
        if self.uplink.deadline == math.inf:
            self.uplink.start_sampling(self.driver.clock())
            self._update_site_hosts()
            self.fast_link.start(_read_cpu_clocks())
        self.sender.send(peer, header, payload, dtype, sparsify)

    def is_faster_than_hashing(self, peer: PeerId) -> bool:
        link = self.transport.attached.get(peer)
        return link is not None and self.driver.clock() < self._fast_until.get(link.lane_set.host, 0.0)

    def authenticates_chunks(self, peer: PeerId, size: int) -> bool:
        return self.transport.authenticates_chunks(peer, size)

    def _should_compress(self, peer: PeerId, header: ChunkHeader) -> bool:
        link = self.transport.attached.get(peer)
        host = link.lane_set.host if link is not None else ""
        if host in self.uplink.site_hosts:
            return False
        if host in self.uplink.rtt_s and self.fast_link.wants_compressed(header.size):
            return True
        rate = self.core.me.uplink or self.core.measured_uplink
        contact = self.core.peers.contacts.get(peer)
        if contact is not None and is_loopback(host) and not contact.is_on_machine_of(self.core.me):
            # The kernel cannot measure a tunnel.
            return is_slow_link(self.core.me.uplink, contact.rtt.minimum)
        return is_slow_link(rate, self.uplink.rtt_s.get(host, 0.0), lossy=bool(self.uplink.lossy_hosts))

    def drop_chunks(self, gid: GroupId, seq: int | None) -> Iterable[tuple[PeerId, int]]:
        if seq is None:
            self.sender.clear_caches()
        costs = self.transport.pop_dropped_costs() if self.transport.scheduler.drop_chunks(gid, seq) else ()
        return [(PeerId(peer), cost) for peer, cost in costs]

    # -------------------------------------------------------------------- uplink
    @property
    def deadline(self) -> float:
        """The time at which ``poll_uplink`` must be called next."""
        return min(self.uplink.deadline, self.transport.scheduler.deadline)

    def poll_uplink(self, now: float) -> None:
        """Send queued chunks. If an uplink sample is due, take it and report the results to the core."""
        core = self.core
        transport = self.transport
        uplink = self.uplink
        # Send first, so that chunks still queued during the sample really indicate a backlog.
        transport.scheduler.dispatch(now)
        if now < uplink.deadline:
            return
        if transport.acks is not None:
            transport.acks.poll(transport.attached.values(), now)
        self._update_site_hosts()
        previous_sample_at = uplink.sampled_at
        rate = uplink.sample(now)
        self._sample_fast_link()
        self._find_fastest_links(now, now - previous_sample_at)
        self._report_fast_links(now - previous_sample_at)
        transport.scheduler.update_rate(now)
        transport.add_lanes(uplink.lossy_hosts)
        for peer in transport.peers_at(uplink.progressing_hosts | transport.scheduler.backlogged_hosts()):
            core.flow_control.on_progress(PeerId(peer), now)
        # On a very slow uplink, reaching this threshold takes several samples.
        progressed = {
            address: total
            for address, total in uplink.total_acked_bytes.items()
            if total - self._reported_acked_bytes.get(address, 0) >= MIN_PROGRESS_BYTES
        }
        self._reported_acked_bytes |= progressed
        for peer, link in transport.attached.items():
            host = link.lane_set.host
            if host in progressed:  # Several machines behind one NAT may share this address.
                saturated = uplink.queue_delay_s.get(host, 0.0) >= SATURATED_DELAY_S
                rate_bps = uplink.acked_bytes[host] * 8 / (now - previous_sample_at) if saturated else 0.0
                core.peers.on_send_progress(PeerId(peer), now, rate_bps)
        if rate is not None:  # In bits per second. Infinity means that the uplink was never the bottleneck.
            pacer_limited = transport.scheduler.pacer.was_bottleneck(rate / 8)
            self.driver.feed(events.UplinkSample(rate, uplink.saturated, pacer_limited))

    def _update_site_hosts(self) -> None:
        """Tell the meter which traffic stays within the site. Between two groups, the last answer holds."""
        if not any(len(group.hosts) > 1 for group in self.core.groups.values()):
            return
        attached = self.transport.attached
        hosts = frozenset(attached[peer].lane_set.host for peer in self.core.site_peers() if peer in attached)
        if hosts == self.uplink.site_hosts:
            return
        if (
            not hosts or not self.uplink.site_hosts
        ):  # The estimate included the LAN, or should include it now.
            self.core.forget_uplink()
        self.uplink.set_site_hosts(hosts)

    def _sample_fast_link(self) -> None:
        sent_bytes = sum(self.uplink.acked_bytes.values())
        rate = self.core.me.uplink
        if not rate and self.transport.acks is not None and self.core.measured_uplink < AMPLE_BPS:
            rate = self.core.measured_uplink  # Without TCP statistics, the busy time is unknown.
        busy_s = 8 * sent_bytes / rate if rate else max(self.uplink.busy_s.values(), default=0.0)
        self.fast_link.sample(_read_cpu_clocks(), sent_bytes, busy_s)

    def _find_fastest_links(self, now: float, elapsed_s: float) -> None:
        for host, nbytes in self.uplink.acked_bytes.items():
            if 8 * nbytes > HASHING_BPS * elapsed_s:
                self._fast_until[host] = now + FAST_LINK_TTL_S

    def _report_fast_links(self, elapsed_s: float) -> None:
        acked = self.uplink.acked_bytes
        hosts = frozenset(host for host, nbytes in acked.items() if not may_compress(8 * nbytes / elapsed_s))
        for peer in self.transport.peers_at(hosts):
            self.driver.feed(events.FastLinkFound(PeerId(peer)))

    def count_sent(self, now: float) -> None:
        """Report to the core the bytes sent to each peer since the last call. Used only to display rates."""
        previous, self._reported_sent_bytes = self._reported_sent_bytes, {}
        for peer, link in self.transport.attached.items():
            # excludes chunks that are still queued
            sent = link.bytes_out - link.lane_set.saved_bytes - link.lane_set.queued_bytes
            previous_link, reported = previous.get(peer, (link, 0))
            reported = reported if previous_link is link else 0
            if sent > reported:
                self.core.peers.on_bytes_sent(PeerId(peer), sent - reported, now)
            self._reported_sent_bytes[peer] = (link, max(sent, reported))
