"""When the store's disk fails, the peer answers every request, and works again once the disk does."""

from __future__ import annotations

import errno
import random
from queue import SimpleQueue
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock, patch

import pytest
from support.running.waiting import DEADLINE_S
from support.simulation.peernet import identity
from support.storage.faulty_disk import FaultyDisk

from frogzmq.fabric.core.events import StoreChunkRead, StoreChunkWritten
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.daemon.store.disk import StoreDisk
from frogzmq.fabric.daemon.store.transfers import StoreTransfers
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_bytes
from frogzmq.fabric.store.settings import StoreSettings
from frogzmq.fabric.wire.content import ChunkRef
from frogzmq.fabric.wire.messages.store import FetchContent

DATA = b"weights"
DIGEST = ChunkRef.of(DATA).digest


class Peer:
    """A ``StoreDisk`` with a real store and real threads. The test acts as its event loop."""

    def __init__(self, directory):
        self.events = []
        self.core = PeerCore(identity(1, "a"), CoreSettings(), random.Random(1))
        self._results = SimpleQueue()
        driver = SimpleNamespace(core=self.core, feed=self.events.append, clock=lambda: 0.0)
        workers = SimpleNamespace(call_soon=lambda *result: self._results.put(result))
        self.disk = StoreDisk(driver, workers, StoreSettings(directory / "store", 1 << 30, directory))
        self.store = self.disk._open()

    def finish_task(self):
        function, value = self._results.get(timeout=DEADLINE_S)
        function(value)


@pytest.fixture
def peer(tmp_path):
    peer = Peer(tmp_path)
    with peer.store:
        yield peer
        peer.disk.close()


def failing(method):
    return patch.object(Store, method, side_effect=OSError(errno.EIO, "Input/output error"))


def test_write_to_a_full_disk_reports_store_full_and_can_be_repeated(peer):
    disk = FaultyDisk()
    disk.free_bytes = 0
    with disk.active():
        peer.disk.write(DIGEST, DATA)
        peer.finish_task()
    failure = peer.events.pop()
    assert (failure.digest, failure.code) == (DIGEST, "StoreFull")
    assert str(peer.store.directory) in failure.text
    assert peer.store.read_chunk(DIGEST) is None

    peer.disk.write(DIGEST, DATA)
    peer.finish_task()
    assert peer.events == [StoreChunkWritten(DIGEST)]
    assert peer.store.read_chunk(DIGEST) == DATA


def test_unreadable_chunk_is_reported_as_missing_with_one_warning(peer, caplog):
    peer.store.write_chunk(DIGEST, DATA)
    with failing("read_chunk"):
        for _ in range(2):
            peer.disk.read(DIGEST)
            peer.finish_task()
            peer.finish_task()  # a missing chunk causes a refresh
    peer.disk.read(DIGEST)
    peer.finish_task()
    assert peer.events == [StoreChunkRead(None, DIGEST, data) for data in (None, None, DATA)]
    assert caplog.text.count("Cannot read the store") == 1


def test_failed_refresh_is_answered_and_the_next_one_finds_the_entries(peer):
    manifest = add_bytes(peer.store, DATA, peer.store.commit)
    on_refreshed = Mock()
    with failing("entries"):
        peer.disk.refresh(on_refreshed)
        peer.finish_task()
    on_refreshed.assert_called_once()
    assert not peer.core.exchange.stored
    peer.disk.refresh_soon()
    peer.finish_task()
    assert peer.core.exchange.stored == {manifest.digest}


def test_fetch_whose_manifest_is_gone_ends_with_the_reason(peer):
    connection = Mock()
    transfers = StoreTransfers(MagicMock(), peer.disk)
    transfers.requests[FetchContent](
        connection, FetchContent(content=DIGEST, sources=[], stall_timeout_s=60.0)
    )
    peer.finish_task()
    (done,) = connection.send_json.call_args.args
    assert done.code == "ContentNotFound"
    assert DIGEST[:12] in done.text
