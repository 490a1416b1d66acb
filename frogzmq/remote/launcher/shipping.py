"""Adds a launch's content to this machine's store, from which the workers fetch it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from frogzmq.remote.launcher.contents import Contents, SharedPath
from frogzmq.store.disk import Store
from frogzmq.store.importing import PACK_BYTES, add_path
from frogzmq.wire.launch import Share

PROJECT_PACK_BYTES = 16 << 10  # small, because each edit sends a whole pack to every worker

Progress = Callable[[str, int, int], None]  # a description, the bytes that are done, and the total


class Shipment(NamedTuple):
    project: str
    shares: list[Share]
    models: list[Share]
    size: int


def add_contents(
    store: Store, contents: Contents, holds: ExitStack, progress: Progress, warn: Callable[[str], None]
) -> Shipment:
    """Store a snapshot of the project, and references to everything else. ``holds`` prevents eviction."""
    sizes = []

    def add(shared: SharedPath, *, copy: bool = False, pack_bytes: int = PACK_BYTES) -> Share:
        report = partial(progress, f"Reading {shared.name}")
        manifest = add_path(
            store,
            shared.path,
            files=shared.files,
            copy=copy,
            pack_bytes=pack_bytes,
            progress=report,
            warn=warn,
        )
        holds.enter_context(store.hold(manifest.digest))
        sizes.append(manifest.size)
        return Share(name=shared.name, digest=manifest.digest)

    files = [*contents.files, *(f"{contents.output}/{path}" for path in contents.output_files)]
    files += contents.output_directories
    project = add(
        SharedPath("the working directory", contents.root, files), copy=True, pack_bytes=PROJECT_PACK_BYTES
    )
    shares = [add(share) for share in contents.shares]
    models = [add(model) for model in contents.models]
    return Shipment(project.digest, shares, models, sum(sizes))
