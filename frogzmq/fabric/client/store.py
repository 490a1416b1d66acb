"""Transfers of stored content, which this machine's peer carries out for a process."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TypeAlias, TypeVar

from frogzmq.base.digests import Buffer
from frogzmq.base.platform import forks
from frogzmq.base.types import Closable, PeerId
from frogzmq.errors import (
    ConfigError,
    ContentNotFound,
    DeadlineExceeded,
    FrogError,
    PeerUnreachable,
    from_code,
)
from frogzmq.fabric.client.local_connection import LocalConnection
from frogzmq.fabric.store.chunk_files import DIGEST
from frogzmq.fabric.store.disk import MissingChunks, Store
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.content import ChunkRef, ContentKind, ContentManifest, page_refs, parse_manifest
from frogzmq.fabric.wire.messages.store import (
    CatalogPage,
    CatalogRequest,
    ChunkConsumed,
    FetchChunks,
    FetchContent,
    FetchDone,
    FetchedFragment,
    FetchProgress,
    OfferAccepted,
    OfferChunks,
    OfferedChunkRequest,
    OfferedFragment,
    RefreshStore,
    StoreRefreshed,
)

logger = logging.getLogger(__name__)

T = TypeVar("T")
ChunkReader: TypeAlias = Callable[[str], "tuple[Buffer, str] | None"]
Progress: TypeAlias = Callable[[int, int], None]

REPLY_TIMEOUT_S = 60.0  # for the peer to answer; also added to a stall timeout, which the peer enforces
POLL_INTERVAL_S = 0.1
FETCH_ATTEMPTS = 3  # a chunk that the store listed can turn out to be damaged during the fetch


class FetchCanceled(FrogError):
    """A fetch was canceled, or its client was closed. Finished chunks are kept."""


class CatalogRow(NamedTuple):
    """Content that one machine holds, according to gossip."""

    digest: str
    kind: ContentKind
    size: int
    label: str
    peer: PeerId
    machine: str  #: The name of the machine.


@dataclass(frozen=True)
class FetchReport:
    """The outcome of ``StoreClient.fetch_chunks``."""

    received: dict[PeerId, int]  #: Bytes from each machine that sent any. Incomplete after a cancellation.
    missing: list[ChunkRef]
    corrupt: set[PeerId]  #: The machines that sent chunks with wrong digests.


class Offer(Closable):
    """Serves chunks from this process's memory on a thread, until it is closed or the peer stops."""

    def __init__(self, connection: LocalConnection, read_chunk: ChunkReader) -> None:
        self._connection = connection
        self._read_chunk = read_chunk
        self._thread = threading.Thread(target=self._serve, name="frogzmq-offer", daemon=True)
        self._thread.start()

    @property
    def is_open(self) -> bool:
        return self._thread.is_alive()

    def close(self) -> None:
        """Withdraw the offer, and wait until a running call of ``read_chunk`` has returned."""
        self._connection.shutdown()
        if threading.current_thread() is not self._thread:
            self._thread.join(REPLY_TIMEOUT_S)

    def _serve(self) -> None:
        with closing(self._connection), suppress(FrogError):
            while True:
                request = self._connection.receive(REPLY_TIMEOUT_S)
                if isinstance(request, OfferedChunkRequest):
                    self._answer(request.digest)

    def _answer(self, digest: bytes) -> None:
        try:
            buffer, dtype = self._read_chunk(digest.hex()) or (b"", "")
            data = memoryview(buffer).cast("B")  # type: ignore[arg-type]  # as in digests
        except Exception:
            logger.exception("Cannot read the offered chunk %s.", digest.hex()[:12])
            data, dtype = memoryview(b""), ""
        for offset, part in local.split_chunk(data):
            self._connection.send(local.encode(OfferedFragment(digest, len(data), offset, dtype, part)))


class StoreClient(Closable):
    """Fetches and offers content through this machine's peer, and starts a peer if none is running.

    All methods are thread-safe. Each call uses a separate connection, so the client also works after the
    peer has restarted. A temporary peer keeps running until the client is closed, or permanently with
    ``persistent``.
    """

    def __init__(
        self,
        runtime_dir: Path | str | None = None,
        env: Mapping[str, str] | None = None,
        *,
        persistent: bool = False,
    ) -> None:
        self._env = env
        self._persistent = persistent
        self._lock = forks.lock()
        self._anchor = LocalConnection(runtime_dir, env, persistent=persistent)  # keeps the peer running
        self._directory = self._anchor.directory
        self._offers: list[Offer] = []
        self._closed = False
        self.peer: PeerId = self._anchor.welcome.who.peer  #: This machine.

    def close(self) -> None:
        """Close all offers, and cancel the running fetches."""
        with self._lock:
            self._closed = True
            offers, self._offers = self._offers, []
            self._anchor.close()
        for offer in offers:
            offer.close()

    def _connect(self) -> LocalConnection:
        with self._lock:
            if self._closed:
                raise FetchCanceled("The store client is closed.")
            connection = LocalConnection(self._directory, self._env, persistent=self._persistent)
            if connection.welcome.who.instance != self._anchor.welcome.who.instance:
                self._anchor.close()
                self._anchor = LocalConnection(self._directory, self._env, persistent=self._persistent)
            return connection

    # ---------------------------------------------------------------------- catalog
    def refresh(self, added: str | None = None) -> None:
        """Make the peer read the store's entries now and gossip them, instead of at its next poll.

        The machines of this process's job may read the content ``added``, even if they are not paired.
        """
        with closing(self._connect()) as connection:
            connection.send(RefreshStore(content=added))
            _expect(connection, StoreRefreshed)

    def catalog(self) -> list[CatalogRow]:
        """Return the gossiped content of all running machines, including this one."""
        rows = []
        with closing(self._connect()) as connection:
            connection.send(CatalogRequest())
            while True:
                page = _expect(connection, CatalogPage)
                rows += [
                    CatalogRow(h.digest, h.kind, h.size, h.label, page.peer, page.name) for h in page.holdings
                ]
                if page.peer == connection.welcome.who.peer:
                    return rows

    # --------------------------------------------------------------- the disk store
    def fetch(
        self,
        digest: str,
        *,
        sources: Sequence[PeerId] = (),
        audience: Sequence[PeerId] | None = None,
        name: str = "",
        progress: Progress | None = None,
        stall_timeout_s: float = 60.0,
        cancel: threading.Event | None = None,
        urgent: bool = False,
    ) -> ContentManifest:
        """Download the chunks of some content that this machine's store lacks, and record it as complete.

        Args:
            digest: The content's full digest.
            sources: Machines to ask, in addition to the gossiped holders and other machines that fetch it.
            audience: If given, the content is not announced, and besides the sources only these machines are
                asked for it. Any machine that learns the digest could fetch the content.
            name: A name for display on this machine.
            progress: Called with the bytes that are stored, and the total.
            stall_timeout_s: How long to wait for the next chunk.
            cancel: Ends the fetch when it is set.
            urgent: Gives the fetch the priority of training traffic, to which it otherwise yields.

        Raises:
            ContentNotFound: No machine has the content.
            DeadlineExceeded: The transfer has stalled.
            StoreFull: The content does not fit.
            FetchCanceled: ``cancel`` was set.
        """
        search = _Search(_checked(digest, stall_timeout_s), sources, stall_timeout_s, cancel, urgent)
        search.audience = None if audience is None else list(audience)
        with Store.of_peer(self._directory, self._env) as store, store.hold(digest):
            manifest = store.manifest(digest)
            pages: dict[str, bytes] = {}
            if manifest is None:
                manifest, pages = self._fetch_manifest(search, store)
            try:
                for attempt in range(FETCH_ATTEMPTS):
                    store.begin(manifest)
                    for ref in store.missing(ChunkRef(key, len(page)) for key, page in pages.items()):
                        store.write_chunk(ref.digest, pages[ref.digest])
                    try:
                        self._fetch_and_commit(search, store, manifest, name, progress)
                        break
                    except MissingChunks:
                        if attempt == FETCH_ATTEMPTS - 1:
                            raise
            except BaseException:
                with suppress(FrogError):
                    store.abandon(digest)
                raise
        return manifest

    def _fetch_and_commit(
        self, search: _Search, store: Store, manifest: ContentManifest, name: str, progress: Progress | None
    ) -> None:
        request = FetchContent(
            content=search.content,
            sources=search.hints,
            audience=search.audience,
            urgent=search.urgent,
            stall_timeout_s=float(search.stall_timeout_s),
        )
        # The peer serves the chunks to other receivers while this connection is open, and as an entry later.
        with closing(self._connect()) as connection:
            if store.missing(manifest.chunks):
                connection.send(request)
                for message in self._messages(connection, search.stall_timeout_s, search.cancel):
                    if isinstance(message, FetchProgress) and progress is not None:
                        progress(message.done_bytes * manifest.size // message.total_bytes, manifest.size)
                    elif isinstance(message, FetchDone) and message.code:
                        raise from_code(message.code, message.text)
            store.commit(manifest, name=name, announce=search.audience is None)
            connection.send(RefreshStore())
            _expect(connection, StoreRefreshed)
        if progress is not None:
            progress(manifest.size, manifest.size)

    def _messages(
        self, connection: LocalConnection, stall_timeout_s: float, cancel: threading.Event | None
    ) -> Iterator[local.Datagram]:
        """Yield the messages of a fetch, up to and including ``FetchDone``."""
        message = None
        silent_s = 0.0
        while not isinstance(message, FetchDone):
            if self._closed or (cancel is not None and cancel.is_set()):
                raise FetchCanceled("The fetch was canceled.")
            started_at = time.monotonic()
            message = connection.receive(POLL_INTERVAL_S)
            if message is not None:
                silent_s = 0.0
                yield message
                continue
            silent_s += min(time.monotonic() - started_at, 1.0)  # longer only if this process was suspended
            if silent_s > stall_timeout_s + REPLY_TIMEOUT_S:
                raise DeadlineExceeded(f"This machine's peer has not responded for {silent_s:.0f} s.")

    # -------------------------------------------------------------- process memory
    def offer(self, manifest: ContentManifest, read_chunk: ChunkReader) -> Offer:
        """Serve the chunks of ``manifest`` from this process until the returned offer is closed.

        ``read_chunk`` is called on another thread with any digest in ``manifest.chunks``. It returns the
        bytes and the name of their dtype (or an empty string), or None if the chunk is gone.
        """
        connection = self._connect()
        try:
            for start in range(0, len(manifest.chunks), limits.LISTED_CHUNKS):
                stop = start + limits.LISTED_CHUNKS
                digests = [ref.digest for ref in manifest.chunks[start:stop]]
                last = stop >= len(manifest.chunks)
                connection.send(OfferChunks(content=manifest.digest, digests=digests, last=last))
            _expect(connection, OfferAccepted)
        except BaseException:
            connection.close()
            raise
        offer = Offer(connection, read_chunk)
        with self._lock:
            self._offers = [*(other for other in self._offers if other.is_open), offer]
        return offer

    def fetch_chunks(
        self,
        chunks: Sequence[ChunkRef],
        holders: Mapping[PeerId, Collection[str]],
        on_chunk: Callable[[str, bytes], None],
        *,
        stall_timeout_s: float,
        cancel: threading.Event | None = None,
        urgent: bool = True,
    ) -> FetchReport:
        """Download chunks into this process. If ``urgent``, they have the priority of training traffic.

        ``holders`` lists the digests that each machine, possibly this one, can supply. ``on_chunk`` is called
        in this thread, once per distinct chunk, with its digest and its verified bytes. The call returns when
        all chunks have arrived, when no holder of the rest is left, or when ``cancel`` is set.

        Raises:
            DeadlineExceeded: A holder is connected, but no chunk has arrived for ``stall_timeout_s``.
        """
        _check_timeout(stall_timeout_s)
        missing = {ref.digest: ref for ref in chunks}
        held = {peer: set(digests) for peer, digests in list(holders.items())[: limits.FETCH_SOURCES]}
        received: Counter[PeerId] = Counter()
        corrupt: set[PeerId] = set()

        def receive(digest: str, data: bytes) -> None:
            on_chunk(digest, data)
            del missing[digest]

        with suppress(FetchCanceled):
            for batch in _batches(list(missing.values())):
                bitmaps = [(peer, _bitmap(batch, digests)) for peer, digests in held.items()]
                request = FetchChunks(
                    chunks=batch, holders=bitmaps, urgent=urgent, stall_timeout_s=float(stall_timeout_s)
                )
                done = self._receive_chunks(request, receive, cancel)
                received.update(dict(done.senders))
                corrupt.update(done.corrupt)
                if done.code not in ("", ContentNotFound.__name__):
                    raise from_code(done.code, done.text)
        return FetchReport(dict(received), list(missing.values()), corrupt)

    def read_manifest(
        self, digest: str, sources: Sequence[PeerId], *, timeout_s: float
    ) -> tuple[ContentManifest, bytes]:
        """Download a manifest and its concatenated index chunks into memory. Raises as ``fetch`` does."""
        search = _Search(_checked(digest, timeout_s), sources, timeout_s, None, urgent=True)
        manifest, _ = self._fetch_manifest(search, None)
        index = self._search_chunks(search, manifest.index)
        return manifest, b"".join(index[ref.digest] for ref in manifest.index)

    def _fetch_manifest(
        self, search: _Search, store: Store | None
    ) -> tuple[ContentManifest, dict[str, bytes]]:
        """Return a manifest and the bytes of its pages. Pages that ``store`` has are not downloaded."""
        pages = self._search_chunks(search, [ChunkRef(search.content, 0)])
        root = pages[search.content]
        refs = page_refs(root)
        if store is not None:
            pages |= {ref.digest: page for ref in refs if (page := store.read_chunk(ref.digest)) is not None}
        pages |= self._search_chunks(search, [ref for ref in refs if ref.digest not in pages])
        return parse_manifest(root, pages.__getitem__), pages

    def _search_chunks(self, search: _Search, chunks: Sequence[ChunkRef]) -> dict[str, bytes]:
        """Download chunks of a manifest into memory, from any machines that hold it."""
        found: dict[str, bytes] = {}
        for batch in _batches(chunks):
            request = FetchChunks(
                chunks=batch,
                content=search.content,
                sources=search.hints,
                audience=search.audience,
                urgent=search.urgent,
                stall_timeout_s=float(search.stall_timeout_s),
            )
            done = self._receive_chunks(request, found.__setitem__, search.cancel)
            if done.code:
                raise from_code(done.code, done.text)
            search.sources = search.hints + [peer for peer, _ in done.senders]
        return found

    def _receive_chunks(
        self,
        request: FetchChunks,
        on_chunk: Callable[[str, bytes], None],
        cancel: threading.Event | None,
    ) -> FetchDone:
        assembler = local.ChunkAssembler()
        with closing(self._connect()) as connection:
            connection.send(request)
            for message in self._messages(connection, request.stall_timeout_s, cancel):
                if isinstance(message, FetchedFragment) and (data := assembler.feed(message)):
                    on_chunk(message.digest.hex(), data)
                    connection.send(local.encode(ChunkConsumed(len(data))))
        assert isinstance(message, FetchDone)
        return message


@dataclass
class _Search:
    """The arguments that all steps of one fetch by content digest share."""

    content: str
    sources: Sequence[PeerId]
    stall_timeout_s: float
    cancel: threading.Event | None
    urgent: bool
    audience: list[PeerId] | None = None

    @property
    def hints(self) -> list[PeerId]:
        """The distinct sources that fit into a request."""
        return list(dict.fromkeys(self.sources))[: limits.FETCH_SOURCES]


def _checked(digest: str, timeout_s: float) -> str:
    if not DIGEST.fullmatch(digest):
        raise ConfigError(f"{digest[:80]!r} is not a digest. A digest has 64 lowercase hexadecimal digits.")
    _check_timeout(timeout_s)
    return digest


def _check_timeout(timeout_s: float) -> None:
    if not 0 < timeout_s < float("inf"):
        raise ConfigError(f"The timeout of a fetch must be a positive number of seconds, but is {timeout_s}.")


def _batches(chunks: Sequence[ChunkRef]) -> Iterator[list[tuple[str, int]]]:
    for start in range(0, len(chunks), limits.LISTED_CHUNKS):
        yield [(ref.digest, ref.size) for ref in chunks[start : start + limits.LISTED_CHUNKS]]


def _bitmap(chunks: Sequence[tuple[str, int]], held: Collection[str]) -> bytes:
    bits = bytearray((len(chunks) + 7) // 8)
    for index, (digest, _) in enumerate(chunks):
        if digest in held:
            bits[index // 8] |= 1 << index % 8
    return bytes(bits)


def _expect(connection: LocalConnection, kind: type[T]) -> T:
    message = connection.receive(REPLY_TIMEOUT_S)
    if not isinstance(message, kind):
        raise PeerUnreachable(f"This machine's peer did not answer within {REPLY_TIMEOUT_S:g} s.")
    return message
