"""Fetches content into the local store and uses it, fetching again if a chunk turns out to be corrupt."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from frogzmq.errors import ContentNotFound, IntegrityError
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.store.checkout import check_destination, check_kind, checkout, is_intact
from frogzmq.fabric.store.disk import MissingChunks, Store, match_prefix
from frogzmq.fabric.wire.content import ContentManifest

T = TypeVar("T")

ATTEMPTS = 4
LOOKUP_TIMEOUT_S = 10.0  # a peer that has just started must first connect to the other machines
POLL_INTERVAL_S = 0.2


def resolve_digest(client: StoreClient, store: Store, text: str, timeout_s: float = LOOKUP_TIMEOUT_S) -> str:
    """Return the digest that ``text`` is or abbreviates, among the content of all machines."""
    local = [entry.digest for entry in store.entries()]
    deadline = time.monotonic() + timeout_s
    while (digest := match_prefix(text, [*local, *(row.digest for row in client.catalog())])) is None:
        if time.monotonic() >= deadline:
            raise ContentNotFound(
                f"No connected machine has content whose digest starts with {text}. See `frogzmq store list "
                "--all`, and check with `frogzmq peers` that the machine that shares it is connected."
            )
        time.sleep(POLL_INTERVAL_S)
    return digest


def use_content(
    store: Store, digest: str, fetch: Callable[[], object], use: Callable[[ContentManifest], T]
) -> T:
    """Call ``fetch`` if the content is incomplete, then ``use``. Repeats on ``MissingChunks``."""
    with store.hold(digest):
        for _ in range(ATTEMPTS):
            if not store.check(digest):
                fetch()
            try:
                return use(store.require_manifest(digest))
            except MissingChunks:
                continue
    raise IntegrityError(
        f"{digest[:12]} was damaged again each time that it was fetched into {store.directory}. Check that "
        "disk, and that no other program deletes files there."
    )


def download(
    client: StoreClient,
    store: Store,
    digest: str,
    dest: str | Path,
    *,
    merge: bool = False,
    progress: Callable[[int, int], None] | None = None,
    write_progress: Callable[[int, int], None] | None = None,
    stall_timeout_s: float = 60,
) -> None:
    """Fetch content and write it to ``dest``. Does nothing if ``dest`` is an intact checkout of it.

    ``progress`` reports the fetch, and ``write_progress`` the writing of the files. ``StoreClient.fetch`` and
    ``checkout`` describe the other arguments and the errors.
    """

    def fetch() -> None:
        name = str(Path(dest).absolute())
        client.fetch(digest, name=name, progress=progress, stall_timeout_s=stall_timeout_s)

    def write(_: ContentManifest) -> None:
        checkout(store, digest, dest, merge=merge, progress=write_progress)

    with store.hold(digest):
        if is_intact(store, digest, dest):
            return
        # Check before a long transfer. If the content is stored, another process may be writing it to `dest`.
        entry = store.entry(digest)
        if entry is None or not entry.complete:
            listed = next((row for row in client.catalog() if row.digest == digest), None)
            if listed is not None:
                check_kind(digest, listed.kind, dest)
            check_destination(dest, listed.size if listed else 0, merge=merge)
        use_content(store, digest, fetch, write)
