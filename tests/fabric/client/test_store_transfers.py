"""Transfers of stored content through real peers on loopback."""

import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import wait_until

from frogzmq.errors import ConfigError, ContentNotFound, DeadlineExceeded, StoreFull
from frogzmq.fabric.client.store import FetchCanceled, StoreClient
from frogzmq.fabric.store.checkout import checkout
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire.content import CUT_BYTES, ChunkRef, build_manifest

pytestmark = pytest.mark.integration

MB = 1 << 20


@dataclass
class Machine:
    process: PeerProcess
    client: StoreClient
    store: Store
    start_again: Callable[[], PeerProcess]

    def counter(self, name):
        return self.process.peek()["counters"][name]

    def add(self, path, size, seed=0):
        path.write_bytes(random.Random(seed).randbytes(size))
        return add_path(self.store, path)


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a peer and connects it to the first one."""
    with Fleet(tmp_path) as fleet, ExitStack() as stack:
        machines = []

        def start_machine(config=""):
            first = machines[0].process if machines else None
            process = fleet.start(name=f"m{len(machines)}", config=config, paired_with=first)
            if machines:
                process.wait_for(lambda snapshot: any(row["state"] == "up" for row in snapshot["peers"]))
            client = stack.enter_context(StoreClient(process.runtime_dir))
            store = stack.enter_context(Store.of_peer(process.runtime_dir))
            again = partial(fleet.start, config=config, runtime_dir=process.runtime_dir)
            machines.append(Machine(process, client, store, again))
            return machines[-1]

        yield start_machine
        assert "internal error" not in fleet.logs().lower()


def in_memory(count):
    """Return a state's manifest and all its chunks."""
    values = np.random.default_rng(0).standard_normal((count, CUT_BYTES // 4), dtype=np.float32)
    data = [row.tobytes() for row in values]
    index = [b'{"tensors":', b"[]}"]
    manifest, pages = build_manifest("state", [*map(ChunkRef.of, index)], [*map(ChunkRef.of, data)])
    return manifest, pages | {ChunkRef.of(chunk).digest: chunk for chunk in (*index, *data)}


def test_content_is_gossiped_fetched_once_and_served_after_its_source_has_left(start, tmp_path):
    a, b, c = start(), start(), start()
    manifest = a.add(tmp_path / "data", 6 * MB + 5)
    a.client.refresh()
    wait_until(b.client.catalog)
    assert b.client.catalog() == [(manifest.digest, "file", manifest.size, "", a.client.peer, "m0")]

    reports = []
    assert b.client.fetch(manifest.digest, progress=lambda *sizes: reports.append(sizes)) == manifest
    assert reports == sorted(reports)
    assert reports[-1] == (manifest.size, manifest.size)
    received = b.counter("store_bytes_received")
    assert manifest.size < received == a.counter("store_bytes_sent") < manifest.size + CUT_BYTES
    b.client.fetch(manifest.digest)
    assert b.counter("store_bytes_received") == received

    c.process.wait_for(lambda snapshot: sum(row["state"] == "up" for row in snapshot["peers"]) == 2)
    a.process.stop()
    wait_until(lambda: [row.machine for row in c.client.catalog()] == ["m1"])
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(c.client.fetch, [manifest.digest] * 2)) == [manifest] * 2
    checkout(c.store, manifest.digest, tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == (tmp_path / "data").read_bytes()


def test_offered_chunks_reach_processes_on_both_machines(start):
    a, b = start(), start()
    manifest, chunks = in_memory(70)  # more than a connection may have queued
    gone = manifest.data[3]
    del chunks[gone.digest]
    holders = {a.client.peer: [ref.digest for ref in manifest.data[1:]]}
    with a.client.offer(manifest, lambda digest: (chunks[digest], "float32") if digest in chunks else None):
        for machine in (a, b):
            index = machine.client.read_manifest(manifest.digest, [a.client.peer], timeout_s=30)
            assert index == (manifest, b'{"tensors":[]}')
            got = {}
            report = machine.client.fetch_chunks(manifest.data, holders, got.__setitem__, stall_timeout_s=30)
            assert report.missing == [manifest.data[0], gone]
            assert report.received == {a.client.peer: 68 * CUT_BYTES}
            assert len(got) == 68
            assert all(chunks[digest] == data for digest, data in got.items())
    report = b.client.fetch_chunks(manifest.data, holders, got.__setitem__, stall_timeout_s=30)
    assert report.missing == list(manifest.data)
    assert not b.client.catalog()


def test_a_stuck_offer_fails_only_its_own_fetches(start, tmp_path):
    a, b = start(), start()
    manifest, chunks = in_memory(2)
    release = threading.Event()
    with a.client.offer(manifest, lambda digest: release.wait(60) and None):
        try:
            with pytest.raises(DeadlineExceeded, match=r"Asked: m0 \(does not respond\)"):
                b.client.fetch_chunks(manifest.data, {a.client.peer: chunks}, print, stall_timeout_s=0.5)
            cancel = threading.Event()
            threading.Timer(0.3, cancel.set).start()
            with pytest.raises(FetchCanceled):
                b.client.fetch(manifest.digest, cancel=cancel)
            b.client.fetch(a.add(tmp_path / "data", MB).digest)
        finally:
            release.set()


def test_a_canceled_fetch_resumes_after_the_peer_has_restarted(start):
    a, b = start(), start()
    manifest, chunks = in_memory(24)
    served = []
    release = threading.Event()
    cancel = threading.Event()

    def read(digest):
        served.append(digest)
        if len(served) > 16:
            release.wait(60)
        return chunks[digest], ""

    with a.client.offer(manifest, read):
        with pytest.raises(FetchCanceled):
            b.client.fetch(
                manifest.digest, cancel=cancel, progress=lambda done, _: done > 5 * MB and cancel.set()
            )
        b.process.stop()
        release.set()
        missing = sum(ref.size for ref in b.store.missing(manifest.chunks))
        assert 0 < missing < 8 * MB
        b.process = b.start_again()
        b.client.fetch(manifest.digest)
        assert b.counter("store_bytes_received") == missing
    assert b.store.entry(manifest.digest).complete


def test_failures_explain_what_to_do_and_leave_the_peer_running(start, tmp_path):
    a, b = start(), start("store_bytes = 4000000")
    with pytest.raises(ConfigError, match="is not a digest"):
        b.client.fetch("abc")
    with pytest.raises(StoreFull):
        b.client.fetch(a.add(tmp_path / "large", 5 * MB).digest)
    changed = a.add(tmp_path / "changed", MB, seed=1)
    (tmp_path / "changed").write_bytes(b"other")
    errors = {}

    def fetch(digest):
        with pytest.raises(ContentNotFound) as caught:
            b.client.fetch(digest)
        errors[digest] = str(caught.value)

    threads = [threading.Thread(target=fetch, args=(digest,)) for digest in ("0" * 64, changed.digest)]
    for thread in threads:
        thread.start()
    b.client.fetch(a.add(tmp_path / "small", MB, seed=2).digest)
    for thread in threads:
        thread.join()
    assert "m0 (does not have it)" in errors["0" * 64]
    assert "add them again" in errors[changed.digest]
