"""Executes the effects of the store's protocol, and translates requests from local processes to events."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import cast

from frogzmq.base.digests import matches
from frogzmq.base.types import DTYPES, ConnId, Digest, GroupId, PeerId, Role
from frogzmq.errors import FrogError, WireError
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.daemon.bandwidth.scheduler import BACKGROUND_SEQ
from frogzmq.fabric.daemon.driver import EffectHandlers
from frogzmq.fabric.daemon.ranks.server import RankConnection, RequestHandlers
from frogzmq.fabric.daemon.store.disk import StoreDisk
from frogzmq.fabric.daemon.transport.network import PeerNetwork
from frogzmq.fabric.daemon.workers import STORE_PRIORITY
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.content import MAX_CHUNK_BYTES, MAX_CHUNKS, ChunkRef
from frogzmq.fabric.wire.frames import Buffer, ChunkHeader
from frogzmq.fabric.wire.messages import store
from frogzmq.fabric.wire.messages.store import FetchedFragment, OfferedChunkRequest

log = logging.getLogger(__name__)

INLINE_HASH_BYTES = 64 << 10  # hashing this much takes less time than the handoff to a worker thread
MAX_UNVERIFIED = 1024  # chunks; more than the windows of all sources allow
MAX_QUEUED_BYTES = 64 << 20  # a machine with a longer send queue is not reading


@dataclass(slots=True)
class _Transfer:
    """The connection of a fetch or an offer."""

    conn: RankConnection
    offered: set[str] | None = None  # the digests received so far, until the list is complete
    assembler: local.ChunkAssembler = field(default_factory=local.ChunkAssembler)


def _group_id(peer: PeerId, digest: str) -> GroupId:
    """Return the ID under which the scheduler queues a chunk, so that it can be dropped by itself."""
    return GroupId(bytes.fromhex(peer + digest[:16]))


class StoreTransfers:
    """Moves the store's chunks between the disk, local processes and other machines."""

    def __init__(self, network: PeerNetwork, disk: StoreDisk) -> None:
        self._network = network
        self._driver = driver = network.driver
        self._core = driver.core
        self._disk = disk
        self._transfers: dict[ConnId, _Transfer] = {}
        self._serials = count(1)
        self._unverified = 0
        self.requests: RequestHandlers = {
            store.RefreshStore: self._on_refresh,
            store.CatalogRequest: lambda conn, _: disk.refresh(partial(self._send_catalog, conn)),
            store.FetchContent: self._on_fetch_content,
            store.FetchChunks: self._on_fetch_chunks,
            store.ChunkConsumed: lambda conn, ack: driver.feed(events.FetchAcknowledged(conn.id, ack.size)),
            store.OfferChunks: self._on_offer,
            store.OfferedFragment: self._on_fragment,
        }
        self.effects: EffectHandlers = {
            effects.ReadStoreChunk: self._read,
            effects.SendStoreChunk: self._send,
            effects.DropStoreChunks: self._drop,
            effects.WriteStoreChunk: lambda effect: disk.write(effect.digest, cast(Buffer, effect.payload)),
            effects.DeliverStoreChunk: self._deliver,
            effects.NotifyFetch: self._notify,
            effects.RefreshStore: lambda _: disk.refresh_soon(),
        }

    # -------------------------------------------------------------------- processes
    def _open(self, conn: RankConnection) -> _Transfer:
        if conn.id in self._transfers:
            raise WireError("This connection already has a fetch or an offer.")
        transfer = self._transfers[conn.id] = _Transfer(conn)
        return transfer

    def on_disconnect(self, conn: RankConnection) -> None:
        if self._transfers.pop(conn.id, None) is not None:
            self._driver.feed(events.TransferClosed(conn.id))

    def _on_refresh(self, conn: RankConnection, message: store.RefreshStore) -> None:
        authorization = self._core.authorization

        def refresh(_: object = None) -> None:
            self._disk.refresh(lambda: conn.send_json(store.StoreRefreshed()))

        def share(chunks: tuple[ChunkRef, ...], present: set[str]) -> None:
            authorization.share(conn.pid, present)
            refresh()

        if message.content and authorization.has_partners(conn.pid):
            self._disk.list_chunks(message.content, share, refresh)
        else:
            refresh()

    def _send_catalog(self, conn: RankConnection) -> None:
        core = self._core
        records = core.holdings.records
        for peer in [*(peer for peer in records if peer != core.id), core.id]:
            holdings = records[peer].holdings if peer in records else []
            page = store.CatalogPage(peer=peer, name=core.store_links.name(peer), holdings=holdings)
            conn.send_json(page)

    def _on_fetch_content(self, conn: RankConnection, message: store.FetchContent) -> None:
        self._open(conn)

        def start(chunks: tuple[ChunkRef, ...], present: set[str]) -> None:
            if conn.open:
                event = events.FetchStarted(
                    conn.id,
                    chunks,
                    message.stall_timeout_s,
                    message.content,
                    message.sources,
                    present=present,
                    to_disk=True,
                    urgent=message.urgent,
                    audience=message.audience,
                    pid=conn.pid,
                )
                self._driver.feed(event)

        def fail(error: FrogError) -> None:
            done = store.FetchDone(code=type(error).__name__, text=limits.clip(str(error)), senders=[])
            conn.send_json(done)

        self._disk.list_chunks(message.content, start, fail)

    def _on_fetch_chunks(self, conn: RankConnection, message: store.FetchChunks) -> None:
        self._open(conn)
        chunks = [ChunkRef(*chunk) for chunk in message.chunks]
        holders = {
            peer: {ref.digest for i, ref in enumerate(chunks[: 8 * len(bits)]) if bits[i // 8] >> i % 8 & 1}
            for peer, bits in message.holders
        }
        event = events.FetchStarted(
            conn.id,
            chunks,
            message.stall_timeout_s,
            message.content,
            message.sources,
            holders,
            urgent=message.urgent,
            audience=message.audience,
            pid=conn.pid,
        )
        self._driver.feed(event)

    def _on_offer(self, conn: RankConnection, message: store.OfferChunks) -> None:
        transfer = self._transfers.get(conn.id)
        if transfer is None or transfer.offered is None:
            transfer = self._open(conn)
            transfer.offered = set()
        transfer.offered.update(message.digests)
        if len(transfer.offered) > 2 * MAX_CHUNKS:
            raise WireError("The offer has more chunks than a manifest can list.")
        if message.last:
            digests, transfer.offered = transfer.offered, None
            conn.send_json(store.OfferAccepted())
            self._driver.feed(events.ContentOffered(conn.id, message.content, digests, conn.pid))

    def _on_fragment(self, conn: RankConnection, fragment: store.OfferedFragment) -> None:
        if conn.id not in self._transfers:
            raise WireError("Received a chunk on a connection without an offer.")
        data = self._transfers[conn.id].assembler.feed(fragment)
        if data is not None:
            self._driver.feed(
                events.StoreChunkRead(conn.id, fragment.digest.hex(), data or None, fragment.dtype)
            )

    def _read(self, effect: effects.ReadStoreChunk) -> None:
        if effect.conn is None:
            self._disk.read(effect.digest)
        elif transfer := self._transfers.get(effect.conn):
            transfer.conn.send(local.encode(OfferedChunkRequest(bytes.fromhex(effect.digest))))

    def _deliver(self, effect: effects.DeliverStoreChunk) -> None:
        """Queue a chunk for a process. The fetch's flow control keeps the queue below its limit."""
        if transfer := self._transfers.get(effect.conn):
            data = memoryview(cast(Buffer, effect.payload))
            digest = bytes.fromhex(effect.digest)
            for offset, part in local.split_chunk(data):
                transfer.conn.send(local.encode(FetchedFragment(digest, len(data), offset, part)))

    def _notify(self, effect: effects.NotifyFetch) -> None:
        transfer = self._transfers.get(effect.conn)
        # A process that is not reading needs no further progress reports.
        if transfer and not (transfer.conn.outbox and isinstance(effect.message, store.FetchProgress)):
            transfer.conn.send_json(effect.message)

    # --------------------------------------------------------------- other machines
    def _send(self, effect: effects.SendStoreChunk) -> None:
        payload = cast(Buffer, effect.payload)
        if effect.peer == self._core.id:
            self._verify(effect.peer, effect.digest, payload, sender_is_training=False)
            return
        link = self._network.transport.attached.get(effect.peer)
        if link is None or link.lane_set.queued_bytes > MAX_QUEUED_BYTES:
            self._core.stats.drops += 1
            return
        header = ChunkHeader(
            gid=_group_id(effect.peer, effect.digest),
            seq=next(self._serials) | (BACKGROUND_SEQ if effect.background else 0),
            role=Role.STORE,
            part=int(effect.is_training),
            index=0,
            size=len(payload),
            digest=Digest(bytes.fromhex(effect.digest)),
            descriptor=bytes(8),
            done=0,
        )
        self._core.stats.store_bytes_sent += header.size
        dtype = effect.dtype if effect.dtype in DTYPES else "uint8"
        self._network.send_chunk(effect.peer, header, payload, dtype, None)

    def _drop(self, effect: effects.DropStoreChunks) -> None:
        for digest in effect.digests:
            for peer, cost in self._network.drop_chunks(_group_id(effect.peer, digest), None):
                self._driver.execute(self._core.refund_credit(peer, cost))

    def on_remote_chunk(self, peer: PeerId, header: ChunkHeader, payload: memoryview) -> None:
        self._core.peers.on_traffic(peer, self._driver.clock(), header.size)
        self._verify(peer, header.digest.hex(), payload, sender_is_training=bool(header.part))

    def _verify(self, peer: PeerId, digest: str, payload: Buffer, *, sender_is_training: bool) -> None:
        event = events.StoreChunkReceived(peer, digest, len(payload), None, False, sender_is_training)
        is_wanted = self._core.exchange.fetcher.wants(digest)
        if not is_wanted or len(payload) > MAX_CHUNK_BYTES or self._unverified >= MAX_UNVERIFIED:
            self._driver.feed(event)
            return
        event.payload = payload
        self._unverified += 1
        check = partial(matches, payload, Digest(bytes.fromhex(digest)))
        if len(payload) <= INLINE_HASH_BYTES:
            self._on_verified(event, check())
        else:
            self._driver.workers.submit(STORE_PRIORITY, (self._on_verified, event), check)

    def _on_verified(self, event: events.StoreChunkReceived, is_intact: bool) -> None:
        self._unverified -= 1
        if not is_intact:
            log.warning("Dropped a chunk from %s because it does not match its digest.", event.peer)
            event.payload = None
            event.is_corrupt = True
        self._driver.feed(event)
