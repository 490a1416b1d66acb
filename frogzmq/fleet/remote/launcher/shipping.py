"""Adds a launch's content to this machine's store, from which the workers fetch it."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from frogzmq.base.platform.processes import raise_open_file_limit
from frogzmq.fabric.client import recipes
from frogzmq.fabric.client.script import DIGEST_CHARS
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_scan
from frogzmq.fabric.store.scanning import Scan, scan
from frogzmq.fabric.wire.launch import JobSpec, Share
from frogzmq.fleet.remote.launcher.contents import Contents, SharedPath
from frogzmq.fleet.remote.snapshots import Snapshot, add_snapshot

PROJECT_PACK_BYTES = 16 << 10  # small, because each edit sends a whole pack to every worker

Progress = Callable[[str, int, int], None]  # a description, the bytes that are done, and the total


class Shipment(NamedTuple):
    """The digests of a launch's content."""

    project: Snapshot
    shares: list[Share]
    models: list[Share]
    outputs: dict[int, Snapshot]  #: Those that exist, with the keys of ``Contents.outputs``.

    def add_to(self, spec: JobSpec) -> JobSpec:
        """Return a job with its content, and with the recipe by which a team notices other shared data."""
        shared = {
            recipes.SHARE_PREFIX + share.name: share.digest[:DIGEST_CHARS]
            for share in (*self.shares, *self.models)
        }
        fields: dict[str, object] = {
            "project": self.project.content,
            "project_attributes": self.project.attributes,
            "shares": self.shares,
            "models": self.models,
            "recipe": recipes.bounded(shared),
        }
        if output := self.outputs.get(spec.sweep.line if spec.sweep else 0):
            fields["shipped_output"] = _as_share(spec.output, output)
        return spec.model_copy(update=fields)


def _as_share(name: str, snapshot: Snapshot) -> Share:
    return Share(name=name, digest=snapshot.content, attributes=snapshot.attributes)


def add_contents(store: Store, contents: Contents, holds: ExitStack, progress: Progress) -> Shipment:
    """Store copies of the project and the outputs, and references to the rest. ``holds`` keeps them."""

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
    raise_open_file_limit()  # each hold is an open file, and a sweep can have thousands of outputs
    outputs = {}
    for number, (local, found) in contents.outputs.items():
        if found is not None:  # packed as a worker packs results, so that unchanged ones are not sent back
            report = partial(progress, f"Reading {local}")
            outputs[number] = hold(add_snapshot(store, found, found.scope.root, copy=True, progress=report))
    shares, models = [], []
    for share in contents.shares:
        report = partial(progress, f"Reading {share.name}")
        snapshot = hold(add_snapshot(store, listing(share), share.scope.root, progress=report))
        shares.append(_as_share(share.name, snapshot))
    for model in contents.models:
        commit = partial(store.commit, name=model.scope.root, announce=False)
        report = partial(progress, f"Reading {model.name}")
        manifest, _ = add_scan(store, listing(model), commit, progress=report)
        models.append(Share(name=model.name, digest=hold(Snapshot(manifest.digest)).content))
    return Shipment(project, shares, models, outputs)
