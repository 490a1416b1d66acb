"""Adds a launch's content to this machine's store, from which the workers fetch it."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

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


def _as_share(name: str, snapshot: Snapshot) -> Share:
    return Share(name=name, digest=snapshot.content, attributes=snapshot.attributes)


def add_contents(
    store: Store, contents: Contents, specs: list[JobSpec], holds: ExitStack, progress: Progress
) -> list[JobSpec]:
    """Store copies of the project and the outputs, and references to the rest. ``holds`` keeps them.

    Returns the jobs with their content, and with the recipe by which a team notices other shared data.
    """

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
    outputs = {}  # by the id of the job
    for spec in specs:
        local, found = contents.output_of(spec)
        if found is not None:  # packed as a worker packs results, so that unchanged ones are not sent back
            report = partial(progress, f"Reading {local}")
            snapshot = hold(add_snapshot(store, found, found.scope.root, copy=True, progress=report))
            outputs[spec.id] = _as_share(spec.output, snapshot)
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
    shared = {recipes.SHARE_PREFIX + share.name: share.digest[:DIGEST_CHARS] for share in (*shares, *models)}
    common = {
        "project": project.content,
        "project_attributes": project.attributes,
        "shares": shares,
        "models": models,
        "recipe": recipes.bounded(shared),
    }
    return [spec.model_copy(update={**common, "shipped_output": outputs.get(spec.id)}) for spec in specs]
