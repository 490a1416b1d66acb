"""Adds a launch's content to this machine's store, from which the workers fetch it."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_scan
from frogzmq.fabric.store.scanning import Scan, scan
from frogzmq.fabric.wire.launch import Share
from frogzmq.fleet.remote.launcher.contents import Contents, SharedPath
from frogzmq.fleet.remote.snapshots import Snapshot, add_snapshot

PROJECT_PACK_BYTES = 16 << 10  # small, because each edit sends a whole pack to every worker

Progress = Callable[[str, int, int], None]  # a description, the bytes that are done, and the total


class Shipment(NamedTuple):
    project: Snapshot
    shares: list[Share]
    models: list[Share]
    size: int


def add_contents(store: Store, contents: Contents, holds: ExitStack, progress: Progress) -> Shipment:
    """Store a copy of the project, and references to everything else. ``holds`` prevents eviction."""

    def hold(snapshot: Snapshot) -> Snapshot:
        for digest in snapshot.digests:
            holds.enter_context(store.hold(digest))
        return snapshot

    def listing(shared: SharedPath) -> Scan:
        return shared.listing or scan(shared.scope, store.private_dirs, lambda text: None)

    project = add_snapshot(
        store,
        contents.project,
        os.fspath(contents.root),
        links=contents.links,
        copy=True,
        pack_bytes=PROJECT_PACK_BYTES,
        progress=partial(progress, "Reading the working directory"),
    )
    hold(project)
    shares, models = [], []
    for share in contents.shares:
        report = partial(progress, f"Reading {share.name}")
        snapshot = hold(add_snapshot(store, listing(share), share.scope.root, progress=report))
        shares.append(Share(name=share.name, digest=snapshot.content, attributes=snapshot.attributes))
    for model in contents.models:
        commit = partial(store.commit, name=model.scope.root, announce=False)
        report = partial(progress, f"Reading {model.name}")
        manifest, _ = add_scan(store, listing(model), commit, progress=report)
        models.append(Share(name=model.name, digest=hold(Snapshot(manifest.digest)).content))
    size = contents.project.size + sum(part.size for part in (*contents.shares, *contents.models))
    return Shipment(project, shares, models, size)
